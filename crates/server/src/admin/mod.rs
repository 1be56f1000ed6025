//! What the server answers itself: connection and server commands, statistics, and the admin HTTP routes.

mod acl;
mod auth;
mod client_filter;
mod clients;
mod cluster_clients;
mod command_log;
pub(crate) mod config;
pub(crate) mod console;
mod feeds;
mod health;
mod histogram;
pub(crate) mod http;
mod info;
mod latency;
mod memory;
mod monitor;
mod operator;
mod redirects;
mod report;
mod save;
mod shutdown;
mod statistics;
mod tasks;
mod tracking;

use std::str::FromStr;

use bytes::Bytes;
use keypact_data::describe::REDIS_VERSION;
use keypact_data::internal::Owner;
use keypact_data::table::Spec;
use keypact_data::{Command, describe};
use keypact_node::SessionId;
use keypact_resp::{ErrorReply, Value, Version};

pub(crate) use clients::describe as describe_client;
pub(crate) use command_log::Measures;
pub(crate) use config::Tunables;
pub(crate) use health::HealthMonitor;
pub(crate) use histogram::Log2;
pub(crate) use monitor::{feed_monitors, may_hold_secret, redacted, report_script_commands};
pub(crate) use redirects::Redirects;
pub(crate) use statistics::Statistics;
pub(crate) use tasks::{Task, Tasks};

use crate::platform::clock;
use crate::runtime::Core;

const SYNTAX: ErrorReply = ErrorReply::fixed("ERR", "syntax error");
const NOT_AN_INTEGER: ErrorReply = ErrorReply::fixed("ERR", "value is not an integer or out of range");

type Reply = Result<Value, ErrorReply>;

pub(crate) enum Outcome {
    Reply(Value),
    /// The node runs this command instead, and its reply goes to the client.
    Delegate(Command),
    /// The connection waits until the task replies.
    Later(Task),
}

/// Whether [`execute`] answers this command.
pub(crate) fn answers(spec: &Spec) -> bool {
    matches!(spec.owner(), Some(Owner::Server | Owner::Acl)) || spec.name.ends_with("|help")
}

pub(crate) fn is_allowed_in_transaction(command: &Command) -> bool {
    match command.spec().name {
        "monitor"
        | "sync"
        | "save"
        | "shutdown"
        | "client|reply"
        | "acl|setuser"
        | "acl|deluser"
        | "sentinel|failover"
        | "keyspace|profile"
        | "keyspace|resetprofile" => false,
        "config|set" => !config::changes_catalog(command),
        _ => true,
    }
}

pub(crate) fn execute(core: &mut Core, id: SessionId, command: &Command) -> Outcome {
    let name = command.spec().name;
    // Clients check the role of the node that a Sentinel has just named.
    if core.options.replica_roles && matches!(name, "role" | "info" | "hello") {
        core.review_primary();
    }
    let reply = match name.split_once('|').unwrap_or((name, "")) {
        ("ping", _) => ping(core, id, command),
        ("echo", _) => Ok(copy(argument(command, 1))),
        ("quit", _) => {
            core.world.clients.current(id).close_after_replies();
            Ok(Value::ok())
        }
        ("auth", _) => auth::auth(core, id, command),
        ("hello", _) => auth::hello(core, id, command),
        ("cluster", _) if core.options.standalone => {
            Err(ErrorReply::err("This instance has cluster support disabled"))
        }
        ("command", _) | (_, "help") => Ok(describe::answer(command)),
        ("sentinel", subcommand) => return crate::sentinel::execute(core, id, subcommand, command),
        // Clients set up all their connections alike, and these options mean nothing where no keys are read.
        ("client", "tracking" | "no-touch" | "no-evict" | "capa") if core.is_on_sentinel_port(id) => {
            Ok(Value::ok())
        }
        (name, _) if name.ends_with("subscribe") => crate::sentinel::change_subscriptions(core, id, command),
        ("acl", subcommand) => return later(acl::execute(core, id, subcommand, command)),
        ("metrics", _) => Ok(verbatim(Box::new(core.report()).encode())),
        ("client", "tracking") => return later(tracking::switch(core, id, command)),
        ("client", "getredir") => Ok(Value::Integer(tracking::redirect(core, id))),
        ("client", "trackinginfo") => Ok(tracking::info(core, id)),
        ("client", "list" | "kill" | "unblock") => return later(cluster_clients::execute(core, id, command)),
        ("keyspace" | "hotkeys", _) => return later(crate::profile::execute(core, id, command)),
        ("save", _) => return later(save::save(core)),
        ("shutdown", _) => return later(shutdown::execute(core, command)),
        ("bgsave", _) => save::bgsave(core, command),
        ("bgrewriteaof", _) => save::bgrewriteaof(core),
        ("lastsave", _) => Ok(integer(core.tasks.saves.last_saved_seconds)),
        ("memory", subcommand) => memory::execute(core, subcommand, command),
        ("client", subcommand) => clients::execute(core, id, subcommand, command),
        ("config", "get") => Ok(config::get(core, id, command)),
        ("config", "set") => match config::set(core, id, command) {
            Ok(Some(command)) => return Outcome::Delegate(command),
            result => result.map(|_| Value::ok()),
        },
        ("config", "resetstat") => {
            core.world.clients.statistics.reset();
            core.node.reset_statistics();
            Ok(Value::ok())
        }
        ("info", _) => Ok(verbatim(info::info(core, id, command))),
        ("role", _) => Ok(info::role(core, id)),
        ("time", _) => Ok(time()),
        ("slowlog" | "commandlog", subcommand) => {
            core.world.clients.statistics.command_logs.execute(subcommand, command)
        }
        ("latency", subcommand) => latency::execute(&mut core.world.clients.statistics, subcommand, command),
        ("monitor", _) => Ok(monitor::start(&mut core.world.clients, id)),
        ("replconf", _) => core.world.clients.current(id).profile.sync_options.configure(command),
        ("keypact", _) => operator::execute(core, command),
        _ => Err(unsupported(command)),
    };
    Outcome::Reply(reply.unwrap_or_else(Value::Error))
}

fn later(outcome: Result<Outcome, ErrorReply>) -> Outcome {
    outcome.unwrap_or_else(|error| Outcome::Reply(error.into()))
}

fn time() -> Value {
    let now = clock::wall();
    Value::Array(vec![Value::bulk(now.as_secs().to_string()), Value::bulk(now.subsec_micros().to_string())])
}

fn ping(core: &mut Core, id: SessionId, command: &Command) -> Reply {
    let profile = &core.world.clients.current(id).profile;
    match command.arguments().len() {
        3.. => Err(ErrorReply::err("wrong number of arguments for 'ping' command")),
        _ if profile.is_subscribed && profile.version == Version::Resp2 => {
            Ok(Value::Array(vec![Value::bulk("pong"), copy(argument(command, 1))]))
        }
        2 => Ok(copy(argument(command, 1))),
        _ => Ok(Value::Simple("PONG")),
    }
}

fn unsupported(command: &Command) -> ErrorReply {
    ErrorReply::new("UNSUPPORTED", format!("'{}' is not supported", command.spec().name))
}

/// Empty if there is no such argument.
fn argument(command: &Command, index: usize) -> &[u8] {
    command.argument(index).unwrap_or_default()
}

/// An argument as a keyword: in lower case, and short enough to quote.
fn keyword(command: &Command, index: usize) -> String {
    quotable(argument(command, index)).to_ascii_lowercase()
}

/// The start of a client's text, for an error message.
fn quotable(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(128)]).into_owned()
}

/// An integer as Redis reads it: no plus sign, no leading zero.
pub(crate) fn number<T: FromStr>(text: &[u8]) -> Option<T> {
    match text {
        [b'+', ..] | [b'0', _, ..] | [b'-', b'0', ..] => None,
        _ => std::str::from_utf8(text).ok()?.parse().ok(),
    }
}

fn integer(number: u64) -> Value {
    Value::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// A bulk string that does not keep the connection's read buffer alive.
fn copy(bytes: &[u8]) -> Value {
    Value::Bulk(Bytes::copy_from_slice(bytes))
}

fn verbatim(text: String) -> Value {
    Value::Verbatim { format: *b"txt", text: Bytes::from(text) }
}
