//! The row of the catalog that marks an unfinished restore. There is at most one.
//!
//! Its key gives the [`Scope`]. Its value is the id of the restore's job, followed by its state.

use core::fmt;

use bytes::Bytes;
use keypact_catalog::{Catalog, Feature, KeyspaceDescriptor, KeyspaceState, Restoring, Table, quoted};
use keypact_data::Command;
use keypact_protocol::GroupId;
use keypact_resp::ErrorReply;
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;

use super::layout;

const NAME_BYTES_MAX: usize = 64;

/// What a restore fills, and closes to clients meanwhile.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) enum Scope {
    #[default]
    Cluster,
    /// It need not exist yet. It is then closed from its creation on.
    Keyspace(Bytes),
}

pub fn is_restore_unfinished(catalog: &Catalog) -> bool {
    Scope::unfinished(catalog).is_some()
}

/// Logs the start or the end of a restore, if the catalog no longer has what was `logged` last.
pub(super) fn log_change(cx: &mut Services<'_>, logged: &mut Restoring) {
    let restoring = cx.catalog().routes().restoring();
    if *logged == restoring {
        return;
    }
    *logged = restoring;
    let message = match Scope::unfinished(cx.catalog()) {
        Some(Scope::Cluster) => {
            "a restore has started; data commands are refused until it finishes".to_owned()
        }
        Some(scope) => {
            format!("a restore of {scope} has started; its data commands are refused until it finishes")
        }
        None => "the restore has ended; data commands are served again".to_owned(),
    };
    cx.log(LogLevel::Info, "backup", None, message);
}

impl Scope {
    /// The scope of a `BACKUP RESTORE`, and whether it has `REPLACE`.
    pub(super) fn parse(catalog: &Catalog, command: &Command) -> Result<(Scope, bool), ErrorReply> {
        let is = |word: &[u8], expected: &str| word.eq_ignore_ascii_case(expected.as_bytes());
        let options: Vec<&[u8]> = command.arguments().iter().skip(3).take(4).collect();
        let (name, replaces) = match options[..] {
            [] => return Ok((Scope::Cluster, false)),
            [option, name] if is(option, "keyspace") => (name, false),
            [option, name, flag] if is(option, "keyspace") && is(flag, "replace") => (name, true),
            _ => return Err(ErrorReply::err("syntax error")),
        };
        if !catalog.supports(Feature::KeyspaceRestores) {
            return Err(ErrorReply::err(
                "restoring one keyspace needs cluster version 3; upgrade all nodes first",
            ));
        }
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            return Err(ErrorReply::err("no keyspace can have this name"));
        }
        Ok((Scope::Keyspace(Bytes::copy_from_slice(name)), replaces))
    }

    pub(super) fn unfinished(catalog: &Catalog) -> Option<Scope> {
        catalog.tables().rows(Table::Backup).find_map(|(key, _)| {
            match key.strip_prefix(Restoring::KEYSPACE_KEY) {
                Some(name) => Some(Scope::Keyspace(Bytes::copy_from_slice(name))),
                None => (key == Restoring::CLUSTER_KEY).then_some(Scope::Cluster),
            }
        })
    }

    pub(super) fn key(&self) -> Bytes {
        match self {
            Scope::Cluster => Bytes::from_static(Restoring::CLUSTER_KEY),
            Scope::Keyspace(name) => [Restoring::KEYSPACE_KEY, &name[..]].concat().into(),
        }
    }

    /// `None` unless a restore of this scope is unfinished.
    pub(super) fn state<'a>(&self, catalog: &'a Catalog) -> Option<&'a [u8]> {
        let marker = catalog.tables().get(Table::Backup, &self.key())?;
        Some(marker.get(size_of::<u64>()..).unwrap_or_default())
    }

    /// `None` for the cluster, and for a keyspace that does not serve.
    pub(super) fn keyspace<'a>(&self, catalog: &'a Catalog) -> Option<&'a KeyspaceDescriptor> {
        let Scope::Keyspace(name) = self else { return None };
        catalog.topology().user_keyspace(name).filter(|keyspace| keyspace.state == KeyspaceState::Active)
    }

    pub(super) fn groups(&self, catalog: &Catalog) -> Vec<GroupId> {
        match self.keyspace(catalog) {
            Some(keyspace) => keyspace.groups.clone(),
            None if *self == Scope::Cluster => layout::groups(catalog),
            None => Vec::new(),
        }
    }

    /// Whether a new restore must wait for a relocation. One that began too late for that waits for the restore instead.
    pub(super) fn awaits_relocation(&self, catalog: &Catalog) -> bool {
        let id = self.keyspace(catalog).map(|keyspace| keyspace.id);
        let covers =
            |source: &GroupId| catalog.group(*source).is_some_and(|group| Some(group.keyspace) == id);
        let relocations = catalog.topology().relocations().iter();
        let mut running = relocations.filter(|each| !each.is_switched() || each.is_trimming());
        !is_restore_unfinished(catalog)
            && running.any(|each| *self == Scope::Cluster || each.sources.iter().any(covers))
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Scope::Cluster => f.write_str("the whole cluster"),
            Scope::Keyspace(name) => write!(f, "keyspace {}", quoted(name)),
        }
    }
}
