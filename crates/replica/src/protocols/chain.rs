//! The adapter of chain replication.

use bytes::Bytes;
use keypact_catalog::{GroupDescriptor, ReadPolicy};
use keypact_log::Tail;
use keypact_protocol::{Input, Lsn, NodeId, Protocol, ReadLevel, Recover, Wire};
use keypact_replication::chain::{
    Body, Chain, Config, Managed, ManagedConfig, MemberState, Message, Record, Timer,
};
use keypact_replication::control::Frame;
use keypact_shared::api::io::Traffic;
use keypact_shared::peers::delays::Delays;
use keypact_support::plant::NodeBug;

use super::adapter::{Adapter, Effects, PeerProgress, Recovering, Setup, Step, View};
use super::host::{Host, Hosted};
use super::leader_follower::RENEW_MS;
use super::leader_follower::quiescence::{Leased, Quiescence};

/// A chain keeps this many members, however slow they are.
pub const CHAIN_LENGTH_MIN: usize = 2;
/// Reads that may wait for the tail's commit index at one member.
const PENDING_READS_MAX: usize = 65_536;

pub(crate) fn begin(setup: &Setup<'_>, checkpoint: Option<Bytes>) -> Result<Box<dyn Recovering>, String> {
    let node = &setup.options.config;
    let member = Config {
        renew_ms: RENEW_MS,
        drift_bound_ppm: node.drift_bound_ppm,
        disk_hang_ms: node.disk_hang_ms * if NodeBug::ChainKeepsHungDisk.is_planted() { 1_000 } else { 1 },
        max_pending_reads: PENDING_READS_MAX,
        tail_limit_bytes: node.tail_limit_bytes,
        checkpoint_after_bytes: node.checkpoint_after_bytes,
        max_command_bytes: node.entry_limit_bytes(),
        ..Config::new(node.id, setup.group, vec![node.id])
    };
    let config = ManagedConfig::new(member, setup.generation.0);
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

    fn compact(&mut self, index: u64, _: bool) -> Bytes {
        self.0.inner_mut().compact(index)
    }

    fn finish(self: Box<Self>, durable: Lsn) -> Result<Box<dyn Adapter>, String> {
        Ok(Box::new(ChainAdapter {
            host: Host::new(self.0.finish(), durable),
            quiescence: Quiescence::default(),
            reads: ReadPolicy::Tail,
            evicts_by_use: false,
            now_ns: 0,
        }))
    }
}

impl Hosted for Managed {
    const TOLERATES_LAG: bool = false;

    fn is_snapshot(frame: &Frame<Message>) -> bool {
        frame.message().is_some_and(|message| matches!(message.body, Body::Snapshot(_)))
    }

    fn traffic(frame: &Frame<Message>) -> Traffic {
        match frame.message().map(|message| &message.body) {
            // Heartbeats too: one that overtook entries would look like a gap.
            Some(Body::Forward { .. } | Body::Snapshot(_)) => Traffic::Bulk,
            _ => Traffic::Control,
        }
    }
}

impl Leased for Managed {
    /// The tail confirms the other members' reads.
    const HOLDS_MESSAGES: bool = true;

    fn idle_at(&self) -> Option<(u64, u64)> {
        self.only_renews().then(|| (self.member().epoch(), self.member().last().index))
    }

    fn lacks_lease(&self, now_ns: u64) -> bool {
        self.member().state() == MemberState::Serving && now_ns >= self.member().lease_until_ns()
    }

    fn takes_proposals(&self, now_ns: u64) -> bool {
        self.accepts_writes(now_ns)
    }
}

struct ChainAdapter {
    host: Host<Managed>,
    quiescence: Quiescence,
    reads: ReadPolicy,
    /// The head chooses what to evict, so it must see the reads.
    evicts_by_use: bool,
    /// The time of the last step. The protocol checks its lease again on every request.
    now_ns: u64,
}

impl ChainAdapter {
    fn member(&self) -> &Chain {
        self.host.protocol().member()
    }
}

impl Adapter for ChainAdapter {
    fn chain_position(&self) -> Option<u64> {
        let chain = self.member();
        let mut serving = chain.members().iter().filter(|member| member.state == MemberState::Serving);
        serving.position(|member| member.node == chain.config().id).map(|position| position as u64)
    }

    fn chain_length(&self) -> usize {
        self.member().members().iter().filter(|member| member.state == MemberState::Serving).count()
    }

    fn follow_sync_times(&mut self, delays: &Delays) {
        let sync_ms =
            delays.sync_ms(self.member().members().iter().map(|member| member.node), CHAIN_LENGTH_MIN);
        self.host.protocol_mut().set_sync_time(sync_ms);
    }

    fn step(&mut self, step: Step, fx: &mut Effects<'_>) {
        self.now_ns = fx.context().now_ns;
        if matches!(step, Step::Order(_)) {
            let round_trip_ms =
                fx.shared.peers.farthest_ms(self.member().members().iter().map(|member| member.node));
            self.host.protocol_mut().set_round_trip(round_trip_ms);
        }
        self.quiescence.step(&mut self.host, step, fx);
    }

    fn flush(&mut self, fx: &mut Effects<'_>) {
        self.now_ns = fx.context().now_ns;
        self.quiescence.flush(&mut self.host, fx);
    }

    fn tail(&self) -> Option<&Tail> {
        Some(self.member().tail())
    }

    fn tail_mut(&mut self) -> Option<&mut Tail> {
        Some(self.host.protocol_mut().tail_mut())
    }

    fn matched(&self, peer: NodeId) -> Option<u64> {
        self.host.protocol().successor_progress().filter(|(id, _)| *id == peer).map(|(_, index)| index)
    }

    fn view(&self) -> View {
        let member = self.member();
        let serves = member.state() == MemberState::Serving;
        self.quiescence.adjust(View {
            role: match member.state() {
                MemberState::Serving if member.orders() => "head",
                MemberState::Serving if member.commits() => "tail",
                MemberState::Serving => "middle",
                MemberState::Syncing => "syncing",
                MemberState::Waiting | MemberState::LastServer | MemberState::Offline => "waiting",
            },
            term: member.epoch(),
            leader: member.head_node(),
            paused: member.orders() && !self.host.protocol().accepts_writes(self.now_ns),
            reader: if self.evicts_by_use {
                None
            } else if serves && self.reads != ReadPolicy::Tail {
                Some(member.config().id)
            } else {
                member.tail_node()
            },
            serves_stale: serves,
            last: member.last().index,
            commit: member.commit_index(),
            log_bytes: member.tail().len_bytes(),
            checkpoint_due_bytes: member.checkpoint_due_bytes(),
            ..View::default()
        })
    }

    fn reconfigure(&mut self, descriptor: &GroupDescriptor, fx: &mut Effects<'_>) {
        self.reads = descriptor.policy.reads;
        let keyspace = fx.shared.catalog.keyspace(descriptor.keyspace);
        self.evicts_by_use = keyspace.is_some_and(|each| fx.shared.configured_eviction(each).ranks_by_use());
    }

    /// Every serving member has all that is committed. The head does not know how far the others are.
    fn peers(&self) -> Vec<PeerProgress> {
        let chain = self.member();
        let others =
            chain.members().iter().filter(|member| chain.orders() && member.node != chain.config().id);
        others
            .map(|member| {
                let voter = member.state == MemberState::Serving;
                PeerProgress {
                    node: member.node,
                    voter,
                    matched: if voter { chain.commit_index() } else { 0 },
                }
            })
            .collect()
    }

    fn can_read_now(&self, level: ReadLevel, now_ns: u64) -> bool {
        let member = self.member();
        match level {
            ReadLevel::Stale => member.state() == MemberState::Serving,
            ReadLevel::Session { index, .. } => index <= member.delivered_index(),
            ReadLevel::Lease | ReadLevel::Linearizable => {
                now_ns < member.lease_until_ns() && member.delivered_index() == member.last().index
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

    fn weigh_state(&mut self, bytes: u64) {
        self.host.protocol_mut().weigh_state(bytes);
    }

    fn transfer_leadership(&mut self, _reachable: &dyn Fn(NodeId) -> bool, fx: &mut Effects<'_>) -> bool {
        self.host.with(fx, |managed, context, sink| managed.prepare_stop(context.now_ns, sink))
    }

    /// Every member stores every write, so the replica leaves the chain.
    fn bypass(&mut self, _: &[NodeId], wants_data: bool, fx: &mut Effects<'_>) {
        if wants_data && !fx.shared.is_leaving {
            self.rejoin(fx);
        } else {
            self.transfer_leadership(&|_| true, fx);
        }
    }

    fn rejoin(&mut self, _: &mut Effects<'_>) -> bool {
        self.host.protocol_mut().cancel_stop();
        true
    }
}
