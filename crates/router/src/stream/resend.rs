//! Resends a stream's commands after their leader was lost, so that each takes effect once and in order.
//!
//! Every write leaves with a trailer that has its position in the stream, and the unanswered reads just before it. The partition keeps their
//! replies (`crates/data/src/entry/sequence`). When an outcome becomes unknown, the stream puts back all commands in flight from there on, and
//! sends them again in order:
//!
//! | command | resent as | result |
//! |---|---|---|
//! | a write | itself | the kept reply, or else it is applied now |
//! | a write whose keys have moved, or that a later read or script has overtaken | a look-up | the kept reply, or else a refusal that is final |
//! | a read before a write | itself, with its position | the kept reply if that write is applied, or else it is executed now |
//!
//! Invariant: a resent write leaves its stream only with the partition's answer, or as `UNCERTAIN`. No other partition knows its first copy.

use keypact_catalog::{Feature, Replication};
use keypact_data::internal::sequence::{self, CarriedReads, Obstacle, Sequence};
use keypact_data::{Command, Flags};
use keypact_shared::env::notices::Module;
use keypact_shared::env::{Env, Shared};
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use super::{Stream, unanswered};
use crate::connection::queue::{Header, Queue, Recipient, Request};
use crate::router::Scope;

/// Replies are kept this much longer than a command can be resent, which covers clock drift and a resend's time in transit.
pub const RETENTION_MARGIN_MS: u64 = 20_000;

/// Where this process begins to number its streams. Boot ids are random, so the numbers of two processes are far apart.
fn first_stream_id(shared: &Shared) -> u64 {
    (shared.boot_id ^ shared.options.config.id.0.rotate_left(48)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Stream {
    /// Whether its writes have trailers.
    #[inline]
    pub(crate) fn is_sequenced(&self) -> bool {
        self.id.is_some()
    }

    /// Gives the stream its id once it can have trailers. Returns `false` if the command must first wait for those in flight, because a
    /// partition cannot order a write with a trailer after one without.
    #[inline]
    pub(super) fn choose_format(&mut self, header: &Header, scope: &mut Scope<'_, '_>) -> bool {
        // Without a peer, the leader can be lost only together with the connection.
        self.id.is_some()
            || self.is_never_sequenced
            || scope.env.shared.peers.others().next().is_none()
            || self.choose_id(header, scope)
    }

    fn choose_id(&mut self, header: &Header, scope: &mut Scope<'_, '_>) -> bool {
        let shared = &*scope.env.shared;
        let group = shared.catalog.group(self.group).filter(|_| shared.catalog.supports(Feature::Trailers));
        let Some(group) = group else { return true };
        self.is_never_sequenced = group.policy.replication == Replication::Gossip
            // Only transactions submit clients' writes.
            || matches!(header.recipient, Recipient::Module(module) if module != Module::Transactions)
            // The partition would refuse the delayed write by its position.
            || NodeBug::DelayedWriteAccepted.is_planted();
        // A write that was sent in an envelope must be resent in one.
        if self.is_never_sequenced || self.headers().chain([header]).any(Header::is_resent) {
            return true;
        }
        if self.oldest_in_flight().is_none() {
            scope.common.stream_count += 1;
            self.id = Some(first_stream_id(shared).wrapping_add(scope.common.stream_count));
        }
        self.id.is_some()
    }

    pub(super) fn oldest_in_flight(&self) -> Option<&Header> {
        self.local.front().or(self.sent.front().map(|sent| &sent.request.header))
    }

    /// The command as it goes to the leader, for a stream with an id.
    #[inline]
    pub(super) fn with_trailer(&self, Request { header, command }: &Request, env: &Env<'_>) -> Command {
        let mut command = command.clone();
        self.add_trailer(header, &mut command, env);
        match header.attempts.precedes_answered_read && command.sequence().is_some() {
            true => sequence::look_up(&command, Obstacle::Overtaken),
            false => command,
        }
    }

    /// Gives a write or a resent read its trailer, if the stream has an id.
    #[inline(always)]
    pub(super) fn add_trailer(&self, header: &Header, command: &mut Command, env: &Env<'_>) {
        let position = header.attempts.position;
        let is_resend = header.is_resent();
        let Some(id) = self.id.filter(|_| header.is_write || is_resend) else { return };
        let is_renamed = is_resend
            && (NodeBug::ResentWriteRunsTwice.is_planted()
                || (NodeBug::ResentPopRunsTwice.is_planted()
                    && command.spec().flags.contains(Flags::BLOCKING)));
        let oldest = self.oldest_in_flight().filter(|_| !NodeBug::ReplyReleasedEarly.is_planted());
        let first_unanswered = oldest.map_or(position, |oldest| oldest.attempts.position.min(position));
        let retention_ms = env.shared.options.command_timeout_ms + RETENTION_MARGIN_MS;
        let id = if is_renamed { !id } else { id };
        let sequence = Sequence::new(id, position, first_unanswered, retention_ms, is_resend);
        let last = self.sent.back().map(|sent| &sent.request).or(self.kept.back());
        let reads = match header.is_write && last.is_some_and(|last| !last.header.is_write) {
            true => self.reads_before(header, command, env),
            false => CarriedReads::default(),
        };
        command.set_trailer(sequence, reads);
    }

    /// The reads in flight since the last write. A write carries as many as its entry can hold.
    #[inline(never)]
    fn reads_before(&self, header: &Header, write: &Command, env: &Env<'_>) -> CarriedReads {
        let in_flight = self.kept.iter().chain(self.sent.iter().map(|sent| &sent.request));
        let count = in_flight.clone().rev().take_while(|earlier| !earlier.header.is_write).count();
        let capacity_bytes = env.config().command_limit_bytes().saturating_sub(write.encoded_len());
        let mut reads = CarriedReads::default();
        for read in in_flight.skip(self.kept.len() + self.sent.len() - count) {
            if let Some(distance) = header.attempts.position.checked_sub(read.header.attempts.position) {
                reads.push(distance, &read.command, capacity_bytes);
            }
        }
        reads
    }

    /// Takes the copy of a command that has ended at the local replica.
    #[inline]
    pub(super) fn take_kept(&mut self, order: u64, has_reply: bool) -> Option<Request> {
        let at = self.kept.iter().position(|kept| kept.header.order == order)?;
        if at == 0 {
            return self.kept.pop_front();
        }
        let request = self.kept.remove(at)?;
        let earlier = self.kept.range_mut(..at).filter(|_| has_reply);
        earlier.for_each(|earlier| earlier.overtake_by(&request));
        Some(request)
    }

    /// Whether an earlier command waits to be resent. This one must then be resent too, or its result could ignore that command.
    #[inline]
    pub(super) fn follows_resend(&self, header: &Header) -> bool {
        self.waiting
            .front()
            .is_some_and(|first| first.header.is_resent() && first.header.order < header.order)
    }

    /// Puts back a command whose outcome is unknown, unless it is too late for that.
    pub(super) fn resend(&mut self, mut request: Request, queue: &mut Queue, scope: &mut Scope<'_, '_>) {
        let header = &mut request.header;
        // Executed again, the read could see a newer state than the later one has.
        let is_lost_read = !header.is_write && header.attempts.precedes_answered_read;
        if is_lost_read || scope.is_past_deadline(header.arrived_ns) {
            return queue.answer(self.group, header, unanswered(header, scope.env), scope.env);
        }
        if header.is_write || !NodeBug::ResentReadSeesLaterWrite.is_planted() {
            header.attempts.resends = header.attempts.resends.saturating_add(1);
        }
        scope.env.shared.resent_count += 1;
        self.put_back(request);
    }

    /// Routes a command again that the partition does not own. For a resent write, that is the answer of a look-up.
    pub(super) fn reroute(
        &self,
        mut request: Request,
        is_overtaken: bool,
        queue: &mut Queue,
        env: &mut Env<'_>,
    ) {
        if self.is_sequenced() {
            request.header.attempts.resends = 0;
        }
        let is_overtaken = is_overtaken || request.header.attempts.is_overtaken;
        queue.reroute(self.group, request, is_overtaken, env);
    }

    /// Whether the stored reply to a resent command's first copy may have expired, so that another copy could be applied too.
    pub(super) fn may_have_lost_reply(&self, header: &Header, scope: &Scope<'_, '_>) -> bool {
        let kept_until_ns = header.arrived_ns + scope.env.shared.options.command_timeout_ms * MS;
        scope.env.now_ns() > kept_until_ns
            && !scope.groups.get(self.group).is_some_and(|replica| {
                replica.maintenance.has_kept_replies_since(kept_until_ns, &replica.core)
            })
    }
}
