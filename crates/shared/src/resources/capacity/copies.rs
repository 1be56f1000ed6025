//! The memory of keys that exist twice during a relocation. Limits count each key once, so a copy causes neither evictions nor `OOM`.

use keypact_catalog::Catalog;
use keypact_protocol::GroupId;

/// Why limits do not count a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SecondCopy {
    /// A target before the switch.
    Filling,
    /// A retired source, or a target that stands in for the keys that its sources have yet to delete.
    Redundant,
}

impl SecondCopy {
    pub fn of(catalog: &Catalog, group: GroupId) -> Option<SecondCopy> {
        let relocations = catalog.topology().relocations();
        if relocations.is_filling(group) {
            return Some(SecondCopy::Filling);
        }
        let stands_in = relocations.iter().any(|each| each.is_trimming() && each.has_target(group));
        (stands_in || relocations.has_retired(group)).then_some(SecondCopy::Redundant)
    }
}

/// The sums over the local replicas.
#[derive(Clone, Copy, Debug, Default)]
pub struct SecondCopies {
    filling_bytes: u64,
    pub redundant_bytes: u64,
}

impl SecondCopies {
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.filling_bytes + self.redundant_bytes
    }

    /// A replica's size changed from `before` to `after`.
    #[inline]
    pub fn account(&mut self, copy: Option<SecondCopy>, before: u64, after: u64) {
        let sum = match copy {
            None => return,
            Some(SecondCopy::Filling) => &mut self.filling_bytes,
            Some(SecondCopy::Redundant) => &mut self.redundant_bytes,
        };
        *sum = *sum - before + after;
    }
}
