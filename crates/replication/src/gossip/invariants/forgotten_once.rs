//! Checks that a replica ID is forgotten only once. A second time would mean that one of its events
//! reappeared.

use alloc::collections::BTreeMap;
use alloc::format;

use keypact_ordering::clock::ReplicaId;

use super::Violation;
use crate::gossip::View;

#[derive(Debug, Default)]
pub(super) struct ForgottenOnce {
    /// The number of the latest view checked. A view also lists what earlier views ordered.
    view: u64,
    /// The view in which each replica ID was forgotten.
    ordered: BTreeMap<ReplicaId, u64>,
}

impl ForgottenOnce {
    pub(super) fn check(&mut self, view: &View) -> Result<(), Violation> {
        if view.number <= self.view {
            return Ok(());
        }
        self.view = view.number;
        for forget in &view.forgets {
            let first = *self.ordered.entry(forget.events.replica).or_insert(forget.view);
            if first != forget.view {
                let detail =
                    format!("{} was forgotten in views {first} and {}", forget.events.replica, forget.view);
                return Err(Violation { property: "forgotten-once", detail });
            }
        }
        Ok(())
    }
}
