//! The round trips between regions, as the catalog records them. Values are milliseconds, in decimal.

use bytes::Bytes;
use keypact_support::sorted::SortedMap;

use super::{RecordChange, Table, Tables};

/// The row of [`Distances::longest_ms`]. Those of regions contain a space.
const LONGEST_KEY: &str = "longest";
/// The longest distance is rounded up to a multiple of this, so that it seldom changes.
const LONGEST_STEP_MS: u64 = 50;
/// A recorded round trip is replaced when it is off by more than a quarter, and more than this.
const TOLERANCE_MS: u64 = 5;

/// The row of [`Table::Distances`] for two regions.
fn distance_key(a: &str, b: &str) -> String {
    format!("{} {}", a.min(b), a.max(b))
}

fn put(key: String, ms: u64) -> RecordChange {
    RecordChange::Put { table: Table::Distances, key: key.into(), value: ms.to_string().into() }
}

/// The decoded rows of [`Table::Distances`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Distances {
    rows_ms: SortedMap<Bytes, u32>,
    /// The revision of the table.
    revision: u64,
}

impl Distances {
    pub(crate) fn stored_in(tables: &Tables) -> Distances {
        let rows = tables.rows(Table::Distances).filter_map(|(key, value)| {
            let ms: u32 = str::from_utf8(value).ok()?.parse().ok()?;
            Some((Bytes::copy_from_slice(key), ms))
        });
        Distances { rows_ms: rows.collect(), revision: tables.revision(Table::Distances) }
    }

    fn row(&self, key: &str) -> Option<u32> {
        self.rows_ms.get(key.as_bytes()).copied()
    }

    /// The round trip between two regions: 0 only within one, `None` until it has been measured.
    pub fn round_trip_ms(&self, a: &str, b: &str) -> Option<u32> {
        if a == b { Some(0) } else { self.row(&distance_key(a, b)).map(|ms| ms.max(1)) }
    }

    /// No lease in this cluster allows for a longer round trip. 0 if its nodes, other than edges, have always been close.
    ///
    /// Invariant: it never decreases, so it also bounds the leases from before a restart or a change of the catalog's leader.
    pub fn longest_ms(&self) -> u64 {
        self.row(LONGEST_KEY).map_or(0, u64::from)
    }

    /// The change that records these measurements; empty if the table is close enough to them.
    pub fn changes<'a>(
        &self,
        longest_ms: u64,
        regions: impl Iterator<Item = ((&'a str, &'a str), u64)>,
    ) -> Vec<RecordChange> {
        let mut changes = Vec::new();
        if longest_ms > self.longest_ms() {
            // A delayed proposal must not lower it.
            changes.push(RecordChange::Expect { table: Table::Distances, revision: self.revision });
            changes.push(put(LONGEST_KEY.to_owned(), longest_ms.next_multiple_of(LONGEST_STEP_MS)));
        }
        for ((a, b), ms) in regions {
            let known_ms = self.round_trip_ms(a, b).map(u64::from);
            if known_ms.is_none_or(|known_ms| known_ms.abs_diff(ms) > TOLERANCE_MS.max(known_ms / 4)) {
                changes.push(put(distance_key(a, b), ms));
            }
        }
        changes
    }
}
