//! The memory for the values of disk keyspaces, which get what all other data leaves of the node's limit.
//!
//! Such values can leave at any time, so they count towards neither eviction nor `OOM`. Writes that outrun the disk wait instead.
//!
//! The cache of the runs that commands have read shares that memory. It takes what the values leave, and displaces them from up to a quarter.

use keypact_data::internal::spill::EmptyTable;
use keypact_protocol::GroupId;
use keypact_support::sorted::SortedSet;
use serde::{Deserialize, Serialize};

use crate::api::options::NodeOptions;
use crate::resources::memory::Budget;

/// The values may exceed their memory by a sixteenth of the limit, or by this much, before writes wait.
const SLACK_BYTES_MIN: u64 = 8 << 20;
/// The cache may always have this much, or a sixteenth of a small limit. That makes values leave, and so lets it grow.
const CACHE_BYTES_MIN: u64 = 4 << 20;
/// Tests give the values a few bytes. Their cache has this multiple of those, so that it can hold a few runs.
const TEST_CACHE_FACTOR: u64 = 16;
/// How many tables are kept for later reads.
const TABLES_MAX: usize = 64;
/// A smaller surplus is not worth a write, unless the values have little memory.
const SURPLUS_BYTES_MIN: u64 = 2 << 20;

/// The upper bounds of the buckets of [`MissLatency`], in microseconds. The last bucket has none.
pub const MISS_BOUNDS_US: [u64; 11] =
    [100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 100_000, 250_000, 1_000_000];

/// How long commands have waited for values from disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct MissLatency {
    /// The number of commands in each bucket.
    pub counts: [u64; MISS_BOUNDS_US.len() + 1],
    /// The sum of their times.
    pub total_us: u64,
}

impl MissLatency {
    pub fn record(&mut self, us: u64) {
        self.counts[MISS_BOUNDS_US.partition_point(|bound| *bound < us)] += 1;
        self.total_us += us;
    }
}

/// The sums over the local replicas of disk keyspaces.
#[derive(Debug, Default)]
pub struct Spills {
    pub groups: SortedSet<GroupId>,
    /// The values in memory that could leave it, and those that have left.
    pub spillable_bytes: u64,
    pub cold_bytes: u64,
    /// The pending entries, consumers and field deadlines of `groups`.
    pub bookkeeping_bytes: u64,
    /// The cache of runs, which is a part of `spillable_bytes`.
    cache_bytes: u64,
    /// How much should leave now.
    pub surplus_bytes: u64,
    /// Whether so much should leave that writes must wait.
    pub is_behind: bool,
    has_free_memory: bool,
    /// How long the last values to leave had been idle.
    pub idle_ms: u64,
    pub latency: MissLatency,
    /// The tables that reads of cold keys have finished with.
    tables: Vec<EmptyTable>,
}

impl Spills {
    pub fn take_table(&mut self) -> EmptyTable {
        self.tables.pop().unwrap_or_default()
    }

    pub fn keep_table(&mut self, table: EmptyTable) {
        if self.tables.len() < TABLES_MAX {
            self.tables.push(table);
        }
    }

    /// Whether [`Spills::update`] has anything to follow.
    #[inline]
    pub fn is_in_use(&self) -> bool {
        !self.groups.is_empty() || self.cache_bytes > 0
    }

    /// Follows the node's usage, and limits the cache. The node holds `used_bytes` of data, to which this adds the cache.
    pub fn update(&mut self, options: &NodeOptions, budget: &Budget, used_bytes: &mut u64) {
        let Some(area) = &options.spill_area else { return };
        let limit_bytes = budget.data;
        let left_bytes = (limit_bytes / 8 * 7).saturating_sub(*used_bytes - self.spillable_bytes);
        let allowed_bytes = options.resident_value_bytes.unwrap_or(left_bytes.max(limit_bytes / 16));
        let value_bytes = self.spillable_bytes - self.cache_bytes;
        area.limit_cache(match options.resident_value_bytes {
            Some(bytes) => bytes.saturating_mul(TEST_CACHE_FACTOR),
            None => allowed_bytes.saturating_sub(value_bytes) + CACHE_BYTES_MIN.min(limit_bytes / 16),
        });
        let before = core::mem::replace(&mut self.cache_bytes, area.cache_bytes());
        *used_bytes = *used_bytes - before + self.cache_bytes;
        self.spillable_bytes = value_bytes + self.cache_bytes;
        let surplus_bytes =
            (value_bytes + self.cache_bytes.min(allowed_bytes / 4)).saturating_sub(allowed_bytes);
        self.surplus_bytes =
            if surplus_bytes < (allowed_bytes / 32).min(SURPLUS_BYTES_MIN) { 0 } else { surplus_bytes };
        self.is_behind = surplus_bytes > (limit_bytes / 16).max(SLACK_BYTES_MIN);
        self.has_free_memory = self.spillable_bytes < allowed_bytes / 16 * 15;
    }

    /// A value that a read has fetched stays in memory only if its previous use was at most this long ago. It would displace another, and
    /// must be written again when it leaves, so a scan of all keys should not bring them in.
    pub fn admitted_idle_ms(&self) -> u64 {
        if self.has_free_memory { u64::MAX } else { (self.idle_ms / 4).max(1_000) }
    }
}

/// Where the data of some replicas of a disk keyspace is, and how their commands have fared since the node started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ResidencyFigures {
    /// The memory that keys and values take.
    pub resident_bytes: u64,
    /// The memory that they would take if no value were on disk.
    pub stored_bytes: u64,
    /// The keys whose values are on disk, whole or in part.
    pub cold_keys: u64,
    /// The commands that found their values in memory, or needed none.
    pub hits: u64,
    /// The commands that waited for the disk.
    pub misses: u64,
    /// The sum of those waits.
    pub miss_us: u64,
}

impl ResidencyFigures {
    /// The share of the commands that were hits, if there were any commands.
    pub fn hit_rate(&self) -> Option<f64> {
        (self.hits + self.misses > 0).then(|| self.hits as f64 / (self.hits + self.misses) as f64)
    }

    /// The mean wait, if there was a miss.
    pub fn miss_latency_us(&self) -> Option<u64> {
        self.miss_us.checked_div(self.misses)
    }
}

impl core::iter::Sum for ResidencyFigures {
    fn sum<I: Iterator<Item = ResidencyFigures>>(parts: I) -> ResidencyFigures {
        parts.fold(ResidencyFigures::default(), |sum, part| ResidencyFigures {
            resident_bytes: sum.resident_bytes + part.resident_bytes,
            stored_bytes: sum.stored_bytes + part.stored_bytes,
            cold_keys: sum.cold_keys + part.cold_keys,
            hits: sum.hits + part.hits,
            misses: sum.misses + part.misses,
            miss_us: sum.miss_us + part.miss_us,
        })
    }
}
