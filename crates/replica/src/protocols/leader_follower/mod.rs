//! The adapter of leader-follower replication.

pub(crate) mod quiescence;

use bytes::Bytes;
use keypact_catalog::{Durability, Feature};
use keypact_log::Tail;
use keypact_protocol::{Input, Lsn, NodeId, Protocol, ReadLevel, Recover, Wire};
use keypact_replication::control::Frame;
use keypact_replication::leader_follower::{
    self, Body, Config, LeaderFollower, Managed, ManagedConfig, Message, Record, Timer,
};
use keypact_shared::api::io::Traffic;
use keypact_shared::peers::delays::Delays;
use keypact_shared::wire::Token;
use keypact_support::unknown_variant;
use quiescence::{Leased, Quiescence, hint};

use super::adapter::{Adapter, Effects, PeerProgress, Recovering, Setup, Step, SyncNeed, View};
use super::host::{Host, Hosted};

/// How often a leader or chain member renews its lease.
pub const RENEW_MS: u64 = 250;
/// The most bytes of lost entries that the catalog keeps for one group.
pub const LISTED_BYTES_MAX: usize = 48 * 1024;
/// Enough for a follower to keep up with an asynchronous leader while its disk syncs.
const INFLIGHT_ENTRIES_MAX: u64 = 16_384;

#[warn(clippy::wildcard_enum_match_arm)]
pub fn leader_follower_durability(policy: Durability) -> leader_follower::Durability {
    match policy {
        Durability::Always => leader_follower::Durability::Synced,
        Durability::EverySec => leader_follower::Durability::Deferred,
        Durability::None => leader_follower::Durability::Unlogged,
        _ => unknown_variant(),
    }
}

pub(crate) fn begin(setup: &Setup<'_>, checkpoint: Option<Bytes>) -> Result<Box<dyn Recovering>, String> {
    let node = &setup.options.config;
    let member = Config {
        heartbeat_ms: node.heartbeat_ms.min(RENEW_MS),
        renew_ms: RENEW_MS,
        drift_bound_ppm: node.drift_bound_ppm,
        max_inflight_entries: INFLIGHT_ENTRIES_MAX,
        loss_list_bytes: LISTED_BYTES_MAX,
        tail_limit_bytes: node.tail_limit_bytes,
        checkpoint_after_bytes: node.checkpoint_after_bytes,
        max_command_bytes: node.entry_limit_bytes(),
        ..Config::new(node.id, vec![node.id], 0)
    };
    let config = ManagedConfig::new(
        member,
        setup.generation.0,
        leader_follower_durability(setup.descriptor.policy.durability),
    );
    Ok(Box::new(Recovery(Managed::begin(config, checkpoint, setup.seed).map_err(|error| error.to_string())?)))
}

struct Recovery(<Managed as Protocol>::Recovery);

impl Recovering for Recovery {
    fn replay(&mut self, lsn: Lsn, record: Bytes) -> Result<(), String> {
        let record = Record::decode(record).map_err(|error| error.to_string())?;
        self.0.replay(lsn, record).map_err(|error| error.to_string())
    }

    fn tail(&self) -> Option<&Tail> {
        Some(self.0.inner().tail())
    }

    fn compact(&mut self, index: u64, is_provisional: bool) -> Bytes {
        self.0.inner_mut().compact(index, is_provisional)
    }

    fn finish(self: Box<Self>, durable: Lsn) -> Result<Box<dyn Adapter>, String> {
        Ok(Box::new(LeaderFollowerAdapter {
            host: Host::new(self.0.finish(), durable),
            quiescence: Quiescence::default(),
            now_ns: 0,
        }))
    }
}

impl Hosted for Managed {
    fn is_snapshot(frame: &Frame<Message>) -> bool {
        frame.message().is_some_and(|message| matches!(message.body, Body::Snapshot { .. }))
    }

    fn traffic(frame: &Frame<Message>) -> Traffic {
        match frame.message().map(|message| &message.body) {
            // Heartbeats too: one that overtook entries would look like a gap.
            Some(Body::Append { .. } | Body::Snapshot { .. }) => Traffic::Bulk,
            _ => Traffic::Control,
        }
    }
}

impl Leased for Managed {
    const HOLDS_MESSAGES: bool = false;

    fn idle_at(&self) -> Option<(u64, u64)> {
        if self.awaits_disk() {
            return None;
        }
        self.only_renews().then(|| (self.member().epoch(), self.member().last().index))
    }

    fn lacks_lease(&self, now_ns: u64) -> bool {
        self.member().leads() && now_ns >= self.member().lease_until_ns()
    }

    fn takes_proposals(&self, now_ns: u64) -> bool {
        self.accepts_writes(now_ns)
    }

    fn on_resume(&mut self, now_ns: u64) {
        self.restart_timeouts(now_ns);
    }
}

struct LeaderFollowerAdapter {
    host: Host<Managed>,
    quiescence: Quiescence,
    /// The time of the last step. The protocol checks its lease again on every request.
    now_ns: u64,
}

impl LeaderFollowerAdapter {
    fn member(&self) -> &LeaderFollower {
        self.host.protocol().member()
    }
}

impl Adapter for LeaderFollowerAdapter {
    fn follow_sync_times(&mut self, delays: &Delays) {
        let config = self.member().config();
        let learners = self.host.protocol().learners();
        let voters = config.members.iter().copied().filter(|node| !learners.contains(node));
        let sync_ms = delays.sync_ms(voters, config.acks + 1);
        self.host.protocol_mut().set_sync_time(sync_ms);
    }

    fn step(&mut self, step: Step, fx: &mut Effects<'_>) {
        self.now_ns = fx.context().now_ns;
        if matches!(step, Step::Timer) && self.host.protocol().is_isolated() {
            fx.report(Bytes::from_static(hint::ISOLATED));
        }
        if matches!(step, Step::Order(_)) {
            // A planned change of leaders also waits for the catalog, which may be anywhere.
            self.host.protocol_mut().set_round_trip(fx.shared.peers.durable_distance_ms());
        }
        self.quiescence.step(&mut self.host, step, fx);
    }

    fn flush(&mut self, fx: &mut Effects<'_>) {
        self.now_ns = fx.context().now_ns;
        if fx.shared.catalog.supports(Feature::CommitInReplies) {
            self.host.protocol_mut().carry_commit_in_replies();
        }
        self.quiescence.flush(&mut self.host, fx);
    }

    fn tail(&self) -> Option<&Tail> {
        Some(self.member().tail())
    }

    fn tail_mut(&mut self) -> Option<&mut Tail> {
        Some(self.host.protocol_mut().tail_mut())
    }

    fn view(&self) -> View {
        let managed = self.host.protocol();
        let member = self.member();
        let leads = member.leader() == Some(member.config().id);
        let serves_stale = managed.serves_stale_reads();
        self.quiescence.adjust(View {
            role: match (leads, serves_stale) {
                (true, _) => "leader",
                (false, true) => "follower",
                (false, false) => "syncing",
            },
            term: member.epoch(),
            leader: member.leader(),
            paused: leads && !managed.accepts_writes(self.now_ns),
            serves_stale,
            last: member.last().index,
            commit: member.commit_index(),
            log_bytes: member.tail().len_bytes(),
            checkpoint_due_bytes: member.checkpoint_due_bytes(),
            ..View::default()
        })
    }

    fn peers(&self) -> Vec<PeerProgress> {
        let learners = self.host.protocol().learners();
        let progress = |(node, matched)| PeerProgress { node, voter: !learners.contains(&node), matched };
        self.member().matched().map(progress).collect()
    }

    fn can_read_now(&self, level: ReadLevel, now_ns: u64) -> bool {
        let member = self.member();
        match level {
            ReadLevel::Stale => self.host.protocol().serves_stale_reads(),
            ReadLevel::Session { .. } => false,
            ReadLevel::Lease | ReadLevel::Linearizable => {
                member.leads()
                    && member.staleness_ns(now_ns) == Some(0)
                    && member.delivered_index() == member.commit_index()
            }
        }
    }

    fn shorten_lease(&mut self, missed_ns: u64) {
        self.host.protocol_mut().shorten_lease(missed_ns);
    }

    fn is_lease_ending(&self, now_ns: u64) -> bool {
        self.quiescence.is_lease_ending(self.host.protocol(), now_ns)
    }

    fn renew_lease(&mut self, fx: &mut Effects<'_>) {
        self.now_ns = fx.context().now_ns;
        self.host.input(Input::Timer(Timer::Renew), fx);
    }

    fn has_lost(&self, term: u64, index: u64) -> bool {
        self.host.protocol().has_lost(term, index)
    }

    fn term_ends(&self) -> Vec<Token> {
        self.member().epoch_ends().map(Token::from).collect()
    }

    fn staleness_ns(&self, now_ns: u64) -> Option<u64> {
        self.member().staleness_ns(now_ns)
    }

    fn set_awaits_disk(&mut self, awaits_disk: bool) {
        self.host.protocol_mut().set_awaits_disk(awaits_disk);
    }

    fn sync_need(&self) -> SyncNeed {
        if self.member().needs_sync() { SyncNeed::Now } else { SyncNeed::Lazy }
    }

    fn weigh_state(&mut self, bytes: u64) {
        self.host.protocol_mut().weigh_state(bytes);
    }

    fn transfer_leadership(&mut self, _reachable: &dyn Fn(NodeId) -> bool, fx: &mut Effects<'_>) -> bool {
        self.host.with(fx, |managed, context, sink| managed.prepare_stop(context.now_ns, sink))
    }

    fn bypass(&mut self, _: &[NodeId], _: bool, fx: &mut Effects<'_>) {
        if self.member().leads() {
            self.transfer_leadership(&|_| true, fx);
        }
    }

    fn rejoin(&mut self, _: &mut Effects<'_>) -> bool {
        self.host.protocol_mut().cancel_stop();
        true
    }
}
