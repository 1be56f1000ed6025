//! The rows of [`Table::Refusals`]. A row's key is a group and one of its entries, and its value is empty.

use bytes::Bytes;
use keypact_protocol::{Delivery, GroupId};
use serde::{Deserialize, Serialize};

use super::{Catalog, RecordChange, Table};

/// Identifies an entry within its group. The index alone would not, because a failover of a leader-follower group can reuse it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct EntryId {
    pub(crate) index: u64,
    stamp_ms: u64,
    seed: u64,
}

impl EntryId {
    pub(crate) fn of(delivery: &Delivery) -> EntryId {
        EntryId { index: delivery.index, stamp_ms: delivery.stamp_ms, seed: delivery.seed }
    }

    pub(crate) fn of_logged(entry: &keypact_log::Entry) -> EntryId {
        let header = entry.header();
        EntryId { index: header.index, stamp_ms: header.stamp_ms, seed: header.seed }
    }

    /// The change that refuses the entry.
    pub(crate) fn refusal(self, group: GroupId) -> RecordChange {
        let key = postcard::to_allocvec(&(group.0, self)).expect("a vector takes any length");
        RecordChange::Put { table: Table::Refusals, key: key.into(), value: Bytes::new() }
    }
}

impl Catalog {
    pub(crate) fn refusals(&self) -> impl Iterator<Item = (GroupId, EntryId)> {
        let rows = self.records(Table::Refusals).filter_map(|(key, _)| postcard::from_bytes(key).ok());
        rows.map(|(group, entry)| (GroupId(group), entry))
    }

    pub(crate) fn refused_in(&self, group: GroupId) -> Vec<EntryId> {
        self.refusals().filter(|(other, _)| *other == group).map(|(_, entry)| entry).collect()
    }
}
