//! A stream's timeouts. They count from the last sign that the replica which a stream waits for is working.
//!
//! For commands that are here, that is in [`keypact_shared::jobs::progress`]. For forwarded ones the stream asks, because a busy group says nothing
//! about whether a command or its reply was lost.

use keypact_catalog::Feature;
use keypact_protocol::{GroupId, NodeId};
use keypact_replica::{Admission, Candidate, Replica};
use keypact_resp::{ErrorReply, Value};
use keypact_shared::api::io::Traffic;
use keypact_shared::env::{Env, Shared};
use keypact_shared::errors;
use keypact_shared::jobs::progress::round_ns;
use keypact_shared::wire::{Frame, Inquiry, Signal, StreamStatus};
use keypact_support::units::MS;

use super::{Route, Sent, Stream};
use crate::connection::queue::{Header, Queue};
use crate::router::{SWEEP_NS, Scope};

/// A forwarded command is asked about after this many rounds, and then as often.
const ROUNDS_PER_INQUIRY: u64 = 2;
/// A large command takes longer to forward, and again to replicate.
const TIMEOUT_MS_PER_MIB: u64 = 300;
/// A write may be stored by two nodes in turn, and wait for two syncs at each.
const SYNCS_PER_WRITE: u64 = 4;
/// How long a forwarded command waits at the leader for room in the log. A refusal would cost its sender a whole sweep, and a resend of its
/// pipeline. After that it is refused, because no account covers its memory there, and only its sender can fail it as not applied.
pub(crate) const ROOM_WAIT_NS: u64 = 20 * MS;
/// Covers the time until the next sweep, and a wait for room at the leader that begins just before it.
const BUSY_MARGIN_NS: u64 = SWEEP_NS + ROOM_WAIT_NS;

/// What slow disks add to `forward_timeout_ms`.
fn write_syncs_ms(group: GroupId, shared: &Shared) -> u64 {
    let delays = &shared.peers.delays;
    let group = shared.catalog.group(group);
    SYNCS_PER_WRITE * group.map_or(delays.longest_sync_ms(), |group| delays.group_sync_ms(group))
}

/// How long an unanswered read is retried: one wait for a leader and one for a reply. Both grow on slow disks.
pub(super) fn read_retry_ms(group: GroupId, shared: &Shared) -> u64 {
    let config = &shared.options.config;
    let hold_ms = config.hold_ms + shared.peers.delays.patience_ms();
    hold_ms + config.forward_timeout_ms + write_syncs_ms(group, shared)
}

impl Stream {
    /// Enforces the timeouts.
    pub(crate) fn sweep(&mut self, queue: &mut Queue, scope: &mut Scope<'_, '_>) {
        self.follow_progress(queue, scope);
        let hold_ms = scope.env.config().hold_ms + scope.env.shared.peers.cluster_patience_ms();
        let progress_ns = self.progress_ns;
        let margin_ns = self.deadline_margin_ns(scope.env.now_ns());
        while let Some(request) = self.waiting.pop_front_if(|request| {
            (scope.has_passed(request.header.routed_ns.max(self.answered_ns).max(progress_ns), hold_ms)
                && !request.header.is_resent())
                || scope
                    .is_past_deadline(request.header.arrived_ns.max(progress_ns).saturating_sub(margin_ns))
        }) {
            let leader = scope.common.leaders.leader(self.group, scope.groups, scope.env.shared);
            let is_busy = match scope.groups.get(self.group).filter(|replica| replica.core.leads()) {
                Some(replica) => !replica.core.view().paused,
                None => self
                    .refusal
                    .is_some_and(|refusal| refusal.is_busy && leader == Some((refusal.node, refusal.term))),
            };
            let error = if is_busy {
                errors::overloaded(scope.env.shared)
            } else {
                self.no_leader(&request.header, queue, scope.env.shared)
            };
            queue.answer(self.group, &request.header, error, scope.env);
        }
        while let Some(header) =
            self.local.pop_front_if(|header| scope.is_past_deadline(header.arrived_ns.max(progress_ns)))
        {
            self.take_kept(header.order, false);
            let error = if header.is_write {
                errors::write_timed_out(scope.env.shared)
            } else if let Some(bound_ms) = self.staleness_bound_ms(&header, queue, scope.env.shared) {
                errors::too_stale(scope.env.shared, self.group, bound_ms)
            } else {
                errors::lost_read(scope.env.shared)
            };
            queue.answer(self.group, &header, error, scope.env);
        }
        self.sweep_sent(queue, scope);
        if !self.waiting.is_empty() {
            self.resume(queue, scope.env);
        }
    }

    /// How long before its deadline a waiting command is refused. A leader that has just lacked room would probably hold it again, and
    /// a write whose deadline passes there ends as uncertain, although it is not applied.
    fn deadline_margin_ns(&self, now_ns: u64) -> u64 {
        let is_busy =
            self.refusal.is_some_and(|refusal| refusal.is_busy && now_ns <= refusal.at_ns + BUSY_MARGIN_NS);
        if is_busy { BUSY_MARGIN_NS } else { 0 }
    }

    /// The error for a command that no leader has taken in time.
    pub(super) fn no_leader(&self, header: &Header, queue: &Queue, shared: &mut Shared) -> Value {
        match self.staleness_bound_ms(header, queue, shared) {
            Some(bound_ms) => errors::too_stale(shared, self.group, bound_ms),
            None => errors::no_leader(shared, self.group),
        }
    }

    /// The keyspace's `MAXSTALENESS`, if the command is a read that would need no leader without it.
    fn staleness_bound_ms(&self, header: &Header, queue: &Queue, shared: &Shared) -> Option<u64> {
        let policy = &shared.catalog.group(self.group)?.policy;
        let is_stale = queue.allows_stale_reads(policy.reads);
        policy.max_staleness_ms().filter(|_| is_stale && !header.is_write && !header.needs_leader)
    }

    fn sweep_sent(&mut self, queue: &mut Queue, scope: &mut Scope<'_, '_>) {
        let Some(route) = &mut self.route else { return };
        let is_given_up = route.give_up_at_ns.take_if(|at_ns| scope.env.now_ns() >= *at_ns).is_some();
        // Replies may be queued behind a large one that is still arriving.
        let progress_ns = scope.env.shared.peers.part_received_ns(route.target.node).max(self.progress_ns);
        let shared = &*scope.env.shared;
        let patience_ms = shared.peers.distance_patience_ms() + write_syncs_ms(self.group, shared);
        let is_late = |sent: &&Sent| {
            let progress_ns = if sent.is_overtaken { progress_ns } else { progress_ns.max(self.answered_ns) };
            let mebibytes = sent.request.command.arguments().buffer.len() as u64 >> 20;
            let timeout_ms =
                scope.env.config().forward_timeout_ms + mebibytes * TIMEOUT_MS_PER_MIB + patience_ms;
            is_given_up
                || scope.has_passed(sent.sent_ns.max(progress_ns), timeout_ms)
                || scope.is_past_deadline(sent.request.header.arrived_ns.max(self.progress_ns))
        };
        let late = self.sent.iter().take_while(is_late).count();
        if late == 0 {
            return;
        }
        // The receiver may wait forever for a lost command.
        route.is_closed = true;
        scope.common.leaders.redirected(self.group, route.target.node, None, scope.env.shared);
        // If a command is retried, those after it must be too, or they would have seen less than it does.
        let retries = self.sent.iter().rposition(Sent::is_plain_write).is_none_or(|last| last + 1 < late);
        self.give_up(if retries { self.sent.len() } else { late }, queue, scope);
    }

    fn follow_progress(&mut self, queue: &mut Queue, scope: &mut Scope<'_, '_>) {
        let times = scope.env.shared.progress.of(self.group);
        if !self.sent.is_empty() {
            let frames = &scope.env.shared.large_frames;
            let now_ns = scope.env.now_ns();
            let moved_ns =
                self.route.map_or(0, |route| frames.progress_ns(route.target.node, queue.session, now_ns));
            self.progress_ns = self.progress_ns.max(moved_ns);
            self.inquire(queue, scope);
        } else if times.local_ns.max(times.leader_ns) > self.progress_ns {
            // A busy follower is no sign that its leader is alive.
            let at_ns =
                if self.awaits_local_replica(queue, scope) { times.local_ns } else { times.leader_ns };
            self.progress_ns = self.progress_ns.max(at_ns);
        }
        queue.progress_ns = queue.progress_ns.max(self.progress_ns);
    }

    fn awaits_local_replica(&self, queue: &Queue, scope: &Scope<'_, '_>) -> bool {
        let serves_next = |replica: &Replica| {
            let freshness = self.freshness(replica.core.read_policy(), queue);
            self.waiting.front().is_some_and(|next| {
                let candidate = Candidate::new(queue.session, &next.command, scope.env);
                !next.header.needs_leader
                    && replica.admission(candidate, freshness, scope.env) == Admission::Now
            })
        };
        !self.local.is_empty() || scope.groups.get(self.group).is_some_and(serves_next)
    }

    fn inquire(&mut self, queue: &Queue, scope: &mut Scope<'_, '_>) {
        let (Some(route), Some(first)) = (self.route, self.sent.front()) else { return };
        let now_ns = scope.env.now_ns();
        let shared = &*scope.env.shared;
        if now_ns < first.sent_ns.max(self.inquired_ns) + ROUNDS_PER_INQUIRY * round_ns(&shared.options)
            || !shared.catalog.supports(Feature::ProgressReports)
        {
            return;
        }
        self.inquired_ns = now_ns;
        let inquiry = self.inquiry(&route, first, queue, scope.env);
        scope.env.send(route.target.node, Traffic::Control, Frame::Signal(Signal::Inquire(inquiry)));
    }

    fn inquiry(&self, route: &Route, first: &Sent, queue: &Queue, env: &Env<'_>) -> Inquiry {
        Inquiry {
            boot_id: env.shared.boot_id,
            session: queue.session.0,
            group: self.group.0,
            generation: route.generation,
            place: first.place,
            asked_ns: env.now_ns(),
        }
    }

    pub(crate) fn awaits_locally(&self, order: u64) -> bool {
        self.local.iter().any(|header| header.order == order)
    }

    /// Answers all its commands, which are parts of a query, as if they had timed out.
    pub(crate) fn abandon_parts(&mut self, error: &ErrorReply, queue: &mut Queue, env: &mut Env<'_>) {
        if let (Some(route), Some(first)) = (self.route, self.sent.front()) {
            if env.shared.catalog.supports(Feature::BoundedQueries) {
                // It takes the same connection as the part, so that it does not arrive first.
                let signal = Signal::Abandon(self.inquiry(&route, first, queue, env));
                env.send(route.target.node, Traffic::Bulk, Frame::Signal(signal));
            }
            self.route = Some(Route { is_closed: true, ..route });
        }
        self.kept.clear();
        let requests = self.sent.drain(..).map(|sent| sent.request).chain(self.waiting.drain(..));
        for header in self.local.drain(..).chain(requests.map(|request| request.header)) {
            assert!(!header.is_write, "a query only reads");
            queue.answer(self.group, &header, error.clone().into(), env);
        }
    }

    pub(crate) fn on_status(
        &mut self,
        from: NodeId,
        inquiry: Inquiry,
        status: StreamStatus,
        queue: &mut Queue,
    ) {
        let is_current = self
            .route
            .is_some_and(|route| route.target.node == from && route.generation == inquiry.generation);
        let Some(first) = self.sent.front().filter(|_| is_current) else { return };
        // In a pipeline, the command that was asked about may just have been answered.
        if !status.has_command && (first.is_overtaken || self.answered_ns < inquiry.asked_ns) {
            return;
        }
        let at_ns = inquiry.asked_ns.saturating_sub(status.idle_ns);
        self.progress_ns = self.progress_ns.max(at_ns);
        queue.progress_ns = queue.progress_ns.max(at_ns);
        for sent in
            self.sent.iter_mut().filter(|sent| status.unapplied_from.is_some_and(|from| sent.place >= from))
        {
            sent.request.header.postpone_deadline(at_ns);
        }
    }
}
