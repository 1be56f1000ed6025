//! How nodes come and go.
//!
//! ```text
//! an operator adds a node ────────────▶ catalog: admitted under a life ───┐  each group's leader, step by step:
//! a known node asks under a later life ▶ the same                         ├─▶ an earlier life out ─▶ learner ─▶ voter
//! an operator removes a node ─────────▶ catalog: this life is over ───────┘  a life that is over: out
//! ```
//! The catalog says who shall belong to the cluster. Each group's leader compares that with its own configuration, and asks its group for the
//! next step until both agree; whether a step may be taken the group decides (`docs/decisions/0015-members-in-the-log.md`,
//! `0017-members-of-a-running-cluster.md`). A copy of the catalog that is behind delays steps, and takes none that nobody wanted: a node
//! is taken out only for a life that is over, and that stays true.
//!
//! Who can't read the catalog yet, or any more, asks its peers: nodes tell each other their [`Roster`] when they find each other, when it
//! changes, and when one asks because it follows no leader. A node with an empty folder asks to be admitted until the catalog lists it.

use keypact_coordination::raft::{Body, Change, ChangeRefusal, Role};
use keypact_protocol::{GroupId, Incarnation, NodeId};

use crate::catalog::CatalogCommand;
use crate::roster::{GONE_MAX, NODES_MAX, Roster};
use crate::services::Services;
use crate::{CATALOG, Member};

/// Looks at the members between two questions to the peers.
const LOOKS_BETWEEN_QUESTIONS: u32 = 3;
/// Nodes that ask to be admitted and are not known, at most.
const ASKING_MAX: usize = 16;

/// What an operator wants of a running cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Order {
    /// This node shall come. The catalog's leader is asked.
    Add(Member),
    /// This node shall go. The catalog's leader is asked.
    Remove(NodeId),
    /// This node shall lead that group. The group's leader is asked.
    Transfer {
        /// The group.
        group: GroupId,
        /// Its next leader.
        to: NodeId,
    },
}

/// Why an order is refused. In every case nothing has changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OrderRefusal {
    /// The group refuses, or would refuse.
    Group(ChangeRefusal),
    /// An order of before is not carried out yet.
    UnderWay,
    /// The catalog's leader has yet to write down what the cluster is made of.
    NotFounded,
    /// Another node listens at one of these addresses.
    AddressTaken {
        /// Which node.
        node: u64,
        /// Where.
        address: String,
    },
    /// That life of the node's folder is over, or was never the next.
    Incarnation {
        /// Which node.
        node: u64,
        /// The life under which it may come.
        next: u64,
    },
    /// The node is known and comes back by itself under its next life.
    Known {
        /// Which node.
        node: u64,
    },
    /// A node needs an id from 1 on, and three addresses.
    Malformed,
    /// No such group.
    NoGroup,
}

impl core::fmt::Display for OrderRefusal {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            OrderRefusal::Group(refusal) => refusal.fmt(f),
            OrderRefusal::UnderWay => f.write_str("another change is under way; try again"),
            OrderRefusal::NotFounded => f.write_str("the cluster has just been formed; try again"),
            OrderRefusal::AddressTaken { node, address } => write!(f, "{address} is node {node}'s address"),
            OrderRefusal::Incarnation { node, next } => {
                write!(f, "node {node} can come under incarnation {next} only: its earlier ones are over")
            }
            OrderRefusal::Known { node } => write!(f, "node {node} is a member already"),
            OrderRefusal::Malformed => f.write_str("a node needs an id from 1 on, and three addresses"),
            OrderRefusal::NoGroup => f.write_str("there is no such group"),
        }
    }
}

impl core::error::Error for OrderRefusal {}

impl From<ChangeRefusal> for OrderRefusal {
    fn from(refusal: ChangeRefusal) -> OrderRefusal {
        OrderRefusal::Group(refusal)
    }
}

/// What a node knows of the members beyond its groups' configurations.
#[derive(Debug, Default)]
pub(crate) struct Members {
    /// Nodes that ask to be admitted, and that the catalog does not know.
    asking: Vec<Member>,
    /// An entry about members is in flight.
    has_order: bool,
    looks: u32,
}

impl Members {
    pub(crate) fn asking(&self) -> &[Member] {
        &self.asking
    }

    pub(crate) fn execute_order(&mut self, order: &Order, cx: &mut Services<'_>) -> Result<(), OrderRefusal> {
        let command = match order {
            Order::Transfer { group, to } => {
                cx.raft(*group).ok_or(OrderRefusal::NoGroup)?;
                return Ok(cx.ask_raft(*group, Body::Transfer { to: *to })?);
            }
            Order::Add(member) => self.may_add(member, cx)?,
            Order::Remove(node) => self.may_remove(*node, cx)?,
        };
        self.propose_order(&command, cx);
        Ok(())
    }

    /// Only the catalog's leader takes orders about members, one at a time, and not before it knows what its predecessors wrote.
    fn may_order(&self, cx: &Services<'_>) -> Result<(), OrderRefusal> {
        let raft = cx.raft(CATALOG).ok_or(OrderRefusal::NoGroup)?;
        if raft.role() != Role::Leader {
            return Err(
                ChangeRefusal::NotLeader { leader: raft.leader().map_or(0, |leader| leader.0) }.into()
            );
        }
        if raft.term_start().is_none_or(|start| raft.commit_index() < start) {
            return Err(ChangeRefusal::NotReady.into());
        }
        if !cx.catalog().is_founded() {
            return Err(OrderRefusal::NotFounded);
        }
        match self.has_order {
            true => Err(OrderRefusal::UnderWay),
            false => Ok(()),
        }
    }

    pub(crate) fn end_order(&mut self) {
        self.has_order = false;
    }

    fn may_add(&mut self, member: &Member, cx: &Services<'_>) -> Result<CatalogCommand, OrderRefusal> {
        self.may_order(cx)?;
        let addresses = [&member.resp, &member.peer, &member.http];
        if member.id == 0 || addresses.iter().any(|address| address.is_empty() || address.len() > 300) {
            return Err(OrderRefusal::Malformed);
        }
        let roster = cx.catalog().roster();
        let (id, node) = (member.node_id(), member.id);
        if roster.node(id).is_some() {
            return Err(OrderRefusal::Known { node });
        }
        let next = roster.next_life(id);
        if member.incarnation < next.0 {
            return Err(OrderRefusal::Incarnation { node, next: next.0 });
        }
        for other in roster.nodes() {
            let theirs = [&other.resp, &other.peer, &other.http];
            if let Some(address) = addresses.iter().find(|address| theirs.contains(address)) {
                return Err(OrderRefusal::AddressTaken { node: other.id, address: (*address).clone() });
            }
        }
        // Room to remember each that is there as removed, or it could not be removed.
        if roster.nodes().len() >= NODES_MAX || roster.gone().len() + roster.nodes().len() >= GONE_MAX {
            return Err(ChangeRefusal::TooMany.into());
        }
        Ok(CatalogCommand::Admit { member: member.clone() })
    }

    /// Of the voters that would stay, a majority must be heard; so it is refused at once, not by the groups, which would wait for them.
    fn may_remove(&mut self, node: NodeId, cx: &mut Services<'_>) -> Result<CatalogCommand, OrderRefusal> {
        self.may_order(cx)?;
        let Some(incarnation) = cx.catalog().roster().node(node).map(|member| member.incarnation) else {
            return Err(ChangeRefusal::NotMember { node: node.0 }.into());
        };
        let raft = cx.raft(CATALOG).ok_or(OrderRefusal::NoGroup)?;
        let patience_ns = cx.options().config.election_timeout_ms * 1_000_000;
        // A connection that broke says so at once, a silence later.
        let heard = |id: NodeId| {
            let lately = |heard_ns: u64| heard_ns + patience_ns > cx.now_ns() && cx.is_reachable(id);
            id == cx.options().config.id || raft.peers().any(|peer| peer.id == id && lately(peer.heard_ns))
        };
        let voters = raft.membership().members().iter().filter(|m| m.seat.votes() && m.id != node);
        let voters: Vec<NodeId> = voters.map(|member| member.id).collect();
        let alive = voters.iter().filter(|id| heard(**id)).count();
        let quorum = voters.len() / 2 + 1;
        if alive < quorum {
            let (alive, quorum) = (alive as u64, quorum as u64);
            return Err(ChangeRefusal::WouldLoseQuorum { alive, quorum }.into());
        }
        Ok(CatalogCommand::Dismiss { node: node.0, incarnation })
    }

    fn propose_order(&mut self, command: &CatalogCommand, cx: &mut Services<'_>) {
        assert!(!self.has_order, "one order at a time");
        self.has_order = true;
        cx.propose_catalog(0, &command.encode());
    }

    /// The look at the members: what the catalog says now, what the groups lack, whom to ask.
    pub(crate) fn tend_members(&mut self, cx: &mut Services<'_>) {
        self.tend_members_later(cx);
        let catalog = cx.catalog().roster().clone();
        if cx.roster_mut().merge(&catalog) {
            self.tell_roster(cx);
        }
        for at in cx.groups() {
            self.take_step(at, &catalog, cx);
        }
        self.looks += 1;
        if self.looks.is_multiple_of(LOOKS_BETWEEN_QUESTIONS) {
            self.ask_peers(&catalog, cx);
        }
    }

    pub(crate) fn tend_members_later(&mut self, cx: &mut Services<'_>) {
        let at_ns = cx.now_ns() + cx.options().config.heartbeat_ms * 2 * 1_000_000;
        cx.set_timer(0, at_ns);
    }

    /// Asks a group that this node leads for the next step towards what the catalog says.
    fn take_step(&mut self, at: GroupId, wanted: &Roster, cx: &mut Services<'_>) {
        let Some(raft) = cx.raft(at) else { return };
        let membership = raft.membership();
        if raft.role() != Role::Leader || membership.is_joint() || !cx.catalog().is_founded() {
            return;
        }
        // The catalog's copy here may be old, and stay so if this node was removed: who is known to be over does not come, and goes.
        let known = cx.roster();
        let is_over = |id, incarnation: Incarnation| {
            known.is_gone(id, incarnation) || known.node(id).is_some_and(|m| m.incarnation > incarnation.0)
        };
        let coming = wanted.nodes().iter().map(|m| (m.node_id(), Incarnation(m.incarnation)));
        let coming = coming.filter(|(id, incarnation)| !is_over(*id, *incarnation));
        let coming = coming.filter_map(|(id, incarnation)| membership.step_towards(id, incarnation));
        let going = membership.members().iter().filter(|member| known.is_gone(member.id, member.incarnation));
        let going = going.map(|member| Change::default().remove(member.id));
        let steps: Vec<Change> = coming.chain(going).collect();
        for step in steps {
            match cx.ask_raft(at, Body::Change(step)) {
                Ok(()) => cx.counters().member_steps += 1,
                // Others may be taken all the same; who goes makes room.
                Err(
                    ChangeRefusal::NotCaughtUp { .. }
                    | ChangeRefusal::WouldLoseQuorum { .. }
                    | ChangeRefusal::TooMany,
                ) => continue,
                Err(_) => {}
            }
            return;
        }
    }

    /// Whether this node shall belong, and the catalog as far as it is known here does not say so.
    fn wants_in(&self, catalog: &Roster, cx: &Services<'_>) -> bool {
        let listed = catalog.node(cx.options().config.id).map(|member| member.incarnation);
        !cx.options().config.founder
            && !cx.roster().is_gone(cx.id(), cx.options().config.incarnation)
            && listed != Some(cx.options().config.incarnation.0)
    }

    /// Who follows no leader asks what has become of the members; who is no member asks to be one.
    fn ask_peers(&mut self, catalog: &Roster, cx: &mut Services<'_>) {
        let wants_in = self.wants_in(catalog, cx);
        if !wants_in && cx.groups().into_iter().all(|group| cx.leader_of(group).is_some()) {
            return;
        }
        let own =
            cx.options().config.members.iter().find(|member| member.node_id() == cx.options().config.id);
        let joins = own.filter(|_| wants_in).cloned();
        cx.counters().asked_to_join += u64::from(wants_in);
        cx.send_roster(None, joins.clone());
        // Who was removed and restarted may know others only by its groups' logs, and only they can tell it.
        let mut strangers: Vec<NodeId> = cx.needed().into_iter().map(|(id, _)| id).collect();
        strangers.sort_unstable();
        strangers.dedup();
        strangers.retain(|id| *id != cx.options().config.id);
        for peer in strangers {
            cx.send_roster(Some(peer), joins.clone());
        }
    }

    /// The roster has changed: those around and all peers are told.
    pub(crate) fn tell_roster(&mut self, cx: &mut Services<'_>) {
        let roster = cx.roster();
        self.asking.retain(|member| {
            roster.next_life(member.node_id()).0 <= member.incarnation
                && roster.node(member.node_id()).is_none()
        });
        cx.roster_changed();
    }

    /// A peer says what it knows of the members, and perhaps asks to be one.
    pub(crate) fn take_roster(
        &mut self,
        from: NodeId,
        roster: &Roster,
        joins: Option<Member>,
        cx: &mut Services<'_>,
    ) {
        if cx.roster_mut().merge(roster) {
            self.tell_roster(cx);
        } else if !roster.covers(cx.roster()) {
            cx.send_roster(Some(from), None);
        }
        if let Some(member) = joins.filter(|member| member.node_id() == from) {
            self.take_join(member, cx);
        }
    }

    /// A node asks to belong. The catalog's leader lets in whom the catalog knows under an earlier life: its folder was lost.
    fn take_join(&mut self, member: Member, cx: &mut Services<'_>) {
        let (id, incarnation) = (member.node_id(), Incarnation(member.incarnation));
        if cx.roster().is_gone(id, incarnation) {
            return;
        }
        let known = cx.catalog().roster().node(id).map(|known| known.incarnation);
        match known {
            Some(known) if known >= member.incarnation => {}
            Some(_) => {
                if self.may_order(cx).is_ok() {
                    cx.counters().readmitted += 1;
                    self.propose_order(&CatalogCommand::Admit { member }, cx);
                }
            }
            None => {
                self.asking.retain(|other| other.id != member.id);
                if self.asking.len() < ASKING_MAX {
                    self.asking.push(member);
                }
            }
        }
    }
}
