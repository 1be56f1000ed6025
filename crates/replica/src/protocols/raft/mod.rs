//! The adapter for Raft.

mod distances;

use core::cmp::Reverse;

use bytes::Bytes;
use keypact_catalog::{CATALOG, DEFAULT, Feature, GroupDescriptor};
use keypact_coordination::raft::{self, Body, ChangeRefusal, Message, Raft, Role, Seat};
use keypact_log::{Position, Tail};
use keypact_protocol::{
    Draft, Incarnation, Input, Lsn, NodeId, Protocol, ReadLevel, Recover, RecoveryError, RequestId, Wire,
};
use keypact_shared::api::config::NodeConfig;
use keypact_shared::api::io::{LogLevel, Traffic};
use keypact_shared::api::raft_config::{config, founding_config};
use keypact_shared::peers::delays::Delays;
use keypact_shared::wire::message::PeerMessage;
use keypact_support::sorted::CompactSort;
use keypact_support::units::MS;

use super::adapter::{Adapter, Effects, PeerProgress, Recovering, Setup, Step, SyncNeed, View};
use super::host::{Host, Hosted};

/// Writes wait while a slow leader tries to hand over, so it tries only for the first part of each period.
const YIELD_ATTEMPT_NS: u64 = 1_500 * MS;
const YIELD_PERIOD_NS: u64 = 10_000 * MS;

pub fn begin_founding_raft(
    node: &NodeConfig,
    meta: Option<Bytes>,
    seed: u64,
) -> Result<raft::Recovering, RecoveryError> {
    Raft::begin(founding_config(node), meta, seed)
}

pub(crate) fn begin(setup: &Setup<'_>, meta: Option<Bytes>) -> Result<Box<dyn Recovering>, String> {
    let node = &setup.options.config;
    let founders = &setup.descriptor.founders;
    // The founders of group 2 have had their replicas since the start, so one created from a descriptor always joins.
    let is_founder = setup.group != DEFAULT && founders.contains(&(node.id, setup.generation));
    let config = config(node, setup.generation, if is_founder { founders.clone() } else { Vec::new() });
    Ok(Box::new(Raft::begin(config, meta, setup.seed).map_err(|error| error.to_string())?))
}

impl Recovering for raft::Recovering {
    fn replay(&mut self, lsn: Lsn, record: Bytes) -> Result<(), String> {
        let record = raft::Record::decode(record).map_err(|error| error.to_string())?;
        Recover::replay(self, lsn, record).map_err(|error| error.to_string())
    }

    fn committed(&self) -> Option<Position> {
        let index = self.commit_index();
        Some(Position { index, term: self.tail().term_at(index)? })
    }

    fn tail(&self) -> Option<&Tail> {
        Some(raft::Recovering::tail(self))
    }

    fn compact(&mut self, index: u64, _: bool) -> Bytes {
        raft::Recovering::compact(self, index)
    }

    fn finish(self: Box<Self>, durable: Lsn) -> Result<Box<dyn Adapter>, String> {
        let raft = Recover::finish(*self);
        Ok(Box::new(RaftAdapter {
            recovered_index: raft.last().index,
            logged_membership: raft.membership_index(),
            is_leaving: false,
            terms_while_stopping: Vec::new(),
            yielding_since: None,
            is_draining: false,
            announced: 0,
            distances_as_of: None,
            host: Host::new(raft, durable),
        }))
    }
}

impl Hosted for Raft {
    fn traffic(message: &Message) -> Traffic {
        match message.body {
            Body::Append { .. } | Body::Snapshot { .. } => Traffic::Bulk,
            _ => Traffic::Control,
        }
    }

    fn is_snapshot(message: &Message) -> bool {
        matches!(message.body, Body::Snapshot { .. })
    }

    fn append(record: &raft::Record, fx: &mut Effects<'_>) -> Lsn {
        fx.io.append_raft(fx.group, record)
    }

    fn send(to: NodeId, message: Message, fx: &mut Effects<'_>) {
        match message.body {
            // Votes travel with the sender's clock too, so a new leader knows a majority's clocks.
            Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::Vote { .. }
            | Body::VoteReply { .. } => fx.shared.peers.queue_heartbeat(to, fx.group, message),
            _ => fx.shared.send(
                to,
                Self::traffic(&message),
                PeerMessage::Group { group: fx.group, message }.into(),
                fx.io,
            ),
        }
    }
}

pub(crate) fn seat_name(seat: Seat) -> &'static str {
    match seat {
        Seat::Voter => "voter",
        Seat::Learner => "learner",
        Seat::Joining => "joining",
        Seat::Leaving => "leaving",
    }
}

pub(crate) struct RaftAdapter {
    host: Host<Raft>,
    /// The last index in the log at startup. Stale reads wait until it is known to be committed.
    recovered_index: u64,
    logged_membership: u64,
    /// This replica led when the node began to shut down.
    is_leaving: bool,
    /// The terms in which it has led since then. Leadership comes back from a successor that is stopping too.
    terms_while_stopping: Vec<u64>,
    /// The term in which this replica leads although its node is slow, and since when.
    yielding_since: Option<(u64, u64)>,
    /// It takes no writes, so that a successor can catch up. Over a slow link none would count as caught up otherwise.
    is_draining: bool,
    /// In the catalog's group, the sum of the commit indexes last announced to the peers.
    announced: u64,
    /// The distance revision and membership index from which Raft's distances were derived.
    distances_as_of: Option<(u64, u64)>,
}

impl RaftAdapter {
    fn protocol(&self) -> &Raft {
        self.host.protocol()
    }

    #[inline]
    fn serves_stale(&self) -> bool {
        let raft = self.protocol();
        raft.commit_index() >= self.recovered_index.min(raft.last().index).max(1)
    }

    /// Requests a membership change or a leadership transfer.
    fn ask(&mut self, body: Body, fx: &mut Effects<'_>) -> Result<(), ChangeRefusal> {
        match self.host.ask(Message { term: 0, incarnation: Incarnation(0), body }, fx) {
            Some(Message { body: Body::Answer(answer), .. }) => answer,
            // A replica that has diverged answers nothing.
            _ => Err(ChangeRefusal::NotReady),
        }
    }

    /// A catalog write is answered once every live node has applied it, so no follower may wait for a heartbeat.
    fn announce_commits(&mut self) {
        let raft = self.host.protocol_mut();
        raft.disable_spare_delay();
        let commit = raft.commit_index();
        let known = raft.peers().fold(0, |sum: u64, peer| sum.wrapping_add(peer.matched.min(commit)));
        if core::mem::replace(&mut self.announced, known) != known {
            raft.announce_commit();
        }
    }

    #[inline]
    fn follow_distances(&mut self, fx: &Effects<'_>) {
        let current = (fx.shared.peers.distance_revision(), self.protocol().membership_index());
        if self.distances_as_of.replace(current) != Some(current) {
            let distances = distances::of(fx.group, self.protocol(), fx.shared);
            self.host.protocol_mut().set_distances(distances);
        }
    }

    /// The previous process promised no more than its manifest allowed, and the catalog is at least as recent as that.
    fn start(&mut self, fx: &mut Effects<'_>) {
        let mut distances = distances::of(fx.group, self.protocol(), fx.shared);
        distances.durable_round_trip_ms = fx.shared.catalog.distances().longest_ms();
        self.host.protocol_mut().set_distances(distances);
        self.host.step(Step::Start, fx);
        // New promises need a bound that is known to be on disk.
        self.distances_as_of = None;
        self.follow_distances(fx);
    }

    /// Notes that this replica leads, and returns how often leadership has come back to it while the node is stopping.
    fn count_returns(&mut self, fx: &Effects<'_>) -> usize {
        let term = self.protocol().term();
        if fx.shared.is_leaving && self.terms_while_stopping.last() != Some(&term) {
            self.terms_while_stopping.push(term);
        }
        self.terms_while_stopping.len().saturating_sub(1)
    }

    fn log_membership(&mut self, fx: &mut Effects<'_>) {
        self.logged_membership = self.protocol().membership_index();
        let members = self.protocol().membership().members().iter();
        let members: Vec<String> =
            members.map(|member| format!("node {} ({})", member.id.0, seat_name(member.seat))).collect();
        fx.log(LogLevel::Info, "membership", format!("the members are now {}", members.join(", ")));
    }
}

impl Adapter for RaftAdapter {
    fn raft(&self) -> Option<&Raft> {
        Some(self.host.protocol())
    }

    fn send_before_compaction(&mut self) {
        self.host.protocol_mut().send_before_compaction();
    }

    fn receive_raft(&mut self, from: NodeId, message: Message, fx: &mut Effects<'_>) {
        self.host.input(Input::Message { from, message }, fx);
    }

    fn ask_raft(&mut self, body: Body, fx: &mut Effects<'_>) -> Option<Result<(), ChangeRefusal>> {
        Some(self.ask(body, fx))
    }

    fn extend_timeouts(&mut self, extra_ns: u64, now_ns: u64) {
        self.host.protocol_mut().extend_timeouts(extra_ns, now_ns);
    }

    fn follow_sync_times(&mut self, delays: &Delays) {
        let membership = self.protocol().membership();
        let voters = membership.members().iter().filter(|member| member.seat.votes());
        let quorum_ms = delays.sync_ms(voters.map(|member| member.id), membership.voters() / 2 + 1);
        self.host.protocol_mut().set_sync_times(delays.own_sync_ms(), quorum_ms);
    }

    fn step(&mut self, step: Step, fx: &mut Effects<'_>) {
        match step {
            Step::Start => return self.start(fx),
            // A quiesced replica is not flushed.
            Step::Unreachable(_) => self.follow_distances(fx),
            _ => {}
        }
        self.host.step(step, fx);
    }

    fn propose(&mut self, id: RequestId, command: Draft, view: &mut View, fx: &mut Effects<'_>) {
        self.host.with(fx, |raft, context, sink| raft.handle_proposal(id, command, context, sink));
        // A proposal only extends the log.
        view.last = self.protocol().last().index;
        view.log_bytes = self.protocol().log_bytes();
        view.serves_stale = self.serves_stale();
    }

    fn flush(&mut self, fx: &mut Effects<'_>) {
        if fx.group == CATALOG && fx.shared.catalog.supports(Feature::Keyspaces) {
            self.announce_commits();
        }
        self.follow_distances(fx);
        if self.protocol().has_unsent_entries() {
            fx.shared.pacing.apply(fx.group, self.host.protocol_mut(), fx.context.now_ns);
        }
        self.host.flush(fx);
        if let Some(divergence) = self.protocol().divergence() {
            fx.fatal(divergence.to_string());
        }
        if self.protocol().membership_index() != self.logged_membership {
            self.log_membership(fx);
        }
    }

    fn tail(&self) -> Option<&Tail> {
        Some(self.protocol().tail())
    }

    fn tail_mut(&mut self) -> Option<&mut Tail> {
        Some(self.host.protocol_mut().tail_mut())
    }

    fn view(&self) -> View {
        let raft = self.protocol();
        let last = raft.last().index;
        View {
            role: match raft.role() {
                Role::Leader => "leader",
                Role::Follower if raft.seat().is_some_and(Seat::votes) => "follower",
                Role::Follower => "learner",
                Role::PreCandidate | Role::Candidate => "candidate",
            },
            term: raft.term(),
            leader: raft.leader(),
            paused: raft.is_handing_over() || (self.is_draining && raft.role() == Role::Leader),
            reader: None,
            serves_stale: self.serves_stale(),
            last,
            commit: raft.commit_index().max(raft.leader_commit_index()),
            applied: raft.delivered_index(),
            log_bytes: raft.log_bytes(),
            checkpoint_due_bytes: raft.checkpoint_due_bytes(),
        }
    }

    /// Descriptors exist only from cluster version 2 on, as do the pings that a quiesced group relies on.
    fn reconfigure(&mut self, _: &GroupDescriptor, fx: &mut Effects<'_>) {
        self.host.protocol_mut().quiesce_after(fx.shared.options.quiesce_after_ms);
    }

    fn peers(&self) -> Vec<PeerProgress> {
        let progress = |peer: raft::PeerStatus| PeerProgress {
            node: peer.id,
            voter: peer.seat.votes(),
            matched: peer.matched,
        };
        self.protocol().peers().map(progress).collect()
    }

    fn can_read_now(&self, level: ReadLevel, now_ns: u64) -> bool {
        let raft = self.protocol();
        let delivered = raft.delivered_index();
        match level {
            ReadLevel::Lease => {
                raft.lease_holds(now_ns)
                    && delivered == raft.commit_index()
                    && raft.term_start().is_some_and(|start| delivered >= start)
            }
            ReadLevel::Session { index, .. } => delivered >= index,
            ReadLevel::Stale => true,
            ReadLevel::Linearizable => false,
        }
    }

    fn shorten_lease(&mut self, missed_ns: u64) {
        self.host.protocol_mut().shorten_lease(missed_ns);
    }

    fn sync_need(&self) -> SyncNeed {
        if self.protocol().log_may_wait() { SyncNeed::Gathering } else { SyncNeed::Now }
    }

    fn weigh_state(&mut self, bytes: u64) {
        self.host.protocol_mut().weigh_state(bytes);
    }

    fn bypass(&mut self, substitutes: &[NodeId], _: bool, fx: &mut Effects<'_>) {
        let raft = self.host.protocol();
        let now_ns = fx.context().now_ns;
        let is_slow = raft.role() == Role::Leader && fx.shared.peers.slowness(raft.config().id).is_some();
        let earlier = self.yielding_since.filter(|(term, _)| *term == raft.term());
        self.yielding_since = is_slow.then(|| earlier.unwrap_or((raft.term(), now_ns)));
        let is_resting = self.yielding_since.is_some_and(|(_, since_ns)| {
            now_ns.saturating_sub(since_ns) % YIELD_PERIOD_NS >= YIELD_ATTEMPT_NS
        });
        let is_under_way = !is_resting && self.transfer_leadership(&|node| substitutes.contains(&node), fx);
        self.is_draining = is_slow && is_under_way;
    }

    fn rejoin(&mut self, _: &mut Effects<'_>) -> bool {
        self.yielding_since = None;
        self.is_draining = false;
        true
    }

    fn transfer_leadership(&mut self, reachable: &dyn Fn(NodeId) -> bool, fx: &mut Effects<'_>) -> bool {
        let raft = self.protocol();
        let voters = raft.membership().members().iter().filter(|member| member.seat == Seat::Voter);
        let mut successors: Vec<NodeId> =
            voters.map(|member| member.id).filter(|id| reachable(*id)).collect();
        if successors.len() <= raft.membership().voters() / 2 {
            return false;
        }
        if raft.role() != Role::Leader {
            // The successor may need this node's vote.
            return self.is_leaving && raft.leader().is_none();
        }
        // Once each successor has had its turn, all are stopping, and would pass leadership around until they end.
        let returns = self.count_returns(fx);
        if returns >= successors.len() {
            return false;
        }
        if !self.protocol().is_handing_over() {
            // Groups prefer different successors. One that lacks entries is refused, and is tried again by the next call.
            let first = (fx.group.0 as usize + returns) % successors.len();
            successors.rotate_left(first);
            if let Some(group) = fx.shared.catalog.group(fx.group) {
                successors.compact_sort_by_key(|node| {
                    (
                        fx.shared.catalog.locations().is_outside_home(group, *node),
                        Reverse(fx.shared.peers.builds.state(group, *node)),
                    )
                });
            }
            let _ = successors.into_iter().any(|to| self.ask(Body::Transfer { to }, fx).is_ok());
        }
        self.is_leaving = true;
        true
    }
}
