//! The replicas and the router, and the delivery of peer frames and results between them.

pub(crate) mod delays;
mod progress;
mod queries;
mod relay;
mod slowness;

use keypact_catalog::{CATALOG, Catalog, DEFAULT, Feature};
use keypact_coordination::raft;
use keypact_protocol::{GroupId, NodeId};
use keypact_replica::{
    Groups, Lifecycle, Replica, Step, count_copies, greet_with_capacity, receive_capacity, tick_pressure,
};
use keypact_shared::api::io::{LogLevel, Traffic};
use keypact_shared::api::job::JobId;
use keypact_shared::env::completion::{Completion, Origin, Resume};
use keypact_shared::env::notices::{Module, Notice};
use keypact_shared::env::{Env, Shared};
use keypact_shared::ids::SessionId;
use keypact_shared::jobs::Output;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_shared::wire::message::{ForwardReply, PeerMessage, Resolution};
use keypact_shared::wire::overlay::OverlayFrame;
use keypact_shared::wire::{Frame, PeerFrame, Signal, Token, accesses};
use keypact_support::sorted::SortedSet;
use keypact_support::units::MS;
use smallvec::SmallVec;

use crate::connection::accesses::local_figures;
use crate::inbound::Inbound;
use crate::router::{Input, Router};

/// An extension of the failure-detection timeouts lasts this long,
const ALLOWANCE_LASTS_NS: u64 = 5_000 * MS;
/// is rounded down to a multiple of this,
const ALLOWANCE_STEP_NS: u64 = 100 * MS;
/// and is at most this.
const ALLOWANCE_MAX_NS: u64 = 3_000 * MS;
/// From this many replicas on, elections are rationed, and late timers extend the timeouts too,
const MANY_GROUPS: usize = 128;
/// by this multiple of the delay.
const LATENESS_FACTOR: u64 = 8;

/// The keys of this many messages of a batch are prefetched together.
const LOOK_AHEAD: usize = 16;

/// An edge node among the founders leaves the first elections to the others for this long. As a leader it would soon be removed.
const EDGE_DEFERS_NS: u64 = 5_000 * MS;

pub struct DataPlane {
    pub groups: Groups,
    pub lifecycle: Lifecycle,
    pub router: Router,
    pub inbound: Inbound,
    next_ping_ns: u64,
    /// The last extension of the failure-detection timeouts, and when it began.
    allowance: (u64, u64),
    defers_until_ns: Option<u64>,
    /// The groups in which this node has given up its role because it is slow.
    yielded: SortedSet<GroupId>,
}

impl DataPlane {
    pub fn new(groups: Groups, lifecycle: Lifecycle) -> DataPlane {
        DataPlane {
            groups,
            lifecycle,
            router: Router::default(),
            inbound: Inbound::default(),
            next_ping_ns: 0,
            allowance: (0, 0),
            defers_until_ns: None,
            yielded: SortedSet::new(),
        }
    }

    /// Delivers queued completions, and resumes streams only when there are none: a completion may hand back an earlier command.
    #[inline(always)]
    pub fn settle(&mut self, env: &mut Env<'_>) {
        if !env.shared.completions.is_empty() || !env.shared.resumes.is_empty() {
            self.drain(env);
        }
    }

    #[inline(never)]
    fn drain(&mut self, env: &mut Env<'_>) {
        if env.shared.completions.len() > 1 && env.shared.has_many_groups() {
            self.prefetch_for_completions(env.shared);
        }
        let DataPlane { groups, router, inbound, .. } = self;
        env.shared.burst.end();
        loop {
            while let Some(origin) = env.shared.completions.front().map(|next| next.ticket.origin) {
                match origin {
                    Origin::Local(session) => router.deliver_completions(session, groups, env),
                    Origin::Remote(id) => {
                        let Completion { ticket, ending, .. } =
                            env.shared.completions.pop_front().expect("the queue has a first completion");
                        inbound.on_completed(id, ticket.number, ending, groups, env);
                    }
                }
            }
            match env.shared.resumes.pop_front() {
                Some(Resume::Stream(group, Origin::Local(session))) => {
                    router.step(session, Input::ResumeStream(group), groups, env)
                }
                Some(Resume::Stream(_, Origin::Remote(id))) => inbound.resume(id, groups, env),
                Some(Resume::Connection(session)) => router.step(session, Input::Resume, groups, env),
                None => return,
            }
        }
    }

    /// Requests the streams of a connection's next commands for the processor's cache, and the entries of the first `reads` keys.
    pub fn prefetch_pipeline(
        &self,
        catalog: &Catalog,
        (session, database): (SessionId, u8),
        keys: &[&[u8]],
        reads: usize,
    ) {
        let mut routed: SmallVec<[(GroupId, &[u8]); LOOK_AHEAD]> = SmallVec::new();
        for key in keys {
            routed.extend(catalog.resolve(database, key).map(|group| (group, *key)));
        }
        self.router.connections().prefetch(routed.iter().map(|(group, _)| (session, *group)));
        self.groups.prefetch(routed.iter().take(reads).copied());
    }

    /// Requests the streams of the first completions for the processor's cache. One group's commit rarely brings more.
    #[inline(never)]
    fn prefetch_for_completions(&self, shared: &Shared) {
        let first = shared.completions.iter().take(LOOK_AHEAD);
        self.router.connections().prefetch(first.clone().filter_map(|next| match next.ticket.origin {
            Origin::Local(session) => Some((session, next.group)),
            Origin::Remote(_) => None,
        }));
        self.inbound.prefetch_streams(first.filter_map(|next| match next.ticket.origin {
            Origin::Local(_) => None,
            Origin::Remote(id) => Some(id),
        }));
    }

    /// Gives input to a replica. Input for a group that is not hosted here is dropped: the sender's catalog differs from this node's.
    pub fn with_replica<R>(
        &mut self,
        group: GroupId,
        env: &mut Env<'_>,
        act: impl FnOnce(&mut Replica, &mut Env<'_>) -> R,
    ) -> Option<R> {
        self.groups.activate(group, env.shared).map(|replica| act(replica, env))
    }

    /// Takes a frame of `from`, whichever way it came.
    fn receive(&mut self, from: NodeId, frame: Frame, env: &mut Env<'_>) {
        // Only this node may speak to its replicas as their operator.
        if from == raft::OPERATOR {
            return;
        }
        self.on_peer_heard(from, env);
        if let Some(frame) = env.shared.large_frames.pass(from, frame, env.context.now_ns) {
            self.handle(from, frame, env);
        }
    }

    /// Takes a large frame, and those that have waited behind it.
    pub fn on_frame_decoded(&mut self, job: JobId, output: Output, env: &mut Env<'_>) {
        let (from, frames) = env.shared.large_frames.on_decoded(job, output, env.context.now_ns);
        for frame in frames {
            self.handle(from, frame, env);
            self.settle(env);
        }
    }

    #[inline]
    fn handle(&mut self, from: NodeId, frame: Frame, env: &mut Env<'_>) {
        match frame {
            Frame::Message(message) => self.receive_message(from, message, env),
            _ if !Feature::PeerFrames.is_in(env.shared.options.highest_version)
                && !matches!(frame, Frame::Advertisement(..)) => {}
            Frame::Advertisement(message, versions) => {
                env.shared.peers.record_versions(from, versions);
                self.receive_message(from, message, env);
            }
            Frame::Signal(signal) => self.receive_signal(from, signal, env),
            Frame::Replica { group, bytes } => {
                _ = self
                    .with_replica(group, env, |replica, env| replica.step(Step::Message { from, bytes }, env))
            }
            Frame::Reader { group, frame } => {
                _ = self
                    .with_replica(group, env, |replica, env| replica.receive_reader_frame(from, frame, env))
            }
            Frame::Module { module, bytes } => env.notify(module, Notice::Message { from, bytes }),
            Frame::Forward { .. } if !env.shared.peers.is_reachable(from) => {}
            Frame::Forward { group, conditions, forward } => {
                self.inbound.receive(from, group, forward, Some(conditions), &mut self.groups, env)
            }
            Frame::Reply { group, token, reply } => {
                self.router.on_reply((from, group), token, reply, &mut self.groups, env)
            }
            Frame::Overlay(OverlayFrame::PathChanged) => self.on_path_changed(from, env),
            Frame::Driver(_) | Frame::Overlay(_) | Frame::Timed(..) => {}
            Frame::Capacity(message) => receive_capacity(from, message, &mut self.groups, env),
            Frame::Accesses(message) => self.receive_accesses(from, message, env),
            Frame::Part(part) => env.with_large_frames(|frames, link| frames.receive_part(from, part, link)),
            Frame::EncodedBatch(batch) => self.receive_batch(from, batch.into_frames(), env),
            Frame::Batch(frames) => self.receive_batch(from, frames, env),
        }
    }

    fn receive_batch(&mut self, from: NodeId, mut frames: Vec<PeerFrame>, env: &mut Env<'_>) {
        let is_member = env.shared.peers.is_reachable(from);
        env.shared.burst.end();
        for chunk in frames.chunks_mut(LOOK_AHEAD) {
            let commands = chunk.iter().filter_map(|frame| match &frame.0 {
                Frame::Forward { group, forward, .. } => Some((*group, forward)),
                _ => None,
            });
            if env.shared.has_many_groups() {
                self.inbound.prefetch(from, commands.clone());
                self.router.connections().prefetch(chunk.iter().filter_map(|frame| match &frame.0 {
                    Frame::Reply { group, reply, .. } => Some((SessionId(reply.session), *group)),
                    _ => None,
                }));
            }
            // The keys of writes are prefetched when they are applied.
            let reads = commands.filter(|(_, forward)| !forward.command.spec().is_write());
            self.groups
                .prefetch(reads.filter_map(|(group, forward)| Some((group, forward.command.argument(1)?))));
            for PeerFrame(frame) in chunk {
                if env.shared.fatal.is_some() {
                    return;
                }
                self.receive_from_batch(from, is_member, frame, env);
                self.settle(env);
            }
        }
    }

    /// A frame is large, so the most frequent kinds are used where they are.
    #[inline(always)]
    fn receive_from_batch(&mut self, from: NodeId, is_member: bool, frame: &mut Frame, env: &mut Env<'_>) {
        let take = |frame: &mut Frame| core::mem::replace(frame, Frame::Batch(Vec::new()));
        match frame {
            _ if env.shared.large_frames.is_decoding() => self.receive(from, take(frame), env),
            Frame::Forward { group, conditions, forward } if is_member => {
                if self
                    .inbound
                    .receive_in_burst((from, *group), forward, conditions, &mut self.groups, env)
                    .is_some()
                {
                    return;
                }
                self.handle(from, take(frame), env)
            }
            Frame::Reply { group, token, reply } => {
                let resolution = core::mem::replace(&mut reply.resolution, Resolution::Forgotten);
                self.router.on_reply(
                    (from, *group),
                    *token,
                    ForwardReply { resolution, ..*reply },
                    &mut self.groups,
                    env,
                )
            }
            Frame::Message(PeerMessage::Group { group, message }) => {
                let message = raft::Message {
                    body: core::mem::replace(&mut message.body, raft::Body::TimeoutNow),
                    ..*message
                };
                self.receive_raft(from, *group, message, env);
            }
            _ => self.handle(from, take(frame), env),
        }
        env.shared.burst.end();
    }

    #[inline]
    fn receive_raft(&mut self, from: NodeId, group: GroupId, message: raft::Message, env: &mut Env<'_>) {
        let replica = match message.body {
            raft::Body::AppendReply { .. } => self.groups.activate_for_acknowledgement(group, env.shared),
            _ => self.groups.activate(group, env.shared),
        };
        if let Some(replica) = replica {
            replica.receive_raft(from, message, env);
        }
    }

    fn receive_message(&mut self, from: NodeId, message: PeerMessage, env: &mut Env<'_>) {
        match message {
            PeerMessage::Group { group, message } => self.receive_raft(from, group, message, env),
            PeerMessage::Heartbeats { wall_ms, lines } => {
                // First, because the votes that elect this node may come with the clocks that must bound its first stamp.
                env.shared.peers.record_clock(from, wall_ms, env.context);
                for (group, message) in lines {
                    self.receive_message(from, PeerMessage::Group { group, message }, env);
                }
            }
            // Only members may forward commands.
            PeerMessage::Forward(_) if !env.shared.peers.is_reachable(from) => {}
            PeerMessage::Forward(forward) => {
                self.inbound.receive(from, DEFAULT, forward, None, &mut self.groups, env)
            }
            PeerMessage::ForwardReply(reply) => {
                self.router.on_reply((from, DEFAULT), None, reply, &mut self.groups, env)
            }
            PeerMessage::Members { roster, joins } => {
                env.notify(Module::Controller, Notice::Roster { from, roster, joins })
            }
        }
    }

    fn receive_signal(&mut self, from: NodeId, signal: Signal, env: &mut Env<'_>) {
        match signal {
            Signal::Ping { boot_id, wall_ms, wants_frequent } => {
                self.on_ping(from, boot_id, wall_ms, wants_frequent, env)
            }
            Signal::TimedPing { boot_id, wall_ms, wants_frequent, timings } => {
                env.shared.peers.record_timings(from, timings, env.context.now_ns);
                self.on_ping(from, boot_id, wall_ms, wants_frequent, env);
            }
            Signal::Delays(report) => env.shared.peers.delays.record(from, report, env.context.now_ns),
            Signal::Probe { boot_id, sent_ns } => {
                env.send(from, Traffic::Control, Frame::Signal(Signal::Echo { boot_id, sent_ns }))
            }
            Signal::Echo { boot_id, sent_ns } => {
                env.shared.peers.record_echo(from, boot_id, sent_ns, env.context.now_ns)
            }
            // Its sender counts on one step for each MiB.
            Signal::Busy { bytes } => {
                self.extend_timeouts((bytes as u64 >> 20).saturating_mul(ALLOWANCE_STEP_NS), env.now_ns())
            }
            Signal::CountCopies { session, group, token } => {
                let answer = self.count_copies(session, group, token, env.shared);
                env.send(from, Traffic::Control, Frame::Signal(answer));
            }
            Signal::Copies { session, group, token, count } => {
                self.router.step(
                    SessionId(session),
                    Input::Copies { group: GroupId(group), token, count },
                    &mut self.groups,
                    env,
                );
            }
            Signal::AskSynced { session, group, token } => {
                if let Some(leads) = self.groups.check_synced(GroupId(group), token) {
                    env.send(
                        from,
                        Traffic::Control,
                        Frame::Signal(Signal::Synced { session, group, token, leads }),
                    );
                }
            }
            Signal::Synced { session, group, token, leads } => {
                let input = Input::Synced { from, group: GroupId(group), token, leads };
                self.router.step(SessionId(session), input, &mut self.groups, env);
            }
            Signal::Working { group, cause } => env.shared.progress.record_leader(
                GroupId(group),
                cause,
                &env.shared.catalog,
                env.context.now_ns,
            ),
            Signal::PauseReplies { for_ms } => {
                env.shared.large_frames.pause(from, for_ms, env.context.now_ns)
            }
            Signal::Inquire(inquiry) => self.inbound.answer_inquiry(from, inquiry, &self.groups, env),
            Signal::Abandon(inquiry) => self.inbound.abandon(from, inquiry),
            Signal::Status(inquiry, _) if inquiry.boot_id != env.shared.boot_id => {}
            Signal::Status(inquiry, status) => {
                let input = Input::Status { from, inquiry, status };
                self.router.step(SessionId(inquiry.session), input, &mut self.groups, env);
            }
            Signal::NotLeader { group, leader } => {
                self.router.redirected(GroupId(group), from, leader.map(NodeId), env.shared)
            }
        }
    }

    #[cold]
    fn receive_accesses(&mut self, from: NodeId, message: accesses::Message, env: &mut Env<'_>) {
        match message {
            accesses::Message::Ask(survey, requests) => {
                let answer = accesses::Message::Figures(survey, local_figures(&requests, &self.groups, env));
                env.send(from, Traffic::Control, Frame::Accesses(answer));
            }
            accesses::Message::Figures(survey, figures) => {
                let input = Input::AccessFigures { from, survey, figures };
                self.router.step(SessionId(survey.session), input, &mut self.groups, env);
            }
        }
    }

    /// The answer to [`Signal::CountCopies`].
    fn count_copies(&self, session: u64, group: u64, token: Token, shared: &Shared) -> Signal {
        let replica = self.groups.get(GroupId(group));
        match replica.and_then(|replica| count_copies(token, &replica.core, &replica.ownership, shared)) {
            Some(count) => Signal::Copies { session, group, token, count },
            None => Signal::NotLeader {
                group,
                leader: replica.and_then(|replica| replica.core.view().leader).map(|leader| leader.0),
            },
        }
    }

    fn on_ping(&mut self, from: NodeId, boot_id: u64, wall_ms: u64, wants_frequent: bool, env: &mut Env<'_>) {
        env.shared.peers.record_clock(from, wall_ms, env.context);
        let previous = env.shared.peers.record_ping(from, boot_id, wants_frequent);
        if previous != Some(boot_id) {
            env.shared.peers.ping(from, env.context.wall_ms, env.io);
            env.shared.routes_changed = true;
            self.wake_quiesced(from, false, env);
        }
        if previous.is_some_and(|previous| previous != boot_id) {
            self.on_frames_lost(from, env);
        }
    }

    #[inline]
    fn on_peer_heard(&mut self, peer: NodeId, env: &mut Env<'_>) {
        let was_reachable = env.shared.peers.is_reachable(peer);
        if !env.shared.peers.heard(peer, env.context.now_ns) {
            return;
        }
        env.shared.routes_changed = true;
        self.wake_quiesced(peer, true, env);
        greet_with_capacity(peer, env);
        if !was_reachable {
            env.shared.peers.send_roster(Some(peer), None, env.io);
            if env.shared.catalog.supports(Feature::PeerFrames) {
                env.shared.peers.ping(peer, env.context.wall_ms, env.io);
            }
        }
    }

    fn on_peer_disconnected(&mut self, peer: NodeId, env: &mut Env<'_>) {
        env.shared.peers.disconnected(peer, env.context.now_ns);
        self.groups.for_each(env, &|replica| replica.core.involves(peer), &mut |replica, env| {
            replica.step(Step::Unreachable(peer), env)
        });
        self.on_frames_lost(peer, env);
    }

    /// A quiesced group has no timers, so it must be told when a member falls silent, returns or restarts.
    fn wake_quiesced(&mut self, peer: NodeId, only_leaders: bool, env: &mut Env<'_>) {
        let is_affected = |replica: &Replica| {
            replica.core.raft().is_some_and(|raft| raft.is_quiesced() || raft.follows_distant_leader())
                && replica.core.involves(peer)
                && (replica.core.leads() || !only_leaders)
        };
        self.groups
            .for_each(env, &is_affected, &mut |replica, env| replica.step(Step::Unreachable(peer), env));
    }

    /// Extends the failure-detection timeouts of all groups, unless a recent extension covers it.
    fn extend_timeouts(&mut self, extra_ns: u64, now_ns: u64) {
        let extra_ns = (extra_ns - extra_ns % ALLOWANCE_STEP_NS).min(ALLOWANCE_MAX_NS);
        let (allowed_ns, since_ns) = self.allowance;
        if extra_ns > allowed_ns || (extra_ns > 0 && now_ns >= since_ns + ALLOWANCE_LASTS_NS / 5) {
            self.allowance = (extra_ns, now_ns);
            self.groups
                .unordered_mut()
                .for_each(|replica| replica.core.adapter.extend_timeouts(extra_ns, now_ns));
        }
    }

    /// By how much the peers' silence limit is extended.
    fn allowance_ns(&self, now_ns: u64) -> u64 {
        let (extra_ns, since_ns) = self.allowance;
        if now_ns < since_ns + ALLOWANCE_LASTS_NS { extra_ns } else { 0 }
    }

    pub fn on_replica_timer(&mut self, group: GroupId, timer: ReplicaTimer, env: &mut Env<'_>) {
        if timer == ReplicaTimer::Protocol
            && env.shared.options.location.is_edge()
            && self
                .groups
                .get(group)
                .and_then(|replica| replica.core.raft())
                .is_some_and(|raft| raft.last().index == 0)
            && env.now_ns() < *self.defers_until_ns.get_or_insert(env.now_ns() + EDGE_DEFERS_NS)
        {
            let again_ns = env.now_ns() + env.config().heartbeat_ms * MS;
            return env.shared.timers.set(TimerKey::Replica(group, timer), again_ns);
        }
        let is_rationed =
            timer == ReplicaTimer::Protocol && group != CATALOG && self.groups.len() >= MANY_GROUPS;
        let is_leaderless = || {
            self.groups
                .get(group)
                .and_then(|replica| replica.core.raft())
                .is_some_and(|raft| raft.leader().is_none())
        };
        if !is_rationed || !is_leaderless() || env.shared.budgets.may_campaign(group) {
            self.with_replica(group, env, |replica, env| replica.on_timer(timer, env));
        }
    }

    pub fn ping_round(&mut self, env: &mut Env<'_>) {
        let now_ns = env.now_ns();
        let version = env.shared.catalog.version();
        let timeout_ns = env.config().election_timeout_ms * MS;
        // If this node was itself stalled, the peers' pings may still be unread.
        let is_on_time = now_ns < self.next_ping_ns + timeout_ns / 3;
        if self.next_ping_ns > 0 && self.groups.len() >= MANY_GROUPS {
            // If an overloaded node timed out in all its groups, the elections would keep it overloaded.
            let late_ns = now_ns.saturating_sub(self.next_ping_ns).min(ALLOWANCE_LASTS_NS);
            self.extend_timeouts(LATENESS_FACTOR * late_ns, now_ns);
        }
        if self.next_ping_ns == 0 {
            delays::probe_for_stalls(env);
        }
        delays::round(&mut self.groups, timeout_ns / 3, env);
        if self.next_ping_ns > 0 && Feature::SlowNodes.is_in(version) {
            self.judge_slowness(now_ns.saturating_sub(self.next_ping_ns), env);
        }
        env.shared.peers.backlog.record_round(env.context, timeout_ns / 3);
        self.next_ping_ns = now_ns + timeout_ns / 3;
        env.shared.timers.set(TimerKey::Ping, self.next_ping_ns);
        let silence_limit_ns = timeout_ns + timeout_ns / 3 + self.allowance_ns(now_ns);
        if is_on_time {
            self.update_routes(silence_limit_ns, env);
        }
        env.shared.peers.ping_round(version, env.context, env.io);
        self.lifecycle.record_time_if_due(&self.groups, env);
        env.shared.peers.probe_round(version, now_ns, env.io);
        if self.lifecycle.persisted_revision() == env.shared.catalog.revision() {
            env.shared.peers.follow_durable_catalog(&env.shared.catalog);
        }
        for group in env.shared.budgets.next_campaigns() {
            self.with_replica(group, env, |replica, env| replica.on_timer(ReplicaTimer::Protocol, env));
        }
        env.with_large_frames(|frames, link| frames.report_progress(link));
        tick_pressure(&mut self.groups, env);
        if !Feature::PeerFrames.is_in(version) || !is_on_time {
            return;
        }
        for peer in env.shared.peers.detect_silence(now_ns, silence_limit_ns) {
            env.log(LogLevel::Warn, "peer", None, format!("node {} has stopped sending heartbeats", peer.0));
            env.shared.routes_changed = true;
            self.wake_quiesced(peer, false, env);
        }
    }
}
