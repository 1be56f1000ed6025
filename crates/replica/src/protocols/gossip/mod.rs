//! A replica of a gossip group. It executes commands on its own store and needs neither a leader nor the catalog.
//!
//! A write reaches peers only after it is synced, whatever the durability setting: a crash could otherwise give its dot to another write.
//! `everysec` and `none` only let the reply leave earlier.

mod events;
pub(crate) mod eviction;
mod expiry;
pub(crate) mod handover;
mod links;
mod memory;
mod peers;
mod promises;
pub(crate) mod recovery;
mod relocation;
mod repair;
mod replies;
mod state;
#[cfg(test)]
mod tests;
mod work;

use bytes::Bytes;
pub(crate) use handover::HandoverState;
use keypact_catalog::{Durability, GroupDescriptor};
use keypact_crdt::clock::{Dot, DotContext};
use keypact_data::Command;
use keypact_data::convergent::relocation::{Copier, Relocation};
use keypact_data::convergent::{CheckpointWriter, Settings, Stopwatches, Store};
use keypact_protocol::{Input, Lsn, NodeId, RequestId};
use keypact_replication::gossip::{Body, Gossip, Message};
use keypact_shared::api::io::{LogLevel, Traffic};
use keypact_shared::api::job::JobId;
use keypact_shared::jobs::Output;
use keypact_shared::peers::delays::Delays;
use keypact_shared::resources::memory::Usage;
use keypact_support::sorted::SortedMap;
use keypact_support::wording::counted;
use peers::Peers;
pub(crate) use promises::Statement;
pub(crate) use recovery::begin;
use replies::Replies;
use state::GossipState;

use super::adapter::{Adapter, Effects, OwnState, PeerProgress, Step, View};
use super::host::{Host, Hosted, encoded};
use super::leader_follower::quiescence::may_quiesce;

/// A quiesced replica's timers fire at multiples of this, together with those of the node's other groups.
const QUIESCED_ROUND_NS: u64 = 10_000_000_000;

impl Hosted for Gossip<GossipState> {
    fn traffic(message: &Message) -> Traffic {
        match message.body {
            Body::Deltas { .. } | Body::Part { .. } => Traffic::Bulk,
            _ => Traffic::Control,
        }
    }

    fn send(to: NodeId, message: Message, fx: &mut Effects<'_>) {
        let bytes = match (&message.body, fx.output.statement) {
            (Body::Digest { .. }, Some(statement)) => statement.encode_with(&message),
            _ => encoded(&message),
        };
        fx.send(to, Self::traffic(&message), bytes);
    }
}

pub struct GossipAdapter {
    host: Host<Gossip<GossipState>>,
    peers: Peers,
    promises: promises::Promises,
    /// The view and the interval of time in which the links were last described.
    links_period: (u64, u64),
    /// The view and the catalog's revision by which the members were last grouped into services.
    services_as_of: (u64, u64),
    replies: Replies,
    waits_for_sync: bool,
    /// The node's log is synced up to here.
    durable: Lsn,
    checkpoint: Option<CheckpointWriter>,
    checkpoint_min_bytes: usize,
    work: work::Work,
    /// The copy that this replica makes for a relocation, and its id.
    copy: Option<(u64, Copier)>,
    relocation: Relocation,
    /// Takes commands while this replica does not.
    substitute: Option<NodeId>,
    /// Takes them because this node's disk is full, or was until this wall-clock time.
    bypass: Option<(NodeId, u64)>,
    repairs_logged: u64,
    /// Stands in for the store while the last job of a spooled repair replaces it.
    replaced: Option<repair::Summary>,
    retained: memory::Retained,
    silence: expiry::Silence,
    settings: Settings,
    stopwatches: Stopwatches,
    evictor: eviction::Evictor,
    /// The last deadline that was examined for an `expired` event, while those are wanted.
    announced: Option<(u64, Option<Dot>)>,
    /// When the replica last had something to do.
    active_ns: u64,
    /// Timers are postponed until then.
    quiesced_until_ns: Option<u64>,
}

impl GossipAdapter {
    pub(crate) fn demand_checkpoint(&mut self) {
        self.host.protocol_mut().demand_checkpoint();
    }

    fn new(protocol: Gossip<GossipState>, durable: Lsn) -> GossipAdapter {
        GossipAdapter {
            peers: Peers::new(protocol.config().id),
            promises: promises::Promises::default(),
            links_period: (0, 0),
            services_as_of: (0, 0),
            replies: Replies::default(),
            waits_for_sync: true,
            durable,
            checkpoint: None,
            checkpoint_min_bytes: protocol.config().checkpoint_after_bytes,
            work: work::Work::default(),
            copy: None,
            relocation: Relocation::default(),
            substitute: None,
            bypass: None,
            repairs_logged: 0,
            replaced: None,
            retained: memory::Retained::default(),
            silence: expiry::Silence::default(),
            settings: Settings::default(),
            stopwatches: Stopwatches::default(),
            evictor: eviction::Evictor::default(),
            announced: None,
            active_ns: 0,
            quiesced_until_ns: None,
            host: Host::new(protocol, durable),
        }
    }

    fn store(&self) -> &Store {
        assert!(!self.is_being_replaced(), "a store without its values is not read");
        &self.host.protocol().state().0
    }

    /// Whether a repair has freed the old store, and the new one is not complete yet.
    pub(crate) fn is_being_replaced(&self) -> bool {
        self.replaced.is_some()
    }

    fn summary(&self) -> repair::Summary {
        self.replaced.unwrap_or_else(|| repair::Summary::of(self.store()))
    }

    /// How many events of each writer the replica holds.
    pub fn event_counts(&self) -> SortedMap<u64, u64> {
        let mut events = SortedMap::new();
        for span in self.host.protocol().version().spans() {
            *events.entry(span.replica.0).or_default() += span.last - span.first + 1;
        }
        events
    }

    fn accepts_commands(&self) -> bool {
        self.host.protocol().serves() && !self.host.protocol().drains()
    }

    fn discard(&mut self, snapshot: Store) {
        self.host.protocol_mut().maintain(|state| state.0.discard(snapshot));
    }

    fn receive(
        &mut self,
        from: NodeId,
        message: Message,
        statement: Option<Statement>,
        fx: &mut Effects<'_>,
    ) {
        let protocol = self.host.protocol();
        if let Body::Digest { version, serving, .. } = &message.body
            && message.view == protocol.view().number
            && let Some(sender) = protocol.view().row(from)
        {
            if protocol.replica().is_some_and(|own| version.max(own) > protocol.version().max(own)) {
                return fx.fatal(format!(
                    "node {} has writes that this node made and no longer has; its data directory is an older copy and must be replaced",
                    from.0
                ));
            }
            let claim = self.claim_of(sender, version, statement, fx);
            self.peers.record(from, message.view, *serving, claim, protocol.version(), fx.context.now_ns);
        }
        // A repair keeps the values that it replaces until it ends. One that must wait for memory is offered again each round.
        let begins_repair =
            matches!(message.body, Body::Part { index: 0, count: 2.., .. }) && !protocol.is_being_repaired();
        if begins_repair && !fx.shared.memory.admit_repair(self.bytes()) {
            return;
        }
        let policy = self.settings.eviction;
        let now_ms = fx.context.wall_ms;
        self.host.protocol_mut().maintain(|state| state.0.set_merge_clock(policy, now_ms));
        if let Some(message) = self.apply_in_job(from, message, fx) {
            self.host.input(Input::Message { from, message }, fx);
            self.merge_in_job(fx);
        }
    }

    fn handle(&mut self, step: Step, fx: &mut Effects<'_>) {
        self.announce_expired(fx);
        if let Step::Message { from, bytes } = &step
            && let Ok((message, statement)) = Statement::decode_with(bytes.clone())
        {
            self.receive(*from, message, statement, fx);
        } else {
            self.host.step(step, fx);
        }
    }

    /// Does one bounded step of each kind of background work.
    fn do_background_work(&mut self, fx: &mut Effects<'_>) {
        self.drain(fx);
        if self.work.is_changing() {
            return;
        }
        // Until the switch, an import may extend a deadline that has passed, or patch its key.
        if self.follow_switch(fx) {
            self.settle_deadlines(fx);
            self.announce_expired(fx);
            self.probe_peers(fx);
            self.sweep(fx);
        }
        let protocol = self.host.protocol();
        if protocol.replica().is_some() && !protocol.serves() && self.peers.all_are_joining(protocol.view()) {
            fx.log(
                LogLevel::Warn,
                "gossip",
                String::from("every full copy of this partition was lost; serving without its data"),
            );
            self.host.with(fx, |protocol, _, sink| protocol.serve_without_copy(sink));
        }
    }

    /// Whether every peer is known to hold exactly what this replica holds.
    fn is_converged(&self) -> bool {
        let protocol = self.host.protocol();
        let mut others = self.peers.present(protocol.view());
        self.accepts_commands()
            && others.all(|row| !row.draining && protocol.peer_version(row.node) == Some(protocol.version()))
    }

    fn resume(&mut self, fx: &mut Effects<'_>) {
        self.active_ns = fx.context().now_ns;
        if self.quiesced_until_ns.take().is_some() {
            fx.wake_at(self.active_ns);
        }
    }

    /// How many of this replica's own events a version holds without a gap.
    fn own_events(&self, version: &DotContext) -> u64 {
        let own = self.host.protocol().replica();
        version.spans().find(|span| Some(span.replica) == own && span.first == 1).map_or(0, |span| span.last)
    }
}

impl Adapter for GossipAdapter {
    fn follow_sync_times(&mut self, delays: &Delays) {
        self.host.protocol_mut().set_sync_time(delays.own_sync_ms().max(delays.longest_sync_ms()));
    }

    fn step(&mut self, step: Step, fx: &mut Effects<'_>) {
        match &step {
            Step::Start => self.peers.start(fx.context().now_ns),
            Step::Durable(lsn) => {
                self.durable = *lsn;
                self.replies.synced(*lsn, fx);
            }
            Step::Timer => {
                let now_ns = fx.context().now_ns;
                if let Some(until_ns) = self.quiesced_until_ns.filter(|until_ns| now_ns < *until_ns) {
                    return fx.wake_at(until_ns);
                }
                let next_round_ns = (now_ns + 1).next_multiple_of(QUIESCED_ROUND_NS);
                self.quiesced_until_ns = may_quiesce(self.active_ns, fx).then_some(next_round_ns);
                self.renew_promise(fx);
                self.do_background_work(fx);
            }
            Step::Order(_) | Step::Unreachable(_) => self.resume(fx),
            _ => {}
        }
        self.follow_links(fx);
        self.update_statement(fx);
        match step {
            Step::Message { .. } | Step::Order(_) if self.work.is_blocked() => {
                self.enqueue(work::Input::Step(step), fx)
            }
            step => self.handle(step, fx),
        }
        self.replies.collect(fx);
    }

    fn flush(&mut self, fx: &mut Effects<'_>) {
        self.announce_expired(fx);
        // A threshold proportional to the state bounds write amplification.
        let threshold =
            self.checkpoint_min_bytes.max(self.convergent_store().map_or(0, Store::encoded_bytes) / 2);
        self.host.protocol_mut().set_checkpoint_after_bytes(threshold);
        let checkpoints = self.host.protocol().counters().checkpoints;
        self.follow_links(fx);
        self.host.flush(fx);
        self.replies.collect(fx);
        let protocol = self.host.protocol();
        let now_ns = fx.context().now_ns;
        if protocol.counters().checkpoints > checkpoints {
            self.checkpoint = Some(CheckpointWriter::new(self.store()));
        }
        if protocol.counters().transfers_joined > self.repairs_logged {
            self.repairs_logged = protocol.counters().transfers_joined;
            fx.log(
                LogLevel::Info,
                "gossip",
                format!("repaired from a peer; {}", counted(self.keys(), "key")),
            );
        }
        let has_work = self.work.is_blocked();
        if has_work && !self.work.is_changing() {
            fx.wake_at(now_ns);
        }
        self.substitute = self.peers.substitute(protocol.view(), now_ns).or(self.substitute);
        if has_work || !self.is_converged() {
            self.resume(fx);
        }
        if self.host.protocol().state().0.has_discarded() {
            fx.shared.jobs.discard(self.host.protocol_mut().maintain(|state| state.0.take_discarded()));
        }
        let small_bytes = fx.shared.options.spooled_part_bytes.map(|bytes| bytes as u64);
        let recent_bytes = small_bytes.unwrap_or(fx.shared.memory.recent_bytes());
        self.retained.update(self.host.protocol_mut(), self.checkpoint.is_some(), recent_bytes, now_ns);
    }

    fn view(&self) -> View {
        let protocol = self.host.protocol();
        let (role, leader) = match (self.accepts_commands(), protocol.drains()) {
            (true, _) => {
                ("peer", Some(self.bypass.map_or(protocol.config().id, |(substitute, _)| substitute)))
            }
            (false, true) => ("draining", self.substitute),
            (false, false) => ("joining", self.substitute),
        };
        // Positions count this replica's own writes, so a peer's lag is the number of them that it has not confirmed.
        let applied = self.own_events(protocol.version());
        View {
            role,
            term: protocol.view().number,
            leader,
            last: applied,
            commit: applied,
            applied,
            ..View::default()
        }
    }

    fn reconfigure(&mut self, descriptor: &GroupDescriptor, fx: &mut Effects<'_>) {
        self.resume(fx);
        self.host.protocol_mut().set_acks(descriptor.policy.acks.into());
        self.waits_for_sync = descriptor.policy.durability == Durability::Always;
    }

    fn needs_log(&self) -> bool {
        self.host.protocol().needs_log()
    }

    fn peers(&self) -> Vec<PeerProgress> {
        let protocol = self.host.protocol();
        let matched = |node| protocol.peer_version(node).map_or(0, |version| self.own_events(version));
        let others = self.peers.others(protocol.view());
        others
            .map(|row| PeerProgress { node: row.node, voter: !row.draining, matched: matched(row.node) })
            .collect()
    }

    fn bypass(&mut self, substitutes: &[NodeId], wants_data: bool, fx: &mut Effects<'_>) {
        self.bypass = substitutes.first().map(|substitute| (*substitute, fx.context().wall_ms));
        if wants_data {
            self.resume(fx);
        }
    }

    /// Clients have seen the substitute's data, so commands stay there until this replica has it too.
    fn rejoin(&mut self, fx: &mut Effects<'_>) -> bool {
        self.resume(fx);
        let is_member = |node| self.host.protocol().view().row(node).is_some();
        self.bypass.take_if(|(node, since_ms)| {
            !is_member(*node) || !fx.shared.can_store(*node) || self.peers.synced_ms(*node) > *since_ms
        });
        self.bypass.is_none()
    }

    fn gossip(&self) -> Option<&GossipAdapter> {
        Some(self)
    }

    fn gossip_mut(&mut self) -> Option<&mut GossipAdapter> {
        Some(self)
    }

    fn convergent_store(&self) -> Option<&Store> {
        (!self.is_being_replaced()).then(|| self.store())
    }

    fn own_state(&self) -> Option<&dyn OwnState> {
        Some(self)
    }

    fn own_state_mut(&mut self) -> Option<&mut dyn OwnState> {
        Some(self)
    }
}

impl OwnState for GossipAdapter {
    fn execute(&mut self, id: RequestId, command: &Command, fx: &mut Effects<'_>) {
        match self.work.is_blocked() {
            true => self.enqueue(work::Input::Command(id, command.clone()), fx),
            false => self.run(id, command, fx),
        }
    }

    fn on_job_done(&mut self, job: JobId, output: Output, fx: &mut Effects<'_>) {
        self.finish_job(job, output, fx);
    }

    fn is_working(&self, now_ns: u64) -> bool {
        self.work.is_working(now_ns) || self.host.protocol().awaits_busy_peers(now_ns)
    }

    fn next_chunk(&mut self, max_bytes: usize) -> Option<Bytes> {
        let chunk = self.checkpoint.as_mut()?.next_chunk(max_bytes);
        if let Some(writer) = self.checkpoint.take_if(|_| chunk.is_none()) {
            self.discard(writer.into_snapshot());
        }
        chunk
    }

    fn with_store(&mut self, work: &mut dyn FnMut(&mut Store)) {
        self.host.protocol_mut().maintain(|state| work(&mut state.0));
    }

    fn keys(&self) -> u64 {
        self.summary().keys
    }

    fn expires(&self) -> u64 {
        self.summary().expires
    }

    fn bytes(&self) -> u64 {
        self.summary().bytes
    }

    fn usage(&self, now_ns: u64) -> Usage {
        let copy = self.copy.as_ref().zip(self.convergent_store());
        let copied = copy.map_or(0, |((_, copier), store)| copier.retained_bytes(store));
        let usage = self.retained.usage(self.host.protocol(), copied, now_ns);
        Usage { resident: usage.resident + self.work.queued_bytes(), ..usage }
    }

    fn state_hash(&self) -> u64 {
        self.summary().state_hash
    }
}
