//! The short path of a [`Class::Fast`] command on a plain connection.
//!
//! A connection is plain if no feature has to see its commands or hold them back. No fast command changes that, so the dispatcher
//! decides it once for a burst of them. A read that the node answers at once takes no position in the order of replies.

use keypact_data::internal::ReadReply;
use keypact_data::{Command, Flags};
use keypact_node::SessionId;
use keypact_node::internal::NodeBug;
use keypact_node::internal::scheduler::Denied;

use crate::access::full_disk::knows_of_full_disk;
use crate::connection::classes::Class;
use crate::connection::profile::ReplyMode;
use crate::connection::registry::Answered;
use crate::connection::shares;
use crate::host::Host;

/// What [`start`] has done with a command.
#[derive(Clone, Copy)]
pub(super) enum Started {
    Answered,
    /// It is admitted and counted, and must go to the node.
    Admitted,
    Denied(Denied),
}

/// Whether the connection's fast commands can take the short path.
#[inline]
pub(super) fn is_plain(host: &Host, id: SessionId) -> bool {
    let clients = &host.world.clients;
    let Some(connection) = clients.get(id) else { return false };
    let profile = &connection.profile;
    profile.account.is_some()
        && !(profile.is_restricted || profile.is_subscribed || profile.is_select_refused || profile.no_touch)
        && profile.reply_mode == ReplyMode::On
        && profile.sentinel.is_none()
        && connection.transaction.is_none()
        && clients.pause.is_none()
        && clients.monitors.is_empty()
        && !clients.hotkeys.is_active()
        && !knows_of_full_disk(host)
}

/// Admits and counts a fast command of a plain connection, and answers it if that takes no waiting. After `None`, nothing has happened.
#[inline(always)]
pub(super) fn start(host: &mut Host, id: SessionId, command: &mut Command) -> Option<Started> {
    let clients = &mut host.world.clients;
    let spec = command.spec();
    if clients.large_replies.concerns(Class::Fast) {
        return None;
    }
    let connection = clients.current(id);
    connection.last_command = spec.name;
    connection.annotate(command);
    // The slow log needs a command in RESP, which an inline command is not.
    let may_read_now = connection.in_flight() == 0
        && spec.flags.contains(Flags::READONLY)
        && command.arguments().buffer.first() == Some(&b'*');
    if let Err(denied) = shares::admit(clients, &host.node, id, command, Class::Fast) {
        return Some(Started::Denied(denied));
    }
    let Host { node, world, context, .. } = host;
    world.clients.statistics.count_call(spec.id);
    world.clients.observe(id, command);
    if !may_read_now {
        if spec.flags.contains(Flags::READONLY) && NodeBug::DirectReadPassesWrite.is_planted() {
            return Some(read_too_early(host, id, command));
        }
        return Some(Started::Admitted);
    }
    let Some(reply) = node.read_now(id, command, *context) else { return Some(Started::Admitted) };
    world.send_early(id);
    let clients = &mut world.clients;
    let has_failed = match &reply {
        ReadReply::Value(value) => clients.statistics.count_reply(value),
        _ => false,
    };
    clients.current(id).answer_read(reply);
    let observed = clients.observed.take();
    let request = Answered {
        id: spec.id,
        text: &command.arguments().buffer,
        started_ns: clients.now_ns,
        is_timed: false,
        observed: observed.as_deref(),
        ticket: clients.ticket.take(),
    };
    clients.finish(id, request, has_failed, None);
    Some(Started::Answered)
}

/// The front end's half of the injected bug [`NodeBug::DirectReadPassesWrite`]. The router tests for commands in flight too.
#[cold]
fn read_too_early(host: &mut Host, id: SessionId, command: &mut Command) -> Started {
    let Some(reply) = host.node.read_now(id, command, host.context) else { return Started::Admitted };
    let seq = host.world.clients.begin(id, command, false, None);
    host.world.clients.reply(id, seq, reply.into_value());
    Started::Answered
}
