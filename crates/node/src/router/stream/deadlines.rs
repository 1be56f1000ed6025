//! Deadlines count from the last sign that the replica which a stream waits for is working.
//!
//! For commands that are here, that is in [`crate::progress`]. For forwarded ones the stream asks, because a busy group says nothing
//! about whether a command or its reply was lost.

use keypact_protocol::NodeId;

use super::Stream;
use crate::Traffic;
use crate::catalog::Feature;
use crate::progress::round_ns;
use crate::replica::{Admission, Replica};
use crate::router::Scope;
use crate::router::queue::Queue;
use crate::wire::{Frame, Inquiry, Signal, StreamStatus};

/// A forwarded command is asked about after this many rounds, and then as often.
const ROUNDS_PER_INQUIRY: u64 = 2;

impl Stream {
    pub(super) fn follow_progress(&mut self, queue: &mut Queue, scope: &mut Scope<'_, '_>) {
        let times = scope.env.shared.progress.of(self.group);
        if !self.sent.is_empty() {
            let (frames, now_ns) = (&scope.env.shared.large_frames, scope.env.now_ns());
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
            let freshness = self.freshness(replica.read_policy(), queue);
            self.waiting.front().is_some_and(|next| {
                !next.header.needs_leader
                    && replica.admission(&next.command, freshness, scope.env) == Admission::Now
            })
        };
        !self.local.is_empty() || scope.groups.get(self.group).is_some_and(serves_next)
    }

    fn inquire(&mut self, queue: &Queue, scope: &mut Scope<'_, '_>) {
        let (Some(route), Some(first)) = (self.route, self.sent.front()) else { return };
        let (now_ns, shared) = (scope.env.now_ns(), &*scope.env.shared);
        if now_ns < first.sent_ns.max(self.inquired_ns) + ROUNDS_PER_INQUIRY * round_ns(&shared.options)
            || !shared.catalog.supports(Feature::ProgressReports)
        {
            return;
        }
        self.inquired_ns = now_ns;
        let inquiry = Inquiry {
            boot_id: shared.boot_id,
            session: queue.session.0,
            group: self.group.0,
            generation: route.generation,
            place: first.place,
            asked_ns: now_ns,
        };
        scope.env.send(route.target.node, Traffic::Control, Frame::Signal(Signal::Inquire(inquiry)));
    }

    pub(in crate::router) fn on_status(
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
            queue.postpone_deadline(&mut sent.request.header, at_ns);
        }
    }
}
