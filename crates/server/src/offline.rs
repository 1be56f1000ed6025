//! Reads a stopped node's directory without serving it.

use keypact_node::Node;
use keypact_storage::{FileDisk, Folder};

use crate::{Identity, Options, ServeError, Settings, disk};

/// Recovers the node as a start would, and returns it unstarted. `files` is the locked `settings.folder`.
///
/// # Errors
/// As [`crate::run_with`] for the directory and the settings.
pub fn read_stopped(settings: &Settings, options: &Options, files: &FileDisk) -> Result<Node, ServeError> {
    let folder = Folder::open(files.clone())?;
    let not_initialised = ServeError::NotInitialised { folder: settings.folder.display().to_string() };
    let identity = crate::identity::read_identity(&folder, &settings.folder)?.ok_or(not_initialised)?;
    // The manifest has a copy of the catalog, so the settings need not name the etcd, which may be lost.
    let embedded = Identity { cluster_id: [0; 16], ..identity.clone() };
    let mut node_options =
        settings.node_options(&embedded, &Options { etcd: None, ..options.clone() }, folder.version())?;
    node_options.external_catalog = identity.uses_etcd();
    Ok(disk::recover(settings, &identity, node_options, files, folder)?.node)
}
