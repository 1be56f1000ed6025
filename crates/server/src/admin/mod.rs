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
pub(crate) mod memory;
pub(crate) mod messages;
mod monitor;
mod operator;
mod own_writes;
mod redirects;
mod report;
mod routing;
mod save;
mod shutdown;
mod statistics;
mod tasks;
mod tracking;

use std::str::FromStr;

use bytes::Bytes;
use keypact_data::Command;
use keypact_data::describe::REDIS_VERSION;
use keypact_data::internal::Owner;
use keypact_data::table::Spec;
use keypact_node::SessionId;
use keypact_resp::{ErrorReply, Value, Version};

pub(crate) use clients::describe as describe_client;
pub(crate) use command_log::Measures;
pub(crate) use config::Tunables;
pub(crate) use health::{HealthMonitor, Vitals};
pub(crate) use histogram::Log2;
pub(crate) use monitor::{may_hold_secret, redacted, report_script_commands, show_to_monitors};
pub(crate) use own_writes::OwnWrites;
pub(crate) use redirects::Redirects;
pub(crate) use report::Report;
pub(crate) use shutdown::Stopping;
pub(crate) use statistics::Statistics;
pub(crate) use tasks::{Task, Tasks};

use crate::client::Clients;
use crate::platform::clock;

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

/// Whether the server answers this command, and not the node.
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

fn time() -> Value {
    let now = clock::wall();
    Value::Array(vec![Value::bulk(now.as_secs().to_string()), Value::bulk(now.subsec_micros().to_string())])
}

fn ping(clients: &mut Clients, id: SessionId, command: &Command) -> Reply {
    let profile = &clients.current(id).profile;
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
