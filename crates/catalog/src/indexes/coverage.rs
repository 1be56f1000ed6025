//! Which keyspaces and groups a search index covers.
//!
//! The checks keep indexes of hashes and gossip keyspaces apart, whichever comes first. No gossip replica has an index, so every query would fail.

use keypact_protocol::GroupId;
use keypact_resp::ErrorReply;
use keypact_search::Definition;
use keypact_support::sorted::CompactSort;

use super::Indexes;
use crate::catalog::Catalog;
use crate::keyspaces::descriptor::{DEFAULT_KEYSPACE, KeyspaceState};
use crate::policy::options::quoted;
use crate::policy::{Policy, Replication};

/// Whether an index can have keys of this keyspace. A name that no keyspace has stands for one that would own that prefix.
pub fn covers(catalog: &Catalog, database: u8, definition: &Definition, keyspace: &[u8]) -> bool {
    let unprefixed = catalog.topology().user_keyspace(keyspace).filter(|it| it.prefix().is_none());
    let Some(existing) = unprefixed else {
        let prefix = [keyspace, b":"].concat();
        return database == catalog.databases().default_number() && definition.overlaps(&prefix);
    };
    let is_in_default =
        |prefix: &Vec<u8>| catalog.keyspace_of(database, prefix).is_some_and(|it| it.id == DEFAULT_KEYSPACE);
    database == catalog.databases().number_of(existing)
        && (existing.id != DEFAULT_KEYSPACE || definition.prefixes().iter().any(is_in_default))
}

/// The groups that can hold keys of an index. It fails if one of them can hold hashes that no replica indexes.
pub fn groups(catalog: &Catalog, database: u8, definition: &Definition) -> Result<Vec<GroupId>, ErrorReply> {
    let prefixes = definition.prefixes().iter();
    let mut groups: Vec<_> =
        prefixes.flat_map(|prefix| catalog.routes().groups_under(database, prefix)).collect();
    groups.compact_sort();
    groups.dedup();
    let mut descriptors = groups.iter().filter_map(|id| catalog.group(*id));
    if definition.is_on_hashes()
        && let Some(gossip) = descriptors.find(|group| group.policy.replication == Replication::Gossip)
        && let Some(keyspace) = catalog.keyspace(gossip.keyspace)
    {
        let message = format!(
            "the index covers keyspace '{}', which uses gossip and cannot be searched; choose a PREFIX outside it",
            keyspace.name
        );
        return Err(ErrorReply::new("UNSUPPORTED", message));
    }
    Ok(groups)
}

/// Refuses an index over a keyspace that is about to use gossip.
pub fn check_future_gossip(
    catalog: &Catalog,
    database: u8,
    definition: &Definition,
) -> Result<(), ErrorReply> {
    let created = catalog.topology().user_keyspaces().filter(|it| it.state == KeyspaceState::Creating);
    let changed = catalog.topology().relocations().iter().filter(|it| !it.is_switched());
    let policies =
        created.map(|it| (&it.name, &it.policy)).chain(changed.map(|it| (&it.subject, &it.policy)));
    for (name, policy) in policies {
        if policy.replication == Replication::Gossip
            && definition.is_on_hashes()
            && covers(catalog, database, definition, name.as_bytes())
        {
            let message = format!("the index covers keyspace '{name}', which is about to use gossip");
            return Err(ErrorReply::new("UNSUPPORTED", message));
        }
    }
    Ok(())
}

impl Indexes {
    /// Refuses a policy for some keys if it would break an index that works today, and that `covers` those keys.
    pub fn check_policy(
        &self,
        catalog: &Catalog,
        policy: &Policy,
        covers: impl Fn(u8, &Definition) -> bool,
    ) -> Result<(), String> {
        // The restore of a cluster must be able to create the keyspaces of any backup.
        if policy.replication != Replication::Gossip || catalog.routes().restoring().is_cluster {
            return Ok(());
        }
        let broken = self.all().find(|(database, definition)| {
            definition.is_on_hashes()
                && covers(*database, definition)
                && groups(catalog, *database, definition).is_ok()
        });
        broken.map_or(Ok(()), |(_, definition)| {
            Err(format!(
                "index {} covers keys that would use gossip, and FT.SEARCH cannot search gossip; first drop the \
                 index, or create it with a PREFIX outside the keyspace",
                quoted(definition.name())
            ))
        })
    }
}
