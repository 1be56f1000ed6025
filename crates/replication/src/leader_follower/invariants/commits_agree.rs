//! Checks that all members commit the same entry at each index. With `acks` > 0, a committed entry is never
//! replaced.

use alloc::format;
use alloc::vec::Vec;

use super::{Step, Violation, checksum};

#[derive(Debug, Default)]
pub(super) struct CommitsAgree {
    /// The epoch and checksum of the committed entry at index `i + 1`.
    committed: Vec<(u64, u64)>,
}

impl CommitsAgree {
    pub(super) fn check(&mut self, step: &Step<'_>) -> Result<(), Violation> {
        let tail = step.member.tail();
        let seen = if step.before.same_life { step.before.commit } else { 0 };
        for index in seen.max(tail.base().index) + 1..=step.member.commit_index() {
            let slot = tail.slot(index).expect("committed entries are in the log");
            let entry = (slot.entry.term(), checksum(&slot.entry));
            let place = usize::try_from(index - 1).expect("the index fits in usize");
            match self.committed.get(place) {
                Some(first) if *first != entry => {
                    let detail = format!(
                        "at index {index}, {} committed an entry of epoch {} instead of epoch {}",
                        step.id, entry.0, first.0
                    );
                    return Err(Violation { property: "visible-is-kept", detail });
                }
                Some(_) => {}
                None if place == self.committed.len() => self.committed.push(entry),
                None => {
                    let detail =
                        format!("{} committed index {index}, but no member the previous one", step.id);
                    return Err(Violation { property: "visible-is-kept", detail });
                }
            }
        }
        Ok(())
    }
}
