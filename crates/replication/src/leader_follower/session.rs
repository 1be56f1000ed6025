//! Session reads (read-your-writes) at any member. A token identifies the write by its epoch and index.

use keypact_log::Position;
use keypact_protocol::{Refusal, Reply, RequestId, Sink};

use super::LeaderFollower;
use super::epochs::EPOCHS_MAX;

/// The status of a session's write on this member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WriteStatus {
    /// The write is applied here.
    Applied,
    /// The write is not applied here, or this member cannot tell whether it is.
    NotYet,
    /// A different entry has the write's index, in a log that matches the leader's.
    Lost,
}

impl LeaderFollower {
    pub(super) fn on_session_read(
        &mut self,
        id: RequestId,
        epoch: u64,
        index: u64,
        out: &mut impl Sink<Self>,
    ) {
        if self.diverged {
            self.counters.refused_diverged += 1;
            return self.refuse(id, Refusal::NotLeader { leader: self.leader }, out);
        }
        match self.write_status(epoch, index) {
            WriteStatus::Applied => {
                assert!(index <= self.delivered, "the write was delivered");
                self.counters.session_reads += 1;
                // Early: the write is committed, so the reader may see it whether or not this member crashes.
                out.reply_early(Reply::ReadFrom { id, index });
            }
            WriteStatus::NotYet => {
                self.counters.session_reads_behind += 1;
                self.refuse(id, Refusal::NotYet, out);
            }
            WriteStatus::Lost => {
                self.counters.session_reads_lost += 1;
                self.refuse(id, Refusal::Lost, out);
            }
        }
    }

    /// The epoch of the entry at `index`, if the in-memory log or the table of epochs covers it.
    pub(super) fn epoch_at(&self, index: u64) -> Option<u64> {
        if index > self.tail.base().index { self.tail.term_at(index) } else { self.epochs.at(index) }
    }

    /// The last entry of each recent epoch before that of the log's last entry, newest first. O(epochs · log entries).
    #[doc(hidden)]
    pub fn epoch_ends(&self) -> impl Iterator<Item = Position> {
        let previous_end = |end: &Position| {
            // The epoch's first index is in `low..=high`.
            let (mut low, mut high) = (0, end.index);
            while low < high {
                let middle = low.midpoint(high);
                if self.epoch_at(middle) == Some(end.term) { high = middle } else { low = middle + 1 }
            }
            let index = low.checked_sub(1)?;
            let term = self.epoch_at(index)?;
            assert!(term < end.term, "epochs increase along the log");
            Some(Position { index, term })
        };
        core::iter::successors(Some(self.tail.last()), previous_end).skip(1).take(EPOCHS_MAX)
    }

    fn write_status(&self, epoch: u64, index: u64) -> WriteStatus {
        if index > self.delivered || self.is_installing() {
            return WriteStatus::NotYet;
        }
        // The index precedes the table of epochs, so the write cannot be verified.
        let Some(here) = self.epoch_at(index) else { return WriteStatus::NotYet };
        assert!(here <= self.hard.epoch, "no entry is from a future epoch");
        if here == epoch {
            // Only one leader creates the entries of an epoch, so the same index and epoch imply the same
            // entry.
            return WriteStatus::Applied;
        }
        // The entry is from a later epoch, or from an earlier one whose log was chosen over the token's. The
        // write is certainly lost only if this entry matches the leader's log and the token is not from a
        // future epoch.
        let agrees = self.leading.is_some() || index <= self.agreed;
        if agrees && epoch <= self.hard.epoch { WriteStatus::Lost } else { WriteStatus::NotYet }
    }
}
