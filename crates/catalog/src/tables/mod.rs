//! Small cluster-wide tables that other modules keep in the catalog.

pub(crate) mod distances;
pub(crate) mod fences;
pub(crate) mod followers;
pub(crate) mod readers;
pub(crate) mod refusals;
pub(crate) mod restoring;
pub(crate) mod shares;

use std::sync::Arc;

use bytes::Bytes;
use keypact_resp::{ErrorReply, Value};
use keypact_support::repr;
use keypact_support::sorted::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

use crate::indexes::creations::{Creations, NewRows};

/// The most bytes of keys and values in one table.
const TABLE_BYTES_MAX: usize = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Table {
    Scripts,
    Functions,
    Settings,
    Users,
    Topics,
    Backup,
    /// By node id, the ticket with which its current data directory joined.
    Joins,
    /// One row, once `SWAPDB` has been used.
    Databases,
    /// Round trips between regions, and the timeouts that follow from measured distances.
    Distances,
    /// The cursors of the change feeds' named consumers. An error message shows the variant's name.
    FeedReaders,
    /// The definitions of search indexes, and their aliases.
    Indexes,
    /// The log entries that an operator has refused.
    Refusals,
    /// By database, the registered run of the follower that writes to it, and the epoch.
    Followers,
    /// The hash slots that each node lists at its own port.
    Shares,
}

impl Table {
    /// The tables that a node must know after a restart, before it reaches the catalog. It stores them with its manifest.
    pub(crate) const NEEDED_AT_START: [Table; 6] =
        [Table::Users, Table::Topics, Table::Backup, Table::Distances, Table::Indexes, Table::Refusals];

    /// Fails if the table cannot have keys and values of this size.
    pub fn check_size(self, bytes: usize) -> Result<(), ErrorReply> {
        if bytes <= TABLE_BYTES_MAX {
            return Ok(());
        }
        let limit = TABLE_BYTES_MAX >> 20;
        Err(ErrorReply::new(
            "OOM",
            format!("{self:?} are limited to {limit} MiB in total; nothing was applied"),
        ))
    }
}

/// One part of an atomic change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RecordChange {
    Put {
        table: Table,
        #[serde(with = "repr")]
        key: Bytes,
        #[serde(with = "repr")]
        value: Bytes,
    },
    Delete {
        table: Table,
        #[serde(with = "repr")]
        key: Bytes,
    },
    Clear {
        table: Table,
    },
    /// Fails the whole change with `TRYAGAIN CONFLICT` unless the table is at this revision.
    Expect {
        table: Table,
        revision: u64,
    },
    /// Fails likewise unless the row has this value; `None` stands for no row.
    ExpectValue {
        table: Table,
        #[serde(with = "repr")]
        key: Bytes,
        #[serde(with = "repr")]
        value: Option<Bytes>,
    },
}

impl RecordChange {
    pub fn put(table: Table, key: &[u8], value: &[u8]) -> RecordChange {
        RecordChange::Put { table, key: key.to_vec().into(), value: value.to_vec().into() }
    }
}

/// The row of [`Table::Topics`] that a channel belongs to, if there is such a row.
pub fn topic_of(channel: &[u8]) -> &[u8] {
    channel.split(|&byte| byte == b':').next().unwrap_or_default()
}

/// Clones share the rows until one of them changes. [`crate::log::snapshot::CatalogWriter`] encodes the fields in this order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
pub(crate) struct Rows {
    #[serde(with = "repr")]
    pub(crate) rows: Arc<SortedMap<Bytes, Bytes>>,
    pub(crate) revision: u64,
    pub(crate) bytes: usize,
}

impl Rows {
    fn remove(&mut self, key: &[u8]) {
        let freed = Arc::make_mut(&mut self.rows).remove(key).map_or(0, |value| key.len() + value.len());
        self.bytes = self.bytes.saturating_sub(freed);
        self.revision += 1;
    }
}

/// The rows of all tables.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tables {
    tables: SortedMap<Table, Rows>,
    creations: Creations,
}

impl Tables {
    /// The tables of a snapshot.
    pub(crate) fn restored(tables: SortedMap<Table, Rows>) -> Tables {
        Tables { tables, creations: Creations::default() }
    }

    /// What a snapshot stores.
    pub(crate) fn stored(&self) -> &SortedMap<Table, Rows> {
        &self.tables
    }

    pub fn get(&self, table: Table, key: &[u8]) -> Option<&Bytes> {
        self.tables.get(&table)?.rows.get(key)
    }

    /// The keys and values of a table, by key.
    pub fn rows(&self, table: Table) -> impl Iterator<Item = (&[u8], &Bytes)> {
        let rows = self.tables.get(&table).into_iter().flat_map(|table| table.rows.iter());
        rows.map(|(key, value)| (&key[..], value))
    }

    /// The size of the table's keys and values.
    pub fn bytes(&self, table: Table) -> usize {
        self.tables.get(&table).map_or(0, |table| table.bytes)
    }

    /// Rises with each change of the table.
    pub fn revision(&self, table: Table) -> u64 {
        self.tables.get(&table).map_or(0, |table| table.revision)
    }

    /// The keys of the rows that were created after this revision of [`Table::Indexes`]. Returns `None` if a snapshot has taken the place
    /// of some changes since then.
    pub fn indexes_created_after(&self, revision: u64) -> Option<SortedSet<Bytes>> {
        self.creations.after(revision, self.revision(Table::Indexes))
    }

    /// Applies all changes or none.
    pub(crate) fn apply(&mut self, changes: Vec<RecordChange>) -> Value {
        if let Some(error) = self.refusal(&changes) {
            return error;
        }
        // Only the table as it was before can tell a new row from a replaced one.
        let new_rows = NewRows::of(&changes, self);
        for change in changes {
            match change {
                RecordChange::Put { table, key, value } => {
                    let rows = self.tables.entry(table).or_default();
                    rows.remove(&key);
                    rows.bytes += key.len() + value.len();
                    Arc::make_mut(&mut rows.rows).insert(key, value);
                }
                RecordChange::Delete { table, key } => self.tables.entry(table).or_default().remove(&key),
                RecordChange::Clear { table } => {
                    let rows = self.tables.entry(table).or_default();
                    *rows = Rows { revision: rows.revision + 1, ..Rows::default() };
                }
                RecordChange::Expect { .. } | RecordChange::ExpectValue { .. } => {}
            }
        }
        if let Some(indexes) = self.tables.get(&Table::Indexes) {
            self.creations.note(new_rows, indexes);
        }
        Value::ok()
    }

    fn contradicts(&self, change: &RecordChange) -> bool {
        match change {
            RecordChange::Expect { table, revision } => self.revision(*table) != *revision,
            RecordChange::ExpectValue { table, key, value } => self.get(*table, key) != value.as_ref(),
            RecordChange::Put { .. } | RecordChange::Delete { .. } | RecordChange::Clear { .. } => false,
        }
    }

    /// Rows that the same change replaces or deletes still count towards the limit.
    fn refusal(&self, changes: &[RecordChange]) -> Option<Value> {
        let mut sizes: SortedMap<Table, usize> =
            self.tables.iter().map(|(table, rows)| (*table, rows.bytes)).collect();
        for change in changes {
            match change {
                RecordChange::Put { table, key, value } => {
                    *sizes.entry(*table).or_default() += key.len() + value.len()
                }
                RecordChange::Clear { table } => *sizes.entry(*table).or_default() = 0,
                _ if self.contradicts(change) => {
                    return Some(Value::error(
                        "TRYAGAIN",
                        "CONFLICT with a concurrent change; nothing was applied",
                    ));
                }
                _ => {}
            }
        }
        sizes.into_iter().find_map(|(table, bytes)| table.check_size(bytes).err()).map(Value::Error)
    }
}
