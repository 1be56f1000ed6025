//! Checks that all members commit the same entry at each position, and that it never changes.

use alloc::collections::BTreeMap;
use alloc::format;

use keypact_protocol::NodeId;

use super::Violation;
use crate::total::sequencer::{Entry, Sequencer};

/// The first entry seen committed at each position.
#[derive(Debug, Default)]
pub(super) struct OneEntry {
    committed: BTreeMap<u64, Entry>,
    /// The position up to which each member has been checked.
    seen: BTreeMap<NodeId, u64>,
}

impl OneEntry {
    pub(super) fn check(&mut self, node: NodeId, member: &Sequencer) -> Result<(), Violation> {
        let seen = self.seen.entry(node).or_default();
        // A restarted member commits its entries again, and they are checked again.
        let from = (*seen).min(member.committed()).max(member.base().position);
        for position in from + 1..=member.committed() {
            let Some(entry) = member.entry(position) else { continue };
            let first = self.committed.entry(position).or_insert_with(|| entry.clone());
            if first != entry {
                let detail = format!("{node} committed {entry:?}, but {first:?} was committed earlier");
                return Err(Violation { property: "one-entry-a-position", detail });
            }
        }
        *seen = member.committed();
        Ok(())
    }
}
