//! Which keyspaces each database number stands for.
//!
//! A keyspace's descriptor names its *home*, which never changes; home 0 has `default` and the prefixes. Clients use *numbers*, and
//! `SWAPDB` exchanges the homes of two of them. Until the first swap they are equal, and nothing is stored.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::descriptor::KeyspaceDescriptor;
use crate::catalog::DATABASES;
use crate::tables::{RecordChange, Table, Tables};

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

/// The decoded row of [`Table::Databases`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Databases {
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
        Databases {
            homes: core::array::from_fn(|number| number as u8),
            swapped_at: [0; DATABASES],
            last_swapped_at: 0,
            pending: None,
            finished: None,
        }
    }
}

impl Databases {
    /// `None` if the catalog's record is damaged.
    pub(crate) fn stored_in(tables: &Tables) -> Option<Databases> {
        let Some(bytes) = tables.get(Table::Databases, KEY) else { return Some(Databases::default()) };
        let databases: Databases = postcard::from_bytes(bytes).ok()?;
        let is_permutation = (0..DATABASES as u8).all(|home| databases.homes.contains(&home));
        (is_permutation && databases.pending.is_none_or(Swap::is_valid)).then_some(databases)
    }

    /// The system's home has no other number.
    fn number_of_home(&self, home: u8) -> u8 {
        self.homes.iter().position(|other| *other == home).map_or(home, |number| number as u8)
    }

    /// The number under which clients reach a keyspace.
    pub fn number_of(&self, keyspace: &KeyspaceDescriptor) -> u8 {
        self.number_of_home(keyspace.database)
    }

    /// The number of the database that has `default` and the keyspaces that own a prefix.
    pub fn default_number(&self) -> u8 {
        self.number_of_home(0)
    }

    pub fn home_of(&self, database: u8) -> u8 {
        self.homes.get(usize::from(database)).copied().unwrap_or(database)
    }

    #[inline]
    pub fn pending_swap(&self) -> Option<Swap> {
        self.pending
    }

    pub fn is_being_swapped(&self, database: u8) -> bool {
        self.pending_swap().is_some_and(|swap| swap.databases.contains(&database))
    }

    pub fn last_finished_swap(&self) -> Option<Swap> {
        self.finished
    }

    /// The revision that the last swap has led to; 0 if there was none.
    #[inline]
    pub fn swap_revision(&self) -> u64 {
        self.last_swapped_at
    }

    /// Whether a database has been swapped since the catalog had this revision.
    pub fn is_swapped_since(&self, database: u8, revision: u64) -> bool {
        self.swapped_at.get(usize::from(database)).is_some_and(|at| *at > revision)
    }

    /// The row after a step that leads to this revision of the catalog, or the reason why the step is refused.
    pub(crate) fn row_after(&self, step: SwapStep, revision: u64) -> Result<RecordChange, String> {
        let mut next = Databases { pending: None, ..self.clone() };
        match (step, self.pending) {
            (SwapStep::Begin(swap), None) if swap.is_valid() => next.pending = Some(swap),
            (SwapStep::Finish(swap), Some(pending)) if swap == pending => {
                assert!(swap.is_valid(), "a pending swap was checked when it began or was decoded");
                let [a, b] = swap.databases.map(usize::from);
                next.homes.swap(a, b);
                next.swapped_at[a] = revision;
                next.swapped_at[b] = revision;
                next.last_swapped_at = revision;
                next.finished = Some(swap);
            }
            (SwapStep::Cancel(swap), Some(pending)) if swap == pending => {}
            _ => return Err("another SWAPDB is in progress; try again".to_owned()),
        }
        let value = postcard::to_vec(&next).expect("a vector takes any length").into();
        Ok(RecordChange::Put { table: Table::Databases, key: Bytes::from_static(KEY), value })
    }
}

impl Swap {
    fn is_valid(self) -> bool {
        self.databases.iter().all(|number| usize::from(*number) < DATABASES)
    }
}
