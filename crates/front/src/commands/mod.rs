//! The connection and server commands, which the front end answers without the node.

pub(crate) mod acl;
pub(crate) mod auth;
mod client_filter;
pub(crate) mod clients;
pub(crate) mod cluster_clients;
pub mod config;
pub(crate) mod cursors;
pub(crate) mod host_wide;
pub(crate) mod monitor;
pub(crate) mod operator;
pub(crate) mod redirects;
pub(crate) mod relay;
pub(crate) mod save;
pub(crate) mod shutdown;
pub(crate) mod tasks;
pub(crate) mod tracking;

use std::time::Duration;

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_resp::{ErrorReply, Value, Version};

use self::tasks::Task;
use crate::connection::registry::Clients;
use crate::host::Host;
use crate::profile;
use crate::text::{Reply, argument, copy};
use crate::users::permissions::is_keypact;

pub(crate) enum Outcome {
    Reply(Value),
    /// The node runs this command instead, and its reply goes to the client.
    Delegate(Command),
    /// The connection waits until the task replies.
    Later(Task),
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
        "keypact" => !is_keypact(command, "relay"),
        "config|set" => !config::changes_catalog(command),
        _ => true,
    }
}

pub(crate) fn time(now: Duration) -> Value {
    Value::Array(vec![Value::bulk(now.as_secs().to_string()), Value::bulk(now.subsec_micros().to_string())])
}

pub(crate) fn ping(clients: &mut Clients, id: SessionId, command: &Command) -> Reply {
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

/// `KEYSPACE PROFILE`, `KEYSPACE RESETPROFILE` and `HOTKEYS`.
pub(crate) fn execute_profile(
    host: &mut Host,
    is_standalone: bool,
    id: SessionId,
    command: &Command,
) -> Result<Outcome, ErrorReply> {
    let viewer = host.world.clients.current(id).profile.viewer();
    if let Some(subcommand) = command.spec().name.strip_prefix("hotkeys|") {
        let reply = host.world.clients.hotkeys.execute(subcommand, command, &*viewer, is_standalone)?;
        return Ok(Outcome::Reply(reply));
    }
    let query = profile::parse(host, command, viewer)?;
    Ok(Outcome::Later(Task::Profile(Box::new(query))))
}

/// `CONFIG RESETSTAT`.
pub(crate) fn reset_statistics(host: &mut Host) {
    host.world.clients.statistics.reset();
    host.world.driver.reset_figures();
    host.node.reset_statistics();
}
