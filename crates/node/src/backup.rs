//! Backup and restore of a running cluster, and the salvage of stopped nodes' data.
//!
//! A backup or restore belongs to one client connection, whose node coordinates it, and ends when that closes.

use keypact_data::Partition;
use keypact_features::BestCopies;
#[doc(hidden)]
pub use keypact_features::{DRAINED, READERS_TABLE};
pub use keypact_features::{FORMAT, KeyspaceSummary, Loss, PartitionReport, Salvaged, TransactionReport};
use keypact_replica::HandoverState;

use crate::Node;

/// Collects the best copy of each group.
#[derive(Default)]
pub struct Salvage {
    copies: BestCopies,
    /// The logs that could not be applied because of a damaged value, each with its end and the reason.
    stopped: Vec<(keypact_protocol::GroupId, (u64, u64), String)>,
}

impl Salvage {
    /// Takes what a recovered node, which was never started, holds beyond the nodes before it.
    pub fn add(&mut self, mut node: Node) {
        let id = node.id();
        self.copies.add_catalog(id, node.catalog().clone());
        for replica in node.plane.groups.unordered_mut() {
            let group = replica.group();
            self.copies.add_replica(
                group,
                id,
                replica.core.generation(),
                replica.core.adapter.convergent_store(),
                replica.core.handover_state().map(HandoverState::forgotten).unwrap_or_default(),
            );
            let Some(tail) = replica.core.adapter.tail() else { continue };
            let last = (tail.last().term, tail.last().index);
            if let Some(entry) = replica.quarantine.entry() {
                let reason = format!("node {} cannot apply its log, because {}", id.0, entry.commands);
                self.stopped.push((group, last, format!("{reason}, which is damaged on disk")));
            } else if self.copies.prefers(group, last) {
                let slots = tail.slots_from(tail.base().index + 1).into_iter().flatten();
                let entries = slots.map(|slot| slot.entry.clone()).collect();
                let mut partition = Partition::new([0; 16]);
                if let Some(own) = replica.core.partition_mut() {
                    core::mem::swap(own, &mut partition);
                }
                self.copies.set_log(group, last, partition, entries);
            }
        }
    }

    /// Applies the logs and settles the transactions. `now_ms` is the Unix time.
    ///
    /// # Errors
    /// An entry cannot be decoded or needs a damaged value, or no node knows the catalog.
    pub fn finish(self, now_ms: u64) -> Result<Salvaged, String> {
        // Another survivor may have all of such a log.
        match self.stopped.into_iter().find(|(group, last, _)| self.copies.prefers(*group, *last)) {
            Some((.., reason)) => Err(reason),
            None => self.copies.finish(now_ms),
        }
    }
}
