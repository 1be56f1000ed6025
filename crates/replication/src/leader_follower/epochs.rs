//! A table that records the epochs of compacted entries.
//!
//! A session token identifies a write by its epoch and index, and a member honours it only if its own log has
//! that entry. For entries that the checkpoint has replaced, it consults this table. Kafka's leader epoch
//! cache is the same idea (KIP-101).

use alloc::vec::Vec;

use keypact_log::Tail;

/// The maximum number of epochs in a checkpoint's table. Tokens from older epochs cannot be verified.
pub(super) const EPOCHS_MAX: usize = 32;

/// The first index of each recent epoch.
///
/// Invariants: epochs and indexes strictly increase; there are at most [`EPOCHS_MAX`] epochs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Epochs {
    /// (epoch, index of its first entry).
    starts: Vec<(u64, u64)>,
}

impl Epochs {
    /// The epoch of the entry at `index`, or `None` if it precedes the table. O(log epochs).
    pub(super) fn at(&self, index: u64) -> Option<u64> {
        let after = self.starts.partition_point(|(_, first)| *first <= index);
        let (epoch, first) = self.starts[..after].last()?;
        assert!(*first <= index, "the epoch starts at or before the index");
        Some(*epoch)
    }

    /// A copy of this table extended with the entries of `tail` up to `index`, for a checkpoint that ends
    /// there. O(entries).
    pub(super) fn extended(&self, tail: &Tail, index: u64) -> Epochs {
        let mut extended = self.clone();
        for slot in tail.slots_from(tail.base().index + 1).expect("the index is after the base") {
            if slot.entry.index() > index {
                break;
            }
            extended.add(slot.entry.term(), slot.entry.index());
        }
        extended.assert_invariants();
        extended
    }

    fn add(&mut self, epoch: u64, index: u64) {
        if self.starts.last().is_some_and(|(last, _)| *last == epoch) {
            return;
        }
        assert!(
            self.starts.last().is_none_or(|(last, first)| *last < epoch && *first < index),
            "epochs increase"
        );
        if self.starts.len() == EPOCHS_MAX {
            self.starts.remove(0);
        }
        self.starts.push((epoch, index));
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        self.assert_invariants();
        postcard::to_vec(&self.starts).expect("a vector can grow")
    }

    /// Decodes the output of [`Epochs::encode`]. Empty input gives an empty table, and invalid input `None`.
    pub(super) fn decode(bytes: &[u8]) -> Option<Epochs> {
        if bytes.is_empty() {
            return Some(Epochs::default());
        }
        let starts: Vec<(u64, u64)> = postcard::from_bytes(bytes).ok()?;
        let rises = starts.windows(2).all(|pair| pair[0].0 < pair[1].0 && pair[0].1 < pair[1].1);
        (rises && starts.len() <= EPOCHS_MAX).then_some(Epochs { starts })
    }

    fn assert_invariants(&self) {
        assert!(self.starts.len() <= EPOCHS_MAX, "the table is bounded");
        assert!(self.starts.is_sorted(), "later epochs begin later");
    }
}
