//! Acknowledged writes are durable on a quorum.
//!
//! When an index is first committed, its entry must be on the disks of a quorum of the committing leader's
//! configuration; in a joint configuration, of both majorities. A disk that has since been lost counts with
//! the contents that it had acknowledged, because Raft tolerates such losses.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;

use keypact_log::Position;
use keypact_protocol::{Incarnation, NodeId};

use super::configurations::decide;
use super::{Group, Node, Step, Violation};
use crate::raft::Member;

/// A placeholder term for an entry in a durable checkpoint. It is committed, so it matches any expected term.
const IN_CHECKPOINT: u64 = u64::MAX;

/// A model of every member's durable log, against which commits are checked.
#[derive(Debug)]
pub(super) struct AcknowledgedDurable {
    /// For each member, the term of the durable entry at each index. It is retained while the member is down.
    disks: Vec<Vec<u64>>,
    /// For each member, the position of its last durable entry.
    lasts: Vec<Position>,
    /// The final contents of each lost disk.
    lost: BTreeMap<(NodeId, Incarnation), Vec<u64>>,
}

impl AcknowledgedDurable {
    pub(super) fn new(members: usize) -> AcknowledgedDurable {
        AcknowledgedDurable {
            disks: vec![vec![IN_CHECKPOINT]; members],
            lasts: vec![Position::default(); members],
            lost: BTreeMap::new(),
        }
    }

    /// Archives the disk of a node's previous incarnation, and gives the node an empty one.
    pub(super) fn lost(&mut self, at: usize, id: NodeId, incarnation: Option<Incarnation>) {
        let disk = core::mem::replace(&mut self.disks[at], vec![IN_CHECKPOINT]);
        self.lasts[at] = Position::default();
        if let Some(incarnation) = incarnation {
            self.lost.insert((id, incarnation), disk);
        }
    }

    /// Whether the member's disk holds the committed entry at `index`, which has `term`.
    pub(super) fn holds(&self, member: usize, index: u64, term: u64) -> bool {
        holds(&self.disks[member], index, term)
    }

    /// Whether the member's disk holds the entry, or held it when the disk was lost.
    fn held(&self, nodes: &[Node], member: &Member, index: u64, term: u64) -> bool {
        let at = nodes.iter().position(|place| place.is(member.id, member.incarnation));
        let lost = || self.lost.get(&(member.id, member.incarnation));
        at.map(|at| &self.disks[at]).or_else(lost).is_some_and(|disk| holds(disk, index, term))
    }

    /// For each member, the position of its last durable entry.
    pub(super) fn lasts(&self) -> &[Position] {
        &self.lasts
    }

    /// Updates the model of the member's disk from its durable log.
    pub(super) fn note(&mut self, step: &Step<'_>) {
        let tail = step.raft.tail();
        let disk = &mut self.disks[step.at];
        let base = length(tail.base().index);
        // Entries before `fresh_from` cannot have been replaced.
        disk.truncate(length(step.fresh_from - 1).max(1));
        if disk.len() < base {
            disk.resize(base, IN_CHECKPOINT);
        }
        let durable = tail.durable_index();
        let durable_term = tail.term_at(durable).expect("the durable index is within the log");
        self.lasts[step.at] = Position { index: durable, term: durable_term };
        disk.truncate(length(durable).max(base));
        let Some(slots) = tail.slots_from(disk.len() as u64) else { return };
        disk.extend(slots.take_while(|slot| slot.entry.index() <= durable).map(|slot| slot.entry.term()));
    }

    /// Checks the entries committed in this step. `known` is the group's highest commit index before the
    /// step.
    pub(super) fn check(&self, step: &Step<'_>, known: u64, group: &Group<'_>) -> Result<(), Violation> {
        let committed = group.committed;
        let index = committed.known();
        if index == known {
            return Ok(());
        }
        // By log matching, checking the highest new index covers all lower ones.
        let term = committed.term_at(index).expect("it was just committed");
        // One batch may commit under one configuration and then activate the next.
        let used = group.configurations.used();
        if used.iter().any(|used| decide(used, |member| self.held(group.nodes, member, index, term))) {
            return Ok(());
        }
        let membership = used.last().expect("a leader has a configuration");
        let copies = membership.members().iter().filter(|m| self.held(group.nodes, m, index, term)).count();
        Err(Violation {
            property: "acknowledged is durable on a majority",
            detail: format!(
                "{} committed index {index} of term {term}, which is on only {copies} disks of {membership:?}",
                step.id,
            ),
        })
    }
}

fn holds(disk: &[u64], index: u64, term: u64) -> bool {
    disk.get(length(index) - 1).is_some_and(|held| *held == IN_CHECKPOINT || *held == term)
}

/// The length of a list of terms that covers indices 0 to `index`.
fn length(index: u64) -> usize {
    usize::try_from(index).expect("logs in a simulation are short") + 1
}
