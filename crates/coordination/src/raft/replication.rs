//! What a leader knows of each peer, and what it sends it (paper, 5.3; thesis, 10.2.1).
//!
//! ```text
//!             answer matches                          next entry is gone
//!  ┌───────┐ ────────────────▶ ┌───────────┐      ┌──────────┐
//!  │ probe │                   │ replicate │ ───▶ │ snapshot │ ◀── (from probe, too)
//!  └───────┘ ◀──────────────── └───────────┘      └──────────┘
//!      ▲       conflict, loss                          │ installed
//!      └───────────────────────────────────────────────┘
//! ```
//! Probing, one append is out at a time, to find where the logs agree; replicating, appends are sent without waiting for answers, though a
//! small one may wait a little for company.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use keypact_log::{Outgoing, Position, Tail};
use keypact_protocol::{NodeId, Sink, SnapshotRead};

use super::membership::Active;
use super::{AppendOutcome, Body, Config, Member, Raft, Seat, State, Timer};

/// How many appends one flush sends to one peer; the rest follows when it is heard of.
const FRAMES_PER_FLUSH: usize = 4;

/// How a leader speaks to a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProgressState {
    /// It looks for the place where the logs agree.
    Probe,
    /// It sends what is new at once.
    Replicate,
    /// It sends a snapshot.
    Snapshot,
}

/// What a commit needs of a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Need {
    /// Its answer.
    Decides,
    /// Nothing, and those who decide have yet to be sent to.
    Spare,
    /// Nothing, and those who decide were sent everything before: to send to it now holds up no append of theirs.
    SpareInLull,
}

#[derive(Clone, Copy, Debug)]
struct Inflight {
    last_index: u64,
    bytes: usize,
    sent_ns: u64,
}

/// One peer.
///
/// Invariants: `matched < next`; nothing is in flight but in `Replicate`.
#[derive(Debug)]
pub(super) struct Progress {
    id: NodeId,
    seat: Seat,
    /// What it must have to count as caught up: all that was in the log one heartbeat ago; and the same of the next heartbeat.
    goal: u64,
    next_goal: u64,
    /// The peer's log is durable, and equal to ours, up to here.
    matched: u64,
    /// The first entry to send next.
    next: u64,
    state: ProgressState,
    inflight: VecDeque<Inflight>,
    inflight_bytes: usize,
    /// When the last append was sent.
    sent_ns: u64,
    /// When it last took something of what is in flight.
    progressed_ns: u64,
    /// [`super::leader::Leader::appended_bytes`] when it was sent the last entry there was; `None`: it is behind.
    sent_all_at: Option<u64>,
    /// When the unanswered probe was sent.
    probe_sent_ns: Option<u64>,
    heard_ns: u64,
    /// The newest round that it answered.
    round: u64,
    /// Heartbeats for which it has lacked entries and acknowledged nothing.
    unacknowledged: u64,
    is_stalled: bool,
    pub(super) outgoing: Option<Outgoing>,
}

impl Progress {
    pub(super) fn new(member: &Member, next: u64, now_ns: u64) -> Progress {
        assert!(next >= 1, "indices count from 1");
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
            unacknowledged: 0,
            is_stalled: false,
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

    pub(super) fn sit(&mut self, seat: Seat) {
        self.seat = seat;
    }

    /// A heartbeat has passed.
    pub(super) fn aim(&mut self, last_index: u64) {
        assert!(last_index >= self.next_goal, "a leader's log only grows");
        self.goal = self.next_goal;
        self.next_goal = last_index;
    }

    /// A heartbeat has passed; after `limit` of them without an acknowledgement the peer has stalled.
    pub(super) fn count_heartbeat(&mut self, last_index: u64, limit: u64) {
        self.unacknowledged = if self.matched < last_index { self.unacknowledged + 1 } else { 0 };
        self.is_stalled = self.unacknowledged > limit;
    }

    /// It accepted an append or a part of a snapshot.
    pub(super) fn acknowledged(&mut self) {
        (self.unacknowledged, self.is_stalled) = (0, false);
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    /// How many of the entries that were there one heartbeat ago it lacks.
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

    /// It spoke, and answered `round`, if that is one that began.
    pub(super) fn heard(&mut self, round: u64, newest: u64, now_ns: u64) {
        self.heard_ns = self.heard_ns.max(now_ns);
        if round <= newest {
            self.round = self.round.max(round);
        }
    }

    fn probe_from(&mut self, next: u64) {
        assert!(next > self.matched, "what matches is not sent again");
        self.state = ProgressState::Probe;
        self.next = next;
        self.inflight.clear();
        self.inflight_bytes = 0;
        self.sent_all_at = None;
        self.probe_sent_ns = None;
        self.outgoing = None;
    }

    /// A probe that is on its way is not sent again for this: to a peer that is down each one brings the next such hint, without end.
    pub(super) fn lost_connection(&mut self) {
        if self.state == ProgressState::Replicate {
            self.probe_from(self.matched + 1);
        }
    }

    /// The peer is alive; what it has not answered for long was lost, unless it is busy with what was sent before: on a slow link or disk the
    /// last of many appends waits for all others. Waiting for a heartbeat's reply keeps a dead peer from being fed.
    pub(super) fn retry_if_lost(&mut self, now_ns: u64, resend_ns: u64) {
        let is_lost = |sent_ns: u64| now_ns.saturating_sub(sent_ns) > resend_ns;
        match self.state {
            // It is sent again from the same place. Nothing is known to match before the first answer: to go back there would be to the
            // first entry, which is in a checkpoint, and the peer would get a snapshot that it does not need.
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

    /// The peer's log matches up to `index`. Whether that is news.
    fn matches(&mut self, index: u64, now_ns: u64) -> bool {
        let news = index > self.matched;
        let taken = index >= self.next;
        if news {
            self.acknowledged();
        }
        self.matched = self.matched.max(index);
        self.next = self.next.max(index + 1);
        match self.state {
            // A probe of which nothing was taken met a log without room, and is sent again after a while.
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
                }
            }
            ProgressState::Snapshot => {}
        }
        news
    }

    pub(super) fn snapshot_installed(&mut self, index: u64) {
        self.matched = self.matched.max(index);
        self.probe_from(self.matched + 1);
    }

    fn begin_snapshot(&mut self) {
        self.probe_from(self.next);
        self.state = ProgressState::Snapshot;
        self.outgoing = Some(Outgoing::new());
    }

    fn may_send(&self, max_inflight: usize, max_inflight_bytes: usize) -> bool {
        match self.state {
            ProgressState::Probe => self.probe_sent_ns.is_none(),
            ProgressState::Replicate => {
                self.inflight.len() < max_inflight && self.inflight_bytes < max_inflight_bytes
            }
            ProgressState::Snapshot => false,
        }
    }

    /// Until when new entries wait for others. They don't if half a frame of them does, nor for who is behind. For a spare peer they wait after
    /// each append, for others only while one is unanswered (Nagle), or until `company_ns`. In a lull three quarters of a spare peer's
    /// time or bytes are enough: else its large append would mostly be due together with the next one that a commit waits for.
    fn gathers_until(
        &self,
        need: Need,
        appended_bytes: u64,
        company_ns: u64,
        now_ns: u64,
        config: &Config,
    ) -> Option<u64> {
        let waiting_bytes = appended_bytes - self.sent_all_at?;
        let most_bytes = config.max_append_bytes as u64 / 2;
        let after_ns = |wait_ns: u64| self.sent_ns.saturating_add(wait_ns);
        let is_soon_due =
            waiting_bytes >= most_bytes / 4 * 3 || now_ns >= after_ns(config.spare_ns() / 4 * 3);
        if waiting_bytes >= most_bytes || (need == Need::SpareInLull && is_soon_due) {
            return None;
        }
        let unanswered_ns = if self.inflight.is_empty() { 0 } else { after_ns(config.gather_ns()) };
        let spare_ns = if need == Need::Decides { 0 } else { after_ns(config.spare_ns()) };
        Some(unanswered_ns.max(spare_ns).max(company_ns)).filter(|until_ns| *until_ns > now_ns)
    }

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
            ProgressState::Snapshot => unreachable!("no appends beside a snapshot"),
        }
    }

    /// The peer refused an append after `prev_index`. `resume` says from where to try instead, at most `prev_index`.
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
        assert!(self.matched < self.next, "what matches is not sent again");
        assert!(self.matched <= last_index && self.next <= last_index + 1, "only what is held is sent");
        assert!(self.inflight.is_empty() == (self.inflight_bytes == 0), "bytes in flight are counted right");
        assert!(
            self.inflight.is_empty() || self.state == ProgressState::Replicate,
            "else nothing is in flight"
        );
        assert!(
            self.inflight.iter().is_sorted_by_key(|inflight| inflight.last_index),
            "appends follow each other"
        );
        assert!(self.outgoing.is_some() == (self.state == ProgressState::Snapshot), "a snapshot has a state");
    }
}

/// From where to try again after a conflict at `prev_index`: past the last entry of ours whose term is at most the peer's term there, since
/// none of the peer's before has a greater one. If that entry has another term than the peer's, all of the peer's term contradict. So each
/// try passes over a whole term (paper, end of 5.3). O(log n).
pub(super) fn resume_after(tail: &Tail, prev_index: u64, hint_term: u64, hint_index: u64) -> u64 {
    let floor = hint_index.min(prev_index).max(1);
    if hint_term == 0 {
        return floor;
    }
    let (mut low, mut high) = (floor, prev_index);
    while low < high {
        let middle = low + (high - low) / 2;
        // What is no longer held is older than all that is.
        if tail.term_at(middle).is_none_or(|term| term <= hint_term) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    if low > floor && tail.term_at(low - 1) != Some(hint_term) { floor } else { low }
}

impl Raft {
    pub(super) fn on_append_reply(
        &mut self,
        from: NodeId,
        round: u64,
        outcome: AppendOutcome,
        now_ns: u64,
        out: &mut impl Sink<Raft>,
    ) {
        let last_index = self.tail.last().index;
        let State::Leader(leader) = &mut self.state else { return };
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

    /// Sends each peer what is new to it, in few frames.
    pub(super) fn flush_appends(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        let State::Leader(leader) = &mut self.state else { return };
        let round = leader.rounds.newest();
        let (base, last) = (self.tail.base(), self.tail.last());
        let config = &self.config;
        self.shared_index = leader.peers.iter().map(Progress::matched).min().unwrap_or(last.index);
        let company_ns = leader.company.waits_until(last.index, now_ns, config.gather_ns()).unwrap_or(0);
        let is_lull =
            config.spare_us > 0 && sent_index(&self.active, last.index, &leader.peers) == last.index;
        let spare = if is_lull { Need::SpareInLull } else { Need::Spare };
        let mut due_ns = u64::MAX;
        for at in 0..leader.peers.len() {
            if leader.peers[at].next > last.index {
                continue;
            }
            let is_spare = config.spare_us > 0 && is_spare(&self.active, last.index, &leader.peers, at);
            let need = if is_spare { spare } else { Need::Decides };
            let peer = &mut leader.peers[at];
            for _ in 0..FRAMES_PER_FLUSH {
                if peer.next > last.index || !peer.may_send(config.max_inflight, config.max_inflight_bytes) {
                    break;
                }
                if let Some(until_ns) =
                    peer.gathers_until(need, leader.appended_bytes, company_ns, now_ns, config)
                {
                    due_ns = due_ns.min(until_ns);
                    self.counters.appends_gathered += 1;
                    break;
                }
                if peer.next <= base.index && self.checkpoint.index < base.index {
                    // It needs what all had, and what no checkpoint has yet.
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
                assert!(last_index <= last.index, "only what is in the log is sent");
                assert!(prev.index >= peer.matched, "what matches is not sent again");
                let body =
                    Body::Append { prev, entries, commit: self.commit, shared: self.shared_index, round };
                let message = super::Message { term: self.hard.term, incarnation: config.incarnation, body };
                // Early: the followers' disks may be faster than ours. A leader that loses these entries in a crash returns as a
                // follower; its own copy was not counted, and theirs are as good as anybody's (thesis, 10.2.1).
                out.send_early(peer.id, message);
                peer.sent(last_index, bytes, now_ns);
                peer.sent_all_at = (last_index == last.index).then_some(leader.appended_bytes);
            }
        }
        leader.log_may_wait = due_ns < u64::MAX && {
            let sent_index = sent_index(&self.active, last.index, &leader.peers);
            sent_index < last.index && sent_index <= self.tail.durable_index()
        };
        // Mostly the answer comes before, and the timer finds nothing; so it is set anew only for an earlier time.
        if due_ns < leader.gather_due_ns {
            leader.gather_due_ns = due_ns;
            out.set_timer(Timer::Gather, due_ns);
        }
    }

    pub(super) fn forget_gather_timer(&mut self) {
        if let State::Leader(leader) = &mut self.state {
            leader.gather_due_ns = u64::MAX;
        }
    }

    /// Whether its log's next write may wait for more: all that is not on its disk waits here for other entries, too, and no commit can need it
    /// before it is sent. Asked after a flush; the timer for what waits brings the next one.
    #[must_use]
    pub fn log_may_wait(&self) -> bool {
        matches!(&self.state, State::Leader(leader) if leader.log_may_wait)
    }
}

/// What a majority has or was sent: up to there a commit needs only disks, the leader's among them.
fn sent_index(active: &Active, last_index: u64, peers: &[Progress]) -> u64 {
    let index = active.reached(last_index, peers.iter().map(|peer| (peer.seat, peer.next - 1)));
    assert!(index <= last_index, "only what is in the log is sent");
    index
}

/// Whether the leader and peers that are further than this one decide without it. Of equal ones the first counts as further, so that they don't
/// take turns.
fn is_spare(active: &Active, last_index: u64, peers: &[Progress], at: usize) -> bool {
    let matched = peers[at].matched;
    let is_further =
        |other: usize| peers[other].matched > matched || (other < at && peers[other].matched == matched);
    let further = peers
        .iter()
        .enumerate()
        .map(|(other, peer)| (peer.seat, if is_further(other) { last_index } else { 0 }));
    active.reached(last_index, further) == last_index
}

/// The entries from `next` on, up to `max_bytes`, at least one; and their bytes.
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
