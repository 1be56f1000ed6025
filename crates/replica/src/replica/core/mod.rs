//! The state that every component of a replica depends on: the group's protocol, its data and its clocks.
//!
//! A [`Core`] knows no component. It answers questions such as "does this replica lead?" and "what time is it in this group?", and it
//! calls the protocol. The effects of such a call stay in `output` until the [`Replica`](super::Replica) executes them.

pub(crate) mod clock;
pub(crate) mod entries;
pub(crate) mod loan;

use std::borrow::Cow;

use clock::ReplicaClock;
use keypact_catalog::{DEFAULT_KEYSPACE, GroupDescriptor, KeyspaceId, PlacementState, ReadPolicy, Refusals};
use keypact_coordination::raft::Raft;
use keypact_crdt::clock::DotContext;
use keypact_data::convergent::Store;
use keypact_data::internal::provisional::ProvisionalTime;
use keypact_data::internal::sequence::{self, Obstacle};
use keypact_data::relocation::{CopyError, CopyStatus, Format, Selector};
use keypact_data::transaction::{conflicts, locks_of};
use keypact_data::{Command, Partition, Statistics};
use keypact_protocol::{Bug, Context, Draft, GroupId, Incarnation, Lsn, NodeId, ReadLevel, RequestId};
use keypact_shared::api::config::NodeConfig;
use keypact_shared::api::job::JobId;
use keypact_shared::env::{Env, Shared};
use keypact_shared::wire::Token;
use keypact_support::plant::NodeBug;
use loan::{Holding, Terms};

use super::Freshness;
use crate::protocols::adapter::{Adapter, Effects, Output, View};
use crate::protocols::gossip::HandoverState;

/// A read with more arguments is assumed to name an expired key if there is any, because looking them up would take long.
const LOOKED_UP_KEYS_MAX: usize = 4_096;

pub struct Core {
    pub(crate) group: GroupId,
    generation: Incarnation,
    pub(crate) node: NodeId,
    pub adapter: Box<dyn Adapter>,
    pub partition: Holding,
    /// The catalog's own group has no descriptor, and neither has any group at cluster version 1.
    pub(crate) descriptor: Option<GroupDescriptor>,
    pub(crate) read_policy: ReadPolicy,
    /// The adapter's view after its last step.
    pub(crate) view: View,
    pub(crate) output: Output,
    pub(crate) clock: ReplicaClock,
    /// The sum of the estimated costs of all entries applied in this boot. It wraps around.
    pub(crate) applied_cost_ns: u64,
    /// Whether its checkpoints refer to its spill files.
    pub(crate) links_checkpoints: bool,
    pub(crate) is_bypassed: bool,
    /// The replica has [stopped](crate::health::quarantine) at an entry that another has applied. It takes no entries and serves no reads.
    pub(crate) is_left_behind: bool,
    /// The entries that are refused by the catalog in the durable manifest, so that recovery refuses them too.
    pub(crate) refused: Refusals,
}

impl Core {
    pub(crate) fn new(
        group: GroupId,
        generation: Incarnation,
        adapter: Box<dyn Adapter>,
        partition: Option<Box<Partition>>,
        applied_cost_ns: u64,
        config: &NodeConfig,
    ) -> Core {
        Core {
            group,
            generation,
            node: config.id,
            view: adapter.view(),
            adapter,
            partition: partition.map_or(Holding::Absent, Holding::Here),
            descriptor: None,
            read_policy: config.reads.into(),
            output: Output::default(),
            clock: ReplicaClock::new(),
            applied_cost_ns,
            links_checkpoints: false,
            is_bypassed: false,
            is_left_behind: false,
            refused: Default::default(),
        }
    }

    /// Calls the protocol, and leaves its effects in `output`.
    #[inline]
    pub(crate) fn call<R>(
        &mut self,
        env: &mut Env<'_>,
        call: impl FnOnce(&mut dyn Adapter, &mut Effects<'_>) -> R,
    ) -> R {
        self.with_adapter(env, |adapter, view, fx| {
            let result = call(adapter, fx);
            *view = adapter.view();
            result
        })
    }

    /// [`Core::call`] for a proposal.
    #[inline(always)]
    pub(crate) fn propose(&mut self, id: RequestId, entry: Draft, env: &mut Env<'_>) {
        self.with_adapter(env, |adapter, view, fx| adapter.propose(id, entry, view, fx));
    }

    #[inline(always)]
    fn with_adapter<R>(
        &mut self,
        env: &mut Env<'_>,
        call: impl FnOnce(&mut dyn Adapter, &mut View, &mut Effects<'_>) -> R,
    ) -> R {
        let mut fx = Effects {
            group: self.group,
            context: Context { wall_ms: self.stamp_ms(self.clock.unix_ms(env.context)), ..env.context },
            own_wall_ms: env.context.wall_ms,
            io: env.io,
            shared: env.shared,
            output: &mut self.output,
        };
        call(&mut *self.adapter, &mut self.view, &mut fx)
    }

    /// Runs `work` with the partition on a worker. The partition must be here.
    pub(crate) fn lend<T: Send + 'static>(
        &mut self,
        terms: Terms,
        env: &mut Env<'_>,
        work: impl FnOnce(&mut Partition) -> T + Send + 'static,
    ) -> JobId {
        let mut work = Some(work);
        self.lend_for_attempts(terms, env, move |partition| work.take().map(|work| work(partition)))
    }

    /// The same for work that returns `None` if it has lacked memory, and must then be repeated.
    pub(crate) fn lend_for_attempts<T: Send + 'static>(
        &mut self,
        terms: Terms,
        env: &mut Env<'_>,
        attempt: impl FnMut(&mut Partition) -> Option<T> + Send + 'static,
    ) -> JobId {
        let keyspace = self.keyspace();
        self.partition.lend(self.group, keyspace, terms, env, attempt)
    }
}

/// The replica's place in its group.
impl Core {
    pub fn generation(&self) -> Incarnation {
        self.generation
    }

    pub(crate) fn keyspace(&self) -> KeyspaceId {
        self.descriptor.as_ref().map_or(DEFAULT_KEYSPACE, |descriptor| descriptor.keyspace)
    }

    #[inline]
    pub fn view(&self) -> View {
        View { applied: self.applied_index(), ..self.view }
    }

    pub fn raft(&self) -> Option<&Raft> {
        self.adapter.raft()
    }

    /// Whether this replica takes writes.
    #[inline]
    pub fn leads(&self) -> bool {
        self.view.leader == Some(self.node)
    }

    /// Whether this replica can be relied on to learn of a leader. One that is joining or leaving cannot.
    pub fn tracks_leader(&self) -> bool {
        self.descriptor.as_ref().is_none_or(|descriptor| {
            let is_active =
                descriptor.placement(self.node).is_some_and(|own| own.state == PlacementState::Active);
            is_active && !descriptor.keeps_own_state()
        })
    }

    /// Whether the group may include this peer.
    pub fn involves(&self, peer: NodeId) -> bool {
        self.view.leader == Some(peer)
            || self.descriptor.as_ref().is_none_or(|descriptor| descriptor.placement(peer).is_some())
    }

    pub fn is_reader(&self) -> bool {
        self.adapter.is_reader()
    }

    /// Whether the group continues without this replica, because its [disk is full](keypact_shared::resources::capacity::disks). It then serves no reads.
    #[inline]
    pub(crate) fn is_bypassed(&self) -> bool {
        self.is_bypassed
    }

    /// Whether the replica's size is that of the partition, give or take the latest writes.
    pub(crate) fn is_current(&self) -> bool {
        self.leads() || (self.view.serves_stale && !self.is_bypassed)
    }
}

/// The log and the clocks.
impl Core {
    #[inline]
    pub(crate) fn applied_index(&self) -> u64 {
        self.partition.applied_index().unwrap_or(self.view.applied)
    }

    /// The current term and the applied index, which a session must see from now on.
    pub fn position(&self) -> Token {
        Token { term: self.view.term, index: self.applied_index() }
    }

    pub(crate) fn last_lsn(&self) -> Lsn {
        self.output.last_lsn
    }

    /// Whether this replica has the write on disk, in its log or in a checkpoint.
    pub fn has_synced(&self, token: Token) -> bool {
        let Some(tail) = self.adapter.tail().filter(|tail| tail.durable_index() >= token.index) else {
            return false;
        };
        // Before it has followed the write's leader, a replica may have another entry at that index.
        let is_applied = self.applied_index() >= token.index && self.view.term >= token.term;
        (token.index == 0 && !self.awaits_import())
            || (token.index > 0
                && (is_applied || tail.term_at(token.index) == Some(token.term))
                && !self.adapter.has_lost(token.term, token.index))
    }

    pub fn applied_stamp_ms(&self) -> u64 {
        self.partition.summary().map_or(0, |summary| summary.applied_stamp_ms)
    }

    /// The Unix time of a partition's last entry. The catalog has none, because its timestamps are never rebased.
    /// A gossip replica has that of its promise.
    pub fn last_logged_ms(&self) -> Option<u64> {
        if let Some(gossip) = self.adapter.gossip() {
            return Some(gossip.promised_ms());
        }
        Some(self.adapter.tail()?.next_stamp_ms(0).saturating_sub(self.partition.clock_offset_ms()?))
    }

    /// The stamp of an entry at this time of the cluster.
    #[inline]
    fn stamp_ms(&self, unix_ms: u64) -> u64 {
        unix_ms.saturating_add(self.partition.clock_offset_ms().unwrap_or(0))
    }

    /// The time that such an entry would have in the partition, and with which deadlines compare.
    #[inline]
    pub fn partition_time_ms(&self, unix_ms: u64) -> u64 {
        let stamp_ms = self.stamp_ms(unix_ms);
        self.provisional_time().map_or(stamp_ms, |time| time.time_at(stamp_ms, self.applied_stamp_ms()))
    }

    /// The clocks, with the partition's time as the wall time.
    #[inline]
    pub(crate) fn context(&self, own: Context) -> Context {
        let mut wall_ms = self.partition_time_ms(self.clock.unix_ms(own));
        if self.provisional_time().is_some() && !self.leads() {
            wall_ms = wall_ms.max(self.clock.run_on_ms(own.now_ns));
        }
        Context { wall_ms, ..own }
    }

    /// Returns `None` also while the partition is lent.
    #[inline]
    pub(crate) fn provisional_time(&self) -> Option<&ProvisionalTime> {
        ProvisionalTime::of(self.partition()?)
    }

    /// Whether some deadline has no final Unix time yet.
    pub fn has_provisional_deadlines(&self) -> bool {
        self.provisional_time().is_some_and(ProvisionalTime::has_deadlines)
            || self.adapter.convergent_store().is_some_and(Store::has_provisional_deadlines)
    }

    /// Whether this leader must make the time provisional before any write.
    #[inline]
    pub(crate) fn owes_provisional_time(&self, shared: &Shared) -> bool {
        shared.peers.clock.is_provisional()
            && self.leads()
            && self.partition.exists()
            && self.clock.provisional_term != Some(self.view.term)
            && !NodeBug::LogDeadlineNotProvisional.is_planted()
    }

    /// Whether the replica has keys that it may hide by its node's time alone.
    pub(crate) fn expires_without_log(&self) -> bool {
        match self.adapter.own_state() {
            Some(state) => state.expires() > 0,
            None => self.is_reader() && self.partition().is_some_and(|it| it.next_deadline_ms().is_some()),
        }
    }
}

/// The data.
impl Core {
    /// Returns `None` also while the partition is lent.
    #[inline]
    pub fn partition(&self) -> Option<&Partition> {
        self.partition.here()
    }

    pub fn partition_mut(&mut self) -> Option<&mut Partition> {
        self.partition.here_mut()
    }

    #[inline]
    pub fn is_lent(&self) -> bool {
        matches!(self.partition, Holding::Lent(_))
    }

    pub fn memory_bytes(&self) -> u64 {
        self.partition.memory_bytes().or_else(|| Some(self.adapter.own_state()?.bytes())).unwrap_or(0)
    }

    /// The size of the copy into which a gossip replica receives a large repair. It is 0 if there is none, and unknown while a job has it.
    pub fn staged_repair_bytes(&self) -> Option<u64> {
        self.adapter.gossip().map_or(Some(0), |gossip| gossip.staged_bytes())
    }

    /// The size of the records that the change feed retains.
    pub fn feed_bytes(&self) -> u64 {
        self.partition.feed_bytes().unwrap_or(0)
    }

    /// The size of what a peer's snapshot holds.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.memory_bytes() + self.feed_bytes() + self.partition.staged_bytes()
    }

    /// The part of that which a checkpoint only refers to.
    #[inline]
    pub(crate) fn linked_bytes(&self) -> u64 {
        if !self.links_checkpoints {
            return 0;
        }
        self.partition.occupancy().map_or(0, |occupancy| occupancy.cold_bytes.min(self.memory_bytes()))
    }

    /// The size of what a checkpoint has to write.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.snapshot_bytes() - self.linked_bytes()
    }

    pub fn statistics(&self) -> Option<Statistics> {
        self.partition.summary().map(|summary| summary.statistics)
    }

    pub fn keys(&self) -> u64 {
        match self.statistics() {
            Some(statistics) => statistics.keys,
            None => self.adapter.own_state().map_or(0, |state| state.keys()),
        }
    }

    /// Hashes the data as it is applied now, in O(data).
    pub fn state_hash(&self) -> Option<u64> {
        let own = self.adapter.own_state().map(|state| state.state_hash());
        own.or_else(|| self.partition().map(|partition| partition.state_hash()))
    }

    /// Whether this is a gossip replica that has no store until a job ends.
    pub fn awaits_store(&self) -> bool {
        self.adapter.gossip().is_some_and(|gossip| gossip.is_being_replaced())
    }

    /// This replica's figure for an `OBJECT FREQ` or `OBJECT IDLETIME`. It has none while a job has its data.
    pub fn access_figure(&self, command: &Command, own: Context) -> Option<i64> {
        let wall_ms = self.context(own).wall_ms;
        match self.adapter.gossip() {
            Some(gossip) => gossip.access_figure(command, wall_ms),
            None => self.partition()?.access_figure(command, wall_ms),
        }
    }

    /// Reads a string key in any kind of replica, without a trace in statistics or access times.
    pub fn peek_string(&self, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        match self.adapter.convergent_store() {
            Some(store) => store.peek_string(key),
            None => self.partition()?.peek_string(key),
        }
    }
}

/// The replica as the source or target of a relocation.
impl Core {
    /// Starts to track the changes of the selected keys, for a copy.
    pub fn begin_copy(&mut self, id: u64, selector: Selector, format: Format) {
        match self.adapter.gossip_mut() {
            Some(gossip) => gossip.begin_copy(id, selector),
            None => {
                self.partition.adjust(move |partition| partition.walker().begin_copy(id, selector, format))
            }
        }
    }

    pub fn end_copy(&mut self, id: u64) {
        match self.adapter.gossip_mut() {
            Some(gossip) => gossip.end_copy(id),
            None => self.partition.adjust(move |partition| partition.walker().end_copy(id)),
        }
    }

    /// Makes one bounded step of a copy. Returns `None` while a job has the replica's state, or reads the next values.
    pub fn copy_step(
        &mut self,
        id: u64,
        max_bytes: usize,
        now_ms: u64,
        emit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Option<Result<CopyStatus, CopyError>> {
        // The target would take a provisional deadline for a final one, so the copy waits for the time to be confirmed.
        if self.has_provisional_deadlines() {
            return None;
        }
        match self.adapter.gossip_mut() {
            Some(gossip) => gossip.copy_step(id, max_bytes, now_ms, emit),
            None => Some(
                self.partition
                    .here_mut()
                    .filter(|partition| !partition.walks().copy_awaits_disk())?
                    .walker()
                    .copy_step(id, max_bytes, emit),
            ),
        }
    }

    /// The version of a gossip replica that has executed and synced all the commands that it has accepted.
    pub fn settled_gossip_version(&self) -> Option<DotContext> {
        self.adapter.gossip()?.settled_version(self.last_lsn())
    }

    pub fn handover_state(&self) -> Option<HandoverState<'_>> {
        Some(self.adapter.gossip()?.handover_state(self.last_lsn()))
    }
}

/// What a read may see.
impl Core {
    pub fn read_policy(&self) -> ReadPolicy {
        self.read_policy
    }

    pub(crate) fn barrier_level(&self) -> ReadLevel {
        if self.read_policy == ReadPolicy::ReadIndex { ReadLevel::Linearizable } else { ReadLevel::Lease }
    }

    /// The partition, if it has applied all that the protocol has delivered. A protocol's checks for reads assume that.
    #[inline]
    pub(crate) fn delivered_state(&self) -> Option<&Partition> {
        self.partition()
            .filter(|_| self.output.deliveries.is_empty() || Bug::DeliveredTakenAsApplied.is_planted())
    }

    /// Whether this replica still lacks keys that are copied to its group. No client has seen such a state.
    pub(crate) fn awaits_import(&self) -> bool {
        self.descriptor.as_ref().is_some_and(|descriptor| descriptor.is_split_off)
            && self.partition().is_some_and(|partition| !partition.has_imported())
    }

    /// Whether the read touches a key whose expiry time has passed, but by no entry's stamp yet.
    pub(crate) fn needs_tick(&self, command: &Command, freshness: Freshness, env: &Env<'_>) -> bool {
        let is_strong = (self.read_policy != ReadPolicy::Stale
            && (freshness == Freshness::Policy || self.leads()))
            || freshness == Freshness::Latest;
        let meets_deadline = |partition: &Partition| {
            let wall_ms = self.context(env.context).wall_ms;
            match command.arguments().len() > LOOKED_UP_KEYS_MAX {
                true => partition.has_unapplied_deadline(wall_ms),
                false => partition.read_meets_deadline(command, wall_ms),
            }
        };
        is_strong && self.partition().is_some_and(meets_deadline) && !Bug::ExpiredReadWithoutTick.is_planted()
    }

    /// What to execute in place of a resent command whose keys have moved, if only this partition knows its reply.
    pub fn resolution_of(&self, command: &Command) -> Option<Command> {
        if super::is_resent_write(command) {
            return Some(sequence::look_up(command, Obstacle::Moved));
        }
        let is_kept = !command.spec().is_write() && self.partition()?.has_passed(command);
        is_kept.then(|| command.clone())
    }

    /// Whether a read would miss the write of a transaction that other partitions may already show.
    pub(crate) fn meets_prepared(&self, command: &Command) -> bool {
        let prepared =
            self.partition().map(|partition| partition.prepared_locks()).filter(|locks| !locks.is_empty());
        prepared.is_some_and(|prepared| conflicts(prepared, &locks_of(command)))
            && !Bug::ReadIgnoresLocks.is_planted()
    }
}
