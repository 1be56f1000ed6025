//! A replica run by a [`Controller`](super::Controller): its members and `acks` change with the epoch, it drains before a planned leader
//! change, it can acknowledge before syncing, and it is quiet when idle.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_log::Position;
use keypact_protocol::{
    Context, Input, NodeId, Protocol, ReadLevel, RecoveryError, Refusal, Reply, Request, Sink,
};

use super::controller::WAITS_PER_ORDER;
use super::{Body, CATALOG, Config, Durability, LeaderFollower, Message, Record, Timer};
use crate::control::{Content, Frame, Framing, Recovering, Signal, aligned};
use crate::shared::config::sync_wait_ns;

/// Heartbeats sent at the normal interval after the last write, so that followers learn the commit index and their staleness.
const BEATS_BEFORE_IDLE: u32 = 3;
/// An idle leader's heartbeat interval, and the longest drain or handover, in lease renewal intervals.
const SLOW_RENEWALS: u64 = 4;
/// After this many renewal intervals without progress of its disk, a leader lets its lease expire.
const DISK_HANG_RENEWALS: u32 = 20;
/// A leader whose followers have missed two idle heartbeats refuses writes after this many more renewal intervals.
const ISOLATED_RENEWALS: u32 = 4;

/// The configuration of a [`Managed`] replica.
#[derive(Clone, Debug)]
pub struct ManagedConfig {
    member: Config,
    generation: u64,
    durability: Durability,
}

impl ManagedConfig {
    /// Takes the node ID, times and limits from `member`; members, `acks` and the leader come from the controller. `generation` is that of
    /// the replica's [`Placement`](crate::control::Placement).
    #[must_use]
    pub fn new(member: Config, generation: u64, durability: Durability) -> ManagedConfig {
        // No epoch reaches `u64::MAX`, so the replica never assumes an initial leader.
        let (members, leader) = (Vec::from([member.id]), member.id);
        let member = Config { founder: false, epoch: u64::MAX, members, leader, acks: 0, ..member };
        ManagedConfig { member, generation, durability }
    }

    /// The node that holds the replica.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.member.id
    }
}

/// A leader's progress in finishing its writes before a planned change of epoch.
#[derive(Clone, Copy, Debug)]
struct Drain {
    successor: Option<NodeId>,
    until_ns: u64,
    reported: bool,
}

/// The heartbeats with which an idle leader tells its followers that their last entry is committed.
///
/// Where replies carry no commit index, any later reply counts as an answer, although it may be a delayed one.
#[derive(Clone, Copy, Debug)]
struct Announcement {
    position: Position,
    /// When the first was sent.
    since_ns: u64,
    /// Whether a follower had not responded since then when the latest was due.
    is_unanswered: bool,
}

/// A [`LeaderFollower`] member that follows a [`Controller`](super::Controller) through membership changes.
///
/// Its members and `acks` change with the epoch. It finishes its writes before a planned leader change, can
/// acknowledge before syncing (see [`Durability`]), and sends fewer heartbeats while idle.
#[derive(Debug)]
pub struct Managed {
    member: LeaderFollower,
    /// The epoch whose members and `acks` are in the member's configuration.
    configured_epoch: u64,
    next_hello_ns: u64,
    /// Whether the replica started empty in this process, so that it cannot have lost entries in a restart.
    started_empty: bool,
    caught_up: bool,
    drain: Option<Drain>,
    /// When the node began to shut down.
    stopping_ns: Option<u64>,
    /// The members last reported as caught up. Cleared to force a report.
    reported_synced: Vec<u64>,
    idle_beats: u32,
    announcement: Option<Announcement>,
    replies_carry_commit: bool,
    /// How long a record may take to become durable if the group's disks are slow, and otherwise 0.
    slow_wait_ns: u64,
    /// The renewal intervals by which slow disks extend the limits of the next two counts.
    extra_renewals: u32,
    stalled_renewals: u32,
    isolated_renewals: u32,
    /// See [`Managed::set_awaits_disk`].
    awaits_disk: bool,
}

impl Protocol for Managed {
    type Config = ManagedConfig;
    type Message = Frame<Message>;
    type Record = Record;
    type Timer = Timer;
    type Recovery = Recovering<LeaderFollower, (u64, Durability), Managed>;

    fn begin(
        config: ManagedConfig,
        checkpoint: Option<Bytes>,
        seed: u64,
    ) -> Result<Self::Recovery, RecoveryError> {
        let inner = LeaderFollower::begin(config.member, checkpoint, seed)?;
        Ok(Recovering { inner, settings: (config.generation, config.durability), wrap: Managed::recovered })
    }

    fn handle(&mut self, input: Input<Self>, context: Context, out: &mut impl Sink<Self>) {
        let input = match input {
            Input::Request(Request::Propose { id, .. }) if self.drain.is_some() || self.is_isolated() => {
                // Early: nothing was written.
                return out.reply_early(Reply::Refused { id, why: Refusal::NotLeader { leader: None } });
            }
            // No other replica is ahead of the leader, so it never refuses with `NotYet`.
            Input::Request(Request::Read { id, level: ReadLevel::Session { epoch, index } })
                if self.member.leads() =>
            {
                if self.has_lost(epoch, index) {
                    // Early: nothing was read.
                    return out.reply_early(Reply::Refused { id, why: Refusal::Lost });
                }
                Input::Request(Request::Read { id, level: ReadLevel::Lease })
            }
            Input::Request(request) => Input::Request(request),
            Input::Message { from, message } => match message.0 {
                Content::Message {
                    message: message @ Message { body: Body::Append { commit, .. }, .. },
                    ..
                } if self.replies_carry_commit => {
                    let mut framing = Framing::<Self, _>::new(out, self.is_intact()).replying(from, commit);
                    return self.member.handle(Input::Message { from, message }, context, &mut framing);
                }
                Content::Message { message, .. } => Input::Message { from, message },
                Content::Reply { message, commit } => {
                    self.member.record_known_commit(from, &message, commit);
                    Input::Message { from, message }
                }
                Content::Signal { epoch, signal } if from == CATALOG => {
                    return self.on_signal(epoch, signal, context, out);
                }
                Content::Signal { .. } => return self.member.counters.refused_contradictions += 1,
            },
            Input::Timer(Timer::Heartbeat) => return self.on_heartbeat_timer(context, out),
            Input::Timer(Timer::Renew) => return self.on_renew_timer(context, out),
            Input::Durable(lsn) => {
                if lsn > self.member.disk.durable {
                    self.stalled_renewals = 0;
                }
                Input::Durable(lsn)
            }
            Input::Start => Input::Start,
            Input::Unreachable(node) => Input::Unreachable(node),
            Input::Snapshot(input) => Input::Snapshot(input),
            Input::Compact => Input::Compact,
        };
        self.step(input, context, out);
    }

    fn flush(&mut self, context: Context, out: &mut impl Sink<Self>) {
        let now_ns = context.now_ns;
        let mut framing = Framing::<Self, _>::new(out, self.is_intact());
        self.member.flush(context, &mut framing);
        self.member.announce_commit(now_ns, &mut framing);
        self.caught_up = self.caught_up || self.member.staleness_ns(now_ns).is_some();
        if self.isolated_renewals > 0 && !self.member.lacks_followers(now_ns, 2 * self.slow_ns()) {
            self.isolated_renewals = 0;
        }
        if self.member.leading.is_none() {
            self.drain = None;
            return self.request_assignment(now_ns, out);
        }
        if self.idle_beats > 0 && !self.member.is_idle(now_ns, self.slow_ns()) {
            if self.idle_beats >= BEATS_BEFORE_IDLE {
                out.set_timer(Timer::Heartbeat, now_ns + self.member.config.heartbeat_ns());
            }
            self.idle_beats = 0;
        }
        self.continue_drain(now_ns, out);
    }

    fn assert_invariants(&self) {
        self.member.assert_invariants();
        assert!(
            self.member.leading.is_none() || self.configured_epoch == self.member.epoch(),
            "a leader uses its own epoch's configuration"
        );
    }
}

impl Managed {
    fn recovered(mut member: LeaderFollower, (generation, durability): (u64, Durability)) -> Managed {
        member.token = generation;
        member.durability = durability;
        Managed {
            started_empty: member.is_unadmitted(),
            member,
            configured_epoch: 0,
            next_hello_ns: 0,
            caught_up: false,
            drain: None,
            stopping_ns: None,
            reported_synced: Vec::new(),
            idle_beats: 0,
            announcement: None,
            replies_carry_commit: false,
            slow_wait_ns: 0,
            extra_renewals: 0,
            stalled_renewals: 0,
            isolated_renewals: 0,
            awaits_disk: false,
        }
    }

    /// The wrapped leader-follower member.
    #[must_use]
    pub fn member(&self) -> &LeaderFollower {
        &self.member
    }

    /// The members that count for no commit and no failover in this epoch.
    #[doc(hidden)]
    #[must_use]
    pub fn learners(&self) -> &[NodeId] {
        &self.member.learners
    }

    /// For the tail's memory controls. Its entries must not be changed.
    #[doc(hidden)]
    pub fn tail_mut(&mut self) -> &mut keypact_log::Tail {
        &mut self.member.tail
    }

    /// See [`LeaderFollower::weigh_state`].
    pub fn weigh_state(&mut self, bytes: u64) {
        self.member.weigh_state(bytes);
    }

    /// Adapts retransmission timeouts and windows to the round trip to the farthest peer. It affects only liveness.
    #[doc(hidden)]
    pub fn set_round_trip(&mut self, round_trip_ms: u64) {
        self.member.distance.round_trip_ms = round_trip_ms;
    }

    /// Adapts the timeouts to how long the group's syncs take. It affects only liveness.
    #[doc(hidden)]
    pub fn set_sync_time(&mut self, sync_ms: u64) {
        self.slow_wait_ns = sync_wait_ns(sync_ms);
        // A follower that must discard entries answers only after an order of the controller.
        let renewals = WAITS_PER_ORDER * self.slow_wait_ns / self.member.config.renew_ns();
        self.extra_renewals = u32::try_from(renewals).unwrap_or(u32::MAX);
    }

    /// Adds the commit index to this replica's replies, and expects it in those of the others. Every member must be able to decode it.
    #[doc(hidden)]
    #[inline]
    pub fn carry_commit_in_replies(&mut self) {
        self.replies_carry_commit = true;
    }

    /// Whether a proposal would be accepted now, provided that it fits in the in-memory log.
    #[must_use]
    #[inline]
    pub fn accepts_writes(&self, now_ns: u64) -> bool {
        let last_index = self.member.tail.last().index;
        self.drain.is_none()
            && !self.is_isolated()
            && self.member.leading.as_ref().is_some_and(|leader| leader.may_append(last_index, now_ns))
    }

    /// Whether this replica leads, but refuses writes because too few followers have responded for several
    /// renewal intervals.
    #[must_use]
    #[inline]
    pub fn is_isolated(&self) -> bool {
        self.isolated_renewals >= ISOLATED_RENEWALS
            && self.isolated_renewals - ISOLATED_RENEWALS >= self.extra_renewals
    }

    /// Counts time that the monotonic clock has missed against the lease, and against the grants of all earlier
    /// requests.
    #[doc(hidden)]
    pub fn shorten_lease(&mut self, missed_ns: u64) {
        self.member.missed_ns += missed_ns;
        if let Some(leader) = &mut self.member.leading {
            leader.shorten_lease(missed_ns);
        }
    }

    /// Whether this replica leads, and its timers do nothing but renew its lease and the followers' freshness.
    #[must_use]
    pub fn only_renews(&self) -> bool {
        self.drain.is_none()
            && self.stopping_ns.is_none()
            && self.isolated_renewals == 0
            && self.member.is_fully_replicated()
            && self.is_commit_announced()
    }

    fn is_commit_announced(&self) -> bool {
        if self.replies_carry_commit {
            self.member.is_commit_known_to_all()
        } else {
            !self.announcement.is_some_and(|announcement| announcement.is_unanswered)
        }
    }

    /// Treats every follower as having responded at `now_ns`. For a driver that has suspended the timers.
    pub fn restart_timeouts(&mut self, now_ns: u64) {
        self.member
            .leading
            .iter_mut()
            .flat_map(|leader| leader.peers_mut())
            .for_each(|peer| peer.last_contact_ns = now_ns);
    }

    /// Whether the replica has caught up since it started, and has applied nothing known to be lost.
    #[must_use]
    pub fn serves_stale_reads(&self) -> bool {
        self.caught_up && !self.member.diverged
    }

    /// Before a shutdown, asks the controller to move leadership away, and checkpoints unlogged entries. Call it until it returns false.
    pub fn prepare_stop(&mut self, now_ns: u64, out: &mut impl Sink<Self>) -> bool {
        let unlogged = self.member.durability == Durability::Unlogged;
        if self.stopping_ns.is_none() {
            self.member.compact_wanted |= unlogged;
            self.report(Signal::Stopping, out);
        }
        let member = &self.member;
        // With no leader known, the controller still needs this replica's log position.
        let transfers = now_ns
            < *self.stopping_ns.get_or_insert(now_ns) + member.distance.timeout_ns(self.slow_ns())
            && self.reported_synced.len() > 1
            && member.leader.is_none_or(|leader| leader == member.config.id);
        transfers || (unlogged && (member.wants_checkpoint() || member.checkpoint_pending))
    }

    /// Whether this replica leads and a failover discarded the write with this token.
    #[must_use]
    pub fn has_lost(&self, epoch: u64, index: u64) -> bool {
        self.member.leads()
            && epoch < self.member.epoch()
            && self.member.contains(epoch, index) == Some(false)
    }

    /// Undoes [`Managed::prepare_stop`].
    #[doc(hidden)]
    pub fn cancel_stop(&mut self) {
        self.stopping_ns = None;
    }

    fn is_intact(&self) -> bool {
        self.started_empty || self.caught_up
    }

    fn slow_ns(&self) -> u64 {
        self.member.config.renew_ns() * SLOW_RENEWALS
    }

    fn step(&mut self, input: Input<LeaderFollower>, context: Context, out: &mut impl Sink<Self>) {
        let intact = self.is_intact();
        self.member.handle(input, context, &mut Framing::<Self, _>::new(out, intact));
    }

    fn report(&self, signal: Signal, out: &mut impl Sink<Self>) {
        // Early: these signals only affect when the controller seals. It chooses a leader from durable log positions.
        out.send_early(CATALOG, Frame::signal(self.member.epoch(), signal));
    }

    fn on_signal(&mut self, epoch: u64, signal: Signal, context: Context, out: &mut impl Sink<Self>) {
        match signal {
            Signal::Configure { leader, after, members, acks } => {
                let signal = Signal::ConfigureLearners { leader, after, members, acks, learners: Vec::new() };
                self.on_signal(epoch, signal, context, out);
            }
            Signal::ConfigureLearners { leader, after: (index, term), members, acks, learners }
                if epoch >= self.member.epoch() =>
            {
                let (leader, members) = (NodeId(leader), members.into_iter().map(NodeId).collect());
                let config = Config { members, acks, leader, ..self.member.config.clone() };
                if config.validate().is_err() || learners.contains(&leader.0) {
                    return self.member.counters.refused_contradictions += 1;
                }
                if epoch != self.configured_epoch {
                    (self.member.config, self.configured_epoch, self.drain) = (config, epoch, None);
                    self.member.learners = learners.into_iter().map(NodeId).collect();
                }
                let message =
                    Message { epoch, body: Body::Assign { leader, after: Position { index, term } } };
                self.step(Input::Message { from: CATALOG, message }, context, out);
                self.reported_synced.clear();
                self.report_progress(context.now_ns, out);
            }
            Signal::Drain { successor } if epoch == self.member.epoch() && self.member.leads() => {
                let until_ns = context.now_ns
                    + self.member.distance.timeout_ns(self.slow_ns())
                    + WAITS_PER_ORDER * self.slow_wait_ns;
                self.drain = Some(Drain { successor: successor.map(NodeId), until_ns, reported: false });
            }
            _ => self.member.counters.refused_stale += 1,
        }
    }

    fn on_heartbeat_timer(&mut self, context: Context, out: &mut impl Sink<Self>) {
        self.report_progress(context.now_ns, out);
        self.track_announcement(context.now_ns);
        self.step(Input::Timer(Timer::Heartbeat), context, out);
        if self.member.is_idle(context.now_ns, self.slow_ns()) {
            self.idle_beats = (self.idle_beats + 1).min(BEATS_BEFORE_IDLE);
            if self.idle_beats == BEATS_BEFORE_IDLE {
                out.set_timer(Timer::Heartbeat, aligned(context.now_ns, self.slow_ns()));
            }
        }
    }

    /// A follower that missed the commit index would never apply its last entries once the timers have stopped.
    fn track_announcement(&mut self, now_ns: u64) {
        let position = self.member.tail.last();
        self.announcement = self.member.is_fully_replicated().then(|| match self.announcement {
            Some(earlier) if earlier.position == position => {
                Announcement { is_unanswered: !self.member.has_heard_all_since(earlier.since_ns), ..earlier }
            }
            _ => Announcement { position, since_ns: now_ns, is_unanswered: false },
        });
    }

    /// Tells a leader whether its host takes no writes until the disk responds. That time counts towards a hung disk, also if the
    /// leader's durability does not wait for a sync.
    #[doc(hidden)]
    pub fn set_awaits_disk(&mut self, awaits_disk: bool) {
        self.awaits_disk = awaits_disk;
    }

    /// Whether the host is waiting for its disk, so that the timers must keep running.
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_disk(&self) -> bool {
        self.awaits_disk
    }

    fn on_renew_timer(&mut self, context: Context, out: &mut impl Sink<Self>) {
        if !self.member.leads() {
            return;
        }
        if self.member.lacks_followers(context.now_ns, 2 * self.slow_ns()) {
            self.isolated_renewals = self.isolated_renewals.saturating_add(1);
        }
        let is_stalled = self.member.needs_sync() || self.awaits_disk;
        self.stalled_renewals = if is_stalled { self.stalled_renewals + 1 } else { 0 };
        if self.stalled_renewals < DISK_HANG_RENEWALS.saturating_add(self.extra_renewals)
            || self.member.config.members.len() == 1
        {
            self.step(Input::Timer(Timer::Renew), context, out);
        }
        if self.stopping_ns.is_some() {
            self.report(Signal::Stopping, out);
        }
        out.set_timer(Timer::Renew, aligned(context.now_ns, self.member.config.renew_ns()));
    }

    fn report_progress(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        let silence_ns = 2 * self.slow_ns() + self.slow_wait_ns;
        let synced = || self.member.synced_members(now_ns, silence_ns).map(|node| node.0);
        if self.member.leads() && !synced().eq(self.reported_synced.iter().copied()) {
            self.reported_synced = synced().collect();
            self.report(Signal::Progress { synced: self.reported_synced.clone() }, out);
        }
    }

    /// The controller does not repeat assignments to members that have responded, so one that needs it asks.
    ///
    /// It goes on asking until it has caught up. An idle leader may have stopped its timers, and the requests make
    /// the controller wake it.
    fn request_assignment(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        let member = &self.member;
        if member.leader.is_some() && self.serves_stale_reads() && self.configured_epoch == member.epoch() {
            return;
        }
        if now_ns >= self.next_hello_ns {
            self.next_hello_ns = aligned(now_ns, member.config.renew_ns());
            self.report(Signal::Hello, out);
        }
        out.set_timer(Timer::Renew, self.next_hello_ns);
    }

    fn continue_drain(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        self.drain.take_if(|drain| now_ns >= drain.until_ns);
        let Some(drain) = self.drain.as_mut().filter(|drain| !drain.reported) else { return };
        let last_index = self.member.tail.last().index;
        // Learners are promoted only if enough of the next voters have the whole log.
        let may_promote = !self.member.learners.is_empty();
        let is_awaited = |node: NodeId| {
            Some(node) == drain.successor || (may_promote && self.reported_synced.contains(&node.0))
        };
        let lags = self.member.matched().any(|(node, index)| is_awaited(node) && index < last_index);
        if self.member.delivered == last_index && !lags {
            drain.reported = true;
            self.report(Signal::Drained, out);
        }
    }
}
