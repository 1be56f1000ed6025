//! What a front end was started with. `CONFIG SET` can change a part of it.

pub mod stand_in;

use std::collections::BTreeMap;
use std::rc::Rc;

use keypact_data::internal::FileFormat;
use keypact_node::Member;
use keypact_resp::{ErrorReply, Value};

use self::stand_in::StandInParameters;
use crate::connection::limits::Limits;
use crate::host::Host;
use crate::platform::Platform;

/// The settings of a front end. Those without a comment are the server's settings of the same name.
pub struct Options {
    /// This node, as the cluster lists it.
    pub me: Member,
    pub cluster_id: [u8; 16],
    pub password: Option<String>,
    /// The password of the user [`OPERATOR`](crate::users::OPERATOR).
    pub operator_password: Option<String>,
    /// Answers the nodes that ask to join. Without it, they are refused.
    pub joining: Option<Rc<dyn Joining>>,
    pub limits: Limits,
    pub connections: usize,
    pub input_bytes: usize,
    pub subscriber_output_bytes: usize,
    pub client_stall_ms: u64,
    pub command_timeout_ms: u64,
    pub drain_ms: u64,
    pub handover_ms: u64,
    pub handover_node_redis: bool,
    pub local_scans: bool,
    pub standalone: bool,
    pub cluster_clients: bool,
    pub replica_roles: bool,
    pub sentinel: SentinelOptions,
    /// For all cores of the service together.
    pub maxmemory_bytes: u64,
    pub segment_bytes: u64,
    pub disk_reserve_bytes: Option<u64>,
    /// The first values of numeric parameters of `CONFIG SET`.
    pub parameters: BTreeMap<&'static str, i64>,
    /// Has the allocator return its free pages.
    pub release_memory: Option<fn()>,
    pub shown: ShownOptions,
}

#[derive(Default)]
pub struct SentinelOptions {
    pub names: Vec<String>,
    pub password: Option<String>,
    pub announced_address: Option<String>,
    pub announced_client_address: Option<String>,
}

/// Settings of the driver, which `CONFIG GET` and `INFO` only show.
#[derive(Default)]
pub struct ShownOptions {
    /// The path of the data directory.
    pub directory: String,
    pub has_tls: bool,
    pub io_threads: usize,
    pub listen_backlog: i32,
    /// Empty if there is none.
    pub unix_socket: String,
    pub unix_socket_mode: u16,
    pub stand_in: Option<StandInParameters>,
}

/// Admits new nodes. That takes the cluster's secret, which the front end does not have.
pub trait Joining {
    /// The token with which nodes join.
    fn token(&self) -> String;

    /// Answers the encrypted request of `KEYPACT JOIN`.
    fn answer(&self, host: &mut Host, request: &[u8]) -> Result<Value, ErrorReply>;
}

pub struct Setup {
    pub options: Options,
    pub tunables: Tunables,
    pub(crate) started_ns: u64,
    /// Identifies this process in `INFO`.
    pub(crate) run_id: String,
}

impl Setup {
    pub(crate) fn new(options: Options, platform: &dyn Platform) -> Setup {
        Setup {
            options,
            tunables: Tunables::default(),
            started_ns: platform.now_ns(),
            run_id: platform.random_hex(40),
        }
    }

    /// The configured limit on clients, or fewer if open files are scarce.
    pub fn max_clients(&self, host: &Host) -> usize {
        let members = host.node.roster().nodes().len();
        self.options.connections.min(host.world.driver.clients_max(members))
    }

    pub(crate) fn set_max_clients(&mut self, host: &mut Host, clients: usize) {
        self.options.connections = clients;
        host.world.driver.reserve_for_clients(clients);
    }
}

/// Redis's encoding and `BUSY` thresholds with its defaults. They are stored and have no effect. `ziplist` is an alias of `listpack`.
pub(crate) const THRESHOLDS: [(&str, i64); 14] = [
    ("busy-reply-threshold", 5_000),
    ("lua-time-limit", 5_000),
    ("hash-max-listpack-entries", 512),
    ("hash-max-listpack-value", 64),
    ("list-max-listpack-size", -2),
    ("list-compress-depth", 0),
    ("set-max-intset-entries", 512),
    ("set-max-listpack-entries", 128),
    ("set-max-listpack-value", 64),
    ("zset-max-listpack-entries", 128),
    ("zset-max-listpack-value", 64),
    ("hll-sparse-max-bytes", 3_000),
    ("stream-node-max-bytes", 4_096),
    ("stream-node-max-entries", 100),
];

/// Parameters that have no setting of their own.
pub struct Tunables {
    pub keepalive_seconds: u64,
    /// Idle clients are disconnected after this long; 0 for never.
    pub(crate) idle_timeout_seconds: u64,
    pub(crate) rdb_format: FileFormat,
    pub(crate) thresholds: BTreeMap<&'static str, i64>,
}

impl Default for Tunables {
    fn default() -> Tunables {
        Tunables {
            keepalive_seconds: 300,
            idle_timeout_seconds: 0,
            rdb_format: FileFormat::default(),
            thresholds: THRESHOLDS.into(),
        }
    }
}
