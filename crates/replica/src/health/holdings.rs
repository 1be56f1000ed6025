//! What a replica's data contributes to the memory limits, and how much of that eviction could free.

use keypact_catalog::Eviction;
use keypact_shared::env::Shared;

use crate::replica::{Core, Replica};

/// One replica's memory, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Holdings {
    /// What the node's limit counts: the indexes, and the data that cannot move to disk.
    pub counted_bytes: u64,
    /// The part of that for search indexes.
    pub index_bytes: u64,
    /// The part of it that eviction for the node's limit could free.
    pub freeable_bytes: u64,
    /// What the keyspace's limit counts: the data, in memory or on disk.
    pub data_bytes: u64,
    /// The part of it that eviction for the keyspace's limit could free.
    pub evictable_bytes: u64,
}

impl Holdings {
    /// It takes O(1) time. Under a volatile policy the result is estimated from a sample.
    pub fn of(replica: &Replica, shared: &Shared, wall_ms: u64) -> Holdings {
        if replica.evictions.is_second_copy() {
            return Holdings::default();
        }
        let counted_bytes = replica.evictions.counted_bytes();
        let data_bytes = replica.core.memory_bytes();
        let evictable_bytes = match shared.eviction_of_group(replica.group()) {
            Eviction::NoEviction => 0,
            Eviction::AllKeysLru | Eviction::AllKeysLfu | Eviction::AllKeysRandom => data_bytes,
            _ => expiring_bytes(&replica.core, wall_ms).min(data_bytes),
        };
        // The node's limit evicts no key of a disk keyspace. In any other, a key takes its part of the indexes with it.
        let freeable_bytes = match replica.residency.is_on_disk() {
            true => 0,
            false => scale(counted_bytes, evictable_bytes, data_bytes),
        };
        let index_bytes = replica.executor.searches.memory().bytes;
        Holdings { counted_bytes, index_bytes, freeable_bytes, data_bytes, evictable_bytes }
    }
}

fn expiring_bytes(core: &Core, wall_ms: u64) -> u64 {
    if let Some(partition) = core.partition() {
        return partition.estimates().expiring_bytes();
    }
    if let Some(gossip) = core.adapter.gossip() {
        return gossip.eviction_cohorts(wall_ms).iter().map(|cohort| cohort.bytes).sum();
    }
    // A job has the partition, so only its counts are known.
    let expiring_keys = core.statistics().map_or(0, |statistics| statistics.expires);
    scale(core.memory_bytes(), expiring_keys, core.keys())
}

/// The fraction `part / whole` of `bytes`.
fn scale(bytes: u64, part: u64, whole: u64) -> u64 {
    (u128::from(bytes) * u128::from(part.min(whole)) / u128::from(whole.max(1))) as u64
}
