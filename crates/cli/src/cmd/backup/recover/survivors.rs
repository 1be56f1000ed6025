//! Finds and locks the survivors' directories, and replaces their contents.

use std::path::{Path, PathBuf};

use keypact_server::{Identity, peek_identity};
use keypact_storage::{Replacement, StorageError};

use super::cluster_id;
use crate::config::{self, Config};
use crate::failure::Failure;
use crate::output::note;
use crate::{cluster, cores, owner};

pub(super) struct Survivor {
    /// `None` for a node that takes its settings from the environment.
    file: Option<PathBuf>,
    pub(super) data: PathBuf,
    pub(super) directory: Replacement,
}

/// The configuration file that `path` is or contains, and the data directory.
fn resolve(path: &Path) -> Result<Option<(Option<PathBuf>, PathBuf)>, Failure> {
    let file = if path.is_dir() { path.join(config::FILE_NAME) } else { path.to_owned() };
    if file.is_file() {
        return Ok(Some((Some(file.clone()), config::load(&file)?.settings.folder)));
    }
    let data = [path.to_owned(), path.join("data")].into_iter().find(|data| Replacement::applies_to(data));
    Ok(data.map(|data| (None, data)))
}

impl Survivor {
    fn open((file, data): (Option<PathBuf>, PathBuf)) -> Result<Survivor, Failure> {
        if !Replacement::applies_to(&data) {
            return Err(Failure::cannot(format!("{} holds no node's data", data.display())));
        }
        // Even reading it takes its lock file.
        owner::require_directory(&data)?;
        let directory = Replacement::open(&data).map_err(|error| match error {
            StorageError::Locked { .. } => Failure::cannot(format!(
                "{} is in use: stop its node first, and name it once",
                data.display()
            )),
            error => Failure::cannot(error),
        })?;
        Ok(Survivor { file, data, directory })
    }

    /// A copy is read with this node's settings: the paths in its own belong to another host.
    pub(super) fn open_copy(&self, path: &Path) -> Result<Survivor, Failure> {
        let data = Some(path.join("data")).filter(|data| Replacement::applies_to(data));
        Survivor::open((self.file.clone(), data.unwrap_or_else(|| path.to_owned())))
    }

    /// The other cores of its service. They supply data only, and join the new cluster as new nodes.
    pub(super) fn open_further_cores(&self) -> impl Iterator<Item = Result<Survivor, Failure>> {
        let directories =
            cores::stored(&self.data).into_iter().map(|core| cores::directory(&self.data, core));
        directories.map(|data| Survivor::open((self.file.clone(), data)))
    }

    fn archive_further_cores(&self, id: &str) -> std::io::Result<()> {
        let archive = self.directory.archive(id);
        for core in cores::stored(&self.data) {
            std::fs::rename(cores::directory(&self.data, core), cores::directory(&archive, core))?;
        }
        [&archive, &self.data].into_iter().try_for_each(|path| std::fs::File::open(path)?.sync_all())
    }

    pub(super) fn config(&self) -> Result<Config, Failure> {
        let mut config = self.file.as_deref().map_or_else(config::from_environment, config::load)?;
        config.settings.folder.clone_from(&self.data);
        Ok(config)
    }
}

/// One or more survivors, and the other nodes' directories inside a cluster's directory.
pub(super) fn find(paths: &[PathBuf], ids: &[u64]) -> Result<(Vec<Survivor>, Vec<PathBuf>), Failure> {
    let (mut survivors, mut excluded, mut unmatched) = (Vec::new(), Vec::new(), ids.to_vec());
    for path in paths {
        if let Some(node) = resolve(path)? {
            survivors.push(Survivor::open(node)?);
            continue;
        }
        let before = survivors.len();
        for folder in cluster::node_folders(path)?
            .into_iter()
            .filter(|folder| Replacement::applies_to(&folder.join("data")))
        {
            let is_named = |id: &u64| folder.ends_with(format!("node-{id}"));
            if ids.is_empty() || ids.iter().any(is_named) {
                unmatched.retain(|id| !is_named(id));
                survivors.extend(resolve(&folder)?.map(Survivor::open).transpose()?);
            } else {
                excluded.push(folder);
            }
        }
        if survivors.len() == before {
            return Err(Failure::cannot(format!(
                "{} holds no survivor's data; name one with --dir or --config",
                path.display()
            )));
        }
    }
    match unmatched.first() {
        Some(id) => Err(Failure::cannot(format!(
            "--survivors names node {id}, but there is no node-{id}/data in --dir"
        ))),
        None => Ok((survivors, excluded)),
    }
}

/// Fails unless they are distinct nodes of one cluster.
pub(super) fn identities<'a>(nodes: impl Iterator<Item = &'a Survivor>) -> Result<Vec<Identity>, Failure> {
    let mut identities: Vec<Identity> = Vec::new();
    for node in nodes {
        let refuse = |problem: &str| Failure::cannot(format!("{} {problem}", node.data.display()));
        let identity =
            peek_identity(&node.data).map_err(Failure::cannot)?.ok_or_else(|| refuse("has no identity"))?;
        if identities.iter().any(|other| other.cluster_id != identity.cluster_id) {
            return Err(refuse("belongs to another cluster than the nodes before it"));
        }
        if identities.iter().any(|other| other.node == identity.node) {
            return Err(refuse(&format!("is a second copy of node {}", identity.node)));
        }
        identities.push(identity);
    }
    Ok(identities)
}

/// The new cluster's ID, if an earlier run staged every directory and was interrupted while installing them.
pub(super) fn pending(survivors: &[Survivor]) -> Result<Option<String>, Failure> {
    let marked = survivors.iter().find_map(|survivor| survivor.directory.pending().transpose());
    let Some(id) = marked.transpose().map_err(Failure::cannot)? else { return Ok(None) };
    let belongs = |path: &Path| {
        peek_identity(path)
            .ok()
            .flatten()
            .is_some_and(|new| cluster_id(&new) == id && new.members.len() == survivors.len())
    };
    if !survivors.iter().all(|survivor| belongs(&survivor.directory.staging()) || belongs(&survivor.data)) {
        return Err(Failure::cannot(
            "an interrupted recovery had other survivors; run it again with the same ones",
        ));
    }
    Ok(Some(id))
}

/// Puts the staged directories in place. No node can start in between.
pub(super) fn install(survivors: &[Survivor], excluded: &[PathBuf], id: &str) -> Result<(), Failure> {
    let failed =
        |error: &dyn std::fmt::Display| Failure::cannot(format!("{error}; run the same command again"));
    let directories = || survivors.iter().map(|survivor| &survivor.directory);
    directories().try_for_each(|directory| directory.commit(id)).map_err(|error| failed(&error))?;
    directories().try_for_each(|directory| directory.install(id)).map_err(|error| failed(&error))?;
    survivors.iter().try_for_each(|it| it.archive_further_cores(id)).map_err(|error| failed(&error))?;
    // `keypact up` starts every directory named node-N.
    for folder in excluded {
        let aside = folder.with_file_name(format!(
            "before-recovery-{id}-{}",
            folder.file_name().unwrap_or_default().display()
        ));
        let moved =
            std::fs::rename(folder, &aside).and_then(|()| std::fs::File::open(aside.join(".."))?.sync_all());
        moved.map_err(|error| failed(&format_args!("cannot rename {}: {error}", folder.display())))?;
        note(format!("moved {} to {}", folder.display(), aside.display()));
    }
    directories().try_for_each(Replacement::finish).map_err(|error| failed(&error))
}
