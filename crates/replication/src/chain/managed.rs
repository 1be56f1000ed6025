//! A member run by a [`Controller`](super::Controller): its peers change with the epoch, it leaves the chain on request without waiting for its
//! lease to expire, it reports a silent successor, and it sends no heartbeats when idle.

use bytes::Bytes;
use keypact_protocol::{Context, Input, NodeId, Protocol, RecoveryError, Refusal, Reply, Request, Sink};

use super::{Body, CATALOG, Chain, Config, MemberState, Message, Record, Timer};
use crate::control::{Content, Frame, Framing, Recovering, Signal, aligned};
use crate::shared::config::sync_wait_ns;

/// A successor that blocks commits is reported after this many unanswered heartbeats.
const SUSPECT_BEATS: u32 = 60;
/// How many lease renewal intervals a shutdown waits for the controller.
const STOP_RENEWALS: u64 = 4;

/// The configuration of a [`Managed`] member.
#[derive(Clone, Debug)]
pub struct ManagedConfig {
    member: Config,
    generation: u64,
}

impl ManagedConfig {
    /// Takes everything but the members from `member`. `generation` is that of the replica's [`Placement`](crate::control::Placement).
    ///
    /// # Panics
    /// If `generation` is 0.
    #[must_use]
    pub fn new(member: Config, generation: u64) -> ManagedConfig {
        assert!(generation > 0, "generations start at 1");
        ManagedConfig { member: Config { members: [member.id].into(), ..member }, generation }
    }

    /// The node that holds the replica.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.member.id
    }
}

/// Progress in leaving the chain. A new epoch resets it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Exit {
    Staying,
    Draining,
    /// The lease is given up, and grants are ignored.
    Drained,
}

/// A [`Chain`] member that follows a [`Controller`](super::Controller) through membership changes.
///
/// Its peers change with the epoch. It leaves the chain on request without waiting for its lease to expire,
/// reports an unresponsive successor, and sends no heartbeats while idle.
#[derive(Debug)]
pub struct Managed {
    member: Chain,
    exit: Exit,
    /// When the node began to shut down.
    stopping_ns: Option<u64>,
    /// The heartbeat timer is cancelled.
    idle: bool,
    unanswered_beats: u32,
}

impl Protocol for Managed {
    type Config = ManagedConfig;
    type Message = Frame<Message>;
    type Record = Record;
    type Timer = Timer;
    type Recovery = Recovering<Chain, u64, Managed>;

    fn begin(
        config: ManagedConfig,
        checkpoint: Option<Bytes>,
        seed: u64,
    ) -> Result<Self::Recovery, RecoveryError> {
        let inner = Chain::begin(config.member, checkpoint, seed)?;
        Ok(Recovering { inner, settings: config.generation, wrap: Managed::recovered })
    }

    fn handle(&mut self, input: Input<Self>, context: Context, out: &mut impl Sink<Self>) {
        let input = match input {
            Input::Request(Request::Propose { id, .. }) if self.exit != Exit::Staying => {
                // Early: nothing was written.
                return out.reply_early(Reply::Refused { id, why: Refusal::NotLeader { leader: None } });
            }
            Input::Request(request) => Input::Request(request),
            Input::Message { from: CATALOG, message } => return self.on_order(message, context, out),
            Input::Message { from, message: Frame(Content::Message { message, .. }) } => {
                if matches!(message.body, Body::Ack { .. }) {
                    self.unanswered_beats = 0;
                }
                Input::Message { from, message }
            }
            Input::Message { .. } => return self.member.counters.refused_contradictions += 1,
            Input::Timer(Timer::Heartbeat) if self.is_idle() => return self.idle = true,
            Input::Timer(Timer::Heartbeat) => {
                self.unanswered_beats = self.unanswered_beats.saturating_add(1);
                Input::Timer(Timer::Heartbeat)
            }
            Input::Timer(Timer::Renew) => return self.on_renew_timer(context, out),
            Input::Start => Input::Start,
            Input::Durable(lsn) => Input::Durable(lsn),
            Input::Unreachable(node) => Input::Unreachable(node),
            Input::Snapshot(input) => Input::Snapshot(input),
            Input::Compact => Input::Compact,
        };
        self.step(input, context, out);
    }

    fn flush(&mut self, context: Context, out: &mut impl Sink<Self>) {
        self.member.flush(context, &mut Framing::<Self, _>::new(out, true));
        if self.idle && !self.is_idle() {
            self.idle = false;
            out.set_timer(Timer::Heartbeat, context.now_ns + self.member.config.heartbeat_ns());
        }
        if self.exit == Exit::Draining
            && (!self.member.is_head() || self.member.delivered == self.member.last().index)
        {
            self.exit = Exit::Drained;
            self.member.lease_until_ns = 0;
            self.report(Signal::Drained, out);
        }
    }

    fn assert_invariants(&self) {
        self.member.assert_invariants();
        assert!(
            self.exit != Exit::Drained || self.member.lease_until_ns == 0,
            "a drained member has no lease"
        );
    }
}

impl Managed {
    fn recovered(mut member: Chain, generation: u64) -> Managed {
        if member.life.start == 1 {
            member.life.copy = generation;
        }
        Managed { member, exit: Exit::Staying, stopping_ns: None, idle: false, unanswered_beats: 0 }
    }

    /// The wrapped chain member.
    #[must_use]
    pub fn member(&self) -> &Chain {
        &self.member
    }

    /// For the tail's memory controls. Its entries must not be changed.
    #[doc(hidden)]
    pub fn tail_mut(&mut self) -> &mut keypact_log::Tail {
        &mut self.member.tail
    }

    /// The successor, and the last index that it has received.
    #[doc(hidden)]
    #[must_use]
    pub fn successor_progress(&self) -> Option<(keypact_protocol::NodeId, u64)> {
        self.member.successor.as_ref().map(|successor| (successor.id, successor.received()))
    }

    /// See [`Chain::weigh_state`].
    pub fn weigh_state(&mut self, bytes: u64) {
        self.member.weigh_state(bytes);
    }

    /// Adapts retransmission timeouts and windows to the round trip to the farthest peer. It affects only liveness.
    #[doc(hidden)]
    pub fn set_round_trip(&mut self, round_trip_ms: u64) {
        self.member.distance.round_trip_ms = round_trip_ms;
    }

    /// Adapts the limit for a hung disk to how long the chain's syncs take. It affects only liveness.
    #[doc(hidden)]
    pub fn set_sync_time(&mut self, sync_ms: u64) {
        self.member.disk.slow_wait_ns = sync_wait_ns(sync_ms);
    }

    /// Whether a proposal would be accepted now, provided that it fits in the in-memory log.
    #[must_use]
    #[inline]
    pub fn accepts_writes(&self, now_ns: u64) -> bool {
        self.exit == Exit::Staying && self.member.is_head() && self.member.has_lease(now_ns)
    }

    /// Counts time that the monotonic clock has missed against the lease, and against the grants of all earlier
    /// requests.
    #[doc(hidden)]
    pub fn shorten_lease(&mut self, missed_ns: u64) {
        self.member.missed_ns += missed_ns;
        self.member.lease_until_ns = self.member.lease_until_ns.saturating_sub(missed_ns);
    }

    /// Whether the member serves, and its timers do nothing but renew its lease.
    #[must_use]
    pub fn only_renews(&self) -> bool {
        self.member.state == MemberState::Serving
            && self.exit == Exit::Staying
            && self.stopping_ns.is_none()
            && self.member.delivered == self.member.last().index
            && self.is_idle()
    }

    /// Before a shutdown, asks the controller to take this member out, so that the others need not wait for its lease. Call it until it
    /// returns false.
    pub fn prepare_stop(&mut self, now_ns: u64, out: &mut impl Sink<Self>) -> bool {
        if self.stopping_ns.is_none() {
            self.report(Signal::Stopping, out);
        }
        let member = &self.member;
        now_ns
            < *self.stopping_ns.get_or_insert(now_ns)
                + member.distance.timeout_ns(STOP_RENEWALS * member.config.renew_ns())
            && member.state <= MemberState::Syncing
            && member.serving().any(|node| node != member.config.id)
    }

    /// Undoes [`Managed::prepare_stop`]. The controller takes the member back after one lease.
    #[doc(hidden)]
    pub fn cancel_stop(&mut self) {
        self.stopping_ns = None;
    }

    fn step(&mut self, input: Input<Chain>, context: Context, out: &mut impl Sink<Self>) {
        self.member.handle(input, context, &mut Framing::<Self, _>::new(out, true));
    }

    fn report(&self, signal: Signal, out: &mut impl Sink<Self>) {
        // Early: a crash ends the lease too, and the other signals are hints.
        out.send_early(CATALOG, Frame::signal(self.member.epoch, signal));
    }

    /// Commits flow towards the head, so a member that has committed its whole log knows that its serving successors have too.
    fn is_idle(&self) -> bool {
        let member = &self.member;
        member.reads.len() == 0
            && member.successor.as_ref().is_none_or(|successor| {
                successor.state == MemberState::Serving
                    && successor.has_responded()
                    && member.commit == member.last().index
            })
    }

    fn on_order(&mut self, frame: Frame<Message>, context: Context, out: &mut impl Sink<Self>) {
        let before = self.member.epoch;
        match frame.0 {
            Content::Message { message: Message { body: Body::Grant { .. }, .. }, .. }
                if self.exit == Exit::Drained => {}
            Content::Message { message, .. } => {
                self.step(Input::Message { from: CATALOG, message }, context, out)
            }
            Content::Signal { epoch, signal: Signal::Drain { .. } }
                if epoch == before && self.exit == Exit::Staying =>
            {
                self.exit = Exit::Draining;
            }
            Content::Signal { .. } => self.member.counters.refused_stale += 1,
            Content::Reply { .. } => self.member.counters.refused_contradictions += 1,
        }
        if self.member.epoch != before {
            self.member.config.members = self.member.members.iter().map(|member| member.node).collect();
            (self.exit, self.unanswered_beats) = (Exit::Staying, 0);
        }
    }

    fn on_renew_timer(&mut self, context: Context, out: &mut impl Sink<Self>) {
        if self.stopping_ns.is_some() {
            self.report(Signal::Stopping, out);
        }
        if self.exit == Exit::Drained {
            self.report(Signal::Drained, out);
        }
        if let Some(successor) = &self.member.successor
            && (successor.state == MemberState::Serving || successor.counted)
            && self.unanswered_beats >= SUSPECT_BEATS
        {
            self.report(Signal::Suspect { node: successor.id.0 }, out);
        }
        self.step(Input::Timer(Timer::Renew), context, out);
        out.set_timer(Timer::Renew, aligned(context.now_ns, self.member.config.renew_ns()));
    }
}
