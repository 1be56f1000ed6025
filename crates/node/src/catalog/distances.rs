//! The round trips between regions, as the catalog records them.

use super::{Catalog, Table};

/// The row of [`Table::Distances`] for two regions. Its value is their round trip in milliseconds, in decimal.
pub(crate) fn distance_key(a: &str, b: &str) -> String {
    format!("{} {}", a.min(b), a.max(b))
}

impl Catalog {
    /// The round trip between two regions: 0 within one, `None` until it has been measured.
    pub(crate) fn region_round_trip_ms(&self, a: &str, b: &str) -> Option<u32> {
        if a == b {
            return Some(0);
        }
        str::from_utf8(self.record(Table::Distances, distance_key(a, b).as_bytes())?).ok()?.parse().ok()
    }
}
