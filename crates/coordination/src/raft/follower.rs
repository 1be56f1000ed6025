//! The follower's side of log replication: appends, heartbeats and term changes (paper, 5.3).

use alloc::vec::Vec;

use keypact_log::{Entry, Kind, Position};
use keypact_protocol::{Bug, NodeId, Plant, Sink, planted};

use super::quiesce::QUIESCE_ROUND;
use super::{AppendOutcome, Body, Membership, Raft, Record, RoleState, StepDown};

impl Raft {
    /// Moves to a higher term as a follower, without a vote or a known leader.
    pub(super) fn adopt_term(&mut self, term: u64, now_ns: u64, out: &mut impl Sink<Raft>) {
        assert!(term > self.hard.term, "only a newer term is adopted");
        self.become_follower(now_ns, out);
        self.set_hard(term, None, now_ns, out);
    }

    /// Becomes a follower with no known leader. The caller updates the term.
    pub(super) fn become_follower(&mut self, now_ns: u64, out: &mut impl Sink<Raft>) {
        if self.is_leader() {
            return self.step_down(StepDown::NewerTerm, now_ns, out);
        }
        self.state = RoleState::Follower;
        self.leader = None;
        self.forget_incoming();
    }

    /// Accepts `from` as the leader of the current term and records the contact. Returns `false` if this
    /// member is itself the leader, which would mean two leaders in one term.
    pub(super) fn follow(&mut self, from: NodeId, now_ns: u64, out: &mut impl Sink<Raft>) -> bool {
        if self.is_leader() {
            self.counters.refused_contradictions += 1;
            return false;
        }
        if self.leader != Some(from) {
            self.counters.leader_changes += 1;
            self.state = RoleState::Follower;
            self.leader = Some(from);
            self.leaderless_terms = 0;
            self.forget_incoming();
            self.last_contact_ns = now_ns;
            self.rearm_election(now_ns, out);
        }
        assert!(matches!(self.state, RoleState::Follower), "a member with a leader is a follower");
        self.last_contact_ns = now_ns;
        self.promise(self.extension.requested_ns, now_ns);
        true
    }

    /// Advances the commit index from a heartbeat, then acknowledges its round or quiesces.
    pub(super) fn on_heartbeat(
        &mut self,
        from: NodeId,
        commit: Position,
        round: u64,
        now_ns: u64,
        out: &mut impl Sink<Raft>,
    ) {
        if self.diverges_at(from, commit) {
            return;
        }
        // Check the term: the leader's match index may refer to an earlier incarnation, whose disk was lost.
        if self.tail.term_at(commit.index) == Some(commit.term) {
            self.commit_to(commit.index);
        }
        self.observe_commit(commit.index, now_ns);
        if round == QUIESCE_ROUND && self.follow_into_quiescence(commit, now_ns, out) {
            return;
        }
        let reply = self.message(Body::HeartbeatReply { round });
        self.reply_to_heartbeat(from, reply, out);
    }

    /// Sends a heartbeat reply. It waits for the disk only if the current term is not yet durable.
    fn reply_to_heartbeat(&self, to: NodeId, reply: super::Message, out: &mut impl Sink<Raft>) {
        if self.disk.hard_is_durable() {
            // Early: the reply states only that this member acknowledged the leader in this term, and nothing
            // about entries. The term is durable, and a restarted member does not vote for an election
            // timeout, as if it had just had contact with the leader.
            out.send_early(to, reply);
        } else {
            out.send(to, reply);
        }
    }

    /// Handles AppendEntries: checks `prev`, appends the entries, advances the commit index, and replies once
    /// the entries are durable.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn on_append(
        &mut self,
        from: NodeId,
        prev: Position,
        entries: Vec<Entry>,
        commit: u64,
        round: u64,
        now_ns: u64,
        out: &mut impl Sink<Raft>,
    ) {
        if self.is_installing() {
            // A snapshot is about to replace the log, so these entries would be discarded. The leader resumes
            // after the installation.
            let reply = self.message(Body::HeartbeatReply { round });
            return self.reply_to_heartbeat(from, reply, out);
        }
        // By log matching, comparing the last locally committed entry covers all earlier ones.
        let committed = entries.iter().take_while(|entry| entry.index() <= self.commit).last();
        if self.diverges_at(
            from,
            committed.map_or(prev, |entry| Position { index: entry.index(), term: entry.term() }),
        ) {
            return;
        }
        self.observe_commit(commit, now_ns);
        let outcome = match self.conflict_with(prev) {
            Some(conflict) => {
                self.counters.conflicts_reported += 1;
                conflict
            }
            None => {
                let index = self.take_entries(prev, entries, now_ns, out);
                assert!(index <= self.tail.last().index, "the match index is within the log");
                let matched = if Bug::CommitsPastMatch.is_planted() { self.tail.last().index } else { index };
                self.commit_to(commit.min(matched));
                AppendOutcome::Match { index }
            }
        };
        let reply = self.message(Body::AppendReply { round, outcome });
        out.send(from, reply);
    }

    /// The consistency check of AppendEntries. Returns a conflict with a backtracking hint if the log has no
    /// entry matching `prev`. The caller has already compared the committed prefix.
    fn conflict_with(&self, prev: Position) -> Option<AppendOutcome> {
        let last = self.tail.last();
        if prev.index > last.index {
            return Some(AppendOutcome::Conflict {
                prev_index: prev.index,
                hint_term: 0,
                hint_index: last.index + 1,
            });
        }
        if prev.index <= self.commit {
            return None;
        }
        let term = self.tail.term_at(prev.index).expect("the index is between commit and last");
        if term == prev.term {
            return None;
        }
        let hint_index = self.first_index_of_term(term, prev.index);
        assert!(hint_index > self.commit, "committed entries never conflict");
        Some(AppendOutcome::Conflict { prev_index: prev.index, hint_term: term, hint_index })
    }

    /// The first uncommitted index whose entry has `term`, given that the entry at `index` does. A binary
    /// search, since terms never decrease.
    fn first_index_of_term(&self, term: u64, index: u64) -> u64 {
        let (mut low, mut high) = (self.commit + 1, index);
        while low < high {
            let middle = low + (high - low) / 2;
            if self.tail.term_at(middle).is_some_and(|other| other < term) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        assert!(self.tail.term_at(low) == Some(term), "the search finds the term");
        low
    }

    /// Appends the entries that follow the matching position `prev`, truncating any conflicting suffix.
    /// Returns the index up to which the log now matches the leader's. It may stop early if the log is full.
    fn take_entries(
        &mut self,
        prev: Position,
        entries: Vec<Entry>,
        now_ns: u64,
        out: &mut impl Sink<Raft>,
    ) -> u64 {
        let mut matched = prev.index;
        let mut appending = false;
        for entry in entries {
            let index = entry.index();
            assert!(index == matched + 1, "entries are contiguous");
            if !appending {
                if index <= self.commit {
                    matched = index;
                    continue;
                }
                // Never truncate at a matching entry: this message may be stale, and later entries already
                // acknowledged.
                let held = self.tail.term_at(index);
                if held == Some(entry.term()) && !planted(Plant::TruncatesMatchingEntries) {
                    matched = index;
                    continue;
                }
                if held.is_some() {
                    self.counters.truncations += 1;
                    self.tail.truncate_from(index);
                    self.memberships.retain(|(at, _)| *at < index);
                    self.use_last_membership();
                }
                appending = true;
            }
            // If a checkpoint can free space in a full log, wait for it. If the log is full of uncommitted
            // entries, exceed the limit: a new leader's no-op is needed to commit them.
            let can_shrink = self.delivered > self.checkpoint.index;
            if can_shrink && self.has_room(entry.len_bytes()).is_err() {
                self.counters.appends_without_room += 1;
                break;
            }
            let lsn = self.append(Record::Entry(entry.clone()), now_ns, out);
            if entry.header().kind == Kind::Membership {
                self.memberships.push((index, Membership::validated(&entry.command())));
                self.tail.append(entry, lsn, None);
                self.use_last_membership();
            } else {
                self.tail.append(entry, lsn, None);
            }
            matched = index;
        }
        matched
    }

    /// Raises the commit index to `index`, if that is higher.
    pub(super) fn commit_to(&mut self, index: u64) {
        if index <= self.commit {
            return;
        }
        assert!(index <= self.tail.last().index, "the commit index is within the log");
        self.commit = index;
        self.lag.progressed();
        self.drop_incoming_if_passed();
    }
}
