//! A replica's part in the node's memory budget: what it is charged, and when its log is closed or retained.

use bytes::Bytes;
use keypact_log::Tail;
use keypact_protocol::{NodeId, SnapshotChunk, SnapshotRead};

use super::Replica;
use super::adapter::{Step, StorageRequest};
use super::catch_up::CatchUps;
use crate::CATALOG;
use crate::env::{Env, MS};
use crate::memory::{Memory, Pacer, Usage};
use crate::timers::{ReplicaTimer, TimerKey};

/// How often the log is repacked, and how often a replica that is paced or retains its log looks again.
const REVIEW_NS: u64 = 50 * MS;

#[derive(Debug, Default)]
pub(super) struct Account {
    usage: Usage,
    /// Whether the replica takes no new entries at the moment.
    pub(super) is_paced: bool,
    catch_ups: CatchUps,
    /// Peers whose snapshot begins when the checkpoint in progress, which would outdate it, has ended.
    awaiting_checkpoint: Vec<NodeId>,
    /// The work that remains for them, as of the last flush.
    catch_up_work: u64,
    /// Keeps a retained log below `tail_limit_bytes`, where the protocol would stop retaining it.
    pacer: Pacer,
    pacer_limit: u64,
    /// The applied index at the last forced checkpoint. Another one would release nothing.
    forced_index: u64,
    next_repack_ns: u64,
}

impl Replica {
    /// Opens or closes the log for the coming batch. A leader's clients wait; a follower takes no entries, and gets them again.
    #[inline]
    pub(crate) fn follow_budget(&mut self, memory: &Memory) {
        let (account, leads) = (&self.account, self.leads());
        // A follower that falls behind may need a snapshot, so it waits longer, unless it must slow its chain for a peer.
        let may_wait = leads || account.catch_up_work > 0 || memory.is_nearly_full();
        let is_paced = (memory.holds_back(&account.usage, leads) && may_wait)
            || account.pacer.holds_back(account.pacer_limit, self.view.log_bytes as u64, leads);
        if (core::mem::replace(&mut self.account.is_paced, is_paced) || is_paced)
            && let Some(tail) = self.adapter.tail_mut()
        {
            tail.set_closed(is_paced && !leads);
        }
    }

    /// The first chunk is being read for a peer.
    pub(super) fn expect_transfer(&mut self, to: NodeId, now_ns: u64) {
        if !self.account.catch_ups.contains(to) {
            self.account.catch_ups.begin(to, Bytes::new(), self.checkpoint_bytes(), now_ns);
        }
    }

    /// A chunk was read for a peer, or could not be.
    pub(super) fn follow_transfer(&mut self, to: NodeId, chunk: Option<&SnapshotChunk>, now_ns: u64) {
        let Some(chunk) = chunk else { return self.account.catch_ups.forget(to) };
        self.account.catch_ups.on_chunk(to, chunk, self.checkpoint_bytes(), self.view.last, now_ns);
    }

    pub(super) fn send_after_checkpoint(&mut self, to: NodeId) {
        if !self.account.awaiting_checkpoint.contains(&to) {
            self.account.awaiting_checkpoint.push(to);
        }
    }

    /// The checkpoint has ended.
    pub(super) fn begin_awaited_transfers(&mut self, env: &mut Env<'_>) {
        for to in core::mem::take(&mut self.account.awaiting_checkpoint) {
            self.account.catch_ups.forget(to);
            self.on_storage_request(StorageRequest::SnapshotOut(SnapshotRead { to, chunk: 0 }), env);
        }
    }

    /// Decides whether the next flush may begin a checkpoint, and repacks the log.
    pub(super) fn manage_log(&mut self, env: &mut Env<'_>) {
        if self.group == CATALOG {
            return;
        }
        let (account, memory, now_ns) = (&mut self.account, &env.shared.memory, env.now_ns());
        let matched = |peer| self.adapter.matched(peer).filter(|_| env.shared.peers.is_alive(peer));
        account.catch_ups.update(matched, self.view.last, now_ns);
        let work = if memory.is_exceeded() { 0 } else { account.catch_ups.work(now_ns) };
        let done = core::mem::replace(&mut account.catch_up_work, work).saturating_sub(work);
        account.pacer_limit = env.config().tail_limit_bytes as u64 / 4 * 3;
        account.pacer.update(account.pacer_limit, self.view.log_bytes as u64, work, done);
        // A transfer that waits for a checkpoint to begin must not also postpone it.
        let blocks_transfer = !account.awaiting_checkpoint.is_empty()
            && self.marks.is_ahead_of_checkpoint()
            && self.snapshots.checkpoint.is_none();
        let Some(tail) = self.adapter.tail_mut() else { return };
        tail.set_retained(if work > 0 && !blocks_transfer {
            Some(true)
        } else {
            (blocks_transfer || memory.is_tight()).then_some(false)
        });
        if now_ns >= account.next_repack_ns {
            account.next_repack_ns = now_ns + REVIEW_NS;
            tail.repack();
        }
        let discarded = tail.take_discarded();
        if !discarded.is_empty() {
            env.shared.jobs.discard(discarded);
        }
    }

    /// Reports the replica's usage to the budget, at the end of a flush.
    pub(super) fn account_memory(&mut self, env: &mut Env<'_>) {
        if self.group == CATALOG {
            return;
        }
        self.set_usage(self.usage(env.now_ns()), env);
        self.follow_budget(&env.shared.memory);
        if self.account.is_paced || self.account.catch_up_work > 0 {
            let key = TimerKey::Replica(self.group, ReplicaTimer::Background);
            env.shared.timers.set_no_later(key, env.context.now_ns + REVIEW_NS);
        }
    }

    pub(super) fn set_usage(&mut self, usage: Usage, env: &mut Env<'_>) {
        let (old, shared) = (core::mem::replace(&mut self.account.usage, usage), &mut *env.shared);
        shared.memory.account(&old, &usage, &shared.options, shared.used_memory);
    }

    /// The size of the readers' backlog at the last flush.
    pub(super) fn backlog_usage(&self) -> u64 {
        self.account.usage.backlog
    }

    fn usage(&self, now_ns: u64) -> Usage {
        let mut usage = Usage { replicas: 1, ..self.snapshots.usage(self.view.log_bytes) };
        if let Some(tail) = self.adapter.tail() {
            let with_slots =
                |bytes: usize, entries: u64| bytes as u64 + entries * Tail::ENTRY_OVERHEAD_BYTES as u64;
            usage.resident = with_slots(tail.len_bytes(), tail.len() as u64);
            // Recovery also loads the entries that Raft keeps only on disk. It has the whole budget for them, not just the logs' share.
            let on_disk = self.raft().map_or(0, |raft| with_slots(raft.log_bytes(), raft.log_entries()));
            usage.charged = (usage.resident + usage.replaced).max(on_disk / 4 * 3);
        } else if let Some(state) = self.adapter.own_state() {
            let own = state.usage(now_ns);
            usage = Usage { work: usage.work + own.work, replicas: 1, ..own };
        }
        (usage.backlog, usage.feeds) = (self.shipping.bytes(), self.feed_bytes());
        usage.duplicated += usage.backlog;
        usage.work += u64::from(self.marks.is_pending());
        if self.account.catch_up_work > 0 {
            // Room must be left for the checkpoint that follows.
            usage.work += self.account.catch_up_work + self.checkpoint_bytes();
        }
        usage.releasing = if usage.work > 0 || !self.partition.exists() { usage.charged } else { 0 };
        usage
    }

    /// What a checkpoint would release, if one can begin now and is worth its cost.
    pub(crate) fn releasable_log_bytes(&self, memory: &Memory) -> Option<u64> {
        let Account { usage, forced_index, .. } = &self.account;
        (usage.releasing == 0 && memory.is_long(usage) && self.applied_index() != *forced_index)
            .then_some(usage.charged)
    }

    /// Releases the log from memory. A mark does that as well as a checkpoint.
    pub(crate) fn force_checkpoint(&mut self, env: &mut Env<'_>) {
        self.account.forced_index = self.applied_index();
        env.shared.memory.forced_checkpoints += 1;
        self.drive(env, |adapter, fx| adapter.step(Step::Compact, fx));
    }
}
