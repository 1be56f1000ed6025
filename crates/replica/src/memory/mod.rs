//! A replica's part in the node's memory budget: what it is charged, and when its log is closed or retained.
//!
//! At each flush the replica reports the memory of its log, checkpoint, snapshot and backlog. While the budget is tight, its log takes no
//! new entries. While a peer [catches up](crate::protocols::catch_up) from a snapshot, the log is retained for it, and writes are paced so that the
//! transfer ends before the log is full.

pub(crate) mod eviction;
pub(crate) mod misses;
pub(crate) mod old_values;
pub(crate) mod residency;

use keypact_catalog::{CATALOG, Durability};
use keypact_log::Tail;
use keypact_shared::env::{Env, Shared};
use keypact_shared::resources::memory::{Memory, Pacer, Usage};
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::units::MS;
use old_values::OldValues;

use crate::checkpoints::hints::Hints;
use crate::checkpoints::storage::ReplicaStorage;
use crate::protocols::readers::shipping::Shipping;
use crate::replica::Core;
use crate::searches::Searches;

/// How often the log is repacked, and how often a replica that holds back writes or retains its log looks again.
const REVIEW_NS: u64 = 50 * MS;

/// About what a feed of this size takes besides its blocks: the buffer of its open segment, and 256 bytes for each sealed one.
#[inline]
pub(crate) fn fixed_feed_bytes(feed_bytes: u64) -> u64 {
    feed_bytes.min(96 << 10) + feed_bytes / 256
}

#[derive(Debug, Default)]
pub(crate) struct Account {
    usage: Usage,
    /// Whether the replica takes no new entries at the moment.
    pub(crate) is_paced: bool,
    /// Whether the replica leads, and holds back its writes while the node's disk seems to hang.
    awaits_disk: bool,
    /// The work that remains for the peers that catch up from a snapshot, as of the last flush.
    catch_up_work: u64,
    /// Keeps a retained log below `tail_limit_bytes`, where the protocol would stop retaining it.
    pacer: Pacer,
    pacer_limit: u64,
    /// The applied index at the last forced checkpoint. Another one would release nothing.
    forced_index: u64,
    next_repack_ns: u64,
    old_values: OldValues,
    /// The large values that only the checkpoint still has in memory, when the partition was last here.
    checkpoint_pending_bytes: u64,
    hints: Hints,
}

impl Account {
    /// Opens or closes the log for the coming batch. A leader's clients wait; a follower takes no entries, and gets them again.
    #[inline]
    pub(crate) fn follow_budget(&mut self, core: &mut Core, searches: &Searches, shared: &Shared) {
        let leads = core.leads();
        let memory = &shared.memory;
        // A follower that falls behind may need a snapshot, so it waits longer, unless it must slow its chain for a peer.
        let may_wait = leads || self.catch_up_work > 0 || memory.is_nearly_full();
        let must_wait = (memory.holds_back(&self.usage, leads) && may_wait)
            || memory.awaits_blocks(&self.usage)
            || self.old_values.holds_back_writes()
            || searches.is_behind()
            || core.is_left_behind
            || (shared.spills.is_behind && shared.spills.groups.contains(&core.group))
            || self.pacer.holds_back(self.pacer_limit, core.view.log_bytes as u64, leads);
        let is_paced = must_wait && !needs_entry_to_notice_hang(core, shared);
        let was_paced = core::mem::replace(&mut self.is_paced, is_paced);
        if (was_paced || is_paced)
            && let Some(tail) = core.adapter.tail_mut()
        {
            tail.set_closed(is_paced && !leads);
        }
    }

    /// Whether writes may be waiting for a peer's progress, or for the memory of the entries that it acknowledges.
    #[inline]
    pub(crate) fn follows_acknowledgements(&self, memory: &Memory) -> bool {
        self.is_paced || self.catch_up_work > 0 || memory.is_tight()
    }

    /// Decides whether the next flush may begin a checkpoint, and repacks the log.
    pub(crate) fn manage_log(&mut self, core: &mut Core, storage: &mut ReplicaStorage, env: &mut Env<'_>) {
        if core.group == CATALOG {
            return;
        }
        let memory = &env.shared.memory;
        let now_ns = env.now_ns();
        storage.outgoing.follow_peers(core, env);
        let work = if memory.is_exceeded() { 0 } else { storage.outgoing.remaining_work(now_ns) };
        let done = self.catch_up_work.saturating_sub(work);
        self.catch_up_work = work;
        self.pacer_limit = env.config().tail_limit_bytes as u64 / 4 * 3;
        self.pacer.update(self.pacer_limit, core.view.log_bytes as u64, work, done);

        let Some(tail) = core.adapter.tail_mut() else { return };
        let is_retained = if storage.blocks_transfer() {
            // A transfer that waits for a checkpoint to begin must not also postpone it.
            Some(false)
        } else if work > 0 {
            Some(true)
        } else if memory.is_tight() {
            Some(false)
        } else {
            None
        };
        tail.set_retained(is_retained);
        if now_ns >= self.next_repack_ns {
            self.next_repack_ns = now_ns + REVIEW_NS;
            tail.repack();
        }
        let discarded = tail.take_discarded();
        if !discarded.is_empty() {
            env.shared.jobs.discard(discarded);
        }
    }

    /// Reports the replica's usage to the budget.
    pub(crate) fn report(
        &mut self,
        core: &mut Core,
        storage: &ReplicaStorage,
        shipping: &Shipping,
        searches: &Searches,
        env: &mut Env<'_>,
    ) {
        if core.group == CATALOG {
            return;
        }
        self.old_values.update(core, env);
        if !storage.checkpoints.is_writing() {
            self.checkpoint_pending_bytes = 0;
        } else if let Some(partition) = core.partition() {
            self.checkpoint_pending_bytes = partition.storage().snapshot_pending_bytes();
        }
        let usage = self.measure(core, storage, shipping, env.now_ns());
        self.set_usage(usage, env);
        self.hints.follow_log(self.usage.charged, core, env);
        if self.usage.feeds > 0
            && let Some((partition, area)) = core.partition_mut().zip(env.shared.options.spill_area.as_ref())
        {
            partition.feed_mut().allow_spills(area);
        }
        self.follow_budget(core, searches, env.shared);
        let is_held_back =
            self.is_paced || storage.checkpoints.holds_back_log(&core.view, env.config().tail_limit_bytes);
        let awaits_disk = is_held_back && core.leads() && seems_to_hang(env.shared);
        if core::mem::replace(&mut self.awaits_disk, awaits_disk) != awaits_disk {
            core.adapter.set_awaits_disk(awaits_disk);
        }
        if is_held_back || self.catch_up_work > 0 {
            let key = TimerKey::Replica(core.group, ReplicaTimer::Background);
            env.shared.timers.set_no_later(key, env.context.now_ns + REVIEW_NS);
        }
    }

    pub(crate) fn set_usage(&mut self, usage: Usage, env: &mut Env<'_>) {
        let old = core::mem::replace(&mut self.usage, usage);
        let shared = &mut *env.shared;
        shared.memory.account(&old, &usage, &shared.options, shared.used_memory);
    }

    /// The size of the readers' backlog at the last flush.
    pub(crate) fn backlog_bytes(&self) -> u64 {
        self.usage.backlog
    }

    fn measure(&self, core: &Core, storage: &ReplicaStorage, shipping: &Shipping, now_ns: u64) -> Usage {
        let mut usage = Usage { replicas: 1, ..storage.usage(core) };
        usage.replaced += self.checkpoint_pending_bytes;
        if let Some(tail) = core.adapter.tail() {
            let with_slots =
                |bytes: usize, entries: u64| bytes as u64 + entries * Tail::ENTRY_OVERHEAD_BYTES as u64;
            usage.resident = with_slots(tail.len_bytes(), tail.len() as u64);
            // Recovery also loads the entries that Raft keeps only on disk. It has the whole budget for them, not just the logs' share.
            let on_disk = core.raft().map_or(0, |raft| with_slots(raft.log_bytes(), raft.log_entries()));
            // In a disk keyspace, the values of those entries then take as much again until they are spilled.
            let is_on_disk = core.descriptor.as_ref().is_some_and(|it| it.policy.is_on_disk());
            let recovered = if is_on_disk { 2 * on_disk.max(usage.resident) } else { on_disk };
            usage.charged = (usage.resident + usage.replaced).max(recovered / 4 * 3);
        } else if let Some(state) = core.adapter.own_state() {
            let own = state.usage(now_ns);
            usage = Usage { work: usage.work + own.work, replicas: 1, ..own };
        }
        usage.backlog = shipping.bytes();
        usage.feeds = fixed_feed_bytes(core.feed_bytes());
        if let Some(storage) = core.partition().map(|partition| partition.storage()) {
            usage.tokens = storage.token_bytes();
            usage.kept_replies = storage.kept_reply_bytes();
            usage.staged = storage.staged_bytes().saturating_sub(usage.resident);
        } else {
            usage.tokens = self.usage.tokens;
            usage.kept_replies = self.usage.kept_replies;
            usage.staged = self.usage.staged;
        }
        usage.old_values = self.old_values.bytes();
        usage.duplicated += usage.backlog;
        usage.work += u64::from(storage.checkpoints.marks.is_pending());
        if self.catch_up_work > 0 {
            // Capacity must be left for the checkpoint that follows.
            usage.work += self.catch_up_work + core.checkpoint_bytes();
        }
        usage.releasing = if usage.work > 0 || !core.partition.exists() { usage.charged } else { 0 };
        usage
    }

    /// What a checkpoint would release, if one can begin now and is worth its cost.
    pub(crate) fn releasable_log_bytes(&self, core: &Core, memory: &Memory) -> Option<u64> {
        let Account { usage, forced_index, .. } = self;
        (usage.releasing == 0 && memory.is_long(usage) && core.applied_index() != *forced_index)
            .then_some(usage.charged)
    }

    pub(crate) fn note_forced_checkpoint(&mut self, core: &Core, memory: &mut Memory) {
        self.forced_index = core.applied_index();
        memory.forced_checkpoints += 1;
    }
}

#[cold]
fn seems_to_hang(shared: &Shared) -> bool {
    shared.peers.delays.hangs_alone(shared.options.config.disk_hang_ms / 2)
}

/// Whether the replica must take one more batch although its log is full, because its group depends on a disk that seems to hang.
///
/// Such a disk ends no checkpoint and releases no memory, and a protocol gives up its role only when a write of its own is overdue.
#[cold]
pub(crate) fn needs_entry_to_notice_hang(core: &Core, shared: &Shared) -> bool {
    seems_to_hang(shared)
        && (core.leads() || core.adapter.chain_position().is_some())
        && !core.is_left_behind
        && core.descriptor.as_ref().is_some_and(|group| group.policy.durability != Durability::None)
        && core.adapter.tail().is_some_and(|tail| tail.durable_index() == tail.last().index)
}
