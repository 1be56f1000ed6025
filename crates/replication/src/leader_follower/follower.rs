//! The follower: appends the leader's entries, and reports and discards entries that the leader lacks.

use alloc::vec::Vec;

use keypact_log::{Entry, Position};
use keypact_protocol::{NodeId, Plant, Sink, planted};

use super::{AppendOutcome, Body, CATALOG, Durability, Incoming, LeaderFollower};

/// The fields of a [`Body::Append`].
pub(super) struct Append {
    pub(super) prev: Position,
    pub(super) entries: Vec<Entry>,
    pub(super) commit: u64,
    pub(super) echo_ns: u64,
}

impl LeaderFollower {
    pub(super) fn on_append(&mut self, from: NodeId, append: Append, now_ns: u64, out: &mut impl Sink<Self>) {
        let Append { prev, entries, commit, echo_ns } = append;
        if self.incoming.as_ref().is_some_and(Incoming::is_complete) {
            // A snapshot is about to replace the log. New entries would be acknowledged and then discarded.
            return;
        }
        let outcome = match self.conflict_with(prev) {
            Some(conflict) => Some(conflict),
            None => self.take_entries(prev, entries, out),
        };
        // No reply until the catalog has recorded the suffix to be truncated. The leader retries at its next
        // heartbeat.
        let Some(outcome) = outcome else { return };
        match outcome {
            AppendOutcome::Match { index } => {
                assert!(index <= self.tail.last().index, "matched entries are in the log");
                self.agreed = self.agreed.max(index);
                self.drop_obsolete_transfer();
                self.commit_to(commit.min(index), out);
                self.update_freshness(commit, echo_ns, now_ns);
            }
            AppendOutcome::Conflict { .. } => {}
            AppendOutcome::Diverged { .. } => self.mark_diverged(),
        }
        let reply = self.message(Body::AppendReply { outcome, sent_ns: now_ns });
        if self.durability == Durability::Deferred && self.disk.hard <= self.disk.durable {
            // Early: the policy counts unsynced copies, and the epoch is durable.
            return out.send_early(from, reply);
        }
        out.send(from, reply);
    }

    /// Advances the freshness time to `echo_ns` if `commit`, which covers all writes acknowledged before
    /// then, is applied. Times from before a restart are ignored, because the clock may have been reset.
    fn update_freshness(&mut self, commit: u64, echo_ns: u64, now_ns: u64) {
        let since_start = echo_ns > 0 && echo_ns >= self.started_ns && echo_ns <= now_ns;
        let is_applied = self.delivered >= commit || planted(Plant::FreshBeforeApplied);
        if since_start && is_applied && !self.diverged {
            self.fresh_ns = self.fresh_ns.max(echo_ns);
        }
    }

    /// Marks that this member has applied entries that the leader lacks. It serves no reads until its state
    /// is replaced.
    pub(super) fn mark_diverged(&mut self) {
        assert!(self.leading.is_none(), "a leader's log is authoritative");
        if !self.diverged {
            self.diverged = true;
            self.fresh_ns = 0;
            self.counters.diverged += 1;
        }
    }

    /// If this member has diverged, tells the leader up to which index their logs match, which the leader's
    /// snapshot must cover. Waits until the catalog has recorded the loss and reported that index.
    pub(super) fn report_divergence(&mut self, out: &mut impl Sink<Self>) {
        let Some(leader) = self.leader.filter(|_| self.diverged && !self.is_installing()) else { return };
        if self.may_discard_suffix(self.agreed, out) {
            let outcome = AppendOutcome::Diverged { agreed: self.agreed };
            // No timestamp: a diverged member has no freshness to renew.
            out.send(leader, self.message(Body::AppendReply { outcome, sent_ns: 0 }));
        }
    }

    /// Whether the entries after the matched prefix may be discarded: there are none, or the catalog has
    /// recorded their loss. Otherwise reports them to the catalog, listing those after `kept`, and returns
    /// false.
    ///
    /// The entries stay until the report is recorded, so a crash at any point leaves either the entries or
    /// the report.
    pub(super) fn may_discard_suffix(&mut self, kept: u64, out: &mut impl Sink<Self>) -> bool {
        let last = self.tail.last();
        if last.index == self.agreed || self.noted == Some(last) || planted(Plant::TailCutUnreported) {
            return true;
        }
        assert!(last.index > self.agreed, "the matched prefix is within the log");
        let from = kept.max(self.tail.base().index);
        let before =
            Position { index: from, term: self.tail.term_at(from).expect("the index is in the log") };
        let mut entries = Vec::new();
        let mut remaining_bytes = self.config.loss_list_bytes;
        for slot in self.tail.slots_from(from + 1).expect("the index is after the base") {
            let Some(left) = remaining_bytes.checked_sub(slot.entry.len_bytes()) else { break };
            remaining_bytes = left;
            entries.push(slot.entry.clone());
        }
        self.counters.tails_reported += 1;
        // The gate holds this until the suffix is durable, so the report never lists entries that a crash
        // could still drop.
        out.send(CATALOG, self.message(Body::Tail { last, before, entries }));
        false
    }

    /// Handles the catalog's confirmation that it recorded the loss for a log that ends at `last`, of which
    /// the entries up to `kept` survive.
    pub(super) fn on_noted(&mut self, last: Position, kept: u64, out: &mut impl Sink<Self>) {
        if kept > last.index {
            self.counters.refused_contradictions += 1;
            return;
        }
        self.noted = Some(last);
        if last == self.tail.last() && !self.is_installing() {
            self.agreed = self.agreed.max(kept);
            if self.agreed < self.commit {
                self.mark_diverged();
            }
            self.report_divergence(out);
        }
    }

    /// The reply to send if the log conflicts with the leader's at `prev` or cannot be compared there; `None`
    /// if it matches.
    fn conflict_with(&self, prev: Position) -> Option<AppendOutcome> {
        let (base, last) = (self.tail.base(), self.tail.last());
        // Index 0 always matches, but the entries after it may be compacted here and so cannot be compared.
        let comparable = self.agreed >= base.index || prev.index >= base.index;
        if prev.index <= self.agreed && comparable {
            return None;
        }
        let conflict = |next| Some(AppendOutcome::Conflict { prev_index: prev.index, next });
        if prev.index > last.index {
            return conflict(last.index + 1);
        }
        if prev.index < base.index {
            // That index is compacted. The checkpoint's last entry is the first that can be compared.
            return conflict(base.index + 1);
        }
        let term = self.tail.term_at(prev.index).expect("the index is in the log");
        if term == prev.term || planted(Plant::DivergentTailKept) {
            return None;
        }
        if prev.index == base.index {
            return Some(AppendOutcome::Diverged { agreed: self.agreed });
        }
        // Skip back over the whole conflicting epoch, of which the leader has at most a prefix.
        let first = (base.index + 1..prev.index).rev().find(|index| self.tail.term_at(*index) != Some(term));
        conflict(first.map_or(base.index + 1, |before| before + 1))
    }

    /// Appends the entries that follow `prev`, which matches. Returns `None` if that requires truncating
    /// entries whose loss the catalog has not recorded yet.
    fn take_entries(
        &mut self,
        prev: Position,
        entries: Vec<Entry>,
        out: &mut impl Sink<Self>,
    ) -> Option<AppendOutcome> {
        let mut matched = prev.index;
        for entry in entries {
            let index = entry.index();
            assert!(index == matched + 1, "the entries of a message are consecutive");
            // Do not truncate at a matching entry: later entries may be newer than this message, and already
            // acknowledged.
            if index <= self.agreed || self.tail.term_at(index) == Some(entry.term()) {
                matched = index;
                continue;
            }
            if index <= self.commit {
                // An entry committed here never reached the leader. Only a snapshot can undo it.
                return Some(AppendOutcome::Diverged { agreed: self.agreed });
            }
            assert!(index > self.tail.base().index, "compacted entries are committed");
            let last_index = self.tail.last().index;
            if index <= last_index {
                if planted(Plant::DivergentTailKept) {
                    matched = index;
                    continue;
                }
                if !self.may_discard_suffix(index - 1, out) {
                    return None;
                }
                self.counters.truncated_entries += last_index + 1 - index;
                self.tail.truncate_from(index);
            }
            // If the log is full, the rest waits for a checkpoint. But if no checkpoint can free space yet,
            // exceed the limit: these entries may be needed for the next commit.
            let can_shrink = self.delivered > self.tail.base().index;
            if can_shrink && self.tail.has_room(entry.len_bytes()).is_err() {
                self.compact_wanted = true;
                break;
            }
            self.append_entry(entry, None, out);
            matched = index;
        }
        assert!(matched <= self.tail.last().index, "matched entries are in the log");
        Some(AppendOutcome::Match { index: matched })
    }

    pub(super) fn commit_to(&mut self, index: u64, out: &mut impl Sink<Self>) {
        if index > self.commit {
            assert!(index <= self.tail.last().index, "committed entries are in the log");
            assert!(index <= self.agreed, "only matched entries are committed");
            self.commit = index;
            self.deliver(out);
        }
    }
}
