//! Persistence: appending records, tracking which are durable, and detecting a hung disk.

use keypact_protocol::{Lsn, NodeId, Sink};

use super::config::ns;
use super::stall::Allowance;
use super::{HardState, Raft, Record};

/// After a slow write, a leader waits at most this multiple of `disk_hang_ms` for its disk.
const BACKOFF_FACTOR_MAX: u64 = 8;
/// The raised limit lasts for this multiple of `disk_hang_ms`.
const BACKOFF_LASTS_FACTOR: u64 = 30;

/// Tracks the durability of this member's records in the node's log.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    /// The highest durable LSN.
    durable: Lsn,
    /// The LSN of this member's last record.
    last_append: Lsn,
    /// The LSN of the latest hard state record.
    hard: Lsn,
    /// An unsynced record and the time since which it has been watched. Watching one record instead of all
    /// delays the detection of a hang by at most one write.
    waiting: Option<(Lsn, u64)>,
    /// A pending truncation `(hard, before)`: once the hard state record at `hard` is durable, the records
    /// before `before` may be dropped.
    drop_after: Option<(Lsn, Lsn)>,
    /// A raised limit on a leader's writes. If every disk is slow, the next leader gets the same writes again,
    /// so with a fixed limit each leader would step down in turn.
    backoff: Allowance,
    /// When the term or the vote last changed.
    hard_changed_ns: u64,
    /// How long a record may take to become durable here, and on a quorum. Both are 0 on fast disks.
    own_wait_ns: u64,
    pub(super) quorum_wait_ns: u64,
}

impl Disk {
    /// The state after recovery, in which all records up to `last` are durable.
    pub(super) fn recovered(last: Lsn) -> Disk {
        Disk { durable: last, last_append: last, hard: last, ..Disk::default() }
    }

    /// Records an append, and starts timing it unless another write is being watched.
    #[inline]
    fn appended(&mut self, lsn: Lsn, now_ns: u64) {
        assert!(lsn > self.last_append, "LSNs increase");
        self.last_append = lsn;
        if self.waiting.is_none() {
            self.waiting = Some((lsn, now_ns));
        }
    }

    /// Records a sync up to `lsn`, and watches the latest append if it is still unsynced.
    pub(super) fn durable(&mut self, lsn: Lsn, now_ns: u64, hang_ns: u64) {
        assert!(lsn >= self.durable, "the durable LSN never decreases");
        self.durable = lsn;
        if let Some((_, since_ns)) = self.waiting.filter(|(waiting, _)| *waiting <= lsn) {
            if self.hangs(now_ns, hang_ns) {
                self.back_off(now_ns - since_ns, hang_ns, now_ns);
            }
            self.waiting = if self.last_append > lsn { Some((self.last_append, now_ns)) } else { None };
        }
    }

    /// Allows for twice the time of a write that exceeded the configured limit.
    #[cold]
    fn back_off(&mut self, taken_ns: u64, hang_ns: u64, now_ns: u64) {
        let limit_ns = taken_ns.saturating_mul(2).min(hang_ns.saturating_mul(BACKOFF_FACTOR_MAX));
        self.backoff.raise(limit_ns, hang_ns.saturating_mul(BACKOFF_LASTS_FACTOR), now_ns);
    }

    /// Whether a write has been waiting for longer than `limit_ns`.
    pub(super) fn hangs(&self, now_ns: u64, limit_ns: u64) -> bool {
        self.waiting.is_some_and(|(_, since_ns)| now_ns.saturating_sub(since_ns) > limit_ns)
    }

    /// Whether the current term and vote are on disk.
    pub(super) fn hard_is_durable(&self) -> bool {
        self.hard <= self.durable
    }

    pub(super) fn assert_invariants(&self) {
        assert!(self.hard <= self.last_append, "the hard state record was appended");
        let waits = self.waiting.is_some();
        assert!(waits == (self.last_append > self.durable), "a write is watched iff one is unsynced");
    }
}

impl Raft {
    /// Adapts the timeouts to how long a sync takes at this member, and at the slowest member that a quorum
    /// needs. It affects only liveness, and does not delay the detection of a silent leader.
    #[doc(hidden)]
    pub fn set_sync_times(&mut self, own_ms: u64, quorum_ms: u64) {
        // A record waits for the sync that is running, and then for its own.
        self.disk.own_wait_ns = 2 * ns(own_ms);
        self.disk.quorum_wait_ns = 2 * ns(quorum_ms);
    }

    /// Whether this term's election may still be waiting for slow disks: first the candidate's, and then the
    /// voters'. Another campaign would discard their votes.
    pub(super) fn election_awaits_disks(&self, now_ns: u64) -> bool {
        let wait_ns = self.disk.own_wait_ns.max(self.disk.quorum_wait_ns);
        wait_ns > 0
            && self.leaderless_terms > 0
            && now_ns < self.disk.hard_changed_ns + 2 * wait_ns + self.election_timeout_ns()
    }

    /// Appends a record to the node's log and tracks its durability.
    #[inline(always)]
    pub(super) fn append(&mut self, record: Record, now_ns: u64, out: &mut impl Sink<Raft>) -> Lsn {
        if let Record::Entry(entry) = &record {
            self.allow_for_bytes(entry.len_bytes(), now_ns);
        }
        let lsn = out.append(record);
        self.disk.appended(lsn, now_ns);
        lsn
    }

    /// Sets the current term and vote, and appends them to the log.
    pub(super) fn set_hard(
        &mut self,
        term: u64,
        voted_for: Option<NodeId>,
        now_ns: u64,
        out: &mut impl Sink<Raft>,
    ) {
        assert!(term >= self.hard.term, "the term never decreases");
        assert!(
            term > self.hard.term || self.hard.voted_for.is_none() || self.hard.voted_for == voted_for,
            "a vote is never changed within a term"
        );
        if term > self.hard.term {
            self.extension.begin_term();
            self.leaderless_terms = self.leaderless_terms.saturating_add(1);
        }
        self.hard = HardState { term, voted_for };
        self.disk.hard_changed_ns = now_ns;
        self.write_hard(now_ns, out);
    }

    /// Appends the current term and vote to the log.
    pub(super) fn write_hard(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        self.disk.hard = self.append(Record::HardState(self.hard), now_ns, out);
    }

    /// Appends a record stating that the checkpoint replaces all earlier entries. A checkpoint can be durable
    /// while the log leading to it is not: entries are delivered before the local copy is synced, and a
    /// snapshot is installed before its reset record is written.
    pub(super) fn append_reset(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        assert!(self.tail.is_empty(), "the tail is empty after a reset");
        let record = Record::Reset { position: self.tail.base(), stamp_ms: self.tail.base_stamp_ms() };
        self.append(record, now_ns, out);
    }

    /// Whether a write has been unsynced for longer than `disk_hang_ms` plus the allowance for large entries.
    pub(super) fn disk_hangs(&self, now_ns: u64) -> bool {
        self.disk.hangs(now_ns, self.config.disk_hang_ns().saturating_add(2 * self.allowance.at(now_ns)))
    }

    /// Whether the disk hangs, and for longer than its recent slow writes and those of a quorum explain.
    pub(super) fn disk_hangs_past_backoff(&self, now_ns: u64) -> bool {
        let limit_ns = self.config.disk_hang_ns().saturating_add(self.disk.quorum_wait_ns);
        self.disk_hangs(now_ns) && self.disk.hangs(now_ns, limit_ns.max(self.disk.backoff.at(now_ns)))
    }

    /// Starts releasing the log before the checkpoint by re-appending the hard state. The old records are
    /// dropped only once the new one is durable, because they may hold the only copy of this member's vote.
    pub(super) fn shorten_log(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        self.write_hard(now_ns, out);
        let hard = self.disk.hard;
        self.disk.drop_after = Some((hard, self.needed_from().map_or(hard, |first| first.min(hard))));
    }

    /// Completes [`Raft::shorten_log`] if its hard state record is durable.
    pub(super) fn drop_log_if_safe(&mut self, out: &mut impl Sink<Raft>) {
        let Some((hard, before)) = self.disk.drop_after else { return };
        if hard > self.disk.durable {
            return;
        }
        self.disk.drop_after = None;
        out.drop_log_before(before);
    }

    /// The current term and vote, if they are durable.
    pub(super) fn durable_hard(&self) -> Option<HardState> {
        self.disk.hard_is_durable().then_some(self.hard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_follows_the_longest_slow_write_up_to_its_cap() {
        let (mut disk, mut now_ns) = (Disk::default(), 0);
        for (lsn, (taken_ns, limit_ns)) in (1..).zip([(100, 0), (300, 600), (150, 600), (1_000, 800)]) {
            disk.appended(Lsn(lsn), now_ns);
            now_ns += taken_ns;
            disk.durable(Lsn(lsn), now_ns, 100);
            assert_eq!(disk.backoff.at(now_ns), limit_ns, "after a write of {taken_ns} ns");
        }
    }
}
