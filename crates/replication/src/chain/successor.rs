//! The receiving side of a link: appends the predecessor's entries and acknowledges them.

use alloc::vec::Vec;

use keypact_log::{Entry, Position};
use keypact_protocol::{Plant, Sink, planted};

use super::{Body, Chain, MemberState, Record};

impl Chain {
    pub(super) fn on_forward(
        &mut self,
        prev: Position,
        entries: Vec<Entry>,
        watermark: u64,
        commit: u64,
        out: &mut impl Sink<Self>,
    ) {
        if self.is_installing() || self.state > MemberState::Syncing {
            // A snapshot is about to replace the log, or this member is not in the chain.
            return;
        }
        self.ack_due = true;
        if prev.index > self.agreed
            && !(planted(Plant::ChainStaleEpoch) && prev.index <= self.tail.last().index)
        {
            self.gap = true;
            self.counters.gaps += 1;
            if !entries.is_empty() {
                self.reordered.insert(prev.index, entries);
            }
            if self.reordered.len() > self.config.max_early_frames {
                // Keep the frames that are needed next. With a buffer full of distant ones, every reordered frame costs a round trip.
                self.reordered.pop_last();
            }
            return;
        }
        self.take_entries(prev.index, entries, out);
        while self.reordered.first_key_value().is_some_and(|(prev_index, _)| *prev_index <= self.agreed) {
            let (prev_index, entries) = self.reordered.pop_first().expect("the buffer is not empty");
            self.take_entries(prev_index, entries, out);
        }
        self.drop_obsolete_transfer();
        // The watermark refers to the predecessor's log, and may be ahead of this one.
        self.upstream_durable = self.upstream_durable.max(watermark);
        self.commit_to(commit.min(self.agreed), out);
        self.advance_commit(out);
    }

    /// Appends the entries that follow `prev_index`, up to which the logs match. Conflicting entries are
    /// truncated.
    fn take_entries(&mut self, prev_index: u64, entries: Vec<Entry>, out: &mut impl Sink<Self>) {
        let mut before = prev_index;
        for entry in entries {
            let index = entry.index();
            assert!(index == before + 1, "the entries of a message are consecutive");
            before = index;
            if index <= self.agreed {
                continue;
            }
            assert!(index > self.commit, "committed entries are matched");
            if self.tail.term_at(index) == Some(entry.term()) {
                // Log matching: the same index and epoch imply the same entry.
                self.agreed = index;
                continue;
            }
            assert!(
                self.state == MemberState::Syncing || index > self.tail.last().index,
                "only a syncing member has conflicting entries"
            );
            self.truncate_after(index - 1);
            // If the log is full, the rest waits for a checkpoint. But if no checkpoint can free space yet,
            // exceed the limit: these entries may be needed for the next commit.
            let can_shrink = self.delivered > self.tail.base().index;
            if can_shrink && self.tail.has_room(entry.len_bytes()).is_err() {
                self.compact_wanted = true;
                break;
            }
            let lsn = self.append(Record::Entry(entry.clone()), out);
            self.unapplied.add(index, &entry.command());
            self.tail.append(entry, lsn, None);
            self.agreed = index;
        }
        assert!(self.agreed <= self.tail.last().index, "the matched prefix is within the log");
    }

    /// Sends the predecessor an acknowledgement, if one is due.
    pub(super) fn flush_ack(&mut self, out: &mut impl Sink<Self>) {
        let due = core::mem::take(&mut self.ack_due);
        let Some(predecessor) = self.predecessor.filter(|_| due && !self.is_installing()) else { return };
        let gap = core::mem::take(&mut self.gap);
        let body = Body::Ack {
            received: self.agreed,
            durable: self.own_durable(),
            commit: self.commit.min(self.agreed),
            gap,
        };
        // Early: the message reports received and durable entries separately.
        out.send_early(predecessor, self.message(body));
    }
}
