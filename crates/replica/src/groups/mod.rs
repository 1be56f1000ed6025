//! The registry of local replicas, and their share of the write-ahead log.
//!
//! A batch costs time in proportion to its active groups: only replicas that had input are flushed, and only those with unsynced records
//! hear of a sync.

pub(crate) mod holds;
pub(crate) mod journal;
pub(crate) mod lifecycle;
mod log_budget;
pub(crate) mod manifest;
pub(crate) mod pressure;
mod purge;
mod sync_timer;

use std::collections::VecDeque;

use holds::Holds;
use journal::Journal;
use keypact_catalog::{CATALOG, DEFAULT, Roster};
use keypact_data::Partition;
use keypact_protocol::{GroupId, Incarnation, Lsn, NodeId};
use keypact_shared::env::{Env, Shared};
use keypact_shared::resources::capacity::usage::Usage;
use keypact_shared::timers::TimerKey;
use keypact_shared::wire::Token;
use keypact_support::sorted::SortedSet;
use keypact_support::table::Table;
use keypact_support::units::MS;
use sync_timer::SyncTimer;

use crate::protocols::adapter::SyncNeed;
use crate::replica::Replica;

/// Records that no reply depends on are synced after this long,
const LAZY_SYNC_NS: u64 = 200 * MS;
/// or once their logs have grown by this much.
const LAZY_SYNC_BYTES: usize = 4 << 20;
/// A group with less data than this, and an eighth of it in its log, is cheap to checkpoint.
const SMALL_GROUP_BYTES: usize = 1 << 20;
/// A log of fewer segments is not worth a checkpoint, since it is freed only in whole segments.
const SHORT_LOG_SEGMENTS: u64 = 3;

struct Slot {
    replica: Replica,
    /// Since the last flush. The group is in `active` unless this is 0.
    activations: u64,
    /// Whether any of them was for something other than an [acknowledgement](Groups::activate_for_acknowledgement).
    has_input: bool,
    awaits_sync: bool,
    /// The following are as of the last flush.
    leads: bool,
    is_log_long: bool,
    log_bytes: usize,
    replay_ns: u64,
}

impl Slot {
    #[inline(always)]
    fn activate(&mut self, active: &mut VecDeque<GroupId>, shared: &Shared) -> &mut Replica {
        let replica = &mut self.replica;
        self.activations += 1;
        if self.activations == 1 {
            active.push_back(replica.group());
            replica.account.follow_budget(&mut replica.core, &replica.executor.searches, shared);
        }
        replica.core.clock.refresh(&shared.peers);
        replica
    }
}

#[derive(Default)]
pub struct Groups {
    /// The records of FIFO and causal topics, which belong to no replica.
    pub journal: Journal,
    /// What backups and the consumers of feeds have asked to postpone.
    pub holds: Holds,
    pub sync_timer: SyncTimer,
    /// The sizes and key ages of the partitions that other nodes lead.
    usage: Usage,
    slots: Table<GroupId, Box<Slot>>,
    ids: SortedSet<GroupId>,
    /// Groups that had input since their last flush.
    active: VecDeque<GroupId>,
    awaiting_sync: Vec<GroupId>,
    durable: Lsn,
    dropped_before: Lsn,
    /// The log size at which compaction is next considered.
    next_compaction_bytes: u64,
    /// No group has logged data since the last round of compaction.
    is_compacted: bool,
    unsynced_bytes: usize,
    /// Records up to here may no longer wait for a sync.
    sync_due: Lsn,
    last_lsn: Lsn,
    leading: usize,
    with_long_log: usize,
    /// The time, or the excess of the logs, at which groups are next chosen for checkpoints.
    next_shortening: (u64, u64),
    /// The replay that checkpoints could save at a reasonable cost, in all groups.
    replay_ns: u64,
    /// How often all phases of a replica's flush have run.
    pub flush_count: u64,
}

impl Groups {
    pub fn new(dropped_before: Lsn, durable: Lsn, segment_bytes: u64) -> Groups {
        Groups { dropped_before, durable, next_compaction_bytes: segment_bytes, ..Groups::default() }
    }

    pub fn insert(&mut self, replica: Replica) {
        let group = replica.group();
        let is_new = self.ids.insert(group);
        assert!(is_new, "a node holds one replica of a group");
        let slot = Slot {
            replica,
            activations: 0,
            has_input: false,
            awaits_sync: false,
            leads: false,
            is_log_long: false,
            log_bytes: 0,
            replay_ns: 0,
        };
        self.slots.insert(group, Box::new(slot));
    }

    fn remove(&mut self, group: GroupId) -> Option<Replica> {
        let slot = self.slots.remove(&group)?;
        self.ids.remove(&group);
        self.awaiting_sync.retain(|other| *other != group);
        self.leading -= usize::from(slot.leads);
        self.with_long_log -= usize::from(slot.is_log_long);
        self.replay_ns -= slot.replay_ns;
        self.sync_due = self.sync_due.max(slot.replica.core.last_lsn());
        Some(slot.replica)
    }

    #[inline]
    pub fn get(&self, group: GroupId) -> Option<&Replica> {
        self.slots.get(&group).map(|slot| &slot.replica)
    }

    /// Access that does not involve the protocol, and so needs no flush.
    #[inline]
    pub fn get_mut(&mut self, group: GroupId) -> Option<&mut Replica> {
        self.slots.get_mut(&group).map(|slot| &mut slot.replica)
    }

    /// A replica that is about to get input. It is flushed at the end of the batch.
    #[inline]
    pub fn activate(&mut self, group: GroupId, shared: &Shared) -> Option<&mut Replica> {
        self.activate_if(group, shared, |_| true)
    }

    #[inline]
    pub fn activate_if(
        &mut self,
        group: GroupId,
        shared: &Shared,
        select: impl FnOnce(&Replica) -> bool,
    ) -> Option<&mut Replica> {
        let slot = self.slots.get_mut(&group).filter(|slot| select(&slot.replica))?;
        slot.has_input = true;
        Some(slot.activate(&mut self.active, shared))
    }

    /// A replica that is about to learn that the local disk or a follower has its entries. That often concerns only its protocol.
    #[inline]
    pub fn activate_for_acknowledgement(&mut self, group: GroupId, shared: &Shared) -> Option<&mut Replica> {
        Some(self.slots.get_mut(&group)?.activate(&mut self.active, shared))
    }

    /// Loads the entries of keys that are about to be read into the processor's cache, where this node leads. The misses of all groups overlap.
    #[inline]
    pub fn prefetch<'k>(&self, keys: impl Iterator<Item = (GroupId, &'k [u8])>) {
        let led = |group| self.get(group).filter(|replica| replica.core.leads())?.core.partition();
        Partition::look_ahead_across(keys.filter_map(|(group, key)| Some((led(group)?, key))));
    }

    pub fn len(&self) -> usize {
        self.ids.len()
    }

    pub fn ids(&self) -> impl Iterator<Item = GroupId> {
        self.ids.iter().copied()
    }

    /// The local partitions that no other node leads, by id.
    pub fn partitions_not_led_elsewhere(&self) -> impl Iterator<Item = (GroupId, &Partition)> {
        self.ids()
            .filter_map(|group| self.get(group))
            .filter(|replica| {
                replica.core.leads() || (replica.core.view().leader.is_none() && !replica.core.is_reader())
            })
            .filter_map(|replica| Some((replica.group(), replica.core.partition()?)))
    }

    /// Members of local Raft groups that are not in the roster, with the incarnation of their directory.
    pub fn removed_members(&self, roster: &Roster) -> Vec<(NodeId, Incarnation)> {
        let mut removed = SortedSet::new();
        for (group, raft) in self.iter().filter_map(|replica| Some((replica.group(), replica.core.raft()?))) {
            for member in raft.membership().members().iter().filter(|member| roster.node(member.id).is_none())
            {
                // Only in the founding groups is a member's generation its directory's incarnation.
                if group <= DEFAULT {
                    removed.insert((member.id, member.incarnation));
                }
                let last = roster.gone().iter().find(|(id, _)| *id == member.id.0 && group != CATALOG);
                removed.extend(last.map(|(_, incarnation)| (member.id, Incarnation(*incarnation))));
            }
        }
        removed.into_iter().collect()
    }

    /// All replicas, by group id.
    pub fn iter(&self) -> impl Iterator<Item = &Replica> {
        self.ids.iter().filter_map(|group| self.get(*group))
    }

    /// Gives input to each selected replica. O(groups).
    pub fn for_each(
        &mut self,
        env: &mut Env<'_>,
        select: &dyn Fn(&Replica) -> bool,
        act: &mut dyn FnMut(&mut Replica, &mut Env<'_>),
    ) {
        let selected: Vec<GroupId> =
            self.iter().filter(|replica| select(replica)).map(Replica::group).collect();
        for group in selected {
            act(self.activate(group, env.shared).expect("it was just listed"), env);
        }
    }

    /// Has the selected replicas check what maintenance they need. O(groups).
    pub fn schedule_flush(&mut self, shared: &Shared, select: &dyn Fn(&Replica) -> bool) {
        let selected: Vec<GroupId> =
            self.iter().filter(|replica| select(replica)).map(Replica::group).collect();
        selected.into_iter().for_each(|group| _ = self.activate(group, shared));
    }

    /// For changes that have no effect outside the replica.
    pub fn unordered_mut(&mut self) -> impl Iterator<Item = &mut Replica> {
        self.slots.values_mut().map(|slot| &mut slot.replica)
    }

    pub fn durable(&self) -> Lsn {
        self.durable
    }

    pub fn has_active(&self) -> bool {
        !self.active.is_empty()
    }

    pub fn leads_any(&self) -> bool {
        self.leading > 0
    }

    pub fn has_long_log(&self) -> bool {
        self.with_long_log > 0
    }

    /// Checks the registry and every replica. O(the replicas' state).
    pub fn assert_invariants(&self) {
        assert!(self.ids.len() == self.slots.len(), "the ordered ids are those of the slots");
        for group in &self.ids {
            let slot = self.slots.get(group).expect("each listed group has a slot");
            assert!(slot.replica.group() == *group, "a replica is registered under its group");
            assert!(
                slot.activations == 0 || self.active.contains(group),
                "a replica with input will be flushed"
            );
            slot.replica.assert_invariants();
        }
        let count = |is_set: fn(&Slot) -> bool| self.slots.values().filter(|slot| is_set(slot)).count();
        assert!(self.leading == count(|slot| slot.leads), "the leaders are counted");
        assert!(self.with_long_log == count(|slot| slot.is_log_long), "the long logs are counted");
        let replay_ns: u64 = self.slots.values().map(|slot| slot.replay_ns).sum();
        assert!(self.replay_ns == replay_ns, "the avoidable replay is the sum over the replicas");
        assert!(
            self.awaiting_sync.len() == count(|slot| slot.awaits_sync)
                && self
                    .awaiting_sync
                    .iter()
                    .all(|id| self.slots.get(id).is_some_and(|slot| slot.awaits_sync)),
            "exactly the replicas that await a sync are listed"
        );
    }

    /// Flushes each active replica once, unless it was only read.
    pub fn flush(&mut self, env: &mut Env<'_>) {
        // A replica that needs another flush joins the queue again, and waits for the next call.
        for _ in 0..self.active.len() {
            let Some(group) = self.active.pop_front() else { break };
            self.flush_replica(group, env);
        }
        env.shared.memory.end_flush();
        self.shorten_logs(env);
        self.shorten_replay(env);
    }

    #[inline(always)]
    fn flush_replica(&mut self, group: GroupId, env: &mut Env<'_>) {
        // The replica may have been dropped since its input.
        let Some(slot) = self.slots.get_mut(&group) else { return };
        let has_input = core::mem::take(&mut slot.has_input);
        let activations = core::mem::take(&mut slot.activations);
        let direct_reads = slot.replica.short_path.take_direct_count();
        if activations == direct_reads {
            return;
        }
        let needs_all_phases = has_input || !slot.replica.flush_protocol_alone(env);
        if needs_all_phases {
            self.flush_count += 1;
            let needs_another = slot.replica.flush(env);
            if needs_another {
                slot.activations = 1;
                slot.has_input = true;
                self.active.push_back(group);
            }
        }

        let core = &slot.replica.core;
        let checkpoints = &slot.replica.storage.checkpoints;
        let log_bytes = core.view.log_bytes;
        if core.last_lsn() > self.durable {
            self.last_lsn = self.last_lsn.max(core.last_lsn());
            let has_logged_data = log_bytes > slot.log_bytes || core.adapter.own_state().is_some();
            self.is_compacted &= !has_logged_data;
            self.unsynced_bytes += log_bytes.saturating_sub(slot.log_bytes);
            if !slot.awaits_sync {
                slot.awaits_sync = true;
                self.awaiting_sync.push(group);
            }
            if checkpoints.marks.sync_need(core) == SyncNeed::Lazy {
                env.shared.timers.set_no_later(TimerKey::LazySync, env.context.now_ns + LAZY_SYNC_NS);
            }
        }
        slot.log_bytes = log_bytes;

        let replay_ns = checkpoints.avoidable_replay_ns(core);
        debug_assert!(self.replay_ns >= slot.replay_ns, "the avoidable replay is the sum over the replicas");
        self.replay_ns = self.replay_ns - slot.replay_ns + replay_ns;
        slot.replay_ns = replay_ns;
        let is_log_long = log_bytes > env.config().tail_limit_bytes / 2;
        recount(&mut self.leading, &mut slot.leads, core.leads());
        recount(&mut self.with_long_log, &mut slot.is_log_long, is_log_long);
    }

    pub fn on_durable(&mut self, lsn: Lsn, env: &mut Env<'_>) {
        assert!(lsn >= self.durable, "the durable LSN never decreases");
        let previous = core::mem::replace(&mut self.durable, lsn);
        self.sync_timer.end(self.unsynced_bytes, env.now_ns());
        self.unsynced_bytes = 0;
        // A driver may sync in the middle of a batch, before the flush that would list these.
        let is_unlisted = |slot: &Slot| !slot.awaits_sync && slot.replica.core.last_lsn() > previous;
        let mut groups = core::mem::take(&mut self.awaiting_sync);
        groups.extend(
            self.active.iter().filter(|group| self.slots.get(*group).is_some_and(|slot| is_unlisted(slot))),
        );
        for group in groups.drain(..) {
            self.slots.get_mut(&group).expect("a dropped group awaits nothing").awaits_sync = false;
            let replica = self.activate_for_acknowledgement(group, env.shared).expect("it was just found");
            replica.on_durable(lsn, env);
        }
        self.awaiting_sync = groups;
    }

    /// Whether every group with unsynced records agrees to delay the sync.
    pub fn log_may_wait(&self) -> bool {
        let agrees =
            |replica: &Replica| replica.storage.checkpoints.marks.sync_need(&replica.core) != SyncNeed::Now;
        !self.awaiting_sync.is_empty()
            && self.sync_due <= self.durable
            && self.unsynced_bytes < LAZY_SYNC_BYTES
            && self.awaiting_sync.iter().all(|group| self.get(*group).is_some_and(agrees))
    }

    /// Starts timing a sync, if the batch that ends now has the driver begin one.
    #[inline]
    pub fn time_sync(&mut self, now_ns: u64) {
        if !self.awaiting_sync.is_empty() && !self.sync_timer.is_running() && !self.log_may_wait() {
            self.sync_timer.begin(now_ns);
        }
    }

    /// The fewest further writes that would end a delay of the sync.
    pub fn awaited_writes(&self) -> u64 {
        let rafts = self.awaiting_sync.iter().filter_map(|group| self.get(*group)?.core.raft());
        rafts.map(|raft| raft.awaited_entries()).min().unwrap_or(0)
    }

    pub fn on_journal_append(&mut self, lsn: Lsn, is_data: bool) {
        self.sync_due = self.sync_due.max(lsn);
        self.is_compacted &= !is_data;
    }

    pub fn on_lazy_sync_due(&mut self) {
        self.sync_due = self.sync_due.max(self.last_lsn);
    }

    /// If the local replica has this write on disk, whether it leads. Otherwise the log is synced without the usual delay.
    pub fn check_synced(&mut self, group: GroupId, token: Token) -> Option<bool> {
        let replica = self.get(group)?;
        if replica.core.has_synced(token) {
            return Some(replica.core.leads());
        }
        self.on_lazy_sync_due();
        None
    }

    /// Lets the driver drop the records that no group needs. `pinned` is what stopped replicas need.
    pub fn release_log(&mut self, pinned: impl FnOnce() -> Option<Lsn>, env: &mut Env<'_>) {
        if !env.shared.budgets.take_log_released() {
            return;
        }
        let pinned = pinned().into_iter().chain(self.journal.oldest_needed_lsn());
        let needed = self
            .iter()
            .map(|replica| replica.storage.oldest_needed_lsn(&replica.core))
            .chain(pinned)
            .min()
            .unwrap_or_default();
        if needed > self.dropped_before {
            self.dropped_before = needed;
            env.io.drop_log_before(needed);
        }
    }

    /// Asks all that still need a record up to `lsn` to release it.
    fn compact_through(&mut self, lsn: Lsn, env: &mut Env<'_>) {
        self.for_each(
            env,
            &|replica| replica.storage.oldest_needed_lsn(&replica.core) <= lsn,
            &mut Replica::compact,
        );
        if self.journal.oldest_needed_lsn().is_some_and(|needed| needed <= lsn) {
            self.journal.release_delivered();
        }
    }

    /// Once per segment written, compacts the groups that hold the older half of the log, oldest first. Below the log's limit only small
    /// groups are compacted: they write too little to reach their own threshold, and would pin what the others write.
    pub fn on_log_size(&mut self, bytes: u64, env: &mut Env<'_>) {
        let next_bytes = bytes.saturating_add(env.shared.options.log_segment_bytes);
        if bytes < self.next_compaction_bytes {
            self.next_compaction_bytes = self.next_compaction_bytes.min(next_bytes);
            return;
        }
        // Compaction writes records of its own, which must not trigger the next round.
        if self.is_compacted {
            return;
        }
        self.is_compacted = true;
        self.next_compaction_bytes = next_bytes;
        self.journal.compact(self.durable);
        let small_bytes = SMALL_GROUP_BYTES.min(env.shared.options.log_segment_bytes as usize);
        let middle = Lsn(self.dropped_before.0.midpoint(self.durable.0));
        let is_due = |replica: &&Replica| {
            let is_small = replica.core.snapshot_bytes() < small_bytes as u64
                && replica.core.view().log_bytes < small_bytes / 8;
            let is_cheap = replica.group() == CATALOG || is_small;
            let must_release = bytes >= log_limit_bytes(replica, env);
            is_cheap || (must_release && replica.storage.oldest_needed_lsn(&replica.core) <= middle)
        };
        let mut due: Vec<(Lsn, GroupId)> = self
            .iter()
            .filter(is_due)
            .map(|replica| (replica.storage.oldest_needed_lsn(&replica.core), replica.group()))
            .collect();
        due.sort_unstable();
        for (_, group) in due {
            self.activate(group, env.shared).expect("it was just listed").compact(env);
        }
    }
}

/// The size of the log files at which a replica gives up its older records. With a log shorter than the checkpoints, those would write more
/// than twice as much as the log does.
fn log_limit_bytes(replica: &Replica, env: &Env<'_>) -> u64 {
    let options = &env.shared.options;
    let grown_to = |data_bytes: u64| options.log_limit_bytes.max(data_bytes.min(options.log_ceiling_bytes));
    let checkpoint_bytes = env.shared.checkpoint_bytes();
    if replica.storage.is_sending_links(&replica.core, env) {
        grown_to(env.shared.stored_bytes())
    } else if replica.core.links_checkpoints {
        // A restart of a disk keyspace should cost about what is in memory.
        grown_to(checkpoint_bytes).min(checkpoint_bytes.max(SHORT_LOG_SEGMENTS * options.log_segment_bytes))
    } else {
        grown_to(checkpoint_bytes)
    }
}

/// Keeps `count` equal to the number of flags that are set.
fn recount(count: &mut usize, flag: &mut bool, value: bool) {
    *count = *count + usize::from(value) - usize::from(*flag);
    *flag = value;
}
