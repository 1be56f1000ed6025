//! Leader completeness: an entry committed in a term is in the log of every leader of a later term (paper,
//! 5.4.3).
//!
//! There are three checks:
//!
//! 1. A new leader has all committed entries.
//! 2. A newly committed entry is in the logs of leaders already elected in later terms.
//! 3. No member whose disk lacks a newly committed entry could be elected, given the contents of all disks.
//!
//! The third detects the bug of figure 8 at the faulty commit, even if the entry is never overwritten.

use alloc::collections::BTreeMap;
use alloc::format;

use keypact_protocol::NodeId;

use super::acknowledged_durable::AcknowledgedDurable;
use super::configurations::decide;
use super::{Group, Step, Violation};

/// The commits and elected leaders of each term.
#[derive(Debug, Default)]
pub(super) struct LeaderCompleteness {
    /// For each term, the highest index committed in it.
    committed: BTreeMap<u64, u64>,
    /// For each term, its leader and that leader's last index at its election.
    leaders: BTreeMap<u64, (NodeId, u64)>,
}

impl LeaderCompleteness {
    /// Runs all three checks. `known` is the group's highest commit index before this step.
    pub(super) fn check(
        &mut self,
        step: &Step<'_>,
        known: u64,
        group: &Group<'_>,
        disks: &AcknowledgedDurable,
    ) -> Result<(), Violation> {
        let committed = group.committed;
        let term = step.now.term;
        if step.began_to_lead() {
            let tail = step.raft.tail();
            let highest = self.committed.range(..term).map(|(_, index)| *index).max().unwrap_or(0);
            let covered = highest <= tail.base().index;
            if !covered && tail.term_at(highest) != committed.term_at(highest) {
                return Err(violation(step.id, term, highest));
            }
            let start = step.raft.term_start().expect("the member is the leader");
            self.leaders.insert(term, (step.id, start - 1));
        }
        let now = committed.known();
        if now > known {
            // The leader is the first to commit an index, so this is the term of the commit.
            self.committed.insert(term, now);
            // A leader of a later term may already have been elected, correctly or not.
            for (later, (leader, last)) in self.leaders.range(term + 1..) {
                if *last < now {
                    return Err(violation(*leader, *later, now));
                }
            }
            self.check_electable(step, now, group, disks)?;
        }
        Ok(())
    }

    /// Checks that no member whose disk lacks the committed entry at `index` could win an election.
    #[expect(clippy::unused_self, reason = "a part of `check`")]
    fn check_electable(
        &self,
        step: &Step<'_>,
        index: u64,
        group: &Group<'_>,
        disks: &AcknowledgedDurable,
    ) -> Result<(), Violation> {
        let term = group.committed.term_at(index).expect("it was just committed");
        let lasts = disks.lasts();
        for (member, last) in lasts.iter().enumerate() {
            if disks.holds(member, index, term) {
                continue;
            }
            // Use the configuration on the member's own disk, in which it must be a voter.
            let Some(membership) = group.configurations.at_index(member, last.index) else { continue };
            let would_vote = |at: usize| (lasts[at].term, lasts[at].index) <= (last.term, last.index);
            let place = &group.nodes[member];
            let own = membership.member(place.id).filter(|own| place.is(own.id, own.incarnation));
            let votes = own.is_some_and(|own| own.seat.votes() || own.seat.voted());
            let elected = decide(membership, |voter| {
                let at = group.nodes.iter().position(|place| place.is(voter.id, voter.incarnation));
                at.is_some_and(would_vote)
            });
            if votes && elected {
                return Err(Violation {
                    property: "leader completeness",
                    detail: format!(
                        "{} committed index {index} of term {term}, but member {member}, whose log lacks it and ends at {last:?}, could be elected",
                        step.id
                    ),
                });
            }
        }
        Ok(())
    }
}

fn violation(leader: NodeId, term: u64, index: u64) -> Violation {
    Violation {
        property: "leader completeness",
        detail: format!("{leader}, leader of term {term}, was elected without the committed entry {index}"),
    }
}
