//! The leader's side of log replication: per-peer progress, flow control and batching (paper, 5.3; thesis,
//! 10.2.1).
//!
//! ```text
//!             append accepted                  next entry compacted
//!  ┌───────┐ ────────────────▶ ┌───────────┐      ┌──────────┐
//!  │ probe │                   │ replicate │ ───▶ │ snapshot │ ◀── (from probe, too)
//!  └───────┘ ◀──────────────── └───────────┘      └──────────┘
//!      ▲       conflict, loss                          │ installed
//!      └───────────────────────────────────────────────┘
//! ```
//! While probing, the leader has one append outstanding and searches for the last matching index. While
//! replicating, it pipelines appends, although small ones may be delayed for batching.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use keypact_log::{Outgoing, Position, Tail};
use keypact_protocol::{NodeId, Sink, SnapshotRead};

use super::distance::split_round;
use super::leader::Leader;
use super::membership::Active;
use super::{AppendOutcome, Body, Config, Member, Raft, RoleState, Seat, Timer};

/// The maximum number of appends per peer in one flush. Later flushes send the rest.
const FRAMES_PER_FLUSH: usize = 4;

/// The leader's replication mode for one peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProgressState {
    /// The leader sends one append at a time, to find the last index at which the logs match.
    Probe,
    /// The logs match, and the leader pipelines new entries without waiting for acknowledgements.
    Replicate,
    /// The peer needs compacted entries, so the leader is sending it a snapshot instead of appends.
    Snapshot,
}

/// Whether the next commit depends on a peer, which determines its batching delay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Need {
    /// The commit needs this peer's acknowledgement.
    Required,
    /// The commit does not need this peer, and the peers that it needs still have entries to be sent.
    Spare,
    /// The commit does not need this peer, and a quorum has been sent everything. Sending to it now delays no
    /// other append.
    SpareWhenIdle,
}

/// The delay of new entries for all peers, in one flush.
#[derive(Clone, Copy, Debug, Default)]
struct Batching {
    /// The end of group commit's wait, or 0.
    until_ns: u64,
    /// Entries need not wait for the acknowledgement of earlier ones.
    overlaps: bool,
}

/// An unacknowledged append.
#[derive(Clone, Copy, Debug)]
struct Inflight {
    last_index: u64,
    bytes: usize,
    sent_ns: u64,
}

/// The leader's view of one peer's replication progress.
///
/// Invariants: `matched < next`, and `inflight` is empty except in the `Replicate` state.
#[derive(Debug)]
pub(super) struct Progress {
    id: NodeId,
    seat: Seat,
    /// The index that the peer must reach to count as caught up: the leader's last index one heartbeat ago.
    /// `next_goal` replaces it at the next heartbeat.
    goal: u64,
    next_goal: u64,
    /// The paper's `matchIndex`: the peer's log durably matches the leader's up to this index.
    matched: u64,
    /// The paper's `nextIndex`: the index of the next entry to send.
    next: u64,
    state: ProgressState,
    /// The unacknowledged pipelined appends, oldest first.
    inflight: VecDeque<Inflight>,
    inflight_bytes: usize,
    /// When the last append was sent.
    sent_ns: u64,
    /// When the peer last acknowledged an in-flight append.
    progressed_ns: u64,
    /// The value of [`Leader::appended_bytes`] when the peer was last sent the end of the log;
    /// `None` while it is catching up.
    sent_all_at: Option<u64>,
    /// When the outstanding probe was sent, if there is one.
    probe_sent_ns: Option<u64>,
    /// When the peer last responded; initially, when this `Progress` was created.
    heard_ns: u64,
    /// The latest confirmation round that the peer acknowledged.
    round: u64,
    /// The extension of the election timeout that it promised with that round.
    promised_ms: u64,
    /// The number of consecutive heartbeats for which the peer has lacked entries and acknowledged nothing.
    unacknowledged: u64,
    is_stalled: bool,
    /// The time that the last acknowledged append took, until the host has read it.
    pub(super) acknowledgement_ns: Option<u64>,
    /// Peers with a higher one form the quorum. It is 0 without [shared pacing](super::shared_pacing).
    pub(super) preference: u32,
    /// The snapshot transfer to this peer, in the `Snapshot` state.
    pub(super) outgoing: Option<Outgoing>,
}

impl Progress {
    /// Starts probing `member` at index `next`.
    pub(super) fn new(member: &Member, next: u64, now_ns: u64) -> Progress {
        assert!(next >= 1, "indices start at 1");
        Progress {
            id: member.id,
            seat: member.seat,
            goal: next - 1,
            next_goal: next - 1,
            matched: 0,
            next,
            state: ProgressState::Probe,
            inflight: VecDeque::new(),
            inflight_bytes: 0,
            sent_ns: 0,
            progressed_ns: 0,
            sent_all_at: None,
            probe_sent_ns: None,
            heard_ns: now_ns,
            round: 0,
            promised_ms: 0,
            unacknowledged: 0,
            is_stalled: false,
            acknowledgement_ns: None,
            preference: 0,
            outgoing: None,
        }
    }

    pub(super) fn id(&self) -> NodeId {
        self.id
    }

    #[inline]
    pub(super) fn seat(&self) -> Seat {
        self.seat
    }

    pub(super) fn set_seat(&mut self, seat: Seat) {
        self.seat = seat;
    }

    /// Called at each heartbeat with the leader's last index. Advances the catch-up goal.
    pub(super) fn advance_goal(&mut self, last_index: u64) {
        assert!(last_index >= self.next_goal, "a leader's log only grows");
        self.goal = self.next_goal;
        self.next_goal = last_index;
    }

    /// Called at each heartbeat. Marks the peer as stalled after more than `limit` heartbeats without
    /// progress.
    pub(super) fn count_heartbeat(&mut self, last_index: u64, limit: u64) {
        self.unacknowledged = if self.matched < last_index { self.unacknowledged + 1 } else { 0 };
        self.is_stalled = self.unacknowledged > limit;
    }

    /// Records that the peer accepted an append or a snapshot chunk, which clears any stall.
    pub(super) fn acknowledged(&mut self) {
        (self.unacknowledged, self.is_stalled) = (0, false);
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    /// Whether the peer would acknowledge new entries promptly: its log matches, and no append that it has
    /// yet to acknowledge was committed without it.
    #[inline]
    pub(super) fn keeps_up(&self, commit: u64) -> bool {
        self.state == ProgressState::Replicate
            && self.inflight.front().is_none_or(|oldest| oldest.last_index > commit)
    }

    /// The number of entries that the leader had one heartbeat ago and the peer still lacks.
    pub(super) fn missing(&self) -> u64 {
        self.goal.saturating_sub(self.matched)
    }

    #[inline]
    pub(super) fn matched(&self) -> u64 {
        self.matched
    }

    pub(super) fn next(&self) -> u64 {
        self.next
    }

    pub(super) fn state(&self) -> ProgressState {
        self.state
    }

    pub(super) fn inflight_len(&self) -> usize {
        self.inflight.len()
    }

    pub(super) fn heard_ns(&self) -> u64 {
        self.heard_ns
    }

    pub(super) fn round(&self) -> u64 {
        self.round
    }

    /// Records contact with the peer and its acknowledgement of `round`, which is ignored if it is later than
    /// `newest`.
    pub(super) fn heard(&mut self, round: u64, newest: u64, now_ns: u64) {
        self.heard_ns = self.heard_ns.max(now_ns);
        let (round, promised_ms) = split_round(round);
        if (self.round..=newest).contains(&round) {
            (self.round, self.promised_ms) = (round, promised_ms);
        }
    }

    /// The extension that the peer has promised since `round` began.
    pub(super) fn promised_ms(&self, round: u64) -> u64 {
        if self.round >= round { self.promised_ms } else { 0 }
    }

    /// Enters the `Probe` state at index `next`, discarding in-flight appends and any snapshot transfer.
    fn probe_from(&mut self, next: u64) {
        assert!(next > self.matched, "matched entries are not resent");
        self.state = ProgressState::Probe;
        self.next = next;
        self.inflight.clear();
        self.inflight_bytes = 0;
        self.sent_all_at = None;
        self.probe_sent_ns = None;
        self.outgoing = None;
    }

    /// Falls back to probing after a lost connection. An outstanding probe is not resent, because each probe
    /// to a dead peer would trigger another hint, in an endless loop.
    pub(super) fn lost_connection(&mut self) {
        if self.state == ProgressState::Replicate {
            self.probe_from(self.matched + 1);
        }
    }

    /// Retransmits if the peer has made no progress for `resend_ns`. The timeout runs from the last progress,
    /// because on a slow link or disk an append queues behind earlier ones. It is called on heartbeat
    /// replies, so nothing is resent to a dead peer.
    pub(super) fn retry_if_lost(&mut self, now_ns: u64, resend_ns: u64) {
        let is_lost = |sent_ns: u64| now_ns.saturating_sub(sent_ns) > resend_ns;
        match self.state {
            // Probe the same index again. `matched` is 0 before the first reply, so falling back to it would
            // reach compacted entries and trigger an unnecessary snapshot.
            ProgressState::Probe => self.probe_sent_ns = self.probe_sent_ns.filter(|at_ns| !is_lost(*at_ns)),
            ProgressState::Replicate => {
                let first_ns = self.inflight.front().map(|first| first.sent_ns.max(self.progressed_ns));
                if first_ns.is_some_and(is_lost) {
                    self.probe_from(self.matched + 1);
                }
            }
            ProgressState::Snapshot => {}
        }
    }

    /// Records that the peer's log matches up to `index`. Returns whether `matched` advanced.
    fn matches(&mut self, index: u64, now_ns: u64) -> bool {
        let advanced = index > self.matched;
        let taken = index >= self.next;
        if advanced {
            self.acknowledged();
        }
        self.matched = self.matched.max(index);
        self.next = self.next.max(index + 1);
        match self.state {
            // If the peer accepted none of the probe's entries, its log is full. The probe is resent after a
            // timeout.
            ProgressState::Probe if taken => {
                self.probe_sent_ns = None;
                self.state = ProgressState::Replicate;
            }
            ProgressState::Probe => {}
            ProgressState::Replicate => {
                while let Some(first) = self.inflight.front().copied() {
                    if first.last_index > index {
                        break;
                    }
                    self.inflight.pop_front();
                    self.inflight_bytes -= first.bytes;
                    self.progressed_ns = now_ns;
                    self.acknowledgement_ns = Some(now_ns.saturating_sub(first.sent_ns));
                }
            }
            ProgressState::Snapshot => {}
        }
        advanced
    }

    /// Resumes probing after the peer has installed a snapshot that ends at `index`.
    pub(super) fn snapshot_installed(&mut self, index: u64) {
        self.matched = self.matched.max(index);
        self.probe_from(self.matched + 1);
    }

    /// Enters the `Snapshot` state with a new transfer.
    fn begin_snapshot(&mut self) {
        self.probe_from(self.next);
        self.state = ProgressState::Snapshot;
        self.outgoing = Some(Outgoing::new());
    }

    /// Whether flow control allows another append to this peer.
    fn may_send(&self, max_inflight: usize, max_inflight_bytes: usize) -> bool {
        match self.state {
            ProgressState::Probe => self.probe_sent_ns.is_none(),
            ProgressState::Replicate => {
                self.inflight.len() < max_inflight && self.inflight_bytes < max_inflight_bytes
            }
            ProgressState::Snapshot => false,
        }
    }

    /// The size of the entries that wait for batching. `None` if they must not wait, because the peer is
    /// catching up or they fill half an append.
    fn delayable_bytes(&self, appended_bytes: u64, config: &Config) -> Option<u64> {
        Some(appended_bytes - self.sent_all_at?).filter(|bytes| *bytes < config.max_append_bytes as u64 / 2)
    }

    /// The deadline until which new entries for this peer are delayed for batching; `None` to send now.
    ///
    /// Entries wait while an append is unacknowledged (Nagle's algorithm) unless rounds overlap, until group
    /// commit's batch is complete, and for a spare peer after every append.
    ///
    /// While the quorum is idle, three quarters of a spare peer's time or bytes suffice. Otherwise its large
    /// append would usually coincide with the next one that a commit needs.
    fn gathers_until(
        &self,
        need: Need,
        waiting_bytes: u64,
        batching: Batching,
        now_ns: u64,
        config: &Config,
    ) -> Option<u64> {
        let most_bytes = config.max_append_bytes as u64 / 2;
        let after_ns = |wait_ns: u64| self.sent_ns.saturating_add(wait_ns);
        let is_soon_due =
            waiting_bytes >= most_bytes / 4 * 3 || now_ns >= after_ns(config.spare_ns() / 4 * 3);
        if need == Need::SpareWhenIdle && is_soon_due {
            return None;
        }
        let unanswered_ns =
            if self.inflight.is_empty() || batching.overlaps { 0 } else { after_ns(config.gather_ns()) };
        let spare_ns = if need == Need::Required { 0 } else { after_ns(config.spare_ns()) };
        Some(unanswered_ns.max(spare_ns).max(batching.until_ns)).filter(|until_ns| *until_ns > now_ns)
    }

    /// Records that an append ending at `last_index` was sent. While replicating, `next` advances
    /// optimistically.
    fn sent(&mut self, last_index: u64, bytes: usize, now_ns: u64) {
        assert!(last_index >= self.next, "an append carries entries");
        self.sent_ns = now_ns;
        match self.state {
            ProgressState::Probe => self.probe_sent_ns = Some(now_ns),
            ProgressState::Replicate => {
                self.inflight.push_back(Inflight { last_index, bytes, sent_ns: now_ns });
                self.inflight_bytes += bytes;
                self.next = last_index + 1;
            }
            ProgressState::Snapshot => unreachable!("no appends are sent during a snapshot"),
        }
    }

    /// Handles the rejection of an append that followed `prev_index` by probing from `resume`, which is at
    /// most `prev_index`. Stale rejections are ignored.
    fn conflicts(&mut self, prev_index: u64, resume: u64) {
        let stale = match self.state {
            ProgressState::Probe => prev_index + 1 != self.next,
            ProgressState::Replicate => prev_index <= self.matched,
            ProgressState::Snapshot => true,
        };
        if stale {
            return;
        }
        assert!(resume <= prev_index, "each conflict moves back");
        self.probe_from(resume.max(self.matched + 1));
    }

    pub(super) fn assert_invariants(&self, last_index: u64) {
        assert!(self.matched < self.next, "matched entries are not resent");
        assert!(self.matched <= last_index && self.next <= last_index + 1, "progress is within the log");
        assert!(self.inflight.is_empty() == (self.inflight_bytes == 0), "in-flight bytes are counted");
        assert!(
            self.inflight.is_empty() || self.state == ProgressState::Replicate,
            "appends are in flight only while replicating"
        );
        assert!(
            self.inflight.iter().is_sorted_by_key(|inflight| inflight.last_index),
            "in-flight appends are in index order"
        );
        assert!(
            self.outgoing.is_some() == (self.state == ProgressState::Snapshot),
            "a transfer implies Snapshot"
        );
    }
}

/// The next index to probe after a conflict at `prev_index`. Each probe skips a whole term (paper, end of
/// 5.3). O(log n).
///
/// The peer's earlier entries have terms of at most `hint_term`, so the probe starts after the leader's last
/// entry with such a term. If that entry's term is not `hint_term`, all of the peer's entries of that term
/// conflict, and the probe starts at `hint_index`.
pub(super) fn resume_after(tail: &Tail, prev_index: u64, hint_term: u64, hint_index: u64) -> u64 {
    let floor = hint_index.min(prev_index).max(1);
    if hint_term == 0 {
        return floor;
    }
    let (mut low, mut high) = (floor, prev_index);
    while low < high {
        let middle = low + (high - low) / 2;
        // Compacted entries are older than all entries in memory.
        if tail.term_at(middle).is_none_or(|term| term <= hint_term) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    if low > floor && tail.term_at(low - 1) != Some(hint_term) { floor } else { low }
}

impl Leader {
    #[inline]
    fn batching(&mut self, last_index: u64, now_ns: u64, config: &Config) -> Batching {
        if self.shared_pacing.is_on() {
            return Batching::default();
        }
        let until_ns = self.group_commit.waits_until(last_index, now_ns, config.gather_ns()).unwrap_or(0);
        Batching { until_ns, overlaps: self.group_commit.overlaps() }
    }

    /// The time for which the timer must be set to send the new entries of `peers[at]`; `None` to send now.
    #[inline]
    fn delay_until(
        &mut self,
        at: usize,
        need: Need,
        batching: Batching,
        now_ns: u64,
        config: &Config,
    ) -> Option<u64> {
        let peer = &self.peers[at];
        let waiting_bytes = peer.delayable_bytes(self.appended_bytes, config)?;
        if self.shared_pacing.is_on() && need != Need::Required {
            return self.shared_pacing.spares_wait_until(now_ns, config.spare_ns());
        }
        peer.gathers_until(need, waiting_bytes, batching, now_ns, config)
    }
}

impl Raft {
    /// Handles the reply to an append. A match may advance the commit index, and a conflict moves the peer's
    /// next index back.
    pub(super) fn on_append_reply(
        &mut self,
        from: NodeId,
        round: u64,
        outcome: AppendOutcome,
        now_ns: u64,
        out: &mut impl Sink<Raft>,
    ) {
        let last_index = self.tail.last().index;
        let RoleState::Leader(leader) = &mut self.state else { return };
        let newest = leader.rounds.newest();
        let Some(peer) = leader.peer_mut(from) else { return };
        peer.heard(round, newest, now_ns);
        match outcome {
            AppendOutcome::Match { index } if index > last_index => self.counters.refused_contradictions += 1,
            AppendOutcome::Match { index } => {
                if peer.matches(index, now_ns) {
                    self.advance_commit(out);
                }
            }
            AppendOutcome::Conflict { prev_index, .. } if prev_index == 0 || prev_index > last_index => {
                self.counters.refused_contradictions += 1;
            }
            AppendOutcome::Conflict { prev_index, hint_term, hint_index } => {
                self.counters.conflicts_answered += 1;
                let resume = resume_after(&self.tail, prev_index, hint_term, hint_index);
                peer.conflicts(prev_index, resume);
            }
        }
        self.confirm_rounds(out);
    }

    /// Sends each peer its pending entries, subject to flow control and batching, or starts a snapshot if
    /// they are compacted.
    pub(super) fn flush_appends(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let round = self.distances.request(leader.rounds.newest());
        let (base, last) = (self.tail.base(), self.tail.last());
        let config = &self.config;
        let (has_spares, max_inflight) = (self.distances.has_spares(config), self.distances.window(config));
        self.shared_index = leader.peers.iter().map(Progress::matched).min().unwrap_or(last.index);
        let batching = leader.batching(last.index, now_ns, config);
        let is_idle = has_spares
            && !leader.shared_pacing.is_on()
            && sent_index(&self.active, last.index, &leader.peers) == last.index;
        let spare = if is_idle { Need::SpareWhenIdle } else { Need::Spare };
        let mut due_ns = u64::MAX;
        for at in 0..leader.peers.len() {
            if leader.peers[at].next > last.index {
                continue;
            }
            let is_spare = has_spares && is_spare(&self.active, last.index, &leader.peers, at);
            let need = if is_spare { spare } else { Need::Required };
            for _ in 0..FRAMES_PER_FLUSH {
                let peer = &leader.peers[at];
                if peer.next > last.index || !peer.may_send(max_inflight, config.max_inflight_bytes) {
                    break;
                }
                if let Some(until_ns) = leader.delay_until(at, need, batching, now_ns, config) {
                    due_ns = due_ns.min(until_ns);
                    self.counters.appends_gathered += 1;
                    break;
                }
                let peer = &mut leader.peers[at];
                if peer.next <= base.index && self.checkpoint.index < base.index {
                    // The peer needs evicted entries that no checkpoint covers yet.
                    self.counters.forgotten_needed += u64::from(!self.checkpoint.wanted);
                    self.checkpoint.wanted = true;
                    break;
                }
                if peer.next <= base.index {
                    peer.begin_snapshot();
                    self.counters.snapshots_begun += 1;
                    out.snapshot_out(SnapshotRead { to: peer.id, chunk: 0 });
                    break;
                }
                let prev_term = self.tail.term_at(peer.next - 1).expect("the next entry is in the tail");
                let prev = Position { index: peer.next - 1, term: prev_term };
                let (entries, bytes) = frame(&self.tail, peer.next, config.max_append_bytes);
                let last_index = prev.index + entries.len() as u64;
                assert!(last_index <= last.index, "sent entries are in the log");
                assert!(prev.index >= peer.matched, "matched entries are not resent");
                let body =
                    Body::Append { prev, entries, commit: self.commit, shared: self.shared_index, round };
                let message = super::Message { term: self.hard.term, incarnation: config.incarnation, body };
                // Early: the leader writes to its disk in parallel with replication. If a crash loses these
                // entries, it restarts as a follower. Its own copy was never counted, and the followers'
                // copies remain valid (thesis, 10.2.1).
                out.send_early(peer.id, message);
                peer.sent(last_index, bytes, now_ns);
                peer.sent_all_at = (last_index == last.index).then_some(leader.appended_bytes);
            }
        }
        self.end_appends(due_ns, out);
    }

    /// Follows [`Raft::flush_appends`], which has delayed entries until `due_ns`.
    #[inline]
    fn end_appends(&mut self, due_ns: u64, out: &mut impl Sink<Raft>) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let (last_index, durable_index) = (self.tail.last().index, self.tail.durable_index());
        leader.shared_pacing.end_flush();
        leader.log_may_wait = due_ns < u64::MAX && {
            let sent_index = sent_index(&self.active, last_index, &leader.peers);
            sent_index < last_index && sent_index <= durable_index
        };
        // An acknowledgement usually arrives before the timer fires, so reset it only for an earlier
        // deadline.
        if due_ns < leader.gather_due_ns {
            leader.gather_due_ns = due_ns;
            out.set_timer(Timer::Gather, due_ns);
        }
    }

    /// Ends the batching delay of each peer that has yet to be sent the entry at `index`.
    pub(super) fn send_delayed_through(&mut self, index: u64, now_ns: u64, out: &mut impl Sink<Raft>) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let mut was_delayed = false;
        for peer in &mut leader.peers {
            if peer.state == ProgressState::Replicate && peer.next <= index {
                was_delayed |= peer.sent_all_at.take().is_some();
            }
        }
        if was_delayed {
            self.flush_appends(now_ns, out);
        }
    }

    /// Records that [`Timer::Gather`] has fired.
    pub(super) fn on_gather_timer(&mut self, now_ns: u64) {
        if let RoleState::Leader(leader) = &mut self.state {
            leader.gather_due_ns = u64::MAX;
            leader.shared_pacing.on_timer(now_ns);
        }
    }

    /// Whether the host may postpone its next log sync to batch more writes. This is true on a leader whose
    /// unsynced entries are all being delayed for batching, so that no commit can need them yet. Call it
    /// after a flush; [`Timer::Gather`] triggers the next one.
    #[must_use]
    pub fn log_may_wait(&self) -> bool {
        matches!(&self.state, RoleState::Leader(leader) if leader.log_may_wait)
    }

    /// Turns group commit on or off for the rest of this leader's term. It affects only when entries are sent.
    #[doc(hidden)]
    #[inline]
    pub fn set_group_commit(&mut self, is_on: bool) {
        if let RoleState::Leader(leader) = &mut self.state {
            leader.group_commit.switch(is_on);
        }
    }

    /// The number of further proposals after which group commit sends the entries that it delays.
    #[doc(hidden)]
    #[must_use]
    pub fn awaited_entries(&self) -> u64 {
        let RoleState::Leader(leader) = &self.state else { return 0 };
        leader.group_commit.awaited(self.tail.last().index)
    }
}

/// The highest index that has been sent to a quorum. Committing it needs no further appends, only syncs,
/// including the leader's.
fn sent_index(active: &Active, last_index: u64, peers: &[Progress]) -> u64 {
    let index = active.reached(last_index, peers.iter().map(|peer| (peer.seat, peer.next - 1)));
    assert!(index <= last_index, "sent entries are in the log");
    index
}

/// Whether the leader and the peers that are preferred to `peers[at]`, or else ahead of it, form a quorum
/// without it. Ties go to the earlier peer, so that equal peers do not alternate.
fn is_spare(active: &Active, last_index: u64, peers: &[Progress], at: usize) -> bool {
    let rank = |at: usize| (peers[at].preference, peers[at].matched);
    let is_further = |other: usize| rank(other) > rank(at) || (other < at && rank(other) == rank(at));
    let further = peers
        .iter()
        .enumerate()
        .map(|(other, peer)| (peer.seat, if is_further(other) { last_index } else { 0 }));
    active.reached(last_index, further) == last_index
}

/// The entries for one append, starting at `next`, and their total size. It takes at least one entry, and
/// otherwise at most `max_bytes`.
fn frame(tail: &Tail, next: u64, max_bytes: usize) -> (Vec<keypact_log::Entry>, usize) {
    let slots = tail.slots_from(next).expect("the next entry is in the tail");
    let mut entries = Vec::with_capacity(slots.size_hint().0.min(1024));
    let mut bytes = 0;
    for slot in slots {
        let len_bytes = slot.entry.len_bytes();
        if !entries.is_empty() && bytes + len_bytes > max_bytes {
            break;
        }
        bytes += len_bytes;
        entries.push(slot.entry.clone());
    }
    assert!(!entries.is_empty(), "there is something to send");
    (entries, bytes)
}
