//! The counterpart of each directive other than those that define users. Only the values of carried directives are shown.

use keypact_data::{EventClasses, glob};
use keypact_node::Eviction;
use keypact_node::internal::sorted::SortedMap;
use keypact_server::parse_bytes;

use super::files::Directive;
use super::report::{Outcome, Report};
use super::{REPLY_TIMEOUT, STATUS_TIMEOUT, Target};
use crate::connect::Connect;
use crate::failure::Failure;
use crate::probe::in_parallel;

#[derive(Clone, Copy)]
pub(super) enum Treatment {
    /// `CONFIG SET` at one node stores it for the cluster.
    Cluster,
    /// `CONFIG SET` at every node.
    EachNode,
    /// Left to `users`.
    Users,
    /// A setting of the node takes the same value.
    Setting {
        key: &'static str,
        advice: &'static str,
    },
    Manual(&'static str),
    Ignored(&'static str),
}

/// Patterns of directive names. The first row that matches applies.
#[rustfmt::skip]
const TREATMENTS: &[(&str, Treatment)] = &[
    ("maxmemory-policy notify-keyspace-events", Treatment::Cluster),
    ("maxmemory maxclients timeout tcp-keepalive slowlog-log-slower-than slowlog-max-len latency-monitor-threshold \
      acllog-max-len tracking-table-max-keys commandlog-*-than commandlog-*-max-len", Treatment::EachNode),
    ("user requirepass aclfile acl-pubsub-default", Treatment::Users),
    ("bind port tls-port", Treatment::Manual("set `resp` and `advertise` on each node")),
    ("tls-cert-file", Treatment::Setting { key: "tls_cert", advice: "set `tls_cert` on each node, to a certificate for its host" }),
    ("tls-key-file", Treatment::Setting { key: "tls_key", advice: "set `tls_key` on each node" }),
    ("tls-ca-cert-file", Treatment::Setting { key: "tls_ca", advice: "set `tls_ca` on each node" }),
    ("tls-ca-cert-dir", Treatment::Manual("set `tls_ca` on each node")),
    ("tls-auth-clients", Treatment::Manual("set `tls_client_auth` on each node")),
    ("loglevel", Treatment::Manual("set the variable KEYPACT_LOG")),
    ("client-query-buffer-limit", Treatment::Setting { key: "input_bytes", advice: "set `input_bytes` on each node" }),
    ("client-output-buffer-limit", Treatment::Manual("set `output_bytes` and `subscriber_output_bytes` on each node")),
    ("proto-max-bulk-len", Treatment::Setting { key: "value_limit_bytes", advice: "set `value_limit_bytes` on each node; at most 512 MiB" }),
    ("rename-command", Treatment::Manual("the command keeps its name and stays available; forbid it with an ACL rule")),
    ("cluster-enabled", Treatment::Manual("set `own_ports` for Redis Cluster clients, or `standalone` to refuse CLUSTER")),
    ("*-announce-ip *-announce-port cluster-announce-hostname", Treatment::Manual("set `advertise` on each node")),
    ("io-threads", Treatment::Manual("set `io_threads` on each node to one less, or leave it automatic")),
    ("availability-zone", Treatment::Setting { key: "zone", advice: "set `zone` on each node" }),
    ("shutdown-timeout", Treatment::Manual("set `drain_ms` on each node")),
    ("appendfsync", Treatment::Manual("every write is synced, unless its keyspace has another DURABILITY")),
    ("min-replicas-* min-slaves-*", Treatment::Manual("choose the keyspace's REPLICATION and ACKS")),
    ("lua-time-limit busy-reply-threshold", Treatment::Ignored("there is no BUSY state; see `script_time_limit_ms`")),
    ("databases", Treatment::Ignored("there are always 16 databases")),
    ("protected-mode", Treatment::Ignored("a node without a password listens only on loopback")),
    ("loadmodule", Treatment::Ignored("modules are not supported")),
    ("unixsocket", Treatment::Setting { key: "unixsocket", advice: "set `unixsocket` on each node" }),
    ("unixsocketperm", Treatment::Setting { key: "unixsocketperm", advice: "set `unixsocketperm` on each node" }),
    ("unixsocket*", Treatment::Manual("set `unixsocket` and `unixsocketperm` on each node")),
    ("tls-*", Treatment::Ignored("TLS has no further settings")),
    ("save dir dbfilename rdb* append* aof-* auto-aof-* no-appendfsync-* stop-writes-on-*",
        Treatment::Ignored("each node keeps its own log and checkpoints")),
    ("repl* slave* master* primary* cluster-* sentinel", Treatment::Ignored("the cluster replicates and fails over by itself")),
    ("daemonize supervised pidfile logfile syslog-*", Treatment::Ignored("a node runs in the foreground and logs to standard error")),
    ("*-max-listpack-* *-max-ziplist-* *-max-intset-* list-compress-depth hll-* stream-node-* lazyfree-* active* jemalloc-* \
      *hz io-threads* maxmemory-* lfu-*", Treatment::Ignored("tunes Redis's implementation")),
];

pub(super) fn treatment(name: &str) -> Option<Treatment> {
    let matches = |patterns: &str| {
        patterns.split_ascii_whitespace().any(|pattern| glob::matches(pattern.as_bytes(), name.as_bytes()))
    };
    TREATMENTS.iter().find(|(patterns, _)| matches(patterns)).map(|(_, treatment)| *treatment)
}

/// What to do instead of writing this directive of Redis into a node's file.
pub(crate) fn counterpart(written: &str) -> Option<String> {
    let name = written.to_ascii_lowercase().replace('_', "-");
    let advice = match (name.as_str(), treatment(&name)?) {
        ("requirepass", _) => "set `password` or `password_file`",
        ("maxclients", _) => "set `connections` in [limits]",
        ("replicaof" | "slaveof", _) => "set `join`",
        ("masterauth" | "primaryauth", _) => "set `join_token`",
        (_, Treatment::Users) => "create users with ACL SETUSER or `keypact import --acl`",
        (_, Treatment::Cluster) => "run CONFIG SET once, and the cluster stores it",
        (_, Treatment::EachNode) => {
            return Some(format!("write `parameters = \"{}=VALUE\"`", name.escape_debug()));
        }
        // These patterns are wide enough to match a misspelled key of Keypact, such as `tls_crt`.
        (_, Treatment::Ignored(_)) if written.contains('_') => return None,
        (_, Treatment::Ignored(reason)) => return Some(format!("remove it ({reason})")),
        (_, Treatment::Manual(advice) | Treatment::Setting { advice, .. }) => advice,
    };
    Some(advice.to_owned())
}

/// Directives with the same title replace each other, as aliases do. Each renamed command needs its own ACL rule, so it gets its own line.
pub(super) fn title(directive: &Directive) -> String {
    match directive.arguments.first().filter(|_| directive.name == "rename-command") {
        Some(command) => format!("rename-command {}", command.to_ascii_lowercase().escape_ascii()),
        None => match directive.title() {
            "commandlog-execution-slower-than" => "slowlog-log-slower-than",
            "commandlog-slow-execution-max-len" => "slowlog-max-len",
            other => other,
        }
        .to_owned(),
    }
}

pub(super) fn carry_over(
    directives: &[Directive],
    connect: &Connect,
    target: &mut Target,
    report: &mut Report,
) -> Result<(), Failure> {
    // Ordered by name, `maxmemory` would start to evict under the previous policy.
    let effective: SortedMap<_, _> =
        directives.iter().map(|line| ((line.name == "maxmemory", title(line)), line)).collect();
    let mut nodes = None;
    for ((_, title), directive) in effective {
        let (outcome, detail) = match treatment(&directive.name) {
            _ if !directive.is_well_formed() => (Outcome::Ignored, "not a directive with a value".to_owned()),
            Some(Treatment::Users) => continue,
            Some(Treatment::Cluster) => set_for_cluster(directive, target, report)?,
            Some(Treatment::EachNode) => set_at_nodes(
                directive,
                nodes.get_or_insert_with(|| open_nodes(connect, target.is_dry_run)),
                report,
            ),
            Some(Treatment::Manual(advice) | Treatment::Setting { advice, .. }) => {
                (Outcome::Manual, advice.to_owned())
            }
            Some(Treatment::Ignored(reason)) => (Outcome::Ignored, reason.to_owned()),
            None => (Outcome::Ignored, "Keypact has no such setting".to_owned()),
        };
        report.add(directive, &title, outcome, &detail);
    }
    Ok(())
}

fn set_for_cluster(
    directive: &Directive,
    target: &mut Target,
    report: &mut Report,
) -> Result<(Outcome, String), Failure> {
    let (value, is_eviction) = (directive.value(), directive.name == "maxmemory-policy");
    let policy = Eviction::from_name(&value.to_ascii_lowercase());
    let detail = match policy {
        Some(policy) if is_eviction => {
            report.add_node_setting(format!("maxmemory_policy = \"{}\"", policy.name()));
            format!("{value} for keyspace `default`; other keyspaces follow the nodes' `maxmemory_policy`")
        }
        _ if !is_eviction && EventClasses::parse(value.as_bytes()).is_some() => format!("\"{value}\""),
        _ => return Ok((Outcome::Failed, "Keypact does not know this value".to_owned())),
    };
    Ok(match target.change(&[b"CONFIG", b"SET", directive.name.as_bytes(), value.as_bytes()])? {
        Ok(()) => (Outcome::Applied, detail),
        Err(refusal) => (Outcome::Failed, refusal),
    })
}

/// A connection to each node with its address, or why there is none.
type Nodes = Vec<Result<(String, Target), String>>;

fn open_nodes(connect: &Connect, is_dry_run: bool) -> Nodes {
    let open = || -> Result<Nodes, Failure> {
        let asking = connect.asking(STATUS_TIMEOUT)?;
        let first = connect.first_answer(&connect.asking(REPLY_TIMEOUT)?)?;
        Ok(in_parallel(&first.nodes, |member| {
            let address = first.address_of(member);
            let failed = |error: String| format!("{address}: {error}");
            let mut connection = asking.open_member(&first, member).map_err(failed)?;
            connection.set_reply_timeout(REPLY_TIMEOUT).map_err(|error| failed(error.to_string()))?;
            Ok((address.to_owned(), Target { connection, is_dry_run }))
        }))
    };
    open().unwrap_or_else(|failure| vec![Err(failure.text)])
}

/// The value of a directive for each node, without its unit.
pub(super) fn number_of(directive: &Directive) -> Result<String, String> {
    let (name, value) = (directive.name.as_str(), directive.value());
    let number = if name == "maxmemory" { parse_bytes(&value).map(i128::from) } else { value.parse().ok() };
    let number = number.map(|number: i128| number.to_string()).ok_or("the value is not a number")?;
    // A dry run asks no node, and must not recommend a line that would keep one from starting.
    keypact_server::internal::parse_parameter(name, &number)?;
    Ok(number)
}

fn set_at_nodes(directive: &Directive, nodes: &mut Nodes, report: &mut Report) -> (Outcome, String) {
    let (name, value) = (directive.name.as_str(), directive.value());
    let number = match number_of(directive) {
        Ok(number) => number,
        Err(why) => return (Outcome::Failed, why),
    };
    let set = |node: &mut Result<(String, Target), String>| {
        let (address, target) = node.as_mut().map_err(|error| error.clone())?;
        let reply = target.change(&[b"CONFIG", b"SET", name.as_bytes(), number.as_bytes()]);
        reply.unwrap_or_else(|failure| Err(failure.text)).map_err(|error| format!("{address}: {error}"))
    };
    let problems: Vec<String> = nodes.iter_mut().map(set).filter_map(Result::err).collect();
    if problems.len() < nodes.len() {
        match name {
            "maxmemory" => report.add_node_setting(format!("maxmemory = {number}")),
            "maxclients" => report.add_node_setting(format!("connections = {number}  # in [limits]")),
            _ => report.add_parameter(name, &number),
        }
    }
    match problems.is_empty() {
        true => (Outcome::Temporary, format!("{value} on every node, until it restarts")),
        false => (Outcome::Failed, format!("not set on {}", problems.join("; "))),
    }
}
