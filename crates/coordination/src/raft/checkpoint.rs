//! Log compaction: when to checkpoint, and which entries stay in memory.
//!
//! ```text
//!   in the checkpoint       evicted           in memory (the tail)
//!  ├──────────────────┼───────────────────┼────────────────────────────┤
//!  1            checkpoint.index       tail base      delivered       last
//!                     ├────────────── on disk, for recovery ───────────┤
//! ```
//! No peer will request an entry that every member has on disk, so it is evicted from memory at once. New
//! entries then reuse that memory while it is still in the CPU cache. With 1 KiB entries, this costs a sixth
//! less CPU time per entry than keeping them until the next checkpoint. A node that joins or has lost its
//! disk needs the evicted entries too, so the leader first writes a checkpoint for it.

use bytes::Bytes;
use keypact_log::{CheckpointMeta, Outgoing, Position, TailFull};
use keypact_protocol::{Lsn, Plant, Sink, planted};

use super::replication::Progress;
use super::{Raft, Record, RoleState};

/// The minimum number of commit records written between two size-triggered checkpoints.
const COMMIT_RECORDS_MIN: usize = 16;
/// The fixed cost of applying an entry, expressed as an equivalent number of bytes copied.
const ENTRY_WORK_BYTES: usize = 256;

/// The state of the newest checkpoint and of the log that follows it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Checkpoint {
    /// The index of the last entry in the checkpoint.
    pub(super) index: u64,
    /// The LSN of the checkpoint's last entry; `ZERO` if the checkpoint was loaded at startup or installed
    /// from a snapshot.
    lsn: Lsn,
    /// The total size of the entries after the checkpoint that have been evicted from memory.
    evicted_bytes: usize,
    /// The index up to which the next batch evicts, and the current batch's time, which identifies repeated
    /// flushes. The delay keeps a batch's deliveries in memory until it ends, so that observers can inspect
    /// them.
    next_eviction: (u64, u64),
    /// The checkpoint being written, if any.
    next: Option<Next>,
    /// A checkpoint is needed regardless of the log's size, because of `Input::Compact` or for a peer.
    pub(super) wanted: bool,
    /// The size of the host's state; see [`Raft::weigh_state`].
    state_bytes: u64,
    /// The work delivered since the last commit record, in bytes; see [`Raft::record_commit`].
    unrecorded_bytes: usize,
}

/// A checkpoint that is being written.
#[derive(Clone, Copy, Debug)]
struct Next {
    index: u64,
    lsn: Lsn,
    /// The part of `evicted_bytes` that this checkpoint covers.
    covered_bytes: usize,
    /// See [`Raft::send_before_compaction`].
    sends_delayed: bool,
}

impl Checkpoint {
    /// The state for a durable checkpoint that ends at `index`, which is also the tail's base.
    pub(super) fn of(index: u64) -> Checkpoint {
        Checkpoint {
            index,
            lsn: Lsn::ZERO,
            evicted_bytes: 0,
            next_eviction: (0, 0),
            next: None,
            wanted: false,
            state_bytes: 0,
            unrecorded_bytes: 0,
        }
    }

    /// Whether a checkpoint is being written.
    pub(super) fn is_pending(&self) -> bool {
        self.next.is_some()
    }
}

impl Raft {
    /// The size of the log since the last checkpoint in bytes, including entries that are only on disk. O(1).
    #[must_use]
    pub fn log_bytes(&self) -> usize {
        self.tail.len_bytes() + self.checkpoint.evicted_bytes
    }

    /// Reports the size of the host's state in bytes, which scales the checkpoint threshold
    /// ([`Raft::checkpoint_due_bytes`]).
    ///
    /// A checkpoint writes the whole state, so none is due until the log is equally large or reaches a
    /// quarter of `tail_limit_bytes`. Checkpoints then write about as many bytes as the log does, and
    /// recovery reads no more log than state. With the default of 0, only `checkpoint_after_bytes` applies.
    pub fn weigh_state(&mut self, bytes: u64) {
        self.checkpoint.state_bytes = bytes;
    }

    /// The log size in bytes above which a checkpoint is due. It is at least `checkpoint_after_bytes`, grows
    /// with [`Raft::weigh_state`], and is at most half of `tail_limit_bytes`.
    #[must_use]
    #[inline]
    pub fn checkpoint_due_bytes(&self) -> usize {
        let state_bytes = usize::try_from(self.checkpoint.state_bytes).unwrap_or(usize::MAX);
        self.config.checkpoint_after_bytes.max(state_bytes.min(self.config.tail_limit_bytes / 4))
    }

    /// Checks that an entry of `bytes` bytes fits in the log. Evicted entries count, because recovery loads
    /// them too.
    #[inline]
    pub(super) fn has_room(&self, bytes: usize) -> Result<(), TailFull> {
        self.tail.has_room(bytes.saturating_add(self.checkpoint.evicted_bytes))
    }

    /// Accounts for a delivered entry of `bytes` bytes towards the next commit record.
    pub(super) fn count_delivered(&mut self, bytes: usize) {
        self.checkpoint.unrecorded_bytes += bytes + ENTRY_WORK_BYTES;
    }

    /// Periodically persists the commit index, so that a restarted member applies its log up to there before
    /// it rejoins. Otherwise it would apply the whole log at the first commit it learns of, and if it were
    /// the leader by then, that pause would depose it.
    pub(super) fn record_commit(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        if self.checkpoint.unrecorded_bytes >= self.config.checkpoint_after_bytes / COMMIT_RECORDS_MIN {
            self.checkpoint.unrecorded_bytes = 0;
            self.append(Record::Commit { index: self.delivered }, now_ns, out);
        }
    }

    /// Evicts delivered entries that all members, including this one, have on disk. The last delivered entry
    /// stays, because the next checkpoint needs its header.
    pub(super) fn flush_tail(&mut self, now_ns: u64) {
        let shared = self.shared_index.min(self.tail.durable_index()).min(self.delivered.saturating_sub(1));
        let (index, since_ns) = self.checkpoint.next_eviction;
        if since_ns == now_ns {
            return;
        }
        self.checkpoint.next_eviction = (shared, now_ns);
        if index <= self.tail.base().index {
            return;
        }
        assert!(index < self.delivered, "only delivered entries are evicted");
        assert!(index <= self.tail.durable_index(), "only durable entries are evicted");
        let before_bytes = self.tail.len_bytes();
        if let Some(next) = &mut self.checkpoint.next {
            self.tail.compact(index.min(next.index));
            next.covered_bytes += before_bytes - self.tail.len_bytes();
        }
        self.tail.compact(index);
        self.checkpoint.evicted_bytes += before_bytes - self.tail.len_bytes();
        self.forget_memberships_before(index);
    }

    /// Requests a checkpoint if the log has passed its threshold or one is `wanted`.
    pub(super) fn flush_checkpoint(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        let grown = self.log_bytes() > self.checkpoint_due_bytes();
        if !grown && !self.checkpoint.wanted {
            return;
        }
        if self.checkpoint.is_pending() || self.incoming.is_some() {
            return;
        }
        if self.delivered == self.checkpoint.index {
            if self.checkpoint.wanted {
                self.checkpoint.wanted = false;
                self.shorten_log(now_ns, out);
            }
            return;
        }
        // A new checkpoint would restart a snapshot transfer in progress, so postpone it while the log has
        // capacity.
        let room = self.log_bytes() < self.config.tail_limit_bytes / 4 * 3;
        if room && self.tail.is_retained_or(self.sends_snapshot(now_ns)) {
            return;
        }
        let slot = self.tail.slot(self.delivered).expect("the last delivered entry is in memory");
        let covered_bytes = self.checkpoint.evicted_bytes;
        self.checkpoint.next =
            Some(Next { index: self.delivered, lsn: slot.lsn, covered_bytes, sends_delayed: false });
        self.checkpoint.wanted = false;
        self.counters.checkpoints += 1;
        out.checkpoint(self.delivered_meta());
    }

    /// The metadata of a checkpoint that ends with the last delivered entry.
    #[doc(hidden)]
    #[must_use]
    pub fn delivered_meta(&self) -> Bytes {
        let meta = match self.tail.slot(self.delivered).map(|slot| slot.entry.header()) {
            Some(header) => {
                let term = if planted(Plant::SnapshotWithoutLastTerm) { 0 } else { header.term };
                CheckpointMeta { position: Position { index: header.index, term }, stamp_ms: header.stamp_ms }
            }
            None => CheckpointMeta { position: self.tail.base(), stamp_ms: self.tail.base_stamp_ms() },
        };
        assert!(meta.position.index == self.delivered, "a checkpoint ends at the delivered index");
        let members = self.membership_at(self.delivered);
        // A node that joined later knows no configuration until it reaches the first one in the log. Metadata
        // without a configuration stands for the initial membership.
        if members.voters() == 0 { meta.encode() } else { meta.encode_with(&members.encode()) }
    }

    /// Whether a snapshot is being sent to a responsive peer. An unresponsive one may never return, and must
    /// not block compaction.
    fn sends_snapshot(&self, now_ns: u64) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let window_ns = self.election_timeout_ns() * 2;
        let receives = |peer: &Progress| peer.outgoing.as_ref().is_some_and(Outgoing::has_begun);
        leader.peers.iter().any(|peer| receives(peer) && peer.heard_ns() + window_ns > now_ns)
    }

    /// Has a leader send the entries that it delays for batching before the pending checkpoint drops them.
    /// Otherwise a checkpoint that is faster than that delay costs the peer a snapshot.
    #[doc(hidden)]
    pub fn send_before_compaction(&mut self) {
        if let Some(next) = &mut self.checkpoint.next {
            next.sends_delayed = true;
        }
    }

    /// Compacts the log up to a checkpoint that has become durable.
    pub(super) fn on_checkpointed(&mut self, meta: &Bytes, now_ns: u64, out: &mut impl Sink<Raft>) {
        let meta = CheckpointMeta::decode(meta).expect("the host returns valid metadata");
        let Next { index, lsn, covered_bytes, sends_delayed } =
            self.checkpoint.next.take().expect("a checkpoint was requested");
        assert!(meta.position.index == index, "the checkpoint ends at the requested index");
        if sends_delayed {
            self.send_delayed_through(index, now_ns, out);
        }
        self.checkpoint.index = index;
        self.checkpoint.lsn = lsn;
        self.checkpoint.evicted_bytes -= covered_bytes;
        // This also satisfies requests that arrived while the checkpoint was being written.
        self.checkpoint.wanted = false;
        if index > self.tail.base().index {
            self.tail.compact(index);
            self.forget_memberships_before(index);
        }
        self.shorten_log(now_ns, out);
    }

    /// The LSN from which recovery needs the log's entries; `None` if none follows the checkpoint. If entries
    /// were evicted, this is conservatively the LSN of the checkpoint's last entry.
    pub(super) fn needed_from(&self) -> Option<Lsn> {
        if self.tail.base().index > self.checkpoint.index {
            return Some(self.checkpoint.lsn);
        }
        // Without a checkpoint, recovery requires the first entry on disk to have index 1, even if that entry
        // was replaced later.
        let first = self.tail.slot(self.checkpoint.index + 1)?;
        Some(if self.checkpoint.index == 0 { Lsn::ZERO } else { first.lsn })
    }

    /// Panics if the checkpoint, the tail's base and the delivered index are inconsistent.
    pub(super) fn assert_log(&self) {
        let Checkpoint { index, evicted_bytes, .. } = self.checkpoint;
        let base = self.tail.base().index;
        assert!(index <= base, "the tail does not overlap the checkpoint");
        assert!(base <= self.delivered, "only delivered entries are evicted");
        assert!((base > index) == (evicted_bytes > 0), "evicted bytes are counted");
        assert!(base < self.delivered || base == index, "the next checkpoint's last entry is in memory");
    }
}
