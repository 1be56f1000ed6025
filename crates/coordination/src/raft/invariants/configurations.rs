//! Configuration safety: each member uses the latest configuration in its log, and all configurations under
//! which a leader could still be elected have intersecting quorums (paper, section 6; thesis, 4.1 and 4.3).
//!
//! These checks decode configurations from the log entries and count votes independently of the protocol.

use alloc::format;
use alloc::vec;
use alloc::vec::Vec;

use keypact_log::{Kind, Position};

use super::{Step, Violation};
use crate::raft::{Member, Membership};

/// The configurations in every member's log, and those that have been committed.
#[derive(Debug)]
pub(super) struct Configurations {
    founding: Membership,
    /// For each member, the configurations in its log with their positions, starting with the one at its
    /// base. They are retained while the member is down.
    logs: Vec<Vec<(Position, Membership)>>,
    /// For each member, the base index of its log.
    bases: Vec<u64>,
    /// The configurations active at any point of the last step: the previous one and all new ones.
    used: Vec<Membership>,
    /// The committed configurations, in log order.
    committed: Vec<(Position, Membership)>,
}

impl Configurations {
    pub(super) fn new(members: usize, founding: &Membership) -> Configurations {
        Configurations {
            founding: founding.clone(),
            logs: vec![Vec::new(); members],
            bases: vec![0; members],
            used: Vec::new(),
            committed: vec![(Position::default(), founding.clone())],
        }
    }

    pub(super) fn lost(&mut self, at: usize) {
        self.logs[at].clear();
    }

    /// The latest configuration in the member's log.
    pub(super) fn last(&self, at: usize) -> Option<&Membership> {
        self.logs[at].last().map(|(_, membership)| membership)
    }

    /// The configuration in effect at `index` of the member's log.
    pub(super) fn at_index(&self, at: usize, index: u64) -> Option<&Membership> {
        let found = self.logs[at].iter().rev().find(|(position, _)| position.index <= index);
        found.map(|(_, membership)| membership)
    }

    /// Records the new configurations in the member's log. Returns whether its latest configuration changed.
    pub(super) fn note(&mut self, step: &Step<'_>) -> bool {
        let tail = step.raft.tail();
        let base = tail.base();
        let before = self.last(step.at).cloned();
        self.logs[step.at].retain(|(position, _)| position.index < step.fresh_from);
        let same_run = step.before.same_run;
        if self.logs[step.at].is_empty() || !same_run || self.bases[step.at] != base.index {
            let membership = self.base_membership(step, base);
            let log = &mut self.logs[step.at];
            log.retain(|(position, _)| position.index > base.index && same_run);
            log.insert(0, (base, membership));
            self.bases[step.at] = base.index;
        }
        assert!(!self.logs[step.at].is_empty(), "every log has a configuration");
        let log = &mut self.logs[step.at];
        for slot in tail.slots_from(step.fresh_from).into_iter().flatten() {
            let entry = &slot.entry;
            if entry.header().kind == Kind::Membership {
                let membership = Membership::decode(&entry.command()).expect("a leader wrote it");
                log.push((Position { index: entry.index(), term: entry.term() }, membership));
            }
        }
        let changed = before.as_ref() != self.last(step.at);
        let log = &self.logs[step.at];
        let fresh = log.iter().filter(|(position, _)| position.index >= step.fresh_from);
        let fresh: Vec<Membership> = fresh.map(|(_, membership)| membership.clone()).collect();
        // After a restart or snapshot, the latest configuration may be the one at the base.
        let last = log.last().map(|(_, membership)| membership.clone());
        self.used.clear();
        self.used.extend(before.into_iter().chain(fresh).chain(last));
        changed
    }

    /// The configurations that the member used during the last step.
    pub(super) fn used(&self) -> &[Membership] {
        &self.used
    }

    /// The committed configuration at a member's log base; empty if a joining node cannot know it yet.
    fn base_membership(&self, step: &Step<'_>, base: Position) -> Membership {
        let config = step.raft.config();
        let founded = self.founding.member(step.id).is_some_and(|m| m.incarnation == config.incarnation);
        let found = self.committed.iter().rev().find(|(position, _)| position.index <= base.index);
        let (place, membership) = found.expect("the initial configuration is committed");
        // A node that joined later learns the initial membership only from a snapshot. Its own checkpoints
        // from before the first change do not contain it.
        let knows_none = base.index == 0 || step.raft.membership_at(base.index).members().is_empty();
        if !founded && place.index == 0 && knows_none {
            return Membership::default();
        }
        membership.clone()
    }

    /// Checks the member's configuration. `known` and `now` are the group's highest commit index before and
    /// after this step.
    pub(super) fn check(
        &mut self,
        step: &Step<'_>,
        changed: bool,
        known: u64,
        now: u64,
    ) -> Result<(), Violation> {
        let fresh = self.logs[step.at].iter();
        let fresh = fresh.filter(|(position, _)| (known + 1..=now).contains(&position.index));
        self.committed.extend(fresh.cloned());
        assert!(
            self.committed.windows(2).all(|pair| pair[0].0.index < pair[1].0.index),
            "committed in order"
        );
        let Some(own) = self.last(step.at) else { return Ok(()) };
        if own != step.raft.membership() {
            let detail = format!("{} uses {:?}, its log has {own:?}", step.id, step.raft.membership());
            return Err(Violation { property: "configuration from the log", detail });
        }
        if !changed || !self.may_lead(step.at) || own.members().is_empty() {
            return Ok(());
        }
        for other in (0..self.logs.len()).filter(|other| *other != step.at && self.may_lead(*other)) {
            let theirs = self.last(other).expect("an electable member has a log");
            if !theirs.members().is_empty() && !own.always_meets(theirs) {
                let detail = format!("{} uses {own:?}, member {other} uses {theirs:?}", step.id);
                return Err(Violation { property: "configurations overlap", detail });
            }
        }
        Ok(())
    }

    /// Whether the member's log includes the latest committed configuration, without which it cannot be
    /// elected.
    fn may_lead(&self, at: usize) -> bool {
        let (newest, _) = self.committed.last().expect("the initial configuration is committed");
        let mut log = self.logs[at].iter();
        log.any(|(position, _)| position == newest)
            || !self.logs[at].is_empty() && self.bases[at] >= newest.index
    }
}

/// Whether the members for which `agrees` holds form a quorum. It deliberately shares no code with the
/// protocol.
pub(super) fn decide(membership: &Membership, mut agrees: impl FnMut(&Member) -> bool) -> bool {
    let (mut new, mut old) = ((0, 0), (0, 0));
    for member in membership.members() {
        let yes = u32::from(agrees(member));
        if member.seat.votes() {
            new = (new.0 + yes, new.1 + 1);
        }
        if member.seat.voted() {
            old = (old.0 + yes, old.1 + 1);
        }
    }
    new.0 * 2 > new.1 && old.0 * 2 > old.1
}
