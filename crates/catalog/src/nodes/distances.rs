//! The round trips between regions, as the catalog records them. Values are milliseconds, in decimal.

use keypact_protocol::NodeId;

use crate::catalog::Catalog;
use crate::keyspaces::descriptor::GroupDescriptor;
use crate::tables::{RecordChange, Table};

/// The row of [`Catalog::longest_distance_ms`]. Those of regions contain a space.
const LONGEST_KEY: &str = "longest";
/// The longest distance is rounded up to a multiple of this, so that it seldom changes.
const LONGEST_STEP_MS: u64 = 50;
/// A recorded round trip is replaced when it is off by more than a quarter, and more than this.
const TOLERANCE_MS: u64 = 5;

/// The row of [`Table::Distances`] for two regions.
pub(crate) fn distance_key(a: &str, b: &str) -> String {
    format!("{} {}", a.min(b), a.max(b))
}

fn put(key: String, ms: u64) -> RecordChange {
    RecordChange::Put { table: Table::Distances, key: key.into(), value: ms.to_string().into() }
}

impl Catalog {
    fn distance_row(&self, key: &str) -> Option<u32> {
        str::from_utf8(self.record(Table::Distances, key.as_bytes())?).ok()?.parse().ok()
    }

    /// The round trip between two regions: 0 only within one, `None` until it has been measured.
    #[doc(hidden)]
    pub fn region_round_trip_ms(&self, a: &str, b: &str) -> Option<u32> {
        if a == b { Some(0) } else { self.distance_row(&distance_key(a, b)).map(|ms| ms.max(1)) }
    }

    /// No lease in this cluster allows for a longer round trip. 0 if its nodes, other than edges, have always been close.
    ///
    /// Invariant: it never decreases, so it also bounds the leases from before a restart or a change of the catalog's leader.
    #[doc(hidden)]
    pub fn longest_distance_ms(&self) -> u64 {
        self.distance_row(LONGEST_KEY).map_or(0, u64::from)
    }

    /// The change that records these measurements; empty if the table is close enough to them.
    #[doc(hidden)]
    pub fn distance_changes<'a>(
        &self,
        longest_ms: u64,
        regions: impl Iterator<Item = ((&'a str, &'a str), u64)>,
    ) -> Vec<RecordChange> {
        let mut changes = Vec::new();
        if longest_ms > self.longest_distance_ms() {
            // A delayed proposal must not lower it.
            let revision = self.table_revision(Table::Distances);
            changes.push(RecordChange::Expect { table: Table::Distances, revision });
            changes.push(put(LONGEST_KEY.to_owned(), longest_ms.next_multiple_of(LONGEST_STEP_MS)));
        }
        for ((a, b), ms) in regions {
            let known_ms = self.region_round_trip_ms(a, b).map(u64::from);
            if known_ms.is_none_or(|known_ms| known_ms.abs_diff(ms) > TOLERANCE_MS.max(known_ms / 4)) {
                changes.push(put(distance_key(a, b), ms));
            }
        }
        changes
    }

    /// Whether the group has a `HOME`, and the node is elsewhere.
    #[doc(hidden)]
    pub fn is_outside_home(&self, group: &GroupDescriptor, node: NodeId) -> bool {
        group.policy.home().is_some_and(|home| self.region_of(node) != home)
    }
}
