//! Settings beyond [`crate::Settings`].

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use keypact_front::commands::config::parameters::parse_parameters;
use keypact_node::internal::{Core, JOBS_MAX, check_region_name};
use keypact_node::{Location, Policy};

use crate::ServeError;
use crate::service::{SupervisorLink, SuppliedCertificates};
use crate::stand_in::StandIn;
use crate::unix_socket::UnixSocket;

/// Further settings for [`crate::run_with`]. Start from [`Options::default`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The node's region, zone and host, by which replicas are spread.
    pub location: Location,
    /// Whether the node joins as a gateway, which holds no data and no vote. [`crate::run_with`] ends with an error that
    /// [`ServeError::is_detached`] once it must join again, with an empty directory.
    pub gateway: bool,
    /// For a core of a service: where it listens for clients together with the others, `host:port`. With a `supervisor`, that
    /// listens there instead.
    #[doc(hidden)]
    pub shared_client_address: Option<String>,
    /// For a core of a service: where its clients come from and its heartbeats go.
    #[doc(hidden)]
    pub supervisor: Option<SupervisorLink>,
    /// Where local clients can connect too, always without TLS.
    #[doc(hidden)]
    pub unix_socket: Option<UnixSocket>,
    /// Makes the node take the place of a `redis-server`.
    #[doc(hidden)]
    pub stand_in: Option<Arc<StandIn>>,
    /// Whether what this node sends to other regions is compressed.
    pub region_compression: bool,
    /// For trials on one machine: what arrives from another region is delayed by half of this. At most 1000.
    pub simulated_rtt_ms: u64,
    /// The policy of keyspace `default`. Used only when the cluster is founded.
    pub default_policy: Option<Policy>,
    /// The etcd that holds the catalog. Required if, and only if, the [identity says so](crate::Identity::uses_etcd).
    pub etcd: Option<keypact_etcd::Config>,
    /// What a joining node must know. By default it is derived from the cluster's secret.
    pub join_token: Option<Token>,
    /// The rate at which this node sends snapshots to replicas that are being added.
    pub move_bytes_per_second: u64,
    /// An operator has set the rate of moves or of checkpoints, so neither rises under a light load even if it equals its default.
    #[doc(hidden)]
    pub has_fixed_transfer_rates: bool,
    /// How long a script may run; 0 for one minute.
    pub script_time_limit_ms: u64,
    /// The size of each partition's table of `ONCE` tokens.
    pub once_max_bytes: u64,
    /// Disk space for changes that have left a feed's memory before a named reader has read them; 0 keeps none.
    pub feed_disk_bytes: u64,
    /// The rate at which the data files are read to find damage; 0 turns that off.
    pub scrub_bytes_per_second: u64,
    /// The pause between two such passes, and before the first.
    pub scrub_interval_ms: u64,
    /// The largest value of a write: at most 512 MiB, which is the default. If the node's own `value_limit_bytes` is below 16 MiB, that applies.
    pub value_limit_bytes: usize,
    /// Memory for this node's data; 0 for no limit.
    pub maxmemory_bytes: u64,
    /// The eviction policy of keyspaces that chose no `EVICTION`.
    pub maxmemory_policy: keypact_node::Eviction,
    /// Whether `SCAN`, `KEYS`, `DBSIZE` and `RANDOMKEY` cover only the partitions that this node leads.
    pub local_scans: bool,
    /// Whether `CLIENT LIST`, `CLIENT KILL` and `CLIENT UNBLOCK` at this node cover the clients of all nodes.
    pub cluster_clients: bool,
    /// A command that does not block is answered within this time of its arrival or last progress.
    pub command_timeout_ms: u64,
    /// How long a stopping node waits for commands in flight, and for clients to read the replies.
    pub drain_ms: u64,
    /// How long a stopping node waits at most for clients to follow its `MOVING` notification; 0 sends none.
    pub handover_ms: u64,
    /// Whether node-redis gets that notification. Its version 6.4 cannot reconnect once it has followed one.
    pub handover_node_redis: bool,
    /// Both connections to a peer are reset when either is silent for this long.
    pub peer_silence_ms: u64,
    /// A node whose responses or syncs keep taking this long, and much longer than the others', gives up its roles; 0 for never.
    pub slow_node_ms: u64,
    /// A client held up by its own unread replies is disconnected after this long without reading or sending.
    pub client_stall_ms: u64,
    /// A client with more received commands waiting than this is disconnected.
    pub input_bytes: usize,
    /// A subscriber or monitor with more unread output than this is disconnected.
    pub subscriber_output_bytes: usize,
    /// How many long commands and scripts run at a time, up to 64; 0 for the number of cores, but at least 4.
    /// A keyspace that has none running may start one beyond that.
    pub workers: usize,
    /// Threads that read, parse, encrypt and write beside the main thread, up to 64. `None` chooses by the number of cores.
    pub io_threads: Option<usize>,
    /// Called at least once a second on the node's thread, its workers and its I/O threads, for the allocator to return free memory to the system.
    pub release_memory: Option<fn()>,
    /// Called on a thread of its own while memory is short, for the allocator to return all free memory at once.
    #[doc(hidden)]
    pub purge_memory: Option<fn()>,
    /// Called on each new worker, for the allocator to let other threads reuse what that one frees.
    #[doc(hidden)]
    pub share_memory: Option<fn()>,
    /// With certificates, all ports accept only TLS.
    pub tls: Option<TlsFiles>,
    /// Writes are refused while the data directory's file system has less space than this. `None` chooses by its size.
    pub disk_reserve_bytes: Option<u64>,
    /// The values that parameters of `CONFIG SET` have at start.
    pub parameters: Parameters,
    /// How the node answers Sentinel clients.
    pub sentinel: SentinelOptions,
    /// Whether `CLUSTER` is refused, as a standalone Redis does.
    pub standalone: bool,
    /// Whether all nodes but the one that `SENTINEL` names report the role of a replica. They still accept writes.
    pub replica_roles: bool,
}

/// How a node answers Sentinel clients. Start from [`SentinelOptions::default`].
#[derive(Clone)]
#[non_exhaustive]
pub struct SentinelOptions {
    /// The service names that clients may ask for: at most 64, each of printable ASCII without spaces or commas.
    pub names: Vec<String>,
    /// Where to listen for clients that may only discover nodes, `host:port`.
    pub address: Option<String>,
    /// What those clients must send in `AUTH`.
    pub password: Option<String>,
    /// Where Sentinel clients reach the client port, `host:port`, if not at the advertised address.
    pub announced_client_address: Option<String>,
    /// Where they reach `address`, `host:port`, if not at its port on that host.
    pub announced_address: Option<String>,
}

impl Default for SentinelOptions {
    fn default() -> SentinelOptions {
        SentinelOptions {
            names: vec!["mymaster".to_owned()],
            address: None,
            password: None,
            announced_client_address: None,
            announced_address: None,
        }
    }
}

impl std::fmt::Debug for SentinelOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SentinelOptions")
            .field("names", &self.names)
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

impl SentinelOptions {
    /// Events separate their fields by spaces, and `INFO` by commas.
    #[doc(hidden)]
    pub fn has_valid_names(&self) -> bool {
        let is_valid = |(at, name): (usize, &String)| {
            (1..=256).contains(&name.len())
                && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',')
                && !self.names[..at].contains(name)
        };
        self.names.len() <= 64 && self.names.iter().enumerate().all(is_valid)
    }
}

/// A node's PEM files. They are reloaded when they change.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TlsFiles {
    /// The node's certificate, followed by any intermediate ones. It is presented as server and, to peers, as client.
    pub cert: PathBuf,
    /// Its private key, unencrypted.
    pub key: PathBuf,
    /// The authorities that sign the certificates of peers and clients.
    pub ca: PathBuf,
    /// Whether the client port requires a certificate. The peer port always does.
    pub client_auth: bool,
    /// For a core of a service: what the supervisor has read from these files.
    #[doc(hidden)]
    pub supplied: Option<SuppliedCertificates>,
}

impl TlsFiles {
    /// The content for one of the three paths, if a supervisor has supplied them.
    #[doc(hidden)]
    #[must_use]
    pub fn supplied_content(&self, path: &Path) -> Option<Vec<u8>> {
        let contents = self.supplied.as_ref()?.contents();
        let mut named = [&self.cert, &self.key, &self.ca].into_iter().zip(contents);
        named.find(|(name, _)| *name == path).map(|(_, content)| content)
    }

    /// Files for a node that does not ask clients for certificates.
    #[must_use]
    pub fn new(cert: PathBuf, key: PathBuf, ca: PathBuf) -> TlsFiles {
        TlsFiles { cert, key, ca, client_auth: false, supplied: None }
    }
}

impl Default for Options {
    fn default() -> Options {
        Options {
            location: Location::new("", ""),
            gateway: false,
            shared_client_address: None,
            supervisor: None,
            unix_socket: None,
            stand_in: None,
            region_compression: true,
            simulated_rtt_ms: 0,
            default_policy: None,
            etcd: None,
            join_token: None,
            move_bytes_per_second: 50 << 20,
            has_fixed_transfer_rates: false,
            script_time_limit_ms: 0,
            once_max_bytes: 256 << 20,
            feed_disk_bytes: 8 << 30,
            scrub_bytes_per_second: 8 << 20,
            scrub_interval_ms: 60_000,
            value_limit_bytes: 512 << 20,
            maxmemory_bytes: 0,
            maxmemory_policy: keypact_node::Eviction::NoEviction,
            local_scans: false,
            cluster_clients: false,
            command_timeout_ms: 10_000,
            drain_ms: 4_000,
            handover_ms: 2_000,
            handover_node_redis: false,
            peer_silence_ms: 5_000,
            slow_node_ms: 50,
            client_stall_ms: 60_000,
            input_bytes: 1 << 30,
            subscriber_output_bytes: 32 << 20,
            workers: 0,
            io_threads: None,
            release_memory: None,
            purge_memory: None,
            share_memory: None,
            tls: None,
            disk_reserve_bytes: None,
            parameters: Parameters::default(),
            sentinel: SentinelOptions::default(),
            standalone: false,
            replica_roles: false,
        }
    }
}

impl Options {
    /// Makes the node take its clients and its certificates from the supervisor.
    #[doc(hidden)]
    pub fn set_supervisor(&mut self, link: &SupervisorLink) {
        self.supervisor = Some(link.clone());
        if let Some(files) = &mut self.tls {
            files.supplied = link.certificates();
        }
    }

    /// How many nodes share the service's threads, memory and disk.
    pub(crate) fn core_count(&self) -> u64 {
        self.location.core().map_or(1, |core| core.count.into())
    }

    pub(crate) fn is_surplus_core(&self) -> bool {
        self.location.core().is_some_and(Core::is_surplus)
    }

    /// This node's share of `workers`, with its default resolved.
    pub(crate) fn worker_count(&self) -> usize {
        let workers = match self.workers {
            0 => std::thread::available_parallelism().map_or(1, usize::from).clamp(4, JOBS_MAX),
            workers => workers,
        };
        (workers / self.core_count() as usize).max(1)
    }

    /// This node's share of `io_threads`, with its default resolved.
    pub(crate) fn io_thread_count(&self) -> usize {
        let count = self.core_count() as usize;
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        self.io_threads.map_or(default_io_threads(cpus / count), |threads| threads / count)
    }

    pub(crate) fn validate(&self) -> Result<(), ServeError> {
        let is_sane = |ms: u64| (100..=3_600_000).contains(&ms);
        let has_region = !self.location.region().is_empty();
        if has_region {
            check_region_name(self.location.region()).map_err(|what| ServeError::Limits { what })?;
        }
        let checks = [
            (has_region || !self.location.is_edge(), "edge needs a region, which names the site"),
            (!(self.gateway && self.location.is_edge()), "a node cannot be both a gateway and an edge"),
            (has_region || self.simulated_rtt_ms == 0, "simulated_rtt_ms needs a region"),
            (self.simulated_rtt_ms <= 1_000, "simulated_rtt_ms must be at most 1000"),
            (is_sane(self.command_timeout_ms), "command_timeout_ms must be from 100 to 3600000"),
            (is_sane(self.drain_ms), "drain_ms must be from 100 to 3600000"),
            (self.handover_ms <= 3_600_000, "handover_ms must be at most 3600000"),
            (is_sane(self.client_stall_ms), "client_stall_ms must be from 100 to 3600000"),
            (
                (1_000..=3_600_000).contains(&self.peer_silence_ms),
                "peer_silence_ms must be from 1000 to 3600000",
            ),
            (self.script_time_limit_ms <= 3_600_000, "script_time_limit_ms must be at most 3600000"),
            (self.workers <= JOBS_MAX, "workers must be at most 64"),
            (self.io_thread_count() <= IO_THREADS_MAX, "io_threads must be at most 64"),
            (self.once_max_bytes >= 1 << 10, "once_max_bytes must be at least 1 KiB"),
            (
                (1..=512 << 20).contains(&self.value_limit_bytes),
                "value_limit_bytes must be between 1 and 512 MiB",
            ),
            (
                (100..=30 * 86_400_000).contains(&self.scrub_interval_ms),
                "scrub_interval_ms must be between 100 ms and 30 days",
            ),
            (self.input_bytes >= 1 << 20, "input_bytes must be at least 1 MiB"),
            (self.subscriber_output_bytes > 0, "subscriber_output_bytes must be at least 1"),
            (
                self.sentinel.has_valid_names(),
                "sentinel_names must be at most 64 different names of up to 256 printable ASCII characters, without spaces or commas",
            ),
            (
                self.sentinel.password.is_none() || self.sentinel.address.is_some(),
                "sentinel_password protects only the `sentinel` address, which is not set",
            ),
            (
                self.sentinel.announced_address.is_none() || self.sentinel.address.is_some(),
                "sentinel_announce stands for the `sentinel` address, which is not set",
            ),
            (
                !(self.standalone && self.local_scans),
                "local_scans is for cluster clients, which standalone refuses",
            ),
        ];
        checks
            .into_iter()
            .find(|(holds, _)| !holds)
            .map_or(Ok(()), |(_, what)| Err(ServeError::Limits { what }))
    }
}

/// Parses a size as Redis writes it: `k`, `m` and `g` are powers of 1,000; `kb`, `mb` and `gb` (or `KiB`, `MiB`, `GiB`) of 1,024.
#[must_use]
pub fn parse_bytes(text: &str) -> Option<u64> {
    keypact_front::text::parse_bytes(text)
}

/// Initial values of the integer parameters of `CONFIG SET`, parsed from a text such as `timeout=300, slowlog-max-len=1024`.
#[derive(Clone, Debug, Default)]
pub struct Parameters(pub(crate) BTreeMap<&'static str, i64>);

impl FromStr for Parameters {
    type Err = String;

    fn from_str(text: &str) -> Result<Parameters, String> {
        parse_parameters(text).map(Parameters)
    }
}

/// The highest value of the setting `io_threads`.
pub(crate) const IO_THREADS_MAX: usize = 64;

/// Two cores are left to the main and log threads. The main thread limits throughput, so a few I/O threads suffice.
pub(crate) fn default_io_threads(cores: usize) -> usize {
    if cores < 4 { 0 } else { (cores / 2).min(4) }
}

/// The secret that lets a node join a cluster.
#[derive(Clone)]
pub struct Token(pub(crate) String);
