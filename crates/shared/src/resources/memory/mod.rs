//! The node's memory budget: what the replicas use of it, and when their logs must be shortened or paced.
//!
//! Only a checkpoint shortens a log, so the logs' share is enforced in two steps. From a third of it on, groups are checkpointed
//! (`groups/log_budget.rs`). While checkpoints or snapshot transfers are in progress, the [`Pacer`] limits further growth.

pub mod blocks;
mod budget;
mod pacer;

use blocks::Blocks;
pub use budget::Budget;
use keypact_data::internal::account::Account;
use keypact_data::internal::spill::BlockUse;
pub use pacer::Pacer;

use crate::api::options::NodeOptions;

/// The most that one gossip replica keeps of its recent deltas.
const RECENT_BYTES_MAX: u64 = 4 << 20;
/// The most entries that a member keeps for readers that are not connected to it.
const BACKLOG_RESERVE_BYTES: u64 = 16 << 20;
/// Only the limit of its partition applies to a kept reply of this size.
const SMALL_REPLY_BYTES: u64 = 256 << 10;
/// Bounds on the limit of one gossip replica's queue.
const GOSSIP_QUEUE_BYTES: (u64, u64) = (128 << 10, 64 << 20);

/// What one replica, or all together, use of the budget. Sizes are in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// Log entries and gossip deltas in memory.
    pub resident: u64,
    /// What counts against the logs' share and can be released by a checkpoint.
    pub charged: u64,
    /// The part of `charged` that work in progress will release.
    pub releasing: u64,
    /// An estimate of the bytes that this work has yet to write or send.
    pub work: u64,
    /// Old values that are kept for a checkpoint or a gossip repair.
    pub replaced: u64,
    /// Data that exists twice while a snapshot is loaded.
    pub duplicated: u64,
    /// The part of it that belongs to gossip repairs.
    pub repairing: u64,
    /// The part of it that is entries kept for readers.
    pub backlog: u64,
    /// Data that a snapshot too large for that will replace, and the part of it that was already dropped.
    pub outdated: u64,
    pub dropped: u64,
    /// What change feeds take besides their blocks.
    pub feeds: u64,
    /// Old values that are kept for backups and scans.
    pub old_values: u64,
    /// `ONCE` tokens and their replies.
    pub tokens: u64,
    /// Replies that are kept in case their commands are resent.
    pub kept_replies: u64,
    /// The staged parts of large writes that have left the log.
    pub staged: u64,
    pub replicas: u64,
    pub gossip_replicas: u64,
}

impl Usage {
    fn replace(&mut self, old: &Usage, new: &Usage) {
        self.resident = self.resident - old.resident + new.resident;
        self.charged = self.charged - old.charged + new.charged;
        self.releasing = self.releasing - old.releasing + new.releasing;
        self.work = self.work - old.work + new.work;
        self.replaced = self.replaced - old.replaced + new.replaced;
        self.duplicated = self.duplicated - old.duplicated + new.duplicated;
        self.repairing = self.repairing - old.repairing + new.repairing;
        self.backlog = self.backlog - old.backlog + new.backlog;
        self.outdated = self.outdated - old.outdated + new.outdated;
        self.dropped = self.dropped - old.dropped + new.dropped;
        self.feeds = self.feeds - old.feeds + new.feeds;
        self.old_values = self.old_values - old.old_values + new.old_values;
        self.tokens = self.tokens - old.tokens + new.tokens;
        self.kept_replies = self.kept_replies - old.kept_replies + new.kept_replies;
        self.staged = self.staged - old.staged + new.staged;
        self.replicas = self.replicas - old.replicas + new.replicas;
        self.gossip_replicas = self.gossip_replicas - old.gossip_replicas + new.gossip_replicas;
    }
}

/// The budget and the replicas' use of it, for the driver.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct MemoryReport {
    /// The budget at the current size of the data.
    pub budget: Budget,
    /// Log entries and gossip deltas in memory.
    pub log_bytes: u64,
    /// Old values kept for checkpoints and repairs, and data that exists twice while a snapshot is loaded.
    pub snapshot_bytes: u64,
    /// The changes of feeds in memory, and the indexes of those on disk.
    pub feed_bytes: u64,
    /// Old values kept for backups and scans, and what those have copied ahead of their readers.
    pub backup_bytes: u64,
    /// `ONCE` tokens and their replies.
    pub token_bytes: u64,
    /// Whether writes are waiting for checkpoints, snapshot transfers or the disk of feeds.
    pub is_pacing: bool,
    /// Checkpoints requested to keep the budget.
    pub forced_checkpoints: u64,
    /// Snapshots that were loaded from disk after the old data was dropped.
    pub reloads: u64,
}

/// The memory that features hold outside the replicas. Each feature keeps its own figures up to date.
#[derive(Debug, Default)]
pub struct FeatureUsage {
    /// The index of the feed files, and the reads of them in flight.
    pub retention_bytes: u64,
    /// Whether so much waits for those files that writes must wait.
    pub is_retention_behind: bool,
    /// The old values that backups of gossip partitions keep.
    pub gossip_export_bytes: u64,
}

#[derive(Debug)]
pub struct Memory {
    budget: Budget,
    /// The size of the data, and what was borrowed from the logs, when the budget was last reviewed.
    budgeted: Option<(u64, u64)>,
    usage: Usage,
    pacer: Pacer,
    pub blocks: Blocks,
    pub features: FeatureUsage,
    /// What the connections hold, as the driver has last reported.
    pub client_bytes: u64,
    /// The data of the gossip replicas whose repairs began since the last flush, and are not in `usage` yet.
    admitted_bytes: u64,
    pub forced_checkpoints: u64,
    pub reloads: u64,
}

impl Memory {
    pub(crate) fn new(options: &NodeOptions) -> Memory {
        Memory {
            budget: Budget::new(options, 0, 0),
            budgeted: None,
            usage: Usage::default(),
            pacer: Pacer::default(),
            blocks: Blocks::default(),
            features: FeatureUsage::default(),
            client_bytes: 0,
            admitted_bytes: 0,
            forced_checkpoints: 0,
            reloads: 0,
        }
    }

    #[inline]
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Follows a change of the limits.
    pub fn resize(&mut self, options: &NodeOptions, data_bytes: u64) {
        self.pacer = Pacer::default();
        self.budgeted = None;
        self.account(&Usage::default(), &Usage::default(), options, data_bytes);
    }

    /// Replaces one replica's usage.
    pub fn account(&mut self, old: &Usage, new: &Usage, options: &NodeOptions, data_bytes: u64) {
        self.usage.replace(old, new);
        let borrowed_bytes = self.blocks.resident_bytes()
            + self.fixed_feed_bytes()
            + self.old_value_bytes()
            + self.usage.tokens;
        let sizes = (data_bytes + self.usage.dropped, borrowed_bytes >> 20 << 20);
        // The sizes are compared coarsely, so that not every write changes the budget.
        let coarse = |(data_bytes, borrowed_bytes): (u64, u64)| (data_bytes.div_ceil(4096), borrowed_bytes);
        if self.budgeted.replace(sizes).map(coarse) != Some(coarse(sizes)) {
            self.budget = Budget::new(options, sizes.0, sizes.1);
        }
        let done = old.work.saturating_sub(new.work);
        self.pacer.update(self.log_limit(), self.usage.charged, self.usage.work, done);
    }

    /// Gives the requests what everything else leaves of the budget. The node holds `data_bytes`, which may exceed their limit.
    ///
    /// Entries and spills arrive while requests run, so those leave a margin for them. Returns how much a lone request may take of that.
    #[inline]
    pub fn limit_account(
        &self,
        account: &Account,
        options: &NodeOptions,
        data_bytes: u64,
        cursor_bytes: u64,
    ) -> usize {
        let size = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        if let Some(bytes) = options.request_memory_bytes {
            account.set_limits(size(bytes), size(bytes));
            return 0;
        }
        let Usage { resident, replaced, duplicated, tokens, .. } = self.usage;
        let replicas_bytes =
            resident + replaced + duplicated + tokens + self.old_value_bytes() + self.write_bytes();
        let feed_bytes = self.blocks.resident_bytes() + self.fixed_feed_bytes();
        let excess_data_bytes = data_bytes.saturating_sub(self.budget.data);
        let other_bytes = replicas_bytes + feed_bytes + self.client_bytes + cursor_bytes + excess_data_bytes;
        let request_bytes = self.budget.request_bytes(tokens + cursor_bytes);
        // Requests of moderate size go on while the logs are at their limit.
        let capacity = |taken_bytes| {
            self.budget.total.saturating_sub(taken_bytes).clamp(request_bytes / 4, request_bytes)
        };
        let capacity_bytes = capacity(other_bytes + self.budget.total / 8);
        account.set_limits(size(request_bytes), size(capacity_bytes));
        size(capacity(other_bytes) - capacity_bytes)
    }

    /// What replicas hold for writes besides their entries: staged parts before they are applied, and replies afterwards.
    #[inline]
    pub fn write_bytes(&self) -> u64 {
        self.usage.staged + self.usage.kept_replies
    }

    /// The longest reply to a write that the replicas should keep. All of them share an eighth of the budget. Several partitions can
    /// decide at once, so each may take only a quarter of what is left.
    #[inline]
    pub fn kept_reply_bytes_max(&self) -> usize {
        let left_bytes = (self.budget.total / 8).saturating_sub(self.usage.kept_replies);
        usize::try_from((left_bytes / 4).max(SMALL_REPLY_BYTES)).unwrap_or(usize::MAX)
    }

    #[inline]
    pub fn replica_count(&self) -> u64 {
        self.usage.replicas
    }

    /// The size from which a partition's table takes no new `ONCE` token. Once all tables have used their share, only small ones grow.
    pub fn token_table_bytes(&self, options: &NodeOptions) -> u64 {
        // The tables that a node without replicas fills are in the memory of others.
        if has_sized_tokens(options) || self.usage.replicas == 0 {
            return options.once_max_bytes;
        }
        let share = self.budget.token_bytes();
        let bytes = if self.usage.tokens < share { share } else { share / 32 / self.usage.replicas };
        bytes.min(options.once_max_bytes)
    }

    /// The part of the tokens that counts against `maxmemory`.
    #[inline]
    pub(crate) fn counted_token_bytes(&self, options: &NodeOptions) -> u64 {
        if options.maxmemory_bytes == 0 || has_sized_tokens(options) {
            return 0;
        }
        Budget::tokens_in_data_bytes(options, self.usage.tokens)
    }

    /// The part of the feeds' memory that cannot move to disk.
    fn fixed_feed_bytes(&self) -> u64 {
        self.usage.feeds + self.features.retention_bytes
    }

    /// The size of the blocks that may stay in memory.
    pub fn allowed_block_bytes(&self, options: &NodeOptions) -> u64 {
        let left_bytes = self.budget.feeds.saturating_sub(self.fixed_feed_bytes());
        options.resident_buffer_bytes.unwrap_or(left_bytes.max(self.budget.feeds / 4))
    }

    /// Whether a replica with this usage must take no new entries, because what it makes of them waits for the disk.
    #[inline]
    pub fn awaits_blocks(&self, replica: &Usage) -> bool {
        (self.blocks.is_behind() || self.features.is_retention_behind)
            && replica.feeds + replica.old_values > 0
    }

    fn old_value_bytes(&self) -> u64 {
        self.usage.old_values + self.features.gossip_export_bytes
    }

    /// Whether backups and scans keep too many old values, of which `own_bytes` are a notable part.
    pub(crate) fn has_excess_old_values(&self, own_bytes: u64, options: &NodeOptions) -> bool {
        let allowed_bytes = options.resident_buffer_bytes.unwrap_or(self.budget.total / 8);
        self.old_value_bytes().max(own_bytes) > allowed_bytes
            && own_bytes > allowed_bytes / 4 / self.usage.replicas.max(1)
    }

    /// If old values have outrun the copying: how much must be copied for each further byte, so that they grow by at most an eighth of
    /// the budget until all `stored_bytes` are copied.
    pub fn copying_per_written_byte(&self, stored_bytes: u64) -> Option<u64> {
        (self.old_value_bytes() > self.budget.total / 16 * 3)
            .then(|| 1 + stored_bytes / (self.budget.total / 8).max(1))
    }

    /// The logs' share, less what is set aside for gossip deltas.
    fn log_limit(&self) -> u64 {
        match self.usage.gossip_replicas {
            0 => self.budget.logs,
            replicas => self.budget.logs - replicas * self.recent_bytes(),
        }
    }

    /// How much of its recent deltas each gossip replica may keep.
    pub fn recent_bytes(&self) -> u64 {
        (self.budget.logs / 8 / self.usage.gossip_replicas.max(1)).min(RECENT_BYTES_MAX)
    }

    /// The size at which a gossip replica's queue takes no more input. An empty queue takes an input of any size.
    pub fn gossip_queue_bytes(&self) -> u64 {
        (self.budget.total / 8 / self.usage.gossip_replicas.max(1))
            .clamp(GOSSIP_QUEUE_BYTES.0, GOSSIP_QUEUE_BYTES.1)
    }

    /// How much log should be released by checkpoints that have not begun.
    pub fn excess_log_bytes(&self) -> u64 {
        let limit = self.log_limit();
        let idle = self.usage.charged - self.usage.releasing;
        // While most of the log is retained for a peer, a checkpoint must still be worth its cost.
        let allowed = (limit / 3).saturating_sub(self.usage.releasing).max(limit / 8);
        idle.saturating_sub(allowed)
    }

    /// Whether the logs are so long that the work which shortens them must not be throttled or wait for a stalled peer.
    pub fn is_tight(&self) -> bool {
        self.usage.charged > self.log_limit() / 3
    }

    pub fn is_nearly_full(&self) -> bool {
        self.usage.charged > self.log_limit() / 4 * 3
    }

    /// Whether pacing has failed to hold the limit, so that no log may be retained for a peer.
    pub fn is_exceeded(&self) -> bool {
        self.usage.charged > self.log_limit() / 8 * 9
    }

    /// Whether checkpoints and received snapshots should be written at the disk's full speed.
    pub fn needs_fast_disk(&self) -> bool {
        self.is_tight() || self.usage.outdated > 0
    }

    /// Whether a replica with this usage must take no new entries.
    #[inline]
    pub fn holds_back(&self, replica: &Usage, is_leader: bool) -> bool {
        self.usage.work > 0
            && self.pacer.holds_back(self.log_limit(), self.usage.charged, is_leader)
            && self.is_long(replica)
    }

    /// Short logs are neither paced nor checkpointed early. Together they take a sixteenth of the share at most.
    pub fn is_long(&self, replica: &Usage) -> bool {
        replica.charged > self.log_limit() / 16 / self.usage.replicas.max(1)
    }

    /// Whether this much more data may exist twice.
    pub fn may_duplicate(&self, bytes: u64) -> bool {
        self.usage.duplicated + self.admitted_bytes + bytes <= self.budget.snapshots
    }

    /// How large a backlog that has `own` bytes may be. It gets what its readers still need from the free part of the snapshots' share, and
    /// a small reserve for readers that reconnect.
    pub fn backlog_limit(&self, own: u64, needed: u64) -> u64 {
        let share = self.budget.snapshots.min(self.budget.logs);
        let reserve = (share / 4 / self.usage.replicas.max(1)).min(BACKLOG_RESERVE_BYTES);
        needed.min(share.saturating_sub(self.usage.duplicated - own)).max(reserve)
    }

    /// Whether a gossip replica of this size may begin to receive a repair. One that is larger than the share has it alone.
    pub fn admit_repair(&mut self, bytes: u64) -> bool {
        let is_admitted = self.may_duplicate(bytes) || self.usage.repairing + self.admitted_bytes == 0;
        self.admitted_bytes += if is_admitted { bytes } else { 0 };
        is_admitted
    }

    /// How much a gossip repair may hold twice: the snapshots' share, and what the data leaves of its limit.
    pub fn repair_bytes(&self) -> u64 {
        self.budget.snapshots
            + self.budget.data.saturating_sub(self.budgeted.map_or(0, |(data_bytes, _)| data_bytes))
    }

    /// Every replica that had input has reported its usage.
    pub fn end_flush(&mut self) {
        self.admitted_bytes = 0;
    }

    pub fn report(&self, options: &NodeOptions) -> MemoryReport {
        let block_bytes =
            |purpose| options.spill_area.as_ref().map_or(0, |area| area.block_bytes_for(purpose));
        MemoryReport {
            budget: self.budget,
            log_bytes: self.usage.resident,
            snapshot_bytes: self.usage.replaced + self.usage.duplicated,
            feed_bytes: block_bytes(BlockUse::Feed) + self.fixed_feed_bytes(),
            backup_bytes: block_bytes(BlockUse::Copy) + self.old_value_bytes(),
            token_bytes: self.usage.tokens,
            is_pacing: self.blocks.is_behind()
                || self.features.is_retention_behind
                || self.pacer.holds_back(self.log_limit(), self.usage.charged, true),
            forced_checkpoints: self.forced_checkpoints,
            reloads: self.reloads,
        }
    }
}

/// An operator who has sized the tables of tokens has provided their memory.
#[inline]
fn has_sized_tokens(options: &NodeOptions) -> bool {
    options.once_max_bytes != NodeOptions::DEFAULT_ONCE_MAX_BYTES
}

/// The work that remains of a job whose size is only known to be about `size`. It halves when that much is `done`, and never ends, so
/// the job earns room for as long as it makes progress.
pub fn remaining_work(size: u64, done: u64) -> u64 {
    (4 * u128::from(size) * u128::from(size) / u128::from((size + done).max(1))) as u64
}
