//! A node's settings.

use keypact_catalog::{CLUSTER_NODES_MAX, CLUSTER_VERSION, Catalog, Eviction, Feature, Location, Policy};

use crate::api::config::{ConfigError, NodeConfig};

/// The default of `move_bytes_per_second`.
pub(crate) const DEFAULT_MOVE_RATE: u64 = 50 << 20;

/// A node's settings. Start from [`NodeOptions::new`] and assign fields.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeOptions {
    /// Identity, members, timeouts and limits.
    pub config: NodeConfig,
    /// The data directory's version. A new cluster starts at this version, or at `highest_version` if that is lower.
    pub format: u32,
    /// The highest cluster version that the node agrees to.
    pub highest_version: u32,
    /// Every non-blocking command is answered within this time of its arrival, or of the last progress of long work that it waits for.
    pub command_timeout_ms: u64,
    /// The memory limit for the data of all local replicas; 0 means none.
    pub maxmemory_bytes: u64,
    /// The eviction policy of keyspaces that chose no `EVICTION`. It does not apply to gossip keyspaces.
    pub maxmemory_policy: Eviction,
    /// The memory that the process may use in all, such as its cgroup's limit; 0 means unknown.
    #[doc(hidden)]
    pub memory_limit_bytes: u64,
    /// Replaces the memory budget that is derived from the two limits, for tests and simulations.
    #[doc(hidden)]
    pub memory_budget_bytes: Option<u64>,
    /// The size from which a partition's `ONCE` table refuses new tokens from this node's clients.
    /// With the default, all tables also share a part of the memory budget.
    pub once_max_bytes: u64,
    /// Whether `SCAN`, `KEYS`, `DBSIZE` and `RANDOMKEY` cover only the partitions that this node leads, as cluster clients expect.
    pub local_scans: bool,
    /// Above this size of the write-ahead log, the groups that hold its oldest records are checkpointed.
    pub log_limit_bytes: u64,
    /// `log_limit_bytes` grows with the data up to this size.
    #[doc(hidden)]
    pub log_ceiling_bytes: u64,
    /// Groups are checkpointed once a restart would spend this long applying their logs, by estimate.
    #[doc(hidden)]
    pub replay_limit_ms: u64,
    /// The size of a log segment. Compaction is considered once per segment written.
    pub log_segment_bytes: u64,
    /// A Raft group stops its heartbeats after being idle for this long; 0 means never.
    pub quiesce_after_ms: u64,
    /// A node whose responses or syncs keep taking this long, and much longer than the others', gives up its roles; 0 means never.
    pub slow_node_ms: u64,
    /// Reads the process's CPU time in nanoseconds. Without it, a busy node cannot be told from a slow one.
    #[doc(hidden)]
    pub cpu_clock: Option<fn() -> u64>,
    /// Whether the driver keeps the catalog's log in an external store. Equal on all nodes, and fixed when the cluster is founded.
    pub external_catalog: bool,
    /// The rate at which this node sends snapshots to replicas that are being added, all together. The default rises under a light load.
    pub move_bytes_per_second: u64,
    /// An operator has set the rate of moves or of checkpoints, so neither rises even if it equals its default.
    #[doc(hidden)]
    pub has_fixed_transfer_rates: bool,
    /// In a cluster with more groups than this, chain, leader-follower and gossip groups quiesce too, after twice that time.
    pub quiesce_all_above_groups: usize,
    /// The node's region, zone and host, for replica placement.
    pub location: Location,
    /// Whether the node was admitted by `Node::join_gateway`, and so holds no data and no vote.
    #[doc(hidden)]
    pub gateway: bool,
    /// The policy of keyspace `default`, used when the cluster is founded.
    pub default_policy: Option<Policy>,
    /// How long a script may run: a minute by default.
    pub script_limits: keypact_data::script::Limits,
    /// How many jobs run at once. A keyspace without a running job may start one beyond that.
    #[doc(hidden)]
    pub workers: usize,
    /// The estimated time that one batch may spend on commands that are not trivial. The rest runs in jobs.
    #[doc(hidden)]
    pub inline_budget_ns: u64,
    /// A job that takes this much longer than expected is presumed stuck, and its replica gives up leading.
    #[doc(hidden)]
    pub job_timeout_ms: u64,
    /// A script's effects that are larger than this are staged in several entries of this size.
    #[doc(hidden)]
    pub entry_part_bytes: usize,
    /// The most that relocations copy in one turn, of all sources together. An import holds up to two turns' bytes.
    #[doc(hidden)]
    pub copy_turn_bytes: usize,
    /// The pause after a turn that left more to copy. The simulator sets it to make a few keys take as long as many.
    #[doc(hidden)]
    pub copy_pause_ns: u64,
    /// Background work is charged this multiple of its estimated time. The simulator raises it to make a few keys yield as many would.
    #[doc(hidden)]
    pub background_cost_factor: u64,
    /// How long a `FEED SCAN` lasts without a call. It keeps retired groups meanwhile, so the simulator shortens it.
    #[doc(hidden)]
    pub scan_lease_ns: u64,
    /// The disk space for changes that have left a feed's memory before a named reader has read them; 0 keeps none.
    #[doc(hidden)]
    pub feed_disk_bytes: u64,
    /// The files for the cold values of disk keyspaces. Without them, all values stay in memory.
    #[doc(hidden)]
    pub spill_area: Option<keypact_data::internal::spill::SpillArea>,
    /// Replaces the memory for those keyspaces' values, which is derived from the limits. It is for tests and simulations.
    #[doc(hidden)]
    pub resident_value_bytes: Option<u64>,
    /// For tests: replaces each of the limits on the memory for feeds, for the old values of copies, and for entries during recovery.
    #[doc(hidden)]
    pub resident_buffer_bytes: Option<u64>,
    /// For tests: replaces what one request, and what all requests together, may take of the memory budget.
    #[doc(hidden)]
    pub request_memory_bytes: Option<u64>,
    /// The size of the chunks of a partition's checkpoint. The simulator lowers it to give a few keys as many chunks as many would have.
    #[doc(hidden)]
    pub checkpoint_chunk_bytes: usize,
    /// The largest value that is logged in several entries; 0 means that every write must fit one.
    #[doc(hidden)]
    pub large_value_bytes: usize,
    /// A leader logs a larger write in several entries, even if one would do. The simulator lowers it, because its values are small.
    #[doc(hidden)]
    pub staging_above_bytes: usize,
    /// Gives gossip repairs parts of this size, and spools them as if memory were short. It is for simulations.
    #[doc(hidden)]
    pub spooled_part_bytes: Option<usize>,
}

impl NodeOptions {
    pub(crate) const DEFAULT_ONCE_MAX_BYTES: u64 = 256 << 20;

    /// Whether this node's clients may exceed the `value_limit_bytes` of its configuration.
    #[inline]
    #[doc(hidden)]
    pub fn allows_large_values(&self, catalog: &Catalog) -> bool {
        self.large_value_bytes > 0 && catalog.supports(Feature::LargeValues)
    }

    /// The defaults, for a new data directory.
    #[must_use]
    pub fn new(config: NodeConfig) -> NodeOptions {
        NodeOptions {
            command_timeout_ms: config.hold_ms.saturating_add(config.forward_timeout_ms).max(10_000),
            script_limits: keypact_data::script::Limits::default().with_time_ms(60_000),
            config,
            format: CLUSTER_VERSION,
            highest_version: CLUSTER_VERSION,
            maxmemory_bytes: 0,
            maxmemory_policy: Eviction::NoEviction,
            memory_limit_bytes: 0,
            memory_budget_bytes: None,
            once_max_bytes: NodeOptions::DEFAULT_ONCE_MAX_BYTES,
            local_scans: false,
            log_limit_bytes: 1 << 30,
            log_ceiling_bytes: 0,
            replay_limit_ms: 2_000,
            log_segment_bytes: 64 << 20,
            quiesce_after_ms: 1_000,
            slow_node_ms: 50,
            cpu_clock: None,
            external_catalog: false,
            move_bytes_per_second: DEFAULT_MOVE_RATE,
            has_fixed_transfer_rates: false,
            quiesce_all_above_groups: 100,
            location: Location::new("", ""),
            gateway: false,
            default_policy: None,
            workers: 4,
            inline_budget_ns: 2_000_000,
            job_timeout_ms: 60_000,
            entry_part_bytes: 1 << 20,
            copy_turn_bytes: 64 << 10,
            copy_pause_ns: 0,
            background_cost_factor: 1,
            scan_lease_ns: 60_000_000_000,
            feed_disk_bytes: 0,
            spill_area: None,
            large_value_bytes: 0,
            staging_above_bytes: usize::MAX,
            spooled_part_bytes: None,
            checkpoint_chunk_bytes: keypact_data::MAX_CHUNK_BYTES,
            resident_value_bytes: None,
            resident_buffer_bytes: None,
            request_memory_bytes: None,
        }
    }

    /// `format`, except that its default follows a `highest_version` of 2 or more: limiting the version needs no second setting.
    #[doc(hidden)]
    pub fn directory_version(&self) -> u32 {
        match self.format == CLUSTER_VERSION && Feature::Keyspaces.is_in(self.highest_version) {
            true => self.highest_version.min(CLUSTER_VERSION),
            false => self.format,
        }
    }

    /// Checks that the settings are consistent.
    ///
    /// # Errors
    /// [`ConfigError`] names the first setting that is not.
    pub fn validate(&self) -> Result<(), ConfigError> {
        match Feature::Keyspaces.is_in(self.format) {
            false => self.config.validate()?,
            true => self.config.validate_any_size()?,
        }
        let checks = [
            (self.config.members.len() <= CLUSTER_NODES_MAX, "a cluster has at most 128 nodes"),
            (self.highest_version <= CLUSTER_VERSION, "highest_version must be between 1 and 6"),
            (
                (1..=self.highest_version).contains(&self.directory_version()),
                "the data directory's version is not supported",
            ),
            (
                (1..=7_200_000).contains(&self.command_timeout_ms),
                "the command timeout must be between 1 ms and two hours",
            ),
            (self.move_bytes_per_second >= 1 << 20, "move_bytes_per_second must be at least 1 MiB"),
            (matches!(self.slow_node_ms, 0 | 5..=60_000), "slow_node_ms must be 0, or from 5 to 60000"),
            (
                Feature::Regions.is_in(self.highest_version)
                    || self.default_policy.as_ref().is_none_or(|policy| policy.geography().is_empty()),
                "a default policy that names regions needs cluster version 3",
            ),
            (
                Feature::ChangeFeeds.is_in(self.highest_version)
                    || self.default_policy.as_ref().is_none_or(|policy| policy.feed_bytes() == 0),
                "a default policy with a feed needs cluster version 3",
            ),
            (
                self.default_policy.iter().all(|it| it.option_unknown_to(self.highest_version).is_none()),
                "the default policy has an option that needs a later cluster version",
            ),
            (!(self.gateway && self.config.founder), "a gateway cannot create a cluster"),
            (self.log_segment_bytes > 0, "log_segment_bytes must be at least 1"),
        ];
        checks.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, what)| Err(ConfigError { what }))
    }
}
