//! `KEYPACT RELAY node command`: another member runs one of the operator's commands (`docs/decisions/0165-one-forwarded-port.md`).
//!
//! This module checks the command and describes its client. The request is a [survey](crate::cores::survey) of one node, and
//! `dispatch/relay.rs` runs it there.

use std::net::SocketAddr;

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_node::internal::Feature;
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value, Version, binary};

use super::tasks::Task;
use super::{Outcome, is_allowed_in_transaction};
use crate::address::Address;
use crate::cores::RelayedRequest;
use crate::host::Host;
use crate::regions::longest_round_trip;
use crate::text::{argument, keyword, number};
use crate::users::Users;
use crate::users::permissions::relayed_command;

const COMMAND_BYTES_MAX: usize = 64 << 10;
const REPLY_BYTES_MAX: usize = 16 << 20;
/// The requests that one node has in flight. Two operators can ask all nodes of the largest cluster at once.
const PENDING_MAX: usize = 2 * keypact_node::CLUSTER_NODES_MAX;
const PATIENCE_NS: u64 = 2_000_000_000;
/// Between regions the wait is longer by this many round trips.
const PATIENCE_ROUND_TRIPS: u64 = 4;

const NOT_RELAYED: ErrorReply = ErrorReply::fixed(
    "ERR",
    "only KEYPACT STATUS, VERIFY and NODE, INFO, METRICS, CLIENT LIST, SLOWLOG GET, TXN INFO, CONFIG GET and CONFIG SET of a node's \
     own parameters can be relayed",
);
pub(crate) const NO_REPLY: ErrorReply =
    ErrorReply::fixed("UNCERTAIN", "the node has not answered the relayed command in time");

/// A request that has passed the checks of the client's node.
pub(crate) struct Relay {
    pub(crate) to: NodeId,
    pub(crate) command: Command,
    pub(crate) request: RelayedRequest,
}

/// Refuses a command that needs more than one node's own state, or that would outlast its connection there.
pub(crate) fn require_relayable(command: &Command) -> Result<(), ErrorReply> {
    let is_relayable = match command.spec().name {
        "keypact" => matches!(keyword(command, 1).as_str(), "status" | "verify" | "node"),
        "info" | "metrics" | "client|list" | "slowlog|get" | "config|get" => true,
        "txn|info" => command.arguments().len() == 2,
        // The same assignments are allowed in both places: those that do not wait for the catalog.
        "config|set" => is_allowed_in_transaction(command),
        _ => false,
    };
    if is_relayable { Ok(()) } else { Err(NOT_RELAYED) }
}

/// Checks a client's `KEYPACT RELAY`, while `pending` others are in flight. The client's user may run the inner command.
pub(crate) fn task(
    host: &mut Host,
    users: &Users,
    id: SessionId,
    outer: &Command,
    pending: usize,
) -> Result<Outcome, ErrorReply> {
    if outer.arguments().buffer.len() > COMMAND_BYTES_MAX {
        return Err(ErrorReply::err(format!("a relayed command has at most {COMMAND_BYTES_MAX} bytes")));
    }
    let usage = || ErrorReply::err("try KEYPACT RELAY node command [argument ...]");
    let to = number(argument(outer, 2)).map(NodeId).ok_or_else(usage)?;
    let command = relayed_command(outer).ok_or_else(usage)??;
    require_relayable(&command)?;
    require_reachable(host, to)?;
    if pending >= PENDING_MAX {
        return Err(ErrorReply::fixed("TRYAGAIN", "too many relayed commands are in flight"));
    }
    let connection = host.world.clients.current(id);
    let account = connection.profile.account.as_ref();
    let account = account.ok_or(ErrorReply::fixed("NOAUTH", "Authentication required."))?;
    let client: Option<SocketAddr> = match connection.address {
        Address::Tcp(address) => Some(address),
        Address::Unix(_) => None,
    };
    let request = RelayedRequest {
        words: command.arguments().iter().map(<[u8]>::to_vec).collect(),
        user: users.delegate(account),
        database: connection.profile.database,
        is_resp3: connection.profile.version == Version::Resp3,
        client: client.map(|address| address.to_string()),
    };
    Ok(Outcome::Later(Task::Relay(Box::new(Relay { to, command, request }))))
}

fn require_reachable(host: &Host, to: NodeId) -> Result<(), ErrorReply> {
    let node = &host.node;
    if !node.supports(Feature::HostFigures) {
        let text = "KEYPACT RELAY needs cluster version 6: upgrade all nodes first";
        return Err(ErrorReply::fixed("UNSUPPORTED", text));
    }
    if node.roster().node(to).is_none() {
        return Err(ErrorReply::err(format!("node {} is not a member", to.0)));
    }
    if !node.members().is_alive(to) {
        return Err(ErrorReply::new(
            "NODEDOWN",
            format!("node {} does not reach node {}", node.id().0, to.0),
        ));
    }
    Ok(())
}

pub(crate) fn patience_ns(host: &Host) -> u64 {
    PATIENCE_NS + PATIENCE_ROUND_TRIPS * longest_round_trip(&host.node).as_nanos() as u64
}

/// Refuses a reply that is too long to be sent back.
pub(crate) fn limit_reply(reply: Value) -> Result<Value, ErrorReply> {
    if binary::size(&reply) > REPLY_BYTES_MAX {
        return Err(ErrorReply::err(format!("a relayed reply has at most {REPLY_BYTES_MAX} bytes")));
    }
    Ok(reply)
}
