//! `CONFIG GET` and `CONFIG SET`.

pub mod parameters;

use keypact_data::acl::DEFAULT_USER;
use keypact_data::internal::FileFormat;
use keypact_data::{Command, EventClasses, glob};
use keypact_node::internal::Feature;
use keypact_node::internal::sorted::SortedMap;
use keypact_node::{Durability, Eviction, Policy, SessionId};
use keypact_resp::{ErrorReply, Value};

use crate::access::Access;
use crate::cores::Cores;
use crate::host::Host;
use crate::setup::{Setup, THRESHOLDS};
use crate::statistics::command_log::{LARGE_REPLY, LARGE_REQUEST, SLOW};
use crate::text::{SYNTAX, argument, keyword, number, parse_bytes, quotable};

const EVICTION: &str = "maxmemory-policy";
const PASSWORD: &str = "requirepass";
const NOTIFICATIONS: &str = "notify-keyspace-events";
const LOCAL_SCANS: &str = "keypact-local-scans";
const RDB_FORMAT: &str = "keypact-rdb-format";
const CLUSTER_CLIENTS: &str = "keypact-cluster-clients";
/// Patterns of one `CONFIG GET`.
const PATTERNS_MAX: usize = 1_024;

/// The components whose parameters `CONFIG` reads and changes.
pub struct Config<'a> {
    pub(crate) host: &'a mut Host,
    pub(crate) setup: &'a mut Setup,
    pub(crate) access: &'a mut Access,
    pub(crate) cores: &'a mut Cores,
}

/// An integer parameter: name, minimum, maximum, getter, setter.
type Numeric = (&'static str, i64, i64, fn(&Config<'_>) -> i64, fn(&mut Config<'_>, i64));

#[rustfmt::skip]
const NUMERIC: [Numeric; 15] = [
    ("acllog-max-len", 0, 10_000,
        |it| it.access.log.capacity as i64, |it, n| it.access.log.capacity = n as usize),
    ("maxmemory", 0, i64::MAX,
        |it| it.cores.maxmemory_bytes() as i64, |it, n| it.cores.set_maxmemory(it.host, n as u64)),
    ("maxclients", 1, u32::MAX as i64,
        |it| it.setup.max_clients(it.host) as i64, |it, n| it.setup.set_max_clients(it.host, n as usize)),
    ("tracking-table-max-keys", 0, i64::MAX,
        |it| it.host.node.figures().tracking.keys_max as i64, |it, n| it.host.node.set_tracking_keys_max(n as usize)),
    ("tcp-keepalive", 0, i16::MAX as i64,
        |it| it.setup.tunables.keepalive_seconds as i64, |it, n| it.setup.tunables.keepalive_seconds = n as u64),
    ("timeout", 0, i32::MAX as i64,
        |it| it.setup.tunables.idle_timeout_seconds as i64, |it, n| it.setup.tunables.idle_timeout_seconds = n as u64),
    ("keypact-profile", 0, 1,
        |it| it.host.world.clients.profiler.is_on.into(), |it, n| it.host.world.clients.profiler.switch(n == 1, it.host.platform.now_ns())),
    ("keypact-gather-writes", 0, 1,
        |it| it.host.node.replicas().gathers_writes().into(), |it, n| it.host.node.set_gathers_writes(n == 1)),
    log_threshold::<SLOW>("commandlog-execution-slower-than"),
    log_threshold::<LARGE_REQUEST>("commandlog-request-larger-than"),
    log_threshold::<LARGE_REPLY>("commandlog-reply-larger-than"),
    log_capacity::<SLOW>("commandlog-slow-execution-max-len"),
    log_capacity::<LARGE_REQUEST>("commandlog-large-request-max-len"),
    log_capacity::<LARGE_REPLY>("commandlog-large-reply-max-len"),
    ("latency-monitor-threshold", 0, i64::MAX,
        |it| it.host.world.clients.statistics.spikes.threshold_ms as i64,
        |it, n| it.host.world.clients.statistics.spikes.threshold_ms = n as u64),
];

/// Redis's names of parameters, and Valkey's.
const ALIASES: [(&str, &str); 2] = [
    ("slowlog-log-slower-than", "commandlog-execution-slower-than"),
    ("slowlog-max-len", "commandlog-slow-execution-max-len"),
];

const fn log_threshold<const LOG: usize>(name: &'static str) -> Numeric {
    let get = |it: &Config<'_>| it.host.world.clients.statistics.command_logs.0[LOG].threshold;
    (name, -1, i64::MAX, get, |it, n| it.host.world.clients.statistics.command_logs.0[LOG].threshold = n)
}

const fn log_capacity<const LOG: usize>(name: &'static str) -> Numeric {
    let get = |it: &Config<'_>| it.host.world.clients.statistics.command_logs.0[LOG].capacity as i64;
    (name, 0, 100_000, get, |it, n| {
        it.host.world.clients.statistics.command_logs.0[LOG].capacity = n as usize
    })
}

/// The name and policy of the keyspace behind the connection's database, once it exists.
fn keyspace(host: &Host, id: SessionId) -> Option<(&str, &Policy)> {
    host.node.catalog().database_policy(host.world.clients.get(id)?.profile.database)
}

pub(crate) fn eviction(host: &Host, id: SessionId) -> &'static str {
    let database = host.world.clients.get(id).map_or(0, |connection| connection.profile.database);
    host.node.replicas().eviction_policy(database).name()
}

/// A validated assignment.
enum Change {
    Numeric(fn(&mut Config<'_>, i64), i64),
    Threshold(&'static str, i64),
    LocalScans(bool),
    RdbFormat(FileFormat),
    ClusterClients(bool),
    Notifications(String),
    /// The `KEYSPACE ALTER` that sets the eviction policy.
    Eviction(Command),
    /// With the parameter's name.
    StandIn(String, String),
    Nothing,
}

impl Change {
    /// Whether the catalog keeps it for all nodes. The cores must not keep it too, or a restart would bring an outdated value back.
    fn is_cluster_wide(&self) -> bool {
        matches!(self, Change::Notifications(_) | Change::Eviction(_))
    }
}

fn sets(command: &Command, parameter: &str) -> bool {
    command.arguments().iter().step_by(2).any(|name| name.eq_ignore_ascii_case(parameter.as_bytes()))
}

pub(super) fn changes_catalog(command: &Command) -> bool {
    sets(command, EVICTION) || sets(command, PASSWORD)
}

impl Config<'_> {
    fn parameters(&self, id: SessionId) -> SortedMap<String, String> {
        let config = self.host.node.config();
        let options = self.host.node.options();
        let durability = keyspace(self.host, id).map_or(Durability::Always, |(_, policy)| policy.durability);
        let fsync = match durability {
            Durability::None => "no",
            other => other.name(),
        };
        let port = self.host.world.clients.get(id).map_or(0, |connection| connection.local_address.port());
        let output_limits = format!(
            "normal 0 {} {} slave 0 0 0 pubsub {} 0 0",
            self.setup.options.limits.output_bytes,
            self.setup.options.client_stall_ms.div_ceil(1_000),
            self.host.world.subscriber_output_bytes
        );
        let texts: &[(&str, &dyn ToString)] = &[
            ("appendfsync", &fsync),
            ("appendonly", &"yes"),
            ("acl-pubsub-default", &"resetchannels"),
            ("tls-port", &if self.setup.options.shown.has_tls { port } else { 0 }),
            ("save", &""),
            ("cluster-enabled", &if options.local_scans { "yes" } else { "no" }),
            ("databases", &if self.host.node.supports(Feature::Keyspaces) { 16 } else { 1 }),
            ("dir", &self.setup.options.shown.directory),
            ("port", &port),
            // Redis counts the main thread.
            ("io-threads", &(self.setup.options.shown.io_threads + 1)),
            ("tcp-backlog", &self.setup.options.shown.listen_backlog),
            ("unixsocket", &self.setup.options.shown.unix_socket),
            ("unixsocketperm", &format!("{:o}", self.setup.options.shown.unix_socket_mode)),
            ("proto-max-bulk-len", &self.host.node.replicas().value_limit_bytes()),
            ("client-query-buffer-limit", &self.setup.options.input_bytes),
            ("client-output-buffer-limit", &output_limits),
            (EVICTION, &eviction(self.host, id)),
            (NOTIFICATIONS, &self.host.node.notifications()),
            (LOCAL_SCANS, &if options.local_scans { "yes" } else { "no" }),
            (CLUSTER_CLIENTS, &if self.setup.options.cluster_clients { "yes" } else { "no" }),
            (RDB_FORMAT, &self.setup.tunables.rdb_format.name()),
            ("keypact-cluster", &config.cluster),
            ("keypact-node", &config.id.0),
            ("keypact-region", &options.location.region()),
            ("keypact-edge", &if options.location.is_edge() { "yes" } else { "no" }),
            ("keypact-gateway", &if options.gateway { "yes" } else { "no" }),
            ("keypact-zone", &options.location.zone()),
            ("keypact-reads", &config.reads.name()),
            ("keypact-heartbeat-ms", &config.heartbeat_ms),
            ("keypact-election-timeout-ms", &config.election_timeout_ms),
            ("keypact-command-timeout-ms", &options.command_timeout_ms),
        ];
        let mut all: SortedMap<_, _> =
            texts.iter().map(|(name, value)| ((*name).to_owned(), value.to_string())).collect();
        all.extend(NUMERIC.map(|(name, _, _, get, _)| (name.to_owned(), get(self).to_string())));
        all.extend(ALIASES.map(|(alias, name)| (alias.to_owned(), all[name].clone())));
        for (name, value) in &self.setup.tunables.thresholds {
            all.insert((*name).to_owned(), value.to_string());
            all.insert(name.replace("listpack", "ziplist"), value.to_string());
        }
        all.extend(self.setup.options.shown.stand_in.iter().flat_map(|it| it.values().clone()));
        all
    }

    pub(crate) fn get(&self, id: SessionId, command: &Command) -> Value {
        if command.arguments().len() - 2 > PATTERNS_MAX {
            return Value::error("ERR", format!("CONFIG GET takes at most {PATTERNS_MAX} patterns"));
        }
        let patterns: Vec<String> = (2..command.arguments().len()).map(|at| keyword(command, at)).collect();
        let is_wanted =
            |name: &str| patterns.iter().any(|pattern| glob::matches(pattern.as_bytes(), name.as_bytes()));
        let found = self.parameters(id).into_iter().filter(|(name, _)| is_wanted(name));
        Value::Map(found.map(|(name, value)| (Value::bulk(name), Value::bulk(value))).collect())
    }

    /// The `ACL SETUSER` that replaces the default user's passwords.
    fn set_password(&mut self, id: SessionId, command: &Command) -> Result<Command, ErrorReply> {
        let rule = match (command.arguments().len(), argument(command, 3)) {
            (4, []) => b"nopass".to_vec(),
            (4, password) => [b">", password].concat(),
            _ => {
                return Err(ErrorReply::err(
                    "CONFIG SET requirepass cannot be combined with other parameters",
                ));
            }
        };
        super::acl::set_user(
            &mut self.host.world.clients,
            &self.access.users,
            id,
            DEFAULT_USER,
            &[b"resetpass", &rule],
        )
    }

    /// Changes nothing unless all assignments are valid. Returns a command that the node must run to complete them.
    pub(crate) fn set(&mut self, id: SessionId, command: &Command) -> Result<Option<Command>, ErrorReply> {
        if !command.arguments().len().is_multiple_of(2) {
            return Err(SYNTAX);
        }
        if sets(command, PASSWORD) {
            return self.set_password(id, command).map(Some);
        }
        let current = self.parameters(id);
        let mut changes = SortedMap::new();
        for at in (2..command.arguments().len()).step_by(2) {
            let written = quotable(argument(command, at));
            let value = quotable(argument(command, at + 1));
            let name = keyword(command, at).replace("ziplist", "listpack");
            let name =
                ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, name)| (*name).to_owned());
            let failed = |why: &str| {
                ErrorReply::err(format!(
                    "CONFIG SET failed (possibly related to argument '{written}') - {why}"
                ))
            };
            let change = match current.get(&name) {
                None => {
                    return Err(ErrorReply::err(format!(
                        "Unknown option or number of arguments for CONFIG SET - '{written}'"
                    )));
                }
                Some(present) if *present == value => Change::Nothing,
                Some(_) if name == EVICTION => {
                    parse_eviction(self.host, id, &value).map_err(|why| failed(&why))?
                }
                Some(_) => self.parse_change(&name, &value).map_err(|why| failed(&why))?,
            };
            let earlier = changes.insert(name, (change, value.to_string()));
            if earlier.is_some() {
                return Err(failed("duplicate parameter"));
            }
        }
        let mut delegated = None;
        for (name, (change, value)) in changes {
            match change {
                Change::Nothing => continue,
                Change::Eviction(command) => delegated = Some(command),
                change if change.is_cluster_wide() => self.apply(change)?,
                change => {
                    self.apply(change)?;
                    self.cores.record_parameter(self.host, &name, value);
                }
            }
            tracing::info!(parameter = name, "CONFIG SET");
        }
        Ok(delegated)
    }

    fn parse_change(&self, name: &str, value: &str) -> Result<Change, String> {
        match self.setup.options.shown.stand_in.as_ref().and_then(|it| it.check(name, value)) {
            Some(checked) => Ok(Change::StandIn(name.to_owned(), checked?)),
            None => parse(name, value),
        }
    }

    /// Takes an assignment that another core of the service has made.
    pub(crate) fn adopt(&mut self, name: &str, value: &str) {
        let applied = match parse(name, value) {
            // A core of an earlier release passes these on too.
            Ok(change) if change.is_cluster_wide() => Ok(()),
            Ok(change) => self.apply(change).map_err(|error| error.to_string()),
            Err(reason) => Err(reason),
        };
        if let Err(reason) = applied {
            tracing::warn!(parameter = name, reason, "cannot follow another core's CONFIG SET");
        }
    }

    /// Makes a change that concerns only this node.
    fn apply(&mut self, change: Change) -> Result<(), ErrorReply> {
        match change {
            Change::Numeric(set, number) => set(self, number),
            Change::Threshold(name, number) => {
                self.setup.tunables.thresholds.insert(name, number);
            }
            Change::RdbFormat(format) => self.setup.tunables.rdb_format = format,
            Change::LocalScans(is_on) => self.host.node.set_local_scans(is_on),
            Change::ClusterClients(is_on) => self.setup.options.cluster_clients = is_on,
            Change::Notifications(classes) => {
                self.host.node.set_notifications(&classes, self.host.context, &mut self.host.world)?
            }
            Change::StandIn(name, value) => {
                if let Some(parameters) = &mut self.setup.options.shown.stand_in {
                    parameters.set(name, value);
                }
            }
            Change::Eviction(_) | Change::Nothing => {}
        }
        Ok(())
    }
}

fn parse_eviction(host: &Host, id: SessionId, value: &str) -> Result<Change, String> {
    let policy = Eviction::from_name(&value.to_ascii_lowercase()).ok_or(
        "argument(s) must be one of the following: volatile-lru, volatile-lfu, volatile-random, volatile-ttl, \
         allkeys-lru, allkeys-lfu, allkeys-random, noeviction",
    )?;
    let (keyspace, _) =
        keyspace(host, id).ok_or("the selected database has no keyspace yet: write a key first")?;
    let words = ["KEYSPACE", "ALTER", keyspace, "EVICTION", policy.name()].map(str::as_bytes);
    Command::from_parts(&words).map(Change::Eviction).map_err(|error| error.to_string())
}

fn parse(name: &str, value: &str) -> Result<Change, String> {
    if let Some((_, min, max, _, set)) = NUMERIC.iter().find(|row| row.0 == name) {
        return Ok(Change::Numeric(*set, parse_number(name, value, *min, *max)?));
    }
    if let Some((name, default)) = THRESHOLDS.iter().find(|row| row.0 == name) {
        let min = if *default < 0 { i32::MIN.into() } else { 0 };
        return Ok(Change::Threshold(name, parse_number(name, value, min, i64::MAX)?));
    }
    match (name, value.to_ascii_lowercase().as_str()) {
        (LOCAL_SCANS, switch @ ("yes" | "no")) => Ok(Change::LocalScans(switch == "yes")),
        (CLUSTER_CLIENTS, switch @ ("yes" | "no")) => Ok(Change::ClusterClients(switch == "yes")),
        (LOCAL_SCANS | CLUSTER_CLIENTS, _) => Err("argument must be 'yes' or 'no'".to_owned()),
        (RDB_FORMAT, format) => FileFormat::from_name(format)
            .map(Change::RdbFormat)
            .ok_or_else(|| "argument(s) must be one of the following: redis, valkey".to_owned()),
        (NOTIFICATIONS, _) if EventClasses::parse(value.as_bytes()).is_some() => {
            Ok(Change::Notifications(value.to_owned()))
        }
        (NOTIFICATIONS, _) => Err("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.".to_owned()),
        _ => Err("can't set immutable config".to_owned()),
    }
}

fn parse_number(name: &str, value: &str, min: i64, max: i64) -> Result<i64, String> {
    let is_size = name == "maxmemory" || name.ends_with("-bytes") || name.ends_with("-value");
    let parsed = if is_size {
        parse_bytes(value).and_then(|bytes| bytes.try_into().ok()).ok_or("argument must be a memory value")?
    } else {
        number(value.as_bytes()).ok_or("argument couldn't be parsed into an integer")?
    };
    if !(min..=max).contains(&parsed) {
        return Err(format!("argument must be between {min} and {max} inclusive"));
    }
    Ok(parsed)
}
