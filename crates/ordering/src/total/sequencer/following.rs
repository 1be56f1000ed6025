//! A follower: logs and acknowledges the sequencer's entries, and delivers the committed ones.

use alloc::vec::Vec;

use keypact_protocol::{NodeId, Sink};

use super::snapshot::Incoming;
use super::{Body, Entry, Record, Sequencer, Viewstamp};

/// The received entries conflict with committed or already matched ones. None was appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Contradiction;

impl Sequencer {
    pub(super) fn on_order(
        &mut self,
        from: NodeId,
        prev: Viewstamp,
        entries: Vec<Entry>,
        committed: u64,
        out: &mut impl Sink<Self>,
    ) {
        assert!(matches!(self.state, super::SequencerRole::Member), "only a follower handles orders");
        if self.incoming.as_ref().is_some_and(Incoming::is_complete) {
            // A snapshot is about to replace the log, and would discard anything acknowledged now. The
            // sequencer resends.
            return;
        }
        if entries.last().is_some_and(|entry| entry.at.epoch > self.hard.epoch) {
            self.counters.refused_contradictions += 1;
            return;
        }
        if prev.position > self.log.base().position && self.log.at(prev.position) != Some(prev) {
            // After a conflict, retry from the commit position, up to which all logs are equal.
            let last = self.log.last().position.min(prev.position - 1);
            let conflict = self.log.at(prev.position).is_some();
            let last = if conflict { self.committed } else { last };
            return out.send(from, self.message(Body::Gap { last }));
        }
        let Ok(end) = self.append_entries(prev, entries, out) else { return };
        // The checkpoint is committed, so it matches the sequencer's log.
        self.agreed = self.agreed.max(end).max(self.log.base().position);
        self.commit_to(committed.min(self.agreed), out);
        assert!(self.agreed <= self.log.last().position, "acknowledged entries are in the log");
        // The gate holds this until the entries are durable.
        out.send(from, self.message(Body::Accept { held: self.agreed }));
    }

    /// Appends the entries that follow `prev`, which this log has, and returns the position of the last one.
    ///
    /// Matching entries are left in place. Truncating and rewriting them would let a crash lose entries that
    /// this member has acknowledged.
    pub(super) fn append_entries(
        &mut self,
        prev: Viewstamp,
        entries: Vec<Entry>,
        out: &mut impl Sink<Self>,
    ) -> Result<u64, Contradiction> {
        let follow =
            entries.iter().zip(prev.position + 1..).all(|(entry, position)| entry.at.position == position);
        assert!(follow, "entries are consecutive");
        let end = prev.position + entries.len() as u64;
        let base = self.log.base().position;
        let new = entries.into_iter().skip_while(|entry| {
            entry.at.position <= base || self.log.at(entry.at.position) == Some(entry.at)
        });
        let new: Vec<Entry> = new.collect();
        let Some(first) = new.first().map(|entry| entry.at) else { return Ok(end) };
        // Within one epoch, committed and matched entries never change.
        let settled = self.committed.max(self.agreed);
        if first.position <= settled || self.log.at(first.position - 1).is_none() {
            self.counters.refused_contradictions += 1;
            return Err(Contradiction);
        }
        if self.log.at(first.position - 1).is_some_and(|before| before.epoch > first.epoch) {
            self.counters.refused_contradictions += 1;
            return Err(Contradiction);
        }
        if first.position <= self.log.last().position {
            self.counters.conflicts += 1;
            self.counters.truncated += self.log.truncate_from(first.position);
        }
        for entry in new {
            let lsn = self.append(Record::Entry(entry.clone()), out);
            self.log.push(entry, lsn, None);
        }
        assert!(self.log.last().position >= end, "all entries were appended");
        assert!(self.log.last().position >= self.committed, "committed entries are never truncated");
        Ok(end)
    }

    /// Raises the commit position to `position`, if that is higher, and delivers the newly committed entries.
    pub(super) fn commit_to(&mut self, position: u64, out: &mut impl Sink<Self>) {
        if position > self.committed {
            assert!(position <= self.log.last().position, "committed entries are in the log");
            self.committed = position;
            self.deliver(out);
            assert!(self.delivered <= self.committed, "only committed entries are delivered");
        }
    }
}
