//! The state of temporary indexes: the marks in the catalog, and when this node's clients last used each index. `search/expiry.rs` has the
//! protocol.

use std::sync::Arc;

use bytes::Bytes;
use keypact_support::sorted::SortedMap;
use serde::{Deserialize, Serialize};

use crate::catalog::Catalog;
use crate::tables::{RecordChange, Table, Tables};

/// A mark is a row of [`Table::Indexes`]. It has the key of its index, with this bit set in the number of the database.
const MARK_BIT: u8 = 0x80;

/// While an index has a mark, the commands that name it wait. Variants are stored by position: only append.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ExpiryMark {
    /// The nodes are being asked for the last time. The revision differs between attempts.
    Closed { revision: u64 },
    /// This node deletes the documents, for as long as [`ExpiryMark::replacements`] has this value.
    Expired { node: u64, replacements: u64 },
}

impl ExpiryMark {
    /// The mark of the index with this key.
    pub fn of(tables: &Tables, index: &[u8]) -> Option<ExpiryMark> {
        let stored = tables.get(Table::Indexes, &ExpiryMark::key(index))?;
        postcard::from_bytes(stored).ok()
    }

    /// It rises with each restore and `SWAPDB`, which can give an index other keys. It is `None` during one.
    pub fn replacements(catalog: &Catalog) -> Option<u64> {
        let databases = catalog.databases();
        let tables = catalog.tables();
        let is_settled = databases.pending_swap().is_none() && tables.rows(Table::Backup).next().is_none();
        is_settled.then(|| databases.swap_revision() + tables.revision(Table::Backup))
    }

    pub fn is_row(table: Table, key: &[u8]) -> bool {
        table == Table::Indexes && key.first().is_some_and(|database| database & MARK_BIT != 0)
    }

    /// Sets or removes the mark of the index with this key.
    pub fn change(index: &[u8], mark: Option<ExpiryMark>) -> RecordChange {
        let key = ExpiryMark::key(index);
        match mark.map(|mark| postcard::to_vec(&mark).expect("a vector takes any length")) {
            Some(value) => RecordChange::Put { table: Table::Indexes, key, value: value.into() },
            None => RecordChange::Delete { table: Table::Indexes, key },
        }
    }

    fn key(index: &[u8]) -> Bytes {
        let mut key = index.to_vec();
        if let Some(database) = key.first_mut() {
            *database |= MARK_BIT;
        }
        key.into()
    }
}

/// A running command holds this, so that its index does not count as idle.
#[derive(Clone, Default)]
pub struct IndexUse(Arc<()>);

struct LastUse {
    at_ns: u64,
    running: IndexUse,
}

/// By the keys of the temporary indexes. An index that the node has just learned of, also by a restart, counts as just used.
#[derive(Default)]
pub struct LastUses(SortedMap<Bytes, LastUse>);

impl LastUses {
    fn entry(&mut self, index: &Bytes, now_ns: u64) -> &mut LastUse {
        self.0.entry(index.clone()).or_insert_with(|| LastUse { at_ns: now_ns, running: IndexUse::default() })
    }

    pub fn note(&mut self, index: &Bytes, at_ns: u64) -> IndexUse {
        let last = self.entry(index, at_ns);
        last.at_ns = last.at_ns.max(at_ns);
        last.running.clone()
    }

    pub fn idle_ns(&mut self, index: &Bytes, now_ns: u64) -> u64 {
        let last = self.entry(index, now_ns);
        if Arc::strong_count(&last.running.0) > 1 {
            last.at_ns = now_ns;
        }
        now_ns.saturating_sub(last.at_ns)
    }

    /// Takes a period out of every index's idle time.
    pub fn discount(&mut self, period_ns: u64, now_ns: u64) {
        for last in self.0.values_mut() {
            last.at_ns = now_ns.min(last.at_ns + period_ns);
        }
    }

    pub(crate) fn retain(&mut self, exists: impl Fn(&Bytes) -> bool) {
        self.0.retain(|index, _| exists(index));
    }
}
