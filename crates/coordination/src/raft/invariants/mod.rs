//! Safety checks across all members of a group: the properties in figure 3 of the paper, plus durability,
//! leases and reconfiguration.
//!
//! A simulator keeps one [`RaftInvariants`] per group, and passes it each member after every batch that the
//! member handles. The checks are incremental, so their cost does not grow with the log. They remember
//! earlier observations and therefore hold across crashes. They inspect the members' state, never their
//! messages.

mod acknowledged_durable;
mod configurations;
mod election_safety;
mod leader_append_only;
mod leader_completeness;
mod lease_exclusivity;
mod log_matching;
mod monotonic;
mod one_vote;
mod state_machine_safety;

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use keypact_log::{Entry, Position};
use keypact_protocol::{Incarnation, NodeId};

use super::{Membership, Raft, Role};

use acknowledged_durable::AcknowledgedDurable;
use configurations::Configurations;
use election_safety::ElectionSafety;
use leader_append_only::LeaderAppendOnly;
use leader_completeness::LeaderCompleteness;
use lease_exclusivity::LeaseExclusivity;
use log_matching::LogMatching;
use monotonic::Monotonic;
use one_vote::OneVote;
use state_machine_safety::StateMachineSafety;

/// A violation of a Raft safety property.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The name of the violated property.
    pub property: &'static str,
    /// A description of the members, terms and indices involved.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.detail)
    }
}

impl core::error::Error for Violation {}

/// A summary of a member's state at one check.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Observation {
    /// Whether the member has not restarted since this observation.
    same_run: bool,
    term: u64,
    leads: bool,
    commit: u64,
    last: Position,
    base: u64,
    durable_index: u64,
    hard_is_durable: bool,
    voted_for: Option<NodeId>,
}

/// A node that is or may become a member, with its latest observation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Node {
    id: NodeId,
    /// The incarnation with which it was last observed.
    incarnation: Option<Incarnation>,
    seen: Observation,
}

impl Node {
    fn is(&self, id: NodeId, incarnation: Incarnation) -> bool {
        self.id == id && self.incarnation == Some(incarnation)
    }
}

/// One member's transition between two observations.
struct Step<'a> {
    /// The member's position in the list of nodes.
    at: usize,
    id: NodeId,
    raft: &'a Raft,
    now: Observation,
    before: Observation,
    /// The first index whose entry may be new since the previous observation.
    fresh_from: u64,
}

impl Step<'_> {
    /// The member's commit index before and after the step. The former is 0 after a restart.
    fn newly_committed(&self) -> (u64, u64) {
        let before = if self.before.same_run { self.before.commit } else { 0 };
        (before, self.now.commit)
    }

    /// Whether the member became leader of a new term in this step.
    fn began_to_lead(&self) -> bool {
        let led = self.before.same_run && self.before.leads && self.before.term == self.now.term;
        self.now.leads && !led
    }
}

/// The group-wide state that several checks read.
struct Group<'a> {
    nodes: &'a [Node],
    configurations: &'a Configurations,
    committed: &'a StateMachineSafety,
}

/// Checks Raft's safety properties across the members of one group. Call [`RaftInvariants::check`] after
/// every batch that a member handles.
#[derive(Debug)]
pub struct RaftInvariants {
    nodes: Vec<Node>,
    configurations: Configurations,
    election_safety: ElectionSafety,
    leader_append_only: LeaderAppendOnly,
    log_matching: LogMatching,
    leader_completeness: LeaderCompleteness,
    state_machine_safety: StateMachineSafety,
    acknowledged_durable: AcknowledgedDurable,
    one_vote: OneVote,
    lease_exclusivity: LeaseExclusivity,
    monotonic: Monotonic,
    checks: u64,
}

impl RaftInvariants {
    /// Creates the checks for a new group whose initial voters are `members`, all with incarnation 1.
    #[must_use]
    pub fn new(members: &[NodeId]) -> RaftInvariants {
        let founding: Vec<_> = members.iter().map(|id| (*id, Incarnation(1))).collect();
        RaftInvariants::of(members, &Membership::founding(&founding))
    }

    /// Creates the checks for a new group with the initial configuration `founding`. `members` lists every
    /// node that may ever take part, including the initial ones.
    #[must_use]
    pub fn of(members: &[NodeId], founding: &Membership) -> RaftInvariants {
        assert!(!members.is_empty(), "a group has members");
        RaftInvariants {
            nodes: members
                .iter()
                .map(|id| {
                    let member = founding.member(*id);
                    let incarnation = member.map(|member| member.incarnation);
                    Node { id: *id, incarnation, seen: Observation::default() }
                })
                .collect(),
            configurations: Configurations::new(members.len(), founding),
            election_safety: ElectionSafety::default(),
            leader_append_only: LeaderAppendOnly,
            log_matching: LogMatching::default(),
            leader_completeness: LeaderCompleteness::default(),
            state_machine_safety: StateMachineSafety::default(),
            acknowledged_durable: AcknowledgedDurable::new(members.len()),
            one_vote: OneVote::new(members.len()),
            lease_exclusivity: LeaseExclusivity::new(members.len()),
            monotonic: Monotonic::new(members.len()),
            checks: 0,
        }
    }

    /// Records that `node` has restarted. Call it before the first [`RaftInvariants::check`] after the
    /// restart.
    pub fn restarted(&mut self, node: NodeId) {
        let at = self.place(node);
        self.nodes[at].seen.same_run = false;
    }

    /// The number of calls to [`RaftInvariants::check`] in which the member's state had changed.
    #[must_use]
    pub fn checks(&self) -> u64 {
        self.checks
    }

    /// The highest index that any member committed.
    #[must_use]
    pub fn committed_index(&self) -> u64 {
        self.state_machine_safety.known()
    }

    fn place(&self, node: NodeId) -> usize {
        self.nodes.iter().position(|place| place.id == node).expect("only members are checked")
    }

    /// Checks a member that has just handled a batch. O(new entries), and O(1) if nothing changed.
    ///
    /// # Errors
    /// [`Violation`] for the first violated property.
    pub fn check(&mut self, node: NodeId, raft: &Raft) -> Result<(), Violation> {
        let at = self.place(node);
        if self.nodes[at].incarnation != Some(raft.config().incarnation) {
            self.lost(at, raft.config().incarnation);
        }
        if let Some(divergence) = raft.divergence() {
            return Err(Violation {
                property: "no-divergence",
                detail: alloc::format!("{node}: {divergence}"),
            });
        }
        let before = self.nodes[at].seen;
        self.lease_exclusivity.check(at, &before, raft)?;
        let now = observe(raft);
        if now == before {
            return Ok(());
        }
        self.checks += 1;
        let step = Step { at, id: node, raft, now, before, fresh_from: fresh_from(raft, &before) };
        self.monotonic.check(&step)?;
        self.one_vote.check(&step)?;
        self.election_safety.check(&step)?;
        self.leader_append_only.check(&step)?;
        self.log_matching.check(&step)?;
        self.acknowledged_durable.note(&step);
        let known = self.state_machine_safety.known();
        self.state_machine_safety.check(&step)?;
        let changed = self.configurations.note(&step);
        self.configurations.check(&step, changed, known, self.state_machine_safety.known())?;
        let group = Group {
            nodes: &self.nodes,
            configurations: &self.configurations,
            committed: &self.state_machine_safety,
        };
        self.acknowledged_durable.check(&step, known, &group)?;
        self.leader_completeness.check(&step, known, &group, &self.acknowledged_durable)?;
        self.nodes[at].seen = now;
        Ok(())
    }

    /// Records that the node has a new incarnation, so its previous disk is permanently lost.
    fn lost(&mut self, at: usize, incarnation: Incarnation) {
        let place = &mut self.nodes[at];
        assert!(!place.seen.same_run, "the incarnation changes only at a restart");
        self.acknowledged_durable.lost(at, place.id, place.incarnation);
        self.configurations.lost(at);
        self.one_vote.lost(at);
        self.monotonic.lost(at);
        *place = Node { id: place.id, incarnation: Some(incarnation), seen: Observation::default() };
    }
}

fn observe(raft: &Raft) -> Observation {
    Observation {
        same_run: true,
        term: raft.term(),
        leads: raft.role() == Role::Leader,
        commit: raft.commit_index(),
        last: raft.last(),
        base: raft.tail().base().index,
        durable_index: raft.tail().durable_index(),
        hard_is_durable: raft.durable_hard_state().is_some(),
        voted_for: raft.hard.voted_for,
    }
}

/// The first index that may have changed since `before`. If the previous last entry is still present, so are
/// all earlier ones, by log matching. Otherwise anything after the commit index may have been replaced.
fn fresh_from(raft: &Raft, before: &Observation) -> u64 {
    let tail = raft.tail();
    let base = tail.base().index;
    let kept = before.last.index <= base || tail.term_at(before.last.index) == Some(before.last.term);
    if before.same_run && kept {
        before.last.index.max(base) + 1
    } else if before.same_run {
        before.commit.max(base) + 1
    } else {
        base + 1
    }
}

/// The checksum in the entry's header. The checks treat entries with equal checksums as equal.
fn checksum(entry: &Entry) -> u64 {
    let bytes = entry.bytes()[4..12].try_into().expect("every entry has a header");
    u64::from_le_bytes(bytes)
}
