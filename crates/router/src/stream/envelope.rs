//! Resending of writes until the cluster has version 4: pops, scripts, transactions, and any write that is not pipelined.
//!
//! They are sent in an envelope that names their stream and position. The partition stores the reply with the effect, so
//! a second copy returns that reply instead of running again. An envelope is too slow for all writes, which [`super::resend`] covers.

use keypact_catalog::Replication;
use keypact_data::once::{self, Token};
use keypact_data::{Command, Family, Flags};
use keypact_shared::env::Env;
use keypact_support::plant::NodeBug;

use super::{RETENTION_MARGIN_MS, Stream, take};
use crate::connection::queue::{Header, Queue, Recipient, Request};

/// An envelope is a copy that the main thread makes, so larger commands get none.
const BYTES_MAX: usize = 5 << 20;
const ARGUMENTS_MAX: usize = 128 << 10;

impl Stream {
    /// The envelope in which to forward a request; `None` if it will not be resent.
    #[inline]
    pub(super) fn envelope(&mut self, request: &Request, queue: &Queue, env: &Env<'_>) -> Option<Command> {
        let Request { header, command } = request;
        let shared = &*env.shared;
        // A client that awaits each reply hardly notices an envelope's cost, and may well stop at the first error.
        let is_lone_write = || {
            (header.is_write && queue.routed == 1 && queue.unrouted.is_empty())
                && !command.precedes_plain_write()
                && command.spec().family() != Family::Internal
                && command.keys().next().is_some()
        };
        let is_resendable = (once::is_worth_resending(command) || is_lone_write())
            && header.recipient.is_client()
            // The envelope repeats the keys, and must still fit an entry.
            && command.arguments().len() <= ARGUMENTS_MAX
            && command.encoded_len() <= (env.config().command_limit_bytes() / 4).min(BYTES_MAX)
            && shared.catalog.group(self.group).is_some_and(|group| group.policy.replication != Replication::Gossip);
        let is_resend = header.is_resent();
        if !is_resendable && !is_resend {
            return None;
        }
        assert!(!once::is_wrapped(command), "a queued request keeps the client's command");
        // A driver may reuse a session id, but not at the same instant.
        let epoch = *self.epoch.get_or_insert(shared.boot_id.rotate_left(40) ^ env.now_ns());
        let oldest = self.oldest_in_flight().unwrap_or(header);
        let ttl_ms = shared.options.command_timeout_ms + RETENTION_MARGIN_MS;
        let is_renamed = NodeBug::ResentPopRunsTwice.is_planted()
            && is_resend
            && command.spec().flags.contains(Flags::BLOCKING);
        let stream = [epoch ^ u64::from(is_renamed), queue.session.0, env.id().0];
        let token = Token::in_stream(stream, header.order, oldest.order.min(header.order), ttl_ms, is_resend);
        Some(once::wrap(&token, command))
    }

    /// The command to give the local leader. If that dies, so does the connection; in case it is only deposed,
    /// blocking commands are worth an envelope here too.
    #[inline]
    pub(super) fn prepare_local(
        &mut self,
        unstarted: &mut Option<Request>,
        queue: &Queue,
        env: &Env<'_>,
    ) -> Command {
        let request = unstarted.as_ref().expect("a request starts once");
        let is_kept = request.command.spec().flags.contains(Flags::BLOCKING)
            && env.shared.peers.others().next().is_some();
        if (is_kept || request.header.is_resent())
            && let Some(envelope) = self.envelope(request, queue, env)
        {
            self.last_local = unstarted.take().map(Box::new);
            return envelope;
        }
        take(unstarted).command
    }
}

/// The request whose command a local replica has returned. A module's envelope is part of its command.
pub(super) fn returned(header: Header, command: Command) -> Request {
    let is_added = |token: &Token| token.is_stream() && !matches!(header.recipient, Recipient::Module(_));
    let inner = once::unwrap(&command).filter(|(token, _)| is_added(token)).map(|(_, inner)| inner);
    Request { header, command: inner.unwrap_or(command) }
}
