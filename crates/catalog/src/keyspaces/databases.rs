//! Which keyspaces each database number stands for.
//!
//! A keyspace's descriptor names its *home*, which never changes; home 0 has `default` and the prefixes. Clients use *numbers*, and
//! `SWAPDB` exchanges the homes of two of them. Until the first swap they are equal, and nothing is stored.

use bytes::Bytes;
use keypact_protocol::GroupId;
use serde::{Deserialize, Serialize};

use super::descriptor::KeyspaceDescriptor;
use crate::catalog::{Catalog, DATABASES};
use crate::tables::{RecordChange, Table};

const KEY: &[u8] = b"map";

/// A swap that has begun. No node routes new commands to its databases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Swap {
    /// The catalog's revision when it was decided.
    pub id: u64,
    pub databases: [u8; 2],
}

/// Variants are stored by position: only append.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SwapStep {
    Begin(Swap),
    Finish(Swap),
    Cancel(Swap),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Databases {
    /// By number.
    homes: [u8; DATABASES],
    /// By number, the revision that its last swap has led to.
    swapped_at: [u64; DATABASES],
    /// The highest of those.
    last_swapped_at: u64,
    pending: Option<Swap>,
    finished: Option<Swap>,
}

impl Default for Databases {
    fn default() -> Databases {
        let (swapped_at, last_swapped_at, pending, finished) = Default::default();
        Databases {
            homes: core::array::from_fn(|number| number as u8),
            swapped_at,
            last_swapped_at,
            pending,
            finished,
        }
    }
}

impl Databases {
    /// `None` if the catalog's record is damaged.
    pub(crate) fn stored_in(catalog: &Catalog) -> Option<Databases> {
        let Some(bytes) = catalog.record(Table::Databases, KEY) else { return Some(Databases::default()) };
        let databases: Databases = postcard::from_bytes(bytes).ok()?;
        let is_permutation = (0..DATABASES as u8).all(|home| databases.homes.contains(&home));
        (is_permutation && databases.pending.is_none_or(Swap::is_valid)).then_some(databases)
    }

    /// The system's home has no other number.
    pub(crate) fn number_of(&self, home: u8) -> u8 {
        self.homes.iter().position(|other| *other == home).map_or(home, |number| number as u8)
    }
}

impl Swap {
    fn is_valid(self) -> bool {
        self.databases.iter().all(|number| usize::from(*number) < DATABASES)
    }
}

impl Catalog {
    /// Whether the database has no keyspace, and is not about to get one. O(keyspaces).
    #[doc(hidden)]
    pub fn is_unused(&self, database: u8) -> bool {
        let home = self.home_of(database);
        !self.is_being_swapped(database)
            && self.topology.keyspaces().all(|keyspace| keyspace.database != home)
    }

    /// The caller raises the revision next.
    pub(crate) fn apply_swap_step(&mut self, step: SwapStep) -> Result<(), String> {
        let mut databases = self.routes.map.clone();
        match (step, databases.pending.take()) {
            (SwapStep::Begin(swap), None) if swap.is_valid() => databases.pending = Some(swap),
            (SwapStep::Finish(swap), Some(pending)) if swap == pending => {
                let [a, b] = swap.databases.map(usize::from);
                let revision = self.revision() + 1;
                databases.homes.swap(a, b);
                databases.swapped_at[a] = revision;
                databases.swapped_at[b] = revision;
                databases.last_swapped_at = revision;
                databases.finished = Some(swap);
            }
            (SwapStep::Cancel(swap), Some(pending)) if swap == pending => {}
            _ => return Err("another SWAPDB is in progress; try again".to_owned()),
        }
        let value = postcard::to_allocvec(&databases).expect("a vector takes any length").into();
        self.records.apply(vec![RecordChange::Put {
            table: Table::Databases,
            key: Bytes::from_static(KEY),
            value,
        }]);
        Ok(())
    }

    /// The number under which clients reach a keyspace.
    #[doc(hidden)]
    pub fn database_of(&self, keyspace: &KeyspaceDescriptor) -> u8 {
        self.routes.map.number_of(keyspace.database)
    }

    /// The number of the database that has `default` and the keyspaces that own a prefix.
    #[doc(hidden)]
    pub fn default_database(&self) -> u8 {
        self.routes.map.number_of(0)
    }

    #[doc(hidden)]
    pub fn home_of(&self, database: u8) -> u8 {
        self.routes.map.homes.get(usize::from(database)).copied().unwrap_or(database)
    }

    #[inline]
    #[doc(hidden)]
    pub fn pending_swap(&self) -> Option<Swap> {
        self.routes.map.pending
    }

    #[doc(hidden)]
    pub fn is_being_swapped(&self, database: u8) -> bool {
        self.pending_swap().is_some_and(|swap| swap.databases.contains(&database))
    }

    #[doc(hidden)]
    pub fn last_finished_swap(&self) -> Option<Swap> {
        self.routes.map.finished
    }

    /// The revision that the last swap has led to; 0 if there was none.
    #[inline]
    #[doc(hidden)]
    pub fn swap_revision(&self) -> u64 {
        self.routes.map.last_swapped_at
    }

    /// Whether a database has been swapped since the catalog had this revision.
    #[doc(hidden)]
    pub fn is_swapped_since(&self, database: u8, revision: u64) -> bool {
        self.routes.map.swapped_at.get(usize::from(database)).is_some_and(|at| *at > revision)
    }

    /// Whether the group had another database number at this revision, so that a command routed then must be routed again.
    #[inline]
    #[doc(hidden)]
    pub fn is_renumbered_since(&self, group: GroupId, revision: u64) -> bool {
        let keyspace = || self.group(group).and_then(|group| self.keyspace(group.keyspace));
        revision < self.swap_revision()
            && keyspace().is_some_and(|keyspace| self.is_swapped_since(self.database_of(keyspace), revision))
    }
}
