//! `CLIENT TRACKING`, `GETREDIR` and `TRACKINGINFO`. The node keeps the state, and answers `CLIENT CACHING` so that it can be pipelined.

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_node::internal::{Feature, Redirect, TrackingOptions};
use keypact_resp::{ErrorReply, Value};

use super::Outcome;
use super::redirects::Request;
use super::tasks::Task;
use crate::connection::number::is_client_of;
use crate::connection::registry::Clients;
use crate::host::Host;
use crate::host::description::redirect;

pub(crate) fn switch(host: &mut Host, id: SessionId, command: &Command) -> Result<Outcome, ErrorReply> {
    let peer_of = |target: i64| {
        if !host.node.supports(Feature::ClientControls) {
            return None;
        }
        host.node.members().live_peers().find(|peer| is_client_of(*peer, target.cast_unsigned()))
    };
    let options = TrackingOptions::parse(command, &|target| {
        let session = find(&host.world.clients, target);
        (session.is_some() || peer_of(target).is_some()).then_some(Redirect { id: target, session })
    })?;
    if let Some(options) = &options
        && let Some(Redirect { id: target, session: None }) = options.redirect
        && let Some(node) = peer_of(target)
    {
        let request = Request { node, target, options: options.clone(), command: command.clone() };
        return Ok(Outcome::Later(Task::Redirect(Box::new(request))));
    }
    let must_wait = apply(host, id, options)?;
    Ok(if must_wait { Outcome::Delegate(command.clone()) } else { Outcome::Reply(Value::ok()) })
}

/// Returns whether the node has to answer the command.
pub(super) fn apply(
    host: &mut Host,
    id: SessionId,
    options: Option<TrackingOptions>,
) -> Result<bool, ErrorReply> {
    let must_wait = host.node.set_tracking(id, options, host.context, &mut host.world)?;
    host.world.clients.current(id).profile.is_redirect_broken = false;
    Ok(must_wait)
}

/// This node's connection with a `CLIENT ID`.
pub(super) fn find(clients: &Clients, number: i64) -> Option<SessionId> {
    clients.iter().find(|c| c.number.cast_signed() == number).map(|c| c.id)
}

pub(crate) fn info(host: &Host, id: SessionId) -> Value {
    let tracking = host.node.tracking(id);
    let off = TrackingOptions::default();
    let (options, is_marked) = tracking.unwrap_or((&off, false));
    let flags = [
        (if tracking.is_some() { "on" } else { "off" }, true),
        ("bcast", options.is_broadcast),
        ("optin", options.is_opt_in),
        ("caching-yes", options.is_opt_in && is_marked),
        ("optout", options.is_opt_out),
        ("caching-no", options.is_opt_out && is_marked),
        ("noloop", options.skips_own_writes),
        ("broken_redirect", host.world.clients.get(id).is_some_and(|c| c.profile.is_redirect_broken)),
    ];
    let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| Value::bulk(flag));
    Value::Map(vec![
        (Value::bulk("flags"), Value::Set(flags.collect())),
        (Value::bulk("redirect"), Value::Integer(redirect(&host.node, id))),
        (Value::bulk("prefixes"), Value::Array(options.prefixes.iter().cloned().map(Value::Bulk).collect())),
    ])
}
