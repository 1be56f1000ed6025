//! One group's replica on this node: its protocol, its state, and the requests in flight.
//!
//! A [`Replica`] consists of a [`Core`], which has the protocol and the data, and of components. Each component owns its state and its
//! methods, and a method's arguments show what else it uses. A component never steps the protocol, because the effects of a step may reach
//! any other component. It returns what it wants proposed instead:
//!
//! ```text
//! let plan = self.evictions.plan(&self.core, &self.locks);   // the component decides,
//! let id = self.propose_maintenance(entry, env);             // the replica steps the protocol,
//! self.evictions.on_proposed(plan, id, env);                 // and the component takes the result
//! ```
//! So `Replica` itself only steps the protocol, passes on the effects, and orders the components' work:
//!
//! | file | job |
//! |---|---|
//! | this one | creation, the catalog's changes, timers, and the steps of the protocol |
//! | `admission.rs`, `direct.rs` | whether a command may start; the short path, which asks that once in a burst |
//! | `execute.rs` | the start of commands |
//! | `apply.rs` | delivered entries, and the return of jobs |
//! | `storage.rs` | the protocol's requests to the disk, and their results |
//! | `flush.rs` | the phases at the end of a batch |

pub(crate) mod admission;
mod apply;
pub(crate) mod core;
pub(crate) mod direct;
pub(crate) mod execute;
mod flush;
mod storage;

pub(crate) use core::Core;
use std::mem;

use bytes::Bytes;
pub(crate) use execute::{draft, is_resent_write};
use keypact_catalog::{CATALOG, DEFAULT, Feature, GroupDescriptor, Replication, Span};
use keypact_coordination::raft::Message;
use keypact_data::{Partition, entry};
use keypact_partitioning::Position;
use keypact_partitioning::range::RangeKey;
use keypact_protocol::{GroupId, Incarnation, NodeId};
use keypact_shared::api::config::NodeConfig;
use keypact_shared::env::{Env, Shared};
use keypact_shared::resources::capacity::spills::ResidencyFigures;
use keypact_shared::resources::memory::Usage;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_shared::wire::readers::{ReaderFrame, ReaderMessage};
use keypact_support::unknown_variant;

pub(crate) use crate::changes::change_feed::ChangeFeed;
use crate::changes::tracking::Tracking;
use crate::checkpoints::marks::Marks;
use crate::checkpoints::reload;
use crate::checkpoints::storage::ReplicaStorage;
use crate::executor::CommandExecutor;
use crate::health::monitor::Monitor;
use crate::health::report::ReplicaReport;
use crate::health::{damage, monitor, quarantine};
use crate::maintenance;
use crate::maintenance::Maintenance;
use crate::memory::eviction::Evictions;
use crate::memory::{Account, misses, residency};
use crate::protocols::adapter::{Adapter, Effects, Recovering, Setup, Step};
use crate::protocols::readers::shipping::Shipping;
use crate::protocols::readers::staleness;
use crate::protocols::readers::staleness::Staleness;
use crate::protocols::{chain, gossip, leader_follower, raft, readers};
pub(crate) use crate::requests::locks::LockQueue;
pub(crate) use crate::requests::reads::Freshness;
pub(crate) use crate::requests::relocation::Ownership;
use crate::requests::short_path::ShortPath;
use crate::requests::waiters::Waiters;

/// Begins to build the protocol that the group's policy names.
#[warn(clippy::wildcard_enum_match_arm)]
pub fn begin_recovery(setup: &Setup<'_>, meta: Option<Bytes>) -> Result<Box<dyn Recovering>, String> {
    let reader = setup.descriptor.reader(setup.options.config.id);
    match setup.descriptor.policy.replication {
        _ if reader.is_some_and(|reader| reader.generation == setup.generation) => {
            readers::adapter::begin(setup, meta)
        }
        Replication::Chain => chain::begin(setup, meta),
        Replication::LeaderFollower => leader_follower::begin(setup, meta),
        Replication::Raft => raft::begin(setup, meta),
        Replication::Gossip => gossip::begin(setup, meta),
        _ => unknown_variant(),
    }
}

/// The state of a group before its first entry; `None` for the catalog and for gossip.
pub fn empty_partition(
    group: GroupId,
    descriptor: Option<&GroupDescriptor>,
    config: &NodeConfig,
) -> Option<Box<Partition>> {
    if group == CATALOG || descriptor.is_some_and(|group| group.keeps_own_state()) {
        return None;
    }
    let mut partition = Box::new(Partition::new(config.hash_key));
    // Only what never changes is taken from the descriptor, so replicas created at different times start out equal.
    let span = descriptor.and_then(|descriptor| match &descriptor.span {
        Span::Range { start, .. } => Some(entry::set_range(
            descriptor.policy.order.into(),
            Some(start).filter(|start| **start != RangeKey::first()),
            None,
        )),
        Span::Slots { start, end } => {
            (descriptor.policy.partitions > 1).then(|| entry::set_slots(*start, *end))
        }
    });
    if let Some(span) = span {
        let reply = partition.initialize(&span);
        assert!(reply.is_ok(), "an empty partition accepts any span: {reply:?}");
    }
    Some(partition)
}

/// The layers above call a component directly for whatever does not step the protocol.
pub struct Replica {
    pub core: Core,
    pub executor: CommandExecutor,
    pub(crate) short_path: ShortPath,
    pub locks: LockQueue,
    pub waiters: Waiters,
    pub ownership: Ownership,
    pub tracking: Tracking,
    pub change_feed: ChangeFeed,
    pub storage: ReplicaStorage,
    pub quarantine: quarantine::Quarantine,
    pub damage: damage::DamageWatch,
    pub(crate) account: Account,
    pub evictions: Evictions,
    pub residency: residency::Residency,
    pub misses: misses::Misses,
    pub maintenance: Maintenance,
    shipping: Shipping,
    pub staleness: Staleness,
    pub monitor: Monitor,
    /// The protocol has had effects that the components have not been flushed for.
    has_effects: bool,
}

/// The lifetime of a replica, and what every layer reads of it.
impl Replica {
    pub fn new(
        group: GroupId,
        generation: Incarnation,
        marks: Marks,
        adapter: Box<dyn Adapter>,
        partition: Option<Box<Partition>>,
        config: &NodeConfig,
    ) -> Replica {
        Replica {
            core: Core::new(group, generation, adapter, partition, marks.recovered_cost_ns(), config),
            executor: CommandExecutor::new(group),
            short_path: ShortPath::default(),
            locks: LockQueue::default(),
            waiters: Waiters::default(),
            ownership: Ownership::default(),
            tracking: Tracking::default(),
            change_feed: ChangeFeed::default(),
            storage: ReplicaStorage::new(marks),
            quarantine: quarantine::Quarantine::default(),
            damage: damage::DamageWatch::default(),
            account: Account::default(),
            evictions: Evictions::new(group),
            residency: residency::Residency::default(),
            misses: misses::Misses::default(),
            maintenance: Maintenance::default(),
            shipping: Shipping::default(),
            staleness: Staleness::default(),
            monitor: Monitor::default(),
            has_effects: false,
        }
    }

    /// Follows the catalog's descriptor and policy.
    pub fn reconfigure(&mut self, env: &mut Env<'_>) {
        self.residency.follow_policy(&self.core, self.monitor.operations, env.shared);
        self.evictions.follow_policy(&mut self.core, env.shared);
        self.ownership.follow_relocations(&self.core, env.shared);
        self.executor.searches.follow_catalog(&mut self.core, &mut self.executor.requests, env);
        let catalog = &env.shared.catalog;
        let Some(descriptor) = catalog.group(self.core.group) else { return };
        self.ownership.follow_descriptor(descriptor, &self.core, catalog);
        self.change_feed.follow(descriptor);
        self.core.read_policy = match self.core.group {
            DEFAULT => catalog.topology().default_reads().unwrap_or(env.config().reads.into()),
            _ => descriptor.policy.reads,
        };
        if self.core.descriptor.as_ref() != Some(descriptor) {
            let descriptor = descriptor.clone();
            self.staleness.follow(&descriptor, self.core.is_reader());
            self.shipping.follow(&descriptor, &self.core);
            let is_only_member = descriptor.replicas.len() == 1 && !self.core.is_reader();
            self.core.partition.adjust(move |partition| partition.spiller().set_only_member(is_only_member));
            self.drive(env, |adapter, fx| adapter.reconfigure(&descriptor, fx));
            self.core.descriptor = Some(descriptor);
        }
    }

    /// Stops the replica for good, and ends everything in flight. A worker frees its data and its log.
    pub(crate) fn stop(mut self, env: &mut Env<'_>) {
        use ReplicaTimer::{Adapter, Background, Expiry, Hold, Loan, Protocol, Readers, Waiters};
        let group = self.core.group;
        env.shared.stopped.remove(&group);
        env.shared.peers.builds.set_local(group, None);
        self.executor.scripts.cancel_batch(group, env);
        self.tracking.stop(&self.core, env);
        self.change_feed.pass_on_all(&mut self.core, env);
        self.executor.abandon(env);
        self.locks.resume_waiters(group, env);
        self.core.partition.resume_waiters(group, env);
        self.ownership.resume_waiters(group, env);
        self.account.set_usage(Usage::default(), env);
        self.evictions.release(env.shared);
        self.residency.stop(group, env);
        self.misses.stop(group, env);
        for timer in [Protocol, Adapter, Expiry, Background, Loan, Waiters, Hold, Readers] {
            env.shared.timers.cancel(TimerKey::Replica(group, timer));
        }
        self.ownership.retire_keys(&mut self.core, env);
        env.shared.jobs.discard(self);
    }

    pub fn group(&self) -> GroupId {
        self.core.group
    }

    pub fn report(&self, shared: &Shared, now_ns: u64) -> ReplicaReport {
        self.monitor.report(&self.core, &self.staleness, self.is_working(now_ns), shared, now_ns)
    }

    pub fn residency_figures(&self) -> Option<ResidencyFigures> {
        self.residency.figures(
            self.executor.searches.occupancy_with(&self.core),
            self.monitor.operations,
            [self.executor.reads.misses, self.misses.tally],
        )
    }

    /// Why this replica makes its node unready, if it does.
    pub fn unready_reason(&self, shared: &Shared, now_ns: u64) -> Option<String> {
        // All nodes may have stopped at the same entry, and clients need them for the other partitions.
        if self.quarantine.entry().is_some() {
            return None;
        }
        let stalled_ms = self.monitor.stalled_ms(&self.core, self.is_working(now_ns), shared, now_ns);
        monitor::unready_reason(stalled_ms, &self.core, &self.ownership, &self.storage.snapshots, shared)
    }

    /// Checks what holds between batches, in O(the requests, the waiters and the partition's keys).
    ///
    /// The protocol is not checked here, because its host does that at every flush.
    pub(crate) fn assert_invariants(&self) {
        let core = &self.core;
        assert!(
            core.partition.exists() == (core.group != CATALOG && core.adapter.own_state().is_none()),
            "every replica has a partition, except those of the catalog and of gossip"
        );
        assert!(
            core.descriptor.as_ref().is_none_or(|descriptor| descriptor.id == core.group),
            "a replica follows the descriptor of its own group"
        );
        assert!(
            self.storage.reload.is_none() || !core.leads(),
            "a replica without valid data takes no writes"
        );
        core.output.assert_invariants(core.partition.applied_index());
        self.executor.assert_invariants();
        self.locks.assert_invariants();
        self.ownership.assert_invariants();
        self.waiters.assert_invariants();
        core.partition.assert_invariants();
        if let Some(store) = core.adapter.convergent_store() {
            store.assert_invariants();
        }
    }
}

/// The inputs of the protocol.
impl Replica {
    pub fn step(&mut self, step: Step, env: &mut Env<'_>) {
        self.drive(env, |adapter, fx| adapter.step(step, fx));
    }

    /// Calls the adapter and executes its effects.
    #[inline]
    pub fn drive<R>(
        &mut self,
        env: &mut Env<'_>,
        call: impl FnOnce(&mut dyn Adapter, &mut Effects<'_>) -> R,
    ) -> R {
        let result = self.call(env, call);
        self.absorb(env);
        result
    }

    /// Whether the replica should not wait for its timers after the monotonic clock has missed time.
    pub fn needs_renewal(&self, now_ns: u64) -> bool {
        self.core.adapter.is_lease_ending(now_ns) || self.staleness.is_bounded()
    }

    /// Asks for its role's lease, and for proof of its freshness.
    pub fn renew_leases(&mut self, env: &mut Env<'_>) {
        self.staleness.hasten_probe();
        if self.core.adapter.is_lease_ending(env.now_ns()) {
            self.drive(env, |adapter, fx| adapter.renew_lease(fx));
        }
    }

    /// Calls the adapter, and leaves its effects for [`Replica::absorb`].
    #[inline]
    fn call<R>(
        &mut self,
        env: &mut Env<'_>,
        call: impl FnOnce(&mut dyn Adapter, &mut Effects<'_>) -> R,
    ) -> R {
        let delivered = self.core.output.deliveries.len();
        let result = self.core.call(env, call);
        self.after_call(delivered);
        result
    }

    /// Follows every call of the adapter, before which there were `delivered` deliveries.
    #[inline(always)]
    fn after_call(&mut self, delivered: usize) {
        if self.shipping.is_enabled {
            self.shipping.extend_backlog(delivered, &self.core);
        }
        if self.storage.reload.is_some() {
            reload::withdraw_service(&mut self.core);
        }
        if self.core.is_left_behind {
            self.core.view.serves_stale = false;
        }
    }

    /// Executes the protocol's effects. A checkpoint is noted first, so that no entry is applied past it.
    #[inline]
    fn absorb(&mut self, env: &mut Env<'_>) {
        if !self.core.output.is_empty() {
            self.execute_effects(env);
        }
    }

    #[inline(never)]
    fn execute_effects(&mut self, env: &mut Env<'_>) {
        self.has_effects = true;
        if let Some(meta) = self.core.output.checkpoint.take() {
            self.storage.request_checkpoint(meta, &mut self.core, env);
        }
        self.advance(env);
        if self.core.output.is_empty() {
            return;
        }
        if !self.core.output.unproposed.is_empty() {
            // These entries may be among them. Both can be logged twice, as they are after a change of leader.
            self.change_feed.forget_proposal();
            self.core.clock.provisional_term = None;
            self.executor.give_back_unproposed(&mut self.core, env);
        }
        let mut replies = mem::take(&mut self.core.output.replies);
        for reply in replies.drain(..) {
            self.executor.on_reply(reply, &self.quarantine, &mut self.core, &self.ownership, env);
        }
        self.core.output.replies = replies;
        let mut answers = mem::take(&mut self.core.output.answers);
        for (id, value) in answers.drain(..) {
            let index = self.core.applied_index();
            self.executor.finish(id, index, value, &mut self.core, &self.ownership, env);
        }
        self.core.output.answers = answers;
        for request in mem::take(&mut self.core.output.storage) {
            self.on_storage_request(request, env);
        }
    }

    pub fn on_timer(&mut self, timer: ReplicaTimer, env: &mut Env<'_>) {
        match timer {
            ReplicaTimer::Protocol | ReplicaTimer::Adapter => self.step(Step::Timer, env),
            ReplicaTimer::Background => {
                if let Some(reload) = &mut self.storage.reload {
                    reload.retry(&self.core, env);
                }
                self.storage.checkpoints.resume(&mut self.core, env);
                if let Some(partition) = self.core.partition_mut()
                    && let Some((id, value)) = maintenance::run_slice(partition, env)
                {
                    self.executor.reads.end_listing(id, value, &mut self.executor.requests, env);
                }
            }
            // These only cause a flush.
            ReplicaTimer::Waiters | ReplicaTimer::Hold | ReplicaTimer::Readers => {}
            ReplicaTimer::Loan => self.on_loan_overdue(env),
            ReplicaTimer::Expiry => {
                if self.maintenance.on_expiry_timer(&self.core, env)
                    && self.maintenance.may_propose(
                        &self.core,
                        &self.executor.requests,
                        self.executor.scripts.is_staging(),
                    )
                {
                    env.shared.counters.idle_ticks += 1;
                    self.propose_maintenance(None, env);
                }
            }
        }
    }

    pub fn receive_raft(&mut self, from: NodeId, message: Message, env: &mut Env<'_>) {
        // An edge node can be invited before the catalog knows what it is. One that never catches up is never given a vote.
        if env.shared.options.location.is_edge()
            && Feature::Regions.is_in(env.shared.peers.directory_version())
            && self.core.raft().is_some_and(|raft| raft.seat().is_none() && raft.last().index == 0)
        {
            return;
        }
        self.drive(env, |adapter, fx| adapter.receive_raft(from, message, fx));
    }

    pub fn receive_reader_frame(&mut self, from: NodeId, frame: ReaderFrame, env: &mut Env<'_>) {
        match frame.message {
            ReaderMessage::Pull(pull) => self.shipping.on_pull(from, pull, &self.core, env),
            ReaderMessage::Probe(probe) => {
                let barrier = staleness::on_probe(
                    from,
                    probe,
                    &self.core,
                    &mut self.executor.requests,
                    &self.ownership,
                    env,
                );
                if let Some(barrier) = barrier {
                    self.step(Step::Request(barrier), env);
                }
            }
            ReaderMessage::Fresh(probe, position) => self.staleness.on_fresh(probe, position, env),
            _ => self.drive(env, |adapter, fx| adapter.receive_shipment(from, frame, fx)),
        }
    }

    pub fn transfer_leadership(&mut self, alive: &[NodeId], env: &mut Env<'_>) -> bool {
        self.drive(env, |adapter, fx| adapter.transfer_leadership(&|peer| alive.contains(&peer), fx))
    }

    /// Leaves the replica's role to one of `substitutes`, because the node is slow or a job is overdue. Call it repeatedly.
    pub fn yield_role(&mut self, substitutes: &[NodeId], env: &mut Env<'_>) {
        self.drive(env, |adapter, fx| adapter.bypass(substitutes, false, fx));
    }

    /// Undoes [`Replica::yield_role`], unless the node is stopping or its disk is full.
    pub fn resume_role(&mut self, env: &mut Env<'_>) {
        if !self.core.is_bypassed && !env.shared.is_leaving {
            self.drive(env, |adapter, fx| adapter.rejoin(fx));
        }
    }

    /// Leaves the replica's role to one of `substitutes`, because the disk is full. Call it repeatedly. With `wants_data`, the replica
    /// still tries to catch up.
    pub(crate) fn bypass(&mut self, substitutes: &[NodeId], wants_data: bool, env: &mut Env<'_>) {
        if !self.core.is_bypassed {
            self.core.is_bypassed = true;
            let message = format_args!("continues without this node, whose disk is full");
            env.log_group("disk", self.core.group, message);
            env.shared.routes_changed = true;
        }
        self.drive(env, |adapter, fx| adapter.bypass(substitutes, wants_data, fx));
    }

    /// Ends the bypass. Call it until [`Core::is_bypassed`] is false.
    pub(crate) fn rejoin(&mut self, env: &mut Env<'_>) {
        if self.drive(env, |adapter, fx| adapter.rejoin(fx)) {
            self.core.is_bypassed = false;
            env.log_group("disk", self.core.group, format_args!("replicates to this node again"));
            env.shared.routes_changed = true;
        }
    }
}
