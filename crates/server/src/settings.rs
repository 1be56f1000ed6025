//! What a node on real sockets must be told.

use std::net::TcpListener;
use std::path::PathBuf;

use keypact_data::internal::PLAIN_VALUE_BYTES;
use keypact_node::{NodeConfig, NodeOptions};
use keypact_protocol::NodeId;

use crate::{Identity, Options, ServeError};

/// The default of `checkpoint_bytes_per_second`.
pub(crate) const DEFAULT_CHECKPOINT_RATE: u64 = 64 << 20;

/// All that [`crate::run`] must be told.
#[derive(Debug)]
pub struct Settings {
    /// The node's folder, initialised by [`crate::init`].
    pub folder: PathBuf,
    /// Where to listen, if not where the folder's identity says.
    pub bind: Bind,
    /// What clients must say in `AUTH`; needed for addresses that other machines can reach.
    pub password: Option<String>,
    /// Times and sizes of the node. Id, incarnation, cluster, hash key and members are taken from the folder, whatever is here.
    pub node: NodeConfig,
    /// Bounds on what clients and peers may make this process hold, and sizes of its files.
    pub limits: Limits,
}

/// Where to listen; what is missing is as the members' list says.
#[derive(Debug, Default)]
pub struct Bind {
    /// For clients, `ip:port`.
    pub resp: Option<String>,
    /// For peers, `ip:port`.
    pub peer: Option<String>,
    /// For the admin HTTP, `ip:port`.
    pub http: Option<String>,
    /// Listeners that are bound already; they go before all else.
    pub listeners: Option<Listeners>,
}

/// The three listeners of a node.
#[derive(Debug)]
pub struct Listeners {
    /// For clients.
    pub resp: TcpListener,
    /// For peers.
    pub peer: TcpListener,
    /// For the admin HTTP.
    pub http: TcpListener,
}

/// Bounds. Sizes in bytes, times in milliseconds.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Client connections. The node lowers it to what its open files allow, and to at most 65,535.
    pub connections: usize,
    /// Commands of one connection under way; beyond that it is not read.
    pub in_flight: usize,
    /// Bytes of one connection's commands under way; beyond that it is not read. One command always goes.
    pub in_flight_bytes: usize,
    /// Bytes of all connections' commands under way; beyond that only those that have none under way are read.
    pub all_in_flight_bytes: usize,
    /// Unsent replies of a connection; beyond that its commands are buffered until it reads.
    pub output_bytes: usize,
    /// A connection with more unsent replies than this is closed after 10 seconds without reading or sending.
    pub output_bytes_max: usize,
    /// Unsent messages to one peer, control; beyond that they are dropped.
    pub control_bytes: usize,
    /// Unsent messages to one peer, bulk; beyond that they are dropped.
    pub bulk_bytes: usize,
    /// Largest message from a peer.
    pub frame_bytes: usize,
    /// How long a peer's handshake may take.
    pub handshake_ms: u64,
    /// Peers' handshakes under way.
    pub handshakes: usize,
    /// Checkpoints are written at this rate, bytes per second.
    pub checkpoint_bytes_per_second: u64,
    /// Length of a log segment.
    pub segment_bytes: u64,
    /// The log may be this long before the groups that need its oldest records are told.
    pub log_bytes: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connections: 10_000,
            in_flight: 1_024,
            in_flight_bytes: 64 << 20,
            all_in_flight_bytes: 512 << 20,
            output_bytes: 64 << 20,
            output_bytes_max: 256 << 20,
            control_bytes: 4 << 20,
            bulk_bytes: 64 << 20,
            frame_bytes: 64 << 20,
            handshake_ms: 2_000,
            handshakes: 64,
            checkpoint_bytes_per_second: DEFAULT_CHECKPOINT_RATE,
            segment_bytes: 64 << 20,
            log_bytes: 1 << 30,
        }
    }
}

impl Limits {
    /// Checks that they fit together and the node's settings.
    fn validate(&self, node: &NodeConfig) -> Result<(), ServeError> {
        let sector = keypact_storage::SECTOR_BYTES as u64;
        let checks = [
            (self.connections > 0, "connections must be at least 1"),
            (self.in_flight > 0, "in_flight must be at least 1"),
            (
                self.in_flight <= node.session_limit,
                "in_flight must be at most session_limit: the node refuses more",
            ),
            (self.output_bytes > 0, "output_bytes must be at least 1"),
            (self.output_bytes < self.output_bytes_max, "output_bytes must be under output_bytes_max"),
            (
                self.control_bytes > 0 && self.bulk_bytes > 0,
                "control_bytes and bulk_bytes must be at least 1",
            ),
            (
                self.frame_bytes >= node.value_limit_bytes + FRAME_EXTRA_BYTES
                    && self.frame_bytes <= u32::MAX as usize,
                "frame_bytes must be at least value_limit_bytes + 1 MiB, or large values can't be replicated, and under 4 GiB",
            ),
            (self.handshake_ms > 0 && self.handshakes > 0, "handshake_ms and handshakes must be at least 1"),
            (self.checkpoint_bytes_per_second > 0, "checkpoint_bytes_per_second must be at least 1"),
            (
                self.segment_bytes >= 4_096 && self.segment_bytes.is_multiple_of(sector),
                "segment_bytes must be a multiple of 512, at least 4096",
            ),
            (self.log_bytes >= 2 * self.segment_bytes, "log_bytes must be at least two segments"),
        ];
        match checks.into_iter().find(|(holds, _)| !holds) {
            Some((_, what)) => Err(ServeError::Limits { what }),
            None => Ok(()),
        }
    }
}

/// What a frame to a peer may hold beside one value, bytes.
const FRAME_EXTRA_BYTES: usize = 1 << 20;

impl Settings {
    /// The default settings for the node in this folder.
    #[must_use]
    pub fn new(folder: impl Into<PathBuf>) -> Settings {
        Settings {
            folder: folder.into(),
            bind: Bind::default(),
            password: None,
            node: NodeConfig::new(NodeId(0), Vec::new()),
            limits: Limits::default(),
        }
    }

    /// The default [`Options::command_timeout_ms`], raised if it would cut `hold_ms` and `forward_timeout_ms` short.
    #[must_use]
    pub fn default_command_timeout_ms(&self) -> u64 {
        let waits_ms = self.node.hold_ms.saturating_add(self.node.forward_timeout_ms);
        waits_ms.clamp(Options::default().command_timeout_ms, 3_600_000)
    }

    /// Checks that a new node with this identity could start with these settings, without touching its directory.
    ///
    /// # Errors
    /// As [`crate::run_with`] for inconsistent settings.
    pub fn validate(&self, identity: &Identity, options: &Options) -> Result<(), ServeError> {
        options.validate()?;
        self.node_options(identity, options, keypact_storage::DIRECTORY_VERSION).map(drop)
    }

    /// The node's settings with what the folder knows.
    pub(crate) fn node_options(
        &self,
        identity: &Identity,
        options: &Options,
        format: u32,
    ) -> Result<NodeOptions, ServeError> {
        let mut config = self.node.clone();
        config.id = NodeId(identity.node);
        config.incarnation = keypact_protocol::Incarnation(identity.incarnation);
        config.cluster = identity.cluster.clone();
        config.hash_key = identity.hash_key;
        config.members = identity.members.clone();
        config.founder = !identity.joins;
        let mut node = NodeOptions::new(config);
        node.format = format;
        node.script_limits = node.script_limits.with_clock(crate::platform::clock::now_ns);
        node.command_timeout_ms = options.command_timeout_ms;
        node.slow_node_ms = options.slow_node_ms;
        node.cpu_clock = Some(crate::platform::clock::process_cpu_ns);
        // The cores of a service recover with equal shares. Their front ends then divide the memory by its use.
        node.maxmemory_bytes = options.maxmemory_bytes.div_ceil(options.core_count());
        node.maxmemory_policy = options.maxmemory_policy;
        node.memory_limit_bytes = crate::platform::memory::limit_bytes().unwrap_or(0) / options.core_count();
        node.gateway = options.gateway;
        // Its cluster clients see no other node.
        node.local_scans = options.local_scans && !options.gateway;
        node.log_limit_bytes = self.limits.log_bytes;
        node.log_segment_bytes = self.limits.segment_bytes;
        node.location = options.location.clone();
        node.default_policy = options.default_policy.clone();
        node.move_bytes_per_second = options.move_bytes_per_second;
        node.has_fixed_transfer_rates = options.has_fixed_transfer_rates;
        node.once_max_bytes = options.once_max_bytes;
        node.feed_disk_bytes = options.feed_disk_bytes / options.core_count();
        node.config.value_limit_bytes = node.config.value_limit_bytes.min(options.value_limit_bytes);
        if options.value_limit_bytes > PLAIN_VALUE_BYTES && node.config.value_limit_bytes == PLAIN_VALUE_BYTES
        {
            node.large_value_bytes = options.value_limit_bytes;
        }
        node.workers = options.worker_count();
        if options.script_time_limit_ms > 0 {
            node.script_limits = node.script_limits.with_time_ms(options.script_time_limit_ms);
        }
        crate::etcd::check_settings(identity, options)?;
        node.external_catalog = identity.uses_etcd();
        node.validate()?;
        self.limits.validate(&node.config)?;
        Ok(node)
    }
}
