//! Invariants that span all members of a leader-follower group, for use in simulations.
//!
//! Keep one [`LeaderFollowerInvariants`] per group, and pass it each member after every batch that the member
//! handles. The checks are incremental. They remember earlier observations, so they also hold across crashes.

mod commits_agree;
mod one_leader;

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use keypact_log::Position;
use keypact_protocol::NodeId;

use super::LeaderFollower;
use crate::shared::invariants::{LogMatching, checksum, first_unchecked};
use commits_agree::CommitsAgree;
use one_leader::OneLeader;

/// A violated invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The name of the invariant, such as `log-matching`.
    pub property: &'static str,
    /// The members and log positions involved.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.detail)
    }
}

impl core::error::Error for Violation {}

/// A member's state at its last check.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Seen {
    /// Whether the member has not restarted since.
    same_life: bool,
    epoch: u64,
    leads: bool,
    commit: u64,
    last: Position,
    base: u64,
}

/// The member being checked, with its previous state.
struct Step<'a> {
    id: NodeId,
    member: &'a LeaderFollower,
    before: Seen,
}

/// Checks the invariants of one group: one leader per epoch, log matching, durable epochs that never decrease
/// and, where the policy promises it, that committed entries are never replaced.
#[derive(Debug)]
pub struct LeaderFollowerInvariants {
    /// Each member's ID, last observed state and highest durable epoch.
    members: Vec<(NodeId, Seen, u64)>,
    one_leader: OneLeader,
    log_matching: LogMatching,
    /// `None` if `acks` is 0 and there are followers, because a failover may then replace committed entries.
    commits_agree: Option<CommitsAgree>,
}

impl LeaderFollowerInvariants {
    /// Creates the checker for a new group of `members` in which `acks` followers acknowledge each write.
    ///
    /// # Panics
    /// If `members` is empty, or `acks` exceeds the number of followers.
    #[must_use]
    pub fn new(members: &[NodeId], acks: usize) -> LeaderFollowerInvariants {
        assert!(!members.is_empty() && acks < members.len(), "a group has more members than acks");
        LeaderFollowerInvariants {
            members: members.iter().map(|id| (*id, Seen::default(), 0)).collect(),
            one_leader: OneLeader::default(),
            log_matching: LogMatching::default(),
            commits_agree: (acks > 0 || members.len() == 1).then(CommitsAgree::default),
        }
    }

    /// Records that `node` restarted. Call it before the first [`LeaderFollowerInvariants::check`] of the new
    /// process.
    pub fn restarted(&mut self, node: NodeId) {
        let at = self.index_of(node);
        self.members[at].1.same_life = false;
    }

    /// Records that `node` lost its data directory, so its epoch may decrease. Call it after
    /// [`LeaderFollowerInvariants::restarted`].
    pub fn replaced(&mut self, node: NodeId) {
        let at = self.index_of(node);
        self.members[at].2 = 0;
    }

    fn index_of(&self, node: NodeId) -> usize {
        self.members.iter().position(|(id, ..)| *id == node).expect("the node is a member")
    }

    /// Checks a member that has just handled a batch, in time proportional to its new entries.
    ///
    /// # Errors
    /// Returns the first [`Violation`] found.
    pub fn check(&mut self, node: NodeId, member: &LeaderFollower) -> Result<(), Violation> {
        let at = self.index_of(node);
        let (_, before, durable_epoch) = self.members[at];
        let now = Seen {
            same_life: true,
            epoch: member.epoch(),
            leads: member.leads(),
            commit: member.commit_index(),
            last: member.last(),
            base: member.tail().base().index,
        };
        if now == before {
            return Ok(());
        }
        assert!(now.base <= now.commit && now.commit <= now.last.index, "base <= commit <= last");
        assert!(now.last.term <= now.epoch, "no entry is from a future epoch");
        if member.epoch() < durable_epoch {
            let detail =
                alloc::format!("{node} fell from durable epoch {durable_epoch} to {}", member.epoch());
            return Err(Violation { property: "epoch-never-falls", detail });
        }
        let step = Step { id: node, member, before };
        self.one_leader.check(&step)?;
        let from = first_unchecked(member.tail(), before.same_life.then_some(before.last));
        self.log_matching
            .check(node, member.tail(), from)
            .map_err(|detail| Violation { property: LogMatching::PROPERTY, detail })?;
        if let Some(committed) = &mut self.commits_agree {
            committed.check(&step)?;
        }
        let durable = member.durable_hard_state().map_or(durable_epoch, |hard| hard.epoch);
        self.members[at] = (node, now, durable);
        Ok(())
    }
}
