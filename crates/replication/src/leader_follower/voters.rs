//! Which members count: the quorums of a commit and of a failover, and the *learners* that belong to neither.
//!
//! A new member begins as a learner. It receives the log, but no commit waits for it or relies on it, so a failover need not hear from it.
//! One epoch then turns the learners into *voters*, and removes the voters that they replace. The group therefore never has more voters
//! than before or after the move, and a replica and its replacement never vouch for the same entry.

use keypact_protocol::NodeId;

use super::Succession;
use super::succession::{Plan, Report, order};

/// How many voters must be sealed for one of them to have every committed entry.
pub(super) fn seals_needed(voters: usize, acks: usize) -> usize {
    voters.saturating_sub(acks)
}

/// How many voters must remain for the group to fail over by itself and commit again, whichever of them led.
#[doc(hidden)]
#[must_use]
pub fn survivors_needed(voters: usize, acks: usize) -> usize {
    // Without acknowledgements, the policy accepts the loss of what only the others had.
    let to_fail_over = if acks == 0 { 1 } else { seals_needed(voters, acks) };
    to_fail_over.max(acks + 1)
}

impl Plan {
    pub(super) fn is_voter(&self, node: NodeId) -> bool {
        self.members.contains(&node) && !self.learners.contains(&node)
    }
}

impl Succession {
    /// The members that count for commits and failovers.
    #[doc(hidden)]
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.config.members.iter().copied().filter(|node| !self.is_learner(*node))
    }

    pub(super) fn is_learner(&self, node: NodeId) -> bool {
        self.learners.contains(&node)
    }

    pub(super) fn seals_needed(&self) -> usize {
        seals_needed(self.voters().count(), self.config.acks)
    }

    /// Whether the seal reports allow the plan's voters to take over.
    ///
    /// A plan that promotes learners needs the whole log on as many of its voters as a commit does. Otherwise acknowledged entries could
    /// be left on the new leader and on removed members, and the group would not survive the loss of that leader.
    pub(super) fn is_ready_for(&self, plan: &Plan) -> bool {
        if !self.learners.iter().any(|learner| plan.is_voter(*learner)) {
            return true;
        }
        let reports = self.sealing.as_ref().map_or(&[][..], |sealing| &sealing.reports);
        let ends = reports.iter().map(|report| order(&self.claim(report.last)));
        let end = ends.fold(order(&self.floor), Ord::max);
        let has_whole_log = |report: &&Report| {
            let claim = self.claim(report.last);
            order(&claim) == end && report.visible <= claim.index
        };
        let holders = || reports.iter().filter(has_whole_log).map(|report| report.node);
        holders().any(|node| node == plan.leader)
            && holders().filter(|node| plan.is_voter(*node)).count() > plan.acks
    }
}
