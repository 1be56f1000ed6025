//! A profile of what this node's clients do with each keyspace and prefix, and `HOTKEYS`.
//!
//! ```text
//! command -> recorder -> table: one entry per keyspace or prefix -> usage (exact), samples (hot keys, sizes)
//! KEYSPACE PROFILE -> profile: asks every node for a summary -> reply
//! DRYRUN -> profile/dry_run: gathers the profile of the keys that change, and adds the commands that would fail to the node's reply
//! ```
//!
//! A command is counted at the node that its client is connected to, and a script's commands where the script ran.
//!
//! Invariant: a command or feature that was used with a prefix since the last reset is in that prefix's counts or in its possible uses.

pub(crate) mod hotkeys;
pub(crate) mod indexes;
pub(crate) mod recorder;
pub(crate) mod reply;
mod samples;
mod scope;
pub(crate) mod summary;
pub(crate) mod table;
mod usage;

#[cfg(test)]
mod tests;

use keypact_node::Node;
use keypact_node::internal::{Claims, IndexName};

use self::recorder::Profiler;

/// Goes with a command whose reply the profile or `HOTKEYS` wants to know about.
#[derive(Debug)]
pub(crate) struct Observed {
    pub(crate) sample: Option<recorder::Sample>,
    pub(crate) tracked: Option<hotkeys::Tracked>,
}

impl Profiler {
    /// Follows the keyspaces and indexes. Runs once a batch, before the clients' commands.
    #[inline]
    pub(crate) fn follow_claims(&mut self, node: &Node) {
        let revision = Some((Claims::revision(node.catalog()), IndexName::revision(node)));
        if self.claims_revision != revision {
            self.claims_revision = revision;
            let claims = Claims::of(node.catalog());
            self.table.set_claims(claims.homes, &claims.keyspaces);
            self.indexes = indexes::IndexPrefixes::new(node, &claims);
        }
    }

    /// Runs once a second.
    pub(crate) fn tick(&mut self, now_ns: u64) {
        if self.is_on {
            self.table.tick(now_ns);
        }
    }

    /// The name of each keyspace and prefix, whether it is a keyspace, and its requests at this node. O(entries).
    pub(crate) fn requests(&mut self, now_ns: u64) -> impl Iterator<Item = (Vec<u8>, bool, u64)> + use<> {
        let rows = if self.is_on { summary::rows(&mut self.table, now_ns) } else { Vec::new() };
        rows.into_iter().map(|row| (row.name, row.is_keyspace, row.reads + row.writes))
    }

    /// The parameter `keypact-profile`. A profile with a gap would miss commands, so each change starts a new one.
    pub(crate) fn switch(&mut self, is_on: bool, now_ns: u64) {
        if self.is_on != is_on {
            self.is_on = is_on;
            self.table.reset(None, now_ns);
        }
    }
}
