//! Group configurations, their transitions and their quorums (paper, section 6; thesis, chapter 4).
//!
//! ```text
//!            learn            promote           C_old,new committed           remove            C_old,new committed
//!  (absent) ───────▶ learner ────────▶ joining ────────────────────▶ voter ───────▶ leaving ────────────────────▶ (absent)
//!                       └─────────────────────────────── remove ─────────────────────────────────────────────────────▲
//! ```
//! A configuration with a joining or leaving member is *joint*. Its quorum is a majority of the old voters
//! (voters and leaving) together with a majority of the new ones (voters and joining). A change that affects
//! only learners alters no quorum and takes one step.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{DecodeError, Incarnation, NodeId, Plant, planted};
use serde::{Deserialize, Serialize};

use super::config::MEMBERS_MAX;

/// The maximum number of learners in a group. Each costs the leader as much as a voter.
pub const LEARNERS_MAX: usize = 4;
/// The maximum number of members, even in a joint configuration, because every joining voter was a learner
/// before.
pub(super) const GROUP_MAX: usize = MEMBERS_MAX + LEARNERS_MAX;
/// The version byte of an encoded membership.
const VERSION: u8 = 1;

/// A member's role in a configuration, which determines the quorums that it counts towards.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Seat {
    /// A voter. In a joint configuration it belongs to both `C_old` and `C_new`.
    Voter,
    /// A non-voting member that receives the log.
    Learner,
    /// A learner being promoted: in a joint configuration, it votes only in `C_new`.
    Joining,
    /// A voter being removed: in a joint configuration, it votes only in `C_old`.
    Leaving,
}

impl Seat {
    /// Whether this role votes in `C_new`: `Voter` or `Joining`.
    #[must_use]
    #[inline]
    pub fn votes(self) -> bool {
        matches!(self, Seat::Voter | Seat::Joining)
    }

    /// Whether this role votes in `C_old`: `Voter` or `Leaving`.
    #[must_use]
    #[inline]
    pub fn voted(self) -> bool {
        matches!(self, Seat::Voter | Seat::Leaving)
    }

    fn byte(self) -> u8 {
        match self {
            Seat::Voter => 0,
            Seat::Learner => 1,
            Seat::Joining => 2,
            Seat::Leaving => 3,
        }
    }

    fn from_byte(byte: u8) -> Option<Seat> {
        [Seat::Voter, Seat::Learner, Seat::Joining, Seat::Leaving].get(usize::from(byte)).copied()
    }
}

/// A member of a configuration: one incarnation of a node, with its role.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Member {
    /// The member's node id.
    pub id: NodeId,
    /// The member's incarnation. Votes and acknowledgements from other incarnations of the node do not count.
    pub incarnation: Incarnation,
    /// The member's role.
    pub seat: Seat,
}

/// A group's configuration: the paper's `C_old`, `C_old,new` or `C_new`. Each node appears at most once, with
/// one incarnation.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Membership {
    /// Sorted by node id.
    members: Vec<Member>,
}

/// A membership change that adds learners, promotes learners and removes members atomically. Build it from
/// `Change::default()` and submit it as [`Body::Change`](super::Body::Change).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Change {
    learn: Vec<(u64, u64)>,
    promote: Vec<u64>,
    remove: Vec<u64>,
}

/// The reason why a membership change or leadership transfer was refused. Nothing has changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ChangeRefusal {
    /// This member is not the leader.
    NotLeader {
        /// The current leader's node id; 0 if unknown.
        leader: u64,
    },
    /// The leader has not yet committed an entry of its own term, so it cannot know whether an earlier change
    /// is still in progress.
    NotReady,
    /// Another membership change or leadership transfer is in progress.
    UnderWay,
    /// The change is malformed: it is empty or too long, lists a node twice, or lists node 0.
    Nothing,
    /// The node to add is already a member, or the transfer target is already the leader.
    AlreadyMember {
        /// The node that is already a member or the leader.
        node: u64,
    },
    /// The node to promote, remove or transfer leadership to is not a member.
    NotMember {
        /// The node that is not a member.
        node: u64,
    },
    /// The node to promote is not a learner, or the transfer target is not a voter.
    WrongSeat {
        /// The node that has the wrong role.
        node: u64,
    },
    /// The node to promote or transfer leadership to is unresponsive, or lacks entries that the leader had
    /// one heartbeat ago.
    NotCaughtUp {
        /// The unresponsive or lagging node.
        node: u64,
        /// How many of the entries that the leader had one heartbeat ago the node lacks.
        missing: u64,
    },
    /// Fewer than a majority of the new configuration's voters are responsive, or it would have no voters.
    WouldLoseQuorum {
        /// The number of new voters that responded recently.
        alive: u64,
        /// The number of voters needed for a majority.
        quorum: u64,
    },
    /// The group would exceed [`MEMBERS_MAX`] voters or [`LEARNERS_MAX`] learners.
    TooMany,
}

impl core::fmt::Display for ChangeRefusal {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            ChangeRefusal::NotLeader { leader: 0 } => {
                f.write_str("this node is not the leader and knows of none")
            }
            ChangeRefusal::NotLeader { leader } => write!(f, "node {leader} leads, not this one"),
            ChangeRefusal::NotReady => f.write_str("the leader has not yet committed in its term; try again"),
            ChangeRefusal::UnderWay => f.write_str("another change is in progress; try again"),
            ChangeRefusal::Nothing => f.write_str("nothing to change, or a node is named twice"),
            ChangeRefusal::AlreadyMember { node } => write!(f, "node {node} is already a member"),
            ChangeRefusal::NotMember { node } => write!(f, "node {node} is not a member"),
            ChangeRefusal::WrongSeat { node } => write!(f, "node {node} has the wrong role for that change"),
            ChangeRefusal::NotCaughtUp { node, missing } => {
                write!(
                    f,
                    "node {node} has not caught up: {missing} entries are missing, or it does not respond"
                )
            }
            ChangeRefusal::WouldLoseQuorum { alive, quorum } => {
                write!(f, "would lose quorum: {alive} voters alive, {quorum} needed")
            }
            ChangeRefusal::TooMany => f.write_str("more members than a group may have"),
        }
    }
}

impl core::error::Error for ChangeRefusal {}

impl Change {
    /// Adds `node`, with this incarnation, as a learner.
    #[must_use]
    pub fn learn(mut self, node: NodeId, incarnation: Incarnation) -> Change {
        self.learn.push((node.0, incarnation.0));
        self
    }

    /// Promotes the learner `node` to a voter.
    #[must_use]
    pub fn promote(mut self, node: NodeId) -> Change {
        self.promote.push(node.0);
        self
    }

    /// Removes the voter or learner `node`.
    #[must_use]
    pub fn remove(mut self, node: NodeId) -> Change {
        self.remove.push(node.0);
        self
    }

    /// The learners that this change promotes.
    pub fn promoted(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.promote.iter().map(|id| NodeId(*id))
    }

    fn len(&self) -> usize {
        self.learn.len() + self.promote.len() + self.remove.len()
    }

    /// Whether the change lists between 1 and `2 * GROUP_MAX` distinct nodes, none of them node 0. The length
    /// is checked first, to bound the quadratic search.
    fn is_valid(&self) -> bool {
        if !(1..=2 * GROUP_MAX).contains(&self.len()) {
            return false;
        }
        let ids = || self.learn.iter().map(|(id, _)| id).chain(&self.promote).chain(&self.remove);
        let twice = ids().enumerate().any(|(at, id)| ids().take(at).any(|other| other == id));
        !twice && ids().all(|id| *id != 0)
    }
}

/// The size of a majority of `count` voters.
#[doc(hidden)]
#[must_use]
pub fn majority(count: usize) -> usize {
    if planted(Plant::QuorumOffByOne) { (count / 2).max(1) } else { count / 2 + 1 }
}

impl Membership {
    /// The initial configuration of a group, in which all of `members` are voters.
    ///
    /// # Panics
    /// If a node is listed twice, or there are more than [`MEMBERS_MAX`].
    #[must_use]
    pub fn founding(members: &[(NodeId, Incarnation)]) -> Membership {
        let seat = Seat::Voter;
        let members =
            members.iter().map(|(id, incarnation)| Member { id: *id, incarnation: *incarnation, seat });
        let mut members: Vec<Member> = members.collect();
        members.sort_unstable();
        assert!(members.windows(2).all(|pair| pair[0].id < pair[1].id), "node ids are unique");
        assert!(members.len() <= MEMBERS_MAX, "the number of voters is bounded");
        Membership { members }
    }

    /// All voters and learners, sorted by node id.
    #[must_use]
    #[inline]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The member with this node id, if any.
    #[must_use]
    #[inline]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == node)
    }

    /// The position of `node` in the sorted member list.
    #[inline]
    pub(super) fn position(&self, node: NodeId) -> Option<usize> {
        self.members.iter().position(|member| member.id == node)
    }

    /// Whether this is a joint configuration (`C_old,new`), which needs two majorities.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.members.iter().any(|member| matches!(member.seat, Seat::Joining | Seat::Leaving))
    }

    /// The number of voters; in a joint configuration, those of `C_new`.
    #[must_use]
    pub fn voters(&self) -> usize {
        self.members.iter().filter(|member| member.seat.votes()).count()
    }

    /// The number of voters in `C_old`. It equals `voters()` unless the configuration is joint.
    fn old_voters(&self) -> usize {
        self.members.iter().filter(|member| member.seat.voted()).count()
    }

    /// The size of a majority of [`Membership::voters`].
    #[must_use]
    pub fn quorum(&self) -> usize {
        majority(self.voters())
    }

    /// Whether the members for which `agrees` returns `true` form a quorum: a majority of the voters or, in a
    /// joint configuration, of both `C_old` and `C_new`.
    pub fn decides(&self, mut agrees: impl FnMut(&Member) -> bool) -> bool {
        let (mut new, mut old, mut new_yes, mut old_yes) = (0, 0, 0, 0);
        for member in &self.members {
            let yes = usize::from(agrees(member));
            if member.seat.votes() {
                (new, new_yes) = (new + 1, new_yes + yes);
            }
            if member.seat.voted() {
                (old, old_yes) = (old + 1, old_yes + yes);
            }
        }
        let old_decides = old_yes >= majority(old);
        if planted(Plant::OldMajorityAlone) && self.is_joint() {
            return old_decides;
        }
        new_yes >= majority(new) && old_decides
    }

    /// Whether every quorum of this configuration intersects every quorum of `other`. The test is
    /// conservative and may return a false `false`: it looks for one voter set on each side whose majorities
    /// always overlap.
    #[must_use]
    pub fn always_meets(&self, other: &Membership) -> bool {
        let sets = |membership: &Membership| {
            let pick = |votes: fn(Seat) -> bool| {
                let voters = membership.members.iter().filter(|member| votes(member.seat));
                voters.map(|member| (member.id, member.incarnation)).collect::<Vec<_>>()
            };
            [pick(Seat::votes), pick(Seat::voted)]
        };
        let (here, there) = (sets(self), sets(other));
        here.iter().any(|a| {
            there.iter().any(|b| {
                let shared = a.iter().filter(|voter| b.contains(voter)).count();
                // The fewest shared voters that each majority must include.
                let from_a = (a.len() / 2 + 1).saturating_sub(a.len() - shared);
                let from_b = (b.len() / 2 + 1).saturating_sub(b.len() - shared);
                !a.is_empty() && !b.is_empty() && from_a + from_b > shared
            })
        })
    }

    /// The final configuration `C_new` of a joint one: joining members become voters, and leaving members are
    /// removed. A configuration that is not joint is returned unchanged.
    #[must_use]
    pub fn settled(&self) -> Membership {
        let stay = self.members.iter().filter(|member| member.seat != Seat::Leaving);
        let seat = |seat| if seat == Seat::Joining { Seat::Voter } else { seat };
        let settled = Membership { members: stay.map(|m| Member { seat: seat(m.seat), ..*m }).collect() };
        assert!(!settled.is_joint(), "the final configuration is not joint");
        assert!(
            settled.voters() == self.voters(),
            "the final configuration has exactly the joint configuration's new voters"
        );
        settled
    }

    /// The first configuration of `change`: a joint one if the voters change, and otherwise the final one.
    ///
    /// # Errors
    /// [`ChangeRefusal`] if the change is malformed, a listed node does not have the required role, or the
    /// result has no voters or too many members.
    ///
    /// # Panics
    /// If this configuration is joint.
    pub fn changed(&self, change: &Change) -> Result<Membership, ChangeRefusal> {
        assert!(!self.is_joint(), "one change at a time");
        if !change.is_valid() {
            return Err(ChangeRefusal::Nothing);
        }
        let mut members = self.members.clone();
        for (id, incarnation) in &change.learn {
            if self.member(NodeId(*id)).is_some() {
                return Err(ChangeRefusal::AlreadyMember { node: *id });
            }
            let (id, incarnation) = (NodeId(*id), Incarnation(*incarnation));
            members.push(Member { id, incarnation, seat: Seat::Learner });
        }
        let at = |node: u64| self.position(NodeId(node)).ok_or(ChangeRefusal::NotMember { node });
        for node in &change.promote {
            let member = &mut members[at(*node)?];
            match member.seat {
                Seat::Learner => member.seat = Seat::Joining,
                _ => return Err(ChangeRefusal::WrongSeat { node: *node }),
            }
        }
        for node in &change.remove {
            members[at(*node)?].seat = Seat::Leaving;
        }
        // A learner belongs to no quorum, so it is removed immediately.
        let learner = |id| self.member(id).is_some_and(|member| member.seat == Seat::Learner);
        members.retain(|member| member.seat != Seat::Leaving || !learner(member.id));
        members.sort_unstable();
        let next = Membership { members };
        let learners = next.members.iter().filter(|member| member.seat == Seat::Learner).count();
        if next.voters() > MEMBERS_MAX || learners > LEARNERS_MAX || next.members.len() > GROUP_MAX {
            return Err(ChangeRefusal::TooMany);
        }
        if next.voters() == 0 {
            return Err(ChangeRefusal::WouldLoseQuorum { alive: 0, quorum: 1 });
        }
        assert!(next.members.windows(2).all(|pair| pair[0].id < pair[1].id), "node ids are unique");
        assert!(
            next.is_joint() || next.voters() == self.voters(),
            "voters change by a joint configuration only"
        );
        assert!(next.always_meets(self), "consecutive configurations have intersecting quorums");
        Ok(next)
    }

    /// The next change needed to make this incarnation of `node` a voter: remove an older incarnation, add it
    /// as a learner, then promote it. Returns `None` if it already votes or a later incarnation is a member.
    /// The leader may still refuse the change until the node has caught up.
    #[must_use]
    pub fn step_towards(&self, node: NodeId, incarnation: Incarnation) -> Option<Change> {
        match self.member(node) {
            None => Some(Change::default().learn(node, incarnation)),
            Some(member) if member.incarnation < incarnation => Some(Change::default().remove(node)),
            Some(member) if member.incarnation == incarnation && member.seat == Seat::Learner => {
                Some(Change::default().promote(node))
            }
            Some(_) => None,
        }
    }

    /// Encodes the configuration for a log entry or checkpoint.
    ///
    /// # Panics
    /// If it has no voters, like the empty placeholder on a node that has just joined.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let rows = self.members.iter().map(|m| (m.id.0, m.incarnation.0, m.seat.byte()));
        let rows: Vec<(u64, u64, u8)> = rows.collect();
        assert!(rows.len() <= GROUP_MAX && self.voters() > 0, "the configuration is valid");
        postcard::to_vec(&(VERSION, rows)).expect("a Vec can grow")
    }

    /// Decodes the output of [`Membership::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are malformed or of an unknown version, `C_old` or `C_new` has no voters
    /// or too many, there are too many members, or node ids are unsorted, repeated or 0.
    pub fn decode(bytes: &[u8]) -> Result<Membership, DecodeError> {
        let error = DecodeError::new("a group's membership");
        let (version, rows): (u8, Vec<(u64, u64, u8)>) =
            postcard::from_bytes(bytes).map_err(|_| DecodeError::new("a group's membership"))?;
        let mut members = Vec::with_capacity(rows.len().min(GROUP_MAX));
        for (id, incarnation, seat) in rows {
            let Some(seat) = Seat::from_byte(seat) else { return Err(error) };
            members.push(Member { id: NodeId(id), incarnation: Incarnation(incarnation), seat });
        }
        let membership = Membership { members };
        let rising = membership.members.windows(2).all(|pair| pair[0].id < pair[1].id);
        let named = membership.members.iter().all(|member| member.id.0 != 0);
        let few = membership.members.len() <= GROUP_MAX;
        // Both voter sets must be non-empty for their majorities to exist.
        let counted = [membership.voters(), membership.old_voters()];
        let decided = counted.iter().all(|voters| (1..=MEMBERS_MAX).contains(voters));
        if version == VERSION && rising && named && few && decided { Ok(membership) } else { Err(error) }
    }

    /// Decodes a configuration that was already validated on receipt or during recovery.
    pub(super) fn validated(bytes: &Bytes) -> Membership {
        Membership::decode(bytes).expect("configuration entries are validated on receipt")
    }
}

/// The configuration in effect, with precomputed quorum sizes.
#[derive(Clone, Debug)]
pub(super) struct Active {
    pub(super) membership: Membership,
    /// The index of its entry or of the checkpoint that holds it; 0 for the initial configuration.
    pub(super) index: u64,
    /// This member's role; `None` if this incarnation is not a member.
    pub(super) own: Option<Seat>,
    pub(super) joint: bool,
    need_new: usize,
    need_old: usize,
}

impl Active {
    pub(super) fn new(membership: Membership, index: u64, id: NodeId, incarnation: Incarnation) -> Active {
        let own = membership.member(id).filter(|member| member.incarnation == incarnation);
        let old = membership.old_voters();
        assert!(membership.voters() <= MEMBERS_MAX && old <= MEMBERS_MAX, "voters are bounded");
        assert!(membership.is_joint() || membership.voters() == old, "only a joint one has two voter sets");
        Active {
            index,
            own: own.map(|member| member.seat),
            joint: membership.is_joint(),
            need_new: majority(membership.voters()),
            need_old: majority(old),
            membership,
        }
    }

    /// Whether this member votes in `C_old` or `C_new`.
    #[inline]
    pub(super) fn has_vote(&self) -> bool {
        self.own.is_some_and(|seat| seat.votes() || seat.voted())
    }

    /// Whether this member is the only voter.
    pub(super) fn is_alone(&self) -> bool {
        let votes = |member: &&Member| member.seat.votes() || member.seat.voted();
        self.own == Some(Seat::Voter) && self.membership.members.iter().filter(votes).count() == 1
    }

    /// The largest value that a quorum has reached, given this member's value and its peers'. Applied to
    /// match indices, it gives the commit index. O(members).
    #[inline]
    pub(super) fn reached(&self, own: u64, others: impl Iterator<Item = (Seat, u64)>) -> u64 {
        if self.joint {
            return self.reached_jointly(own, others);
        }
        let mut voters = Values::default();
        if self.own == Some(Seat::Voter) {
            voters.push(own);
        }
        for (seat, value) in others {
            if seat == Seat::Voter {
                voters.push(value);
            }
        }
        voters.reached(self.need_new)
    }

    /// [`Active::reached`] for a joint configuration: the lower of the values that its two majorities have
    /// reached.
    #[cold]
    fn reached_jointly(&self, own: u64, others: impl Iterator<Item = (Seat, u64)>) -> u64 {
        assert!(self.joint, "the configuration is joint");
        let (mut new, mut old) = (Values::default(), Values::default());
        let own = self.own.map(|seat| (seat, own));
        for (seat, value) in own.into_iter().chain(others) {
            if seat.votes() {
                new.push(value);
            }
            if seat.voted() {
                old.push(value);
            }
        }
        let old = old.reached(self.need_old);
        if planted(Plant::OldMajorityAlone) { old } else { old.min(new.reached(self.need_new)) }
    }
}

/// One value per voter, in a fixed-size array.
#[derive(Default)]
struct Values {
    values: [u64; MEMBERS_MAX],
    len: usize,
}

impl Values {
    #[inline]
    fn push(&mut self, value: u64) {
        assert!(self.len < MEMBERS_MAX, "voters are bounded");
        self.values[self.len] = value;
        self.len += 1;
    }

    /// The `quorum`-th largest value.
    #[inline]
    fn reached(&mut self, quorum: usize) -> u64 {
        assert!(quorum >= 1 && quorum <= self.len, "the quorum size is valid");
        match (&mut self.values[..self.len], quorum) {
            (&mut [a, b, c], 2) => a.min(b).max(a.max(b).min(c)),
            (values, _) => {
                values.sort_unstable_by(|a, b| b.cmp(a));
                values[quorum - 1]
            }
        }
    }
}

/// The set of members that granted a vote, as one bit per position in the member list.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Votes(u16);

impl Votes {
    pub(super) fn add(&mut self, place: usize) {
        assert!(place < GROUP_MAX, "the position is in range");
        self.0 |= 1 << place;
    }

    /// Whether the votes form a quorum.
    pub(super) fn decide(self, active: &Active) -> bool {
        let mut place = 0;
        active.membership.decides(|_| {
            place += 1;
            self.0 & 1 << (place - 1) != 0
        })
    }

    pub(super) fn assert_invariants(self, active: &Active) {
        assert!(u32::from(self.0) < 1 << active.membership.members.len(), "only members vote");
    }
}
