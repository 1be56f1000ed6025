//! Keeps indexes of hashes and gossip keyspaces apart, whichever comes first. No gossip replica has an index, so every query would fail.

use keypact_resp::ErrorReply;
use keypact_search::Definition;

use super::Indexes;
use crate::catalog::Catalog;
use crate::keyspaces::descriptor::{DEFAULT_KEYSPACE, KeyspaceState};
use crate::policy::options::quoted;
use crate::policy::{Policy, Replication};

impl Catalog {
    /// Whether an index can have keys of this keyspace. A name that no keyspace has stands for one that would own that prefix.
    #[doc(hidden)]
    pub fn index_covers(&self, database: u8, definition: &Definition, keyspace: &[u8]) -> bool {
        let Some(existing) = self.keyspace_named(keyspace).filter(|it| it.prefix().is_none()) else {
            return database == self.default_database() && definition.overlaps(&[keyspace, b":"].concat());
        };
        let is_in_default =
            |prefix: &Vec<u8>| self.keyspace_of(database, prefix).is_some_and(|it| it.id == DEFAULT_KEYSPACE);
        database == self.database_of(existing)
            && (existing.id != DEFAULT_KEYSPACE || definition.prefixes().iter().any(is_in_default))
    }

    /// Refuses an index over a keyspace that is about to use gossip.
    #[doc(hidden)]
    pub fn check_future_gossip(&self, database: u8, definition: &Definition) -> Result<(), ErrorReply> {
        let created = self.topology().user_keyspaces().filter(|it| it.state == KeyspaceState::Creating);
        let changed = self.topology().relocations().iter().filter(|it| !it.is_switched());
        let mut policies =
            created.map(|it| (&it.name, &it.policy)).chain(changed.map(|it| (&it.subject, &it.policy)));
        let conflict = policies.find(|(name, policy)| {
            policy.replication == Replication::Gossip
                && definition.is_on_hashes()
                && self.index_covers(database, definition, name.as_bytes())
        });
        conflict.map_or(Ok(()), |(name, _)| {
            let message = format!("the index covers keyspace '{name}', which is about to use gossip");
            Err(ErrorReply::new("UNSUPPORTED", message))
        })
    }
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
        if policy.replication != Replication::Gossip || catalog.restoring().is_cluster {
            return Ok(());
        }
        let broken = self.all().find(|(database, definition)| {
            definition.is_on_hashes()
                && covers(*database, definition)
                && catalog.groups_of_index(*database, definition).is_ok()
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
