//! Checks that all members commit the same entry at each index, and that no commit is ever undone.

use alloc::format;
use alloc::vec::Vec;

use super::{Step, Violation, checksum};

#[derive(Debug, Default)]
pub(super) struct OneHistory {
    /// Epoch and checksum of the committed entry at index `i + 1`.
    committed: Vec<(u64, u64)>,
    /// For each committed entry, the epoch of the first member seen to commit it.
    committed_in: Vec<u64>,
}

impl OneHistory {
    /// How many entries were ever committed.
    pub(super) fn len(&self) -> u64 {
        self.committed.len() as u64
    }

    /// The highest index committed in `epoch` or earlier.
    pub(super) fn end_at(&self, epoch: u64) -> u64 {
        self.committed_in
            .iter()
            .rposition(|committed_in| *committed_in <= epoch)
            .map_or(0, |at| at as u64 + 1)
    }

    /// The epoch of the committed entry at `index`.
    pub(super) fn epoch_at(&self, index: u64) -> Option<u64> {
        let at = usize::try_from(index.checked_sub(1)?).ok()?;
        self.committed.get(at).map(|(epoch, _)| *epoch)
    }

    pub(super) fn check(&mut self, step: &Step<'_>) -> Result<(), Violation> {
        let tail = step.member.tail();
        let seen = if step.before.same_life { step.before.commit } else { 0 };
        for index in seen.max(tail.base().index) + 1..=step.now.commit {
            let slot = tail.slot(index).expect("committed entries are in the log");
            let entry = (slot.entry.term(), checksum(&slot.entry));
            let at = usize::try_from(index - 1).expect("the index fits in usize");
            match self.committed.get(at) {
                Some(first) if *first != entry => {
                    let detail = format!(
                        "at index {index}, {} committed an entry of epoch {} instead of epoch {}",
                        step.id, entry.0, first.0
                    );
                    return Err(Violation { property: "one-history", detail });
                }
                Some(_) => {}
                None if at == self.committed.len() => {
                    self.committed.push(entry);
                    self.committed_in.push(step.now.epoch);
                    assert_eq!(self.committed.len(), self.committed_in.len(), "both lists cover every entry");
                }
                None => {
                    let detail =
                        format!("{} committed index {index}, but no member the previous one", step.id);
                    return Err(Violation { property: "one-history", detail });
                }
            }
        }
        Ok(())
    }
}
