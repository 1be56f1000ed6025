//! Invariants that span all members of a chain, for use in simulations.
//!
//! Keep one [`ChainInvariants`] per group, and pass it each member after every batch that the member handles.
//! The checks are incremental. They remember earlier observations, so they also hold across crashes.

mod complete_when_serving;
mod durable_everywhere;
mod one_history;
mod prefix_order;

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use keypact_log::Position;
use keypact_protocol::NodeId;

use super::{Chain, Life, MemberState};
use crate::shared::invariants::{LogMatching, checksum, first_unchecked};
use one_history::OneHistory;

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
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Seen {
    /// Whether the member has not restarted since.
    same_life: bool,
    life: Life,
    epoch: u64,
    state: MemberState,
    commit: u64,
    /// The highest durable log index.
    durable: u64,
    last: Position,
    base: u64,
}

impl Seen {
    const NOTHING: Seen = Seen {
        same_life: false,
        life: Life { copy: 0, start: 0 },
        epoch: 0,
        state: MemberState::Offline,
        commit: 0,
        durable: 0,
        last: Position { index: 0, term: 0 },
        base: 0,
    };

    fn of(member: &Chain) -> Seen {
        Seen {
            same_life: true,
            life: member.life(),
            epoch: member.epoch(),
            state: member.state(),
            commit: member.commit_index(),
            durable: member.tail().durable_index(),
            last: member.last(),
            base: member.tail().base().index,
        }
    }
}

/// The member being checked, with its previous and current state.
struct Step<'a> {
    id: NodeId,
    member: &'a Chain,
    before: Seen,
    now: Seen,
}

/// Checks the invariants of one chain: log matching, a single committed history, prefix order along the
/// chain, durability of commits, and completeness of serving members.
#[derive(Debug)]
pub struct ChainInvariants {
    members: Vec<(NodeId, Seen)>,
    log_matching: LogMatching,
    one_history: OneHistory,
}

impl ChainInvariants {
    /// Creates the checker for a new group of `members`.
    ///
    /// # Panics
    /// If `members` is empty.
    #[must_use]
    pub fn new(members: &[NodeId]) -> ChainInvariants {
        assert!(!members.is_empty(), "a group has at least one member");
        ChainInvariants {
            members: members.iter().map(|id| (*id, Seen::NOTHING)).collect(),
            log_matching: LogMatching::default(),
            one_history: OneHistory::default(),
        }
    }

    /// Records that `node` restarted. Call it before the first [`ChainInvariants::check`] of the new process.
    pub fn restarted(&mut self, node: NodeId) {
        let at = self.index_of(node);
        self.members[at].1.same_life = false;
    }

    /// The highest index that any member knew to be committed.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.one_history.len()
    }

    fn index_of(&self, node: NodeId) -> usize {
        self.members.iter().position(|(id, _)| *id == node).expect("the node is a member")
    }

    fn seen(&self, node: NodeId) -> Option<&Seen> {
        self.members.iter().find(|(id, _)| *id == node).map(|(_, seen)| seen)
    }

    /// Checks a member that has just handled a batch, in time proportional to its new entries.
    ///
    /// # Errors
    /// Returns the first [`Violation`] found.
    pub fn check(&mut self, node: NodeId, member: &Chain) -> Result<(), Violation> {
        let at = self.index_of(node);
        let before = self.members[at].1;
        let now = Seen::of(member);
        assert!(now.base <= now.commit && now.commit <= now.last.index, "base <= commit <= last");
        assert!(now.durable <= now.last.index, "durable entries are in the log");
        if now == before {
            return Ok(());
        }
        let step = Step { id: node, member, before, now };
        let from = first_unchecked(member.tail(), before.same_life.then_some(before.last));
        self.log_matching
            .check(node, member.tail(), from)
            .map_err(|detail| Violation { property: LogMatching::PROPERTY, detail })?;
        complete_when_serving::check(&step, &self.one_history)?;
        self.one_history.check(&step)?;
        self.members[at].1 = now;
        prefix_order::check(&step, self)?;
        durable_everywhere::check(&step, self)
    }
}
