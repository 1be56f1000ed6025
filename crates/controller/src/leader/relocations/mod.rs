//! Drives the relocations in the catalog, and begins splits and merges when range partitions need them.

pub(super) mod assessment;
pub(super) mod blueprints;
pub(super) mod commands;
pub(super) mod dry_run;
mod edges;
mod evidence;
mod feeds;
mod round;
mod rows;
mod task;

use keypact_catalog::{Change, Relocation, RelocationStep};
use keypact_protocol::NodeId;
use keypact_router::Services;
use keypact_support::sorted::{SortedMap, SortedSet};
pub(super) use rows::rows;
use task::Task;
pub(super) use task::obstacle;

use super::Shared;
use super::calls::Call;
use crate::relocation::report::{Finding, Report};

#[derive(Debug, Default)]
pub(super) struct Relocations {
    /// As of the catalog revision that the leader has followed.
    running: SortedMap<u64, (Relocation, Task)>,
    /// The attempts and edges whose handovers were reported, and the entries that record such reports.
    handed_over: SortedSet<(u64, NodeId)>,
    commits: Vec<Call>,
}

impl Relocations {
    pub(super) fn follow_catalog(&mut self, cx: &Services<'_>) {
        let mut before = core::mem::take(&mut self.running);
        for relocation in cx.catalog().topology().relocations().iter() {
            let task = before.remove(&relocation.id).map(|(_, task)| task).unwrap_or_default();
            self.running.insert(relocation.id, (relocation.clone(), task));
        }
    }

    /// Whether the keys of a relocation were found fit for its targets.
    pub(super) fn is_checked(&self, id: u64) -> bool {
        self.running.get(&id).is_some_and(|(_, task)| task.is_checked())
    }

    pub(super) fn record(&mut self, from: NodeId, reports: &[Report]) {
        for Report { attempt, group, finding } in reports {
            if *finding == Finding::HandedOver {
                self.handed_over.insert((*attempt, from));
            }
            let mut running = self.running.values_mut();
            if let Some((relocation, task)) = running.find(|(relocation, _)| relocation.attempt() == *attempt)
            {
                task.record(relocation, from, *group, finding);
            }
        }
    }

    pub(super) fn advance(&mut self, cx: &mut Services<'_>, shared: &mut Shared) {
        if !shared.calls.any_running(&mut self.commits) {
            for (attempt, edge) in core::mem::take(&mut self.handed_over) {
                self.commits.push(
                    shared.calls.change(cx, Change::Relocate(RelocationStep::HandedOver { attempt, edge })),
                );
            }
        }
        for (relocation, task) in self.running.values_mut() {
            // On a single node, a proposal may change the catalog at once.
            if cx
                .catalog()
                .topology()
                .relocations()
                .get(relocation.id)
                .is_some_and(|now| now.version == relocation.version)
            {
                task.advance(cx, shared, relocation);
            }
        }
    }
}
