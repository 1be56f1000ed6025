//! How a stream's commands end: with a reply, with a refusal that sends them elsewhere, or with an unknown outcome.

use keypact_data::entry;
use keypact_data::internal::prefetch;
use keypact_protocol::NodeId;
use keypact_shared::env::completion::Ending;
use keypact_shared::errors;
use keypact_shared::wire::Token;
use keypact_shared::wire::message::{ForwardReply, Resolution};

use super::deadlines::read_retry_ms;
use super::{Sent, Stream, envelope, unanswered};
use crate::connection::queue::{Header, Queue, Request};
use crate::router::{Scope, discard_ending, discard_forwarded};

/// A write in an envelope is resent at most this often.
const ENVELOPE_RESENDS_MAX: u8 = 4;

impl Stream {
    /// A command ended at the local replica.
    #[inline(always)]
    pub(crate) fn on_completed(
        &mut self,
        order: u64,
        ending: Ending,
        queue: &mut Queue,
        scope: &mut Scope<'_, '_>,
    ) {
        match (ending, self.local.front()) {
            (Ending::Reply(value, token), Some(&header))
                if header.order == order && self.waiting.is_empty() && self.last_local.is_none() =>
            {
                prefetch::pop_front(&mut self.local);
                if self.kept.front().is_some_and(|kept| kept.header.order == order) {
                    prefetch::pop_front(&mut self.kept);
                }
                self.answer(&header, value, token, queue, scope.env)
            }
            (ending, _) => self.on_any_ending(order, ending, queue, scope),
        }
    }

    /// Also covers a failure, a reply out of order, and a stream with waiting commands.
    #[inline(never)]
    fn on_any_ending(&mut self, order: u64, ending: Ending, queue: &mut Queue, scope: &mut Scope<'_, '_>) {
        // It is missing if its deadline has passed.
        let header = match self.local.iter().position(|header| header.order == order) {
            Some(0) => self.local.pop_front(),
            at => at.and_then(|at| self.local.remove(at)),
        };
        // Once a later command has ended, resending an envelope would break the order.
        let enveloped = self.last_local.take_if(|kept| kept.header.order <= order);
        let Some(header) = header else { return discard_ending(ending, scope.env) };
        let kept = self.take_kept(order, matches!(ending, Ending::Reply(..)));
        match ending {
            Ending::Reply(value, token) if kept.is_none() || !self.follows_resend(&header) => {
                self.answer(&header, value, token, queue, scope.env)
            }
            ending => self.on_failed(header, ending, kept, enveloped, queue, scope),
        }
        if self.local.is_empty() && !self.waiting.is_empty() {
            self.resume(queue, scope.env);
        }
    }

    /// A command ended at the local replica without a reply, or with one that is in doubt. `kept` is its copy in a stream with trailers,
    /// and `enveloped` is the last command that the replica got in an envelope.
    #[cold]
    #[inline(never)]
    fn on_failed(
        &mut self,
        header: Header,
        ending: Ending,
        kept: Option<Request>,
        enveloped: Option<Box<Request>>,
        queue: &mut Queue,
        scope: &mut Scope<'_, '_>,
    ) {
        match (ending, kept) {
            (Ending::Retry(_), Some(request)) => self.retry(request, scope),
            (ending, Some(request)) if self.is_in_doubt(&ending, &header) => {
                discard_ending(ending, scope.env);
                self.back_off_from_own_leader(scope);
                self.resend(request, queue, scope);
            }
            (Ending::WrongPartition(_), Some(request)) => self.reroute(request, false, queue, scope.env),
            (Ending::Reply(..), _) => unreachable!("a reply that is not in doubt has been delivered"),
            (Ending::Overloaded, _) => {
                queue.answer(self.group, &header, errors::overloaded(scope.env.shared), scope.env)
            }
            (Ending::Uncertain, _) => {
                match enveloped.filter(|it| it.header.order == header.order && self.local.is_empty()) {
                    Some(request) if may_resend_envelope(&header) => self.resend_envelope(*request),
                    _ => queue.answer(self.group, &header, unanswered(&header, scope.env), scope.env),
                }
            }
            (Ending::WrongPartition(command), None) => {
                self.reroute(envelope::returned(header, *command), false, queue, scope.env)
            }
            (Ending::Retry(command), None) => self.retry(envelope::returned(header, *command), scope),
        }
    }

    /// Whether a command that has a copy must be resent. The refusal of a resend proves nothing about the first copy.
    #[inline]
    fn is_in_doubt(&self, ending: &Ending, header: &Header) -> bool {
        matches!(ending, Ending::Uncertain)
            || (matches!(ending, Ending::Overloaded) && header.is_resent())
            || self.follows_resend(header)
    }

    /// Puts back a command that the local replica has not executed.
    fn retry(&mut self, request: Request, scope: &Scope<'_, '_>) {
        self.back_off_from_own_leader(scope);
        self.put_back(request);
    }

    /// If the local replica still leads, another attempt in this turn would end the same way, and so without end.
    fn back_off_from_own_leader(&mut self, scope: &Scope<'_, '_>) {
        if scope.groups.get(self.group).is_some_and(|replica| replica.core.leads()) {
            self.note_refusal(scope.env.id(), false, scope);
        }
    }

    fn resend_envelope(&mut self, mut request: Request) {
        request.header.attempts.resends += 1;
        self.put_back(request);
    }

    /// A forwarded command ended.
    #[inline(always)]
    pub(crate) fn on_reply(
        &mut self,
        from: NodeId,
        reply: ForwardReply,
        token: Option<Token>,
        queue: &mut Queue,
        scope: &mut Scope<'_, '_>,
    ) {
        if !self.route.as_ref().is_some_and(|it| it.target.node == from && it.generation == reply.generation)
        {
            return discard_forwarded(reply, scope.env);
        }
        let oldest = self.sent.front().filter(|sent| sent.place == reply.place && self.waiting.is_empty());
        match (oldest.map(|sent| sent.request.header), reply) {
            (Some(header), ForwardReply { resolution: Resolution::Value(value), .. })
                if !entry::is_wrong_partition(&value) =>
            {
                prefetch::pop_front(&mut self.sent);
                self.answer(&header, value, token, queue, scope.env)
            }
            (_, reply) => self.on_any_reply(from, reply, token, queue, scope),
        }
    }

    /// Also covers a refusal, a reply out of order, and a stream with waiting commands.
    #[inline(never)]
    fn on_any_reply(
        &mut self,
        from: NodeId,
        reply: ForwardReply,
        token: Option<Token>,
        queue: &mut Queue,
        scope: &mut Scope<'_, '_>,
    ) {
        let Some(at) = self.sent.iter().position(|sent| sent.place == reply.place) else {
            return discard_forwarded(reply, scope.env);
        };
        let is_in_doubt = match reply.resolution {
            Resolution::Uncertain if !self.is_sequenced() => {
                self.sent[at].is_resendable && !self.sent.iter().any(Sent::is_plain_write)
            }
            Resolution::Uncertain => true,
            // The refusal of this copy proves nothing about the first.
            Resolution::Overloaded => self.is_sequenced() && self.sent[at].request.header.is_resent(),
            _ => false,
        };
        match reply.resolution {
            Resolution::Redirect { leader } => {
                self.on_redirect(from, leader, token, scope);
                self.take_back_from(at);
            }
            Resolution::Forgotten => self.take_back_from(at),
            _ if is_in_doubt => {
                self.close_route();
                self.note_refusal(from, false, scope);
                self.give_up(self.sent.len(), queue, scope);
            }
            resolution => self.resolve(at, resolution, token, queue, scope),
        }
        self.dispatch(queue, scope);
    }

    fn close_route(&mut self) {
        self.route.iter_mut().for_each(|route| route.is_closed = true);
    }

    fn on_redirect(
        &mut self,
        from: NodeId,
        leader: Option<NodeId>,
        token: Option<Token>,
        scope: &mut Scope<'_, '_>,
    ) {
        scope.common.leaders.redirected(self.group, from, leader, scope.env.shared);
        let term = token.map(|token| token.term);
        term.into_iter().for_each(|term| scope.common.leaders.learn_term(self.group, term));
        // If the leader has only corrected the term, the commands are sent again at once.
        if leader != Some(from)
            || self.route.and_then(|route| route.term).is_none_or(|named| Some(named) >= term)
        {
            self.note_refusal(from, leader == Some(from), scope);
        }
    }

    /// Neither this forwarded command nor any later one was executed. Earlier ones will still be answered.
    fn take_back_from(&mut self, at: usize) {
        self.close_route();
        self.sent.split_off(at).into_iter().rev().for_each(|sent| self.put_back(sent.request));
    }

    #[inline]
    fn resolve(
        &mut self,
        at: usize,
        resolution: Resolution,
        token: Option<Token>,
        queue: &mut Queue,
        scope: &mut Scope<'_, '_>,
    ) {
        let Sent { request, is_overtaken, .. } = self.sent.remove(at).expect("its position was just found");
        let header = request.header;
        let env = &mut *scope.env;
        let is_answered =
            matches!(&resolution, Resolution::Value(value) if !entry::is_wrong_partition(value));
        for earlier in self.sent.range_mut(..at) {
            earlier.is_overtaken = true;
            if is_answered && self.id.is_some() {
                earlier.request.overtake_by(&request);
            }
        }
        match resolution {
            Resolution::Value(value) if is_answered => self.answer(&header, value, token, queue, env),
            Resolution::Value(_) => self.reroute(request, is_overtaken, queue, env),
            Resolution::Overloaded => queue.answer(self.group, &header, errors::overloaded(env.shared), env),
            _ => queue.answer(self.group, &header, unanswered(&header, env), env),
        }
    }

    /// Stops waiting for the first `count` forwarded commands, and resends those that would keep their place in the order.
    pub(super) fn give_up(&mut self, count: usize, queue: &mut Queue, scope: &mut Scope<'_, '_>) {
        let patience_ms = read_retry_ms(self.group, scope.env.shared);
        let last_write = self.sent.iter().rposition(|sent| sent.request.header.is_write);
        let last_plain_write = self.sent.iter().rposition(Sent::is_plain_write);
        for at in 0..count {
            let Sent { request, is_overtaken, is_resendable, .. } =
                self.sent.pop_front().expect("at most all are given up");
            let header = request.header;
            self.has_stray_write |= header.is_write;
            let may_be_passed = is_overtaken || last_write.is_some_and(|last| at <= last);
            if self.is_sequenced() && may_be_passed {
                self.resend(request, queue, scope);
            } else if is_resendable
                && !is_overtaken
                && last_plain_write < Some(at)
                && !scope.is_past_deadline(header.arrived_ns)
                && may_resend_envelope(&header)
            {
                self.resend_envelope(request);
            } else if may_be_passed {
                queue.answer(self.group, &header, unanswered(&header, scope.env), scope.env);
            } else if scope.has_passed(header.routed_ns.max(self.progress_ns), patience_ms)
                || scope.is_past_deadline(header.arrived_ns.max(self.progress_ns))
            {
                let error = self.no_leader(&header, queue, scope.env.shared);
                queue.answer(self.group, &header, error, scope.env);
            } else {
                self.put_back(request);
            }
        }
    }
}

fn may_resend_envelope(header: &Header) -> bool {
    header.attempts.resends < ENVELOPE_RESENDS_MAX
}
