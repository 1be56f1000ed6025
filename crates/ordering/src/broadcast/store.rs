//! Delivered messages, retained for peers that may lack them.

use alloc::collections::BTreeMap;

use keypact_protocol::Lsn;

use crate::clock::{Dot, ReplicaId};
use crate::envelope::Envelope;

/// The retained messages, indexed by dot and by LSN.
#[derive(Debug, Default)]
pub(super) struct Store {
    kept: BTreeMap<Dot, (Lsn, Envelope)>,
    by_lsn: BTreeMap<Lsn, Dot>,
    bytes: usize,
    /// The number of retained messages in each stream.
    counts: BTreeMap<ReplicaId, u64>,
}

/// An estimate of a retained message's memory in bytes, including the maps' overhead.
fn weight(envelope: &Envelope) -> usize {
    envelope.body.len() + 16 * envelope.after.len() + 256
}

impl Store {
    pub(super) fn insert(&mut self, lsn: Lsn, envelope: Envelope) {
        assert!(lsn > Lsn::ZERO, "a retained message is logged");
        self.by_lsn.insert(lsn, envelope.dot);
        self.bytes += weight(&envelope);
        let dot = envelope.dot;
        match self.kept.insert(dot, (lsn, envelope)) {
            Some((before, replaced)) => {
                self.bytes -= weight(&replaced);
                self.by_lsn.remove(&before);
            }
            None => *self.counts.entry(dot.replica).or_default() += 1,
        }
    }

    pub(super) fn get(&self, dot: Dot) -> Option<&Envelope> {
        self.kept.get(&dot).map(|(_, envelope)| envelope)
    }

    /// The retained messages of one stream from `first` up to `last` or the first gap.
    pub(super) fn run(&self, replica: ReplicaId, first: u64, last: u64) -> impl Iterator<Item = &Envelope> {
        assert!((1..=last).contains(&first), "the range is not empty");
        let dots = Dot::new(replica, first)..=Dot::new(replica, last);
        let run = self.kept.range(dots).zip(first..);
        run.take_while(|((dot, _), counter)| dot.counter == *counter).map(|((_, (_, envelope)), _)| envelope)
    }

    /// Discards a stream's messages up to `last`. O(log n) per message.
    pub(super) fn forget(&mut self, replica: ReplicaId, last: u64) {
        while let Some((&dot, _)) = self.kept.range(Dot::new(replica, 1)..).next()
            && dot.replica == replica
            && dot.counter <= last
        {
            let (lsn, envelope) = self.kept.remove(&dot).expect("the key was just found");
            self.bytes -= weight(&envelope);
            assert!(self.by_lsn.remove(&lsn).is_some(), "every retained message has an LSN");
            let count = self.counts.get_mut(&replica).expect("retained messages are counted");
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&replica);
            }
        }
    }

    /// The streams that have retained messages.
    pub(super) fn replicas(&self) -> impl Iterator<Item = ReplicaId> {
        self.counts.keys().copied()
    }

    /// The number of retained messages in one stream.
    pub(super) fn count(&self, replica: ReplicaId) -> u64 {
        self.counts.get(&replica).copied().unwrap_or(0)
    }

    /// The LSN of the oldest retained message.
    pub(super) fn oldest_lsn(&self) -> Option<Lsn> {
        self.oldest().map(|(lsn, _)| lsn)
    }

    pub(super) fn oldest(&self) -> Option<(Lsn, Dot)> {
        self.by_lsn.first_key_value().map(|(lsn, dot)| (*lsn, *dot))
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.kept.len()
    }
}
