//! The access to a partition's provisional time.

use super::Partition;
use crate::store::provisional::ProvisionalTime;

impl ProvisionalTime {
    /// `None` unless the partition's time is provisional.
    #[inline]
    #[must_use]
    pub fn of(partition: &Partition) -> Option<&ProvisionalTime> {
        partition.store.provisional.as_deref()
    }
}
