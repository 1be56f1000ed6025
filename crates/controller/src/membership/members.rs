//! Adding, replacing and removing nodes.
//!
//! The catalog's leader records who belongs to the cluster; the groups follow in `reconfigure.rs`. A node that cannot read the catalog, yet
//! or any more, learns the members from its peers: nodes exchange their [`Roster`]s when they connect, when a roster changes, and while
//! they know no leader. A node with an empty directory asks to be admitted until the catalog lists it.

use keypact_catalog::{
    CATALOG, CatalogCommand, DEFAULT, GONE_MAX, Member, PlacementState, Replication, Roster, Update,
};
use keypact_coordination::raft::{Body, ChangeRefusal, Raft};
use keypact_protocol::{Draft, GroupId, Incarnation, NodeId};
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;
use keypact_shared::peers::inquiry::Retry;
use keypact_support::sorted::SortedSet;

use super::join;
use crate::controller::{MILLISECOND_NS, led_term};

/// The tag of membership proposals. The leader's other tags are higher.
pub(crate) const PROPOSAL_TAG: u64 = 0;
/// Heartbeats between two questions to the peers.
const HEARTBEATS_PER_QUESTION: u64 = 6;
/// The most unknown nodes that are remembered as asking to join.
const ASKING_MAX: usize = 16;
const ADDRESS_BYTES_MAX: usize = 300;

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
            OrderRefusal::UnderWay => f.write_str("another change is in progress; try again"),
            OrderRefusal::NotFounded => f.write_str("the cluster has just been formed; try again"),
            OrderRefusal::AddressTaken { node, address } => write!(f, "{address} is node {node}'s address"),
            OrderRefusal::Incarnation { node, next } => {
                write!(f, "node {node} must use incarnation {next} or later")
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

#[derive(Debug, Default)]
pub(crate) struct Members {
    /// Nodes that ask to be admitted, and that the catalog does not know.
    asking: Vec<Member>,
    is_proposing: bool,
    /// The catalog index that the node's roster includes.
    merged_index: u64,
    question: Retry,
}

impl Members {
    pub(crate) fn asking(&self) -> &[Member] {
        &self.asking
    }

    pub(crate) fn execute_order(&mut self, cx: &mut Services<'_>, order: &Order) -> Result<(), OrderRefusal> {
        let command = match order {
            Order::Transfer { group: CATALOG, to } if cx.options().external_catalog => {
                self.check_leader(cx)?;
                if !cx.peers().is_reachable(*to) {
                    return Err(ChangeRefusal::NotCaughtUp { node: to.0, missing: 0 }.into());
                }
                cx.order(CATALOG, to.0.to_le_bytes().to_vec().into());
                return Ok(());
            }
            Order::Transfer { group, to } => {
                let group = match crate::commands::cluster::default_groups(cx)[..] {
                    // An alteration may have replaced group 2.
                    [only] if *group == DEFAULT => only,
                    _ => *group,
                };
                let Some(raft) = cx.raft(group) else {
                    let replication = cx.catalog().group(group).map(|group| group.policy.replication);
                    return Err(match replication {
                        Some(Replication::Raft) => ChangeRefusal::NotLeader { leader: 0 }.into(),
                        _ => OrderRefusal::NoGroup,
                    });
                };
                let lacks_indexes = cx
                    .catalog()
                    .group(group)
                    .is_some_and(|group| cx.peers().builds.refuses_transfer(group, *to, cx.id()));
                // Raft would count a disconnected peer as alive for another election timeout, and pause writes for it.
                if raft.peers().any(|peer| peer.id == *to && peer.seat.votes())
                    && (!cx.peers().is_reachable(*to) || lacks_indexes)
                {
                    return Err(ChangeRefusal::NotCaughtUp { node: to.0, missing: 0 }.into());
                }
                return Ok(cx.ask_raft(group, Body::Transfer { to: *to })?);
            }
            Order::Add(member) => self.check_leader(cx).and_then(|()| admission(cx, member))?,
            Order::Remove(node) => self.check_leader(cx).and_then(|()| dismissal(cx, *node))?,
        };
        self.propose(cx, &command.encode());
        Ok(())
    }

    /// Only the catalog's leader changes the members, one at a time, and not before it knows what its predecessors committed.
    fn check_leader(&self, cx: &Services<'_>) -> Result<(), OrderRefusal> {
        let leader = cx.view(CATALOG).ok_or(OrderRefusal::NoGroup)?.leader;
        if leader != Some(cx.id()) {
            return Err(ChangeRefusal::NotLeader { leader: leader.map_or(0, |leader| leader.0) }.into());
        }
        led_term(cx).ok_or(ChangeRefusal::NotReady)?;
        if !cx.catalog().is_founded() {
            return Err(OrderRefusal::NotFounded);
        }
        if self.is_proposing { Err(OrderRefusal::UnderWay) } else { Ok(()) }
    }

    fn propose(&mut self, cx: &mut Services<'_>, entry: &[u8]) {
        assert!(!self.is_proposing, "one membership change at a time");
        self.is_proposing = true;
        cx.request(CATALOG, PROPOSAL_TAG, Some(Draft::copy_of(entry)));
    }

    /// The joining node repeats its request, so one that cannot be taken now is dropped.
    pub(crate) fn join(&mut self, cx: &mut Services<'_>, member: Member, ticket: u128, is_gateway: bool) {
        if self.check_leader(cx).is_ok() && join::obstacle(cx, &member, is_gateway).is_none() {
            let update = match is_gateway {
                true => Update::JoinGateway { member, ticket },
                false => Update::Join { member, ticket },
            };
            self.propose(cx, &update.encode());
        }
    }

    pub(crate) fn proposal_ended(&mut self) {
        self.is_proposing = false;
    }

    pub(crate) fn tick(&mut self, cx: &mut Services<'_>, knows_catalog_leader: bool) {
        if self.merged_index != cx.catalog().applied_index() {
            self.merged_index = cx.catalog().applied_index();
            self.merge(cx, &cx.catalog().roster().clone());
        }
        let interval_ns = HEARTBEATS_PER_QUESTION * cx.options().config.heartbeat_ms * MILLISECOND_NS;
        if self.question.poll(cx.now_ns(), interval_ns) {
            ask_peers(cx, knows_catalog_leader);
        }
    }

    /// Returns whether the node's roster changed.
    fn merge(&mut self, cx: &mut Services<'_>, other: &Roster) -> bool {
        if !cx.membership().merge(other) {
            return false;
        }
        let roster = cx.peers().roster();
        self.asking.retain(|member| {
            roster.next_life(member.node_id()).0 <= member.incarnation
                && roster.node(member.node_id()).is_none()
        });
        cx.membership().announce();
        log_roster(cx);
        true
    }

    /// A peer sends its roster, and perhaps asks to join.
    pub(crate) fn take_roster(
        &mut self,
        cx: &mut Services<'_>,
        from: NodeId,
        roster: &Roster,
        joins: Option<Member>,
    ) {
        if roster != cx.peers().roster() && !self.merge(cx, roster) && !roster.covers(cx.peers().roster()) {
            cx.membership().send(from, None);
        }
        if let Some(member) = joins.filter(|member| member.node_id() == from) {
            self.take_join(cx, member);
        }
    }

    /// A member whose directory was replaced is readmitted at once. Any other node needs an operator.
    fn take_join(&mut self, cx: &mut Services<'_>, member: Member) {
        if cx.peers().roster().is_gone(member.node_id(), Incarnation(member.incarnation)) {
            return;
        }
        match cx.catalog().roster().node(member.node_id()) {
            Some(known) if known.incarnation < member.incarnation && self.check_leader(cx).is_ok() => {
                cx.counters().readmitted += 1;
                self.propose(cx, &CatalogCommand::Admit { member }.encode());
            }
            Some(_) => {}
            // An operator added it and the entry was lost in an election, but a node that restarted meanwhile has spread it.
            None if cx.peers().roster().node(member.node_id()) == Some(&member) => {
                if let Ok(command) = self.check_leader(cx).and_then(|()| admission(cx, &member)) {
                    self.propose(cx, &command.encode());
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

pub(crate) fn check_addresses(roster: &Roster, member: &Member) -> Result<(), OrderRefusal> {
    let addresses = [&member.resp, &member.peer, &member.http];
    if member.id == 0
        || addresses.iter().any(|address| address.is_empty() || address.len() > ADDRESS_BYTES_MAX)
    {
        return Err(OrderRefusal::Malformed);
    }
    for other in roster.nodes().iter().filter(|other| other.id != member.id) {
        let theirs = [&other.resp, &other.peer, &other.http];
        if let Some(address) = addresses.iter().find(|address| theirs.contains(address)) {
            return Err(OrderRefusal::AddressTaken { node: other.id, address: (*address).clone() });
        }
    }
    Ok(())
}

pub(crate) fn admission(cx: &Services<'_>, member: &Member) -> Result<CatalogCommand, OrderRefusal> {
    let roster = cx.catalog().roster();
    let id = member.node_id();
    let node = member.id;
    if roster.node(id).is_some() {
        return Err(OrderRefusal::Known { node });
    }
    let next = roster.next_life(id);
    if member.incarnation < next.0 {
        return Err(OrderRefusal::Incarnation { node, next: next.0 });
    }
    check_addresses(roster, member)?;
    // There must be room to remember every member as removed.
    let ids = roster.nodes().iter().map(|known| known.id).chain(roster.gone().iter().map(|(id, _)| *id));
    let ids: SortedSet<u64> = ids.chain([node]).collect();
    if roster.nodes().len() >= cx.catalog().cluster_version().nodes_max() || ids.len() > GONE_MAX {
        return Err(ChangeRefusal::TooMany.into());
    }
    Ok(CatalogCommand::Admit { member: member.clone() })
}

/// Refuses at once a removal that the groups could not carry out.
fn dismissal(cx: &Services<'_>, node: NodeId) -> Result<CatalogCommand, OrderRefusal> {
    let member = cx.catalog().roster().node(node).ok_or(ChangeRefusal::NotMember { node: node.0 })?;
    let voters: Vec<NodeId> = match cx.raft(CATALOG) {
        Some(raft) => raft
            .membership()
            .members()
            .iter()
            .filter(|voter| voter.seat.votes())
            .map(|voter| voter.id)
            .collect(),
        None => cx.catalog().data_nodes().map(Member::node_id).collect(),
    };
    let timeout_ns = cx.options().config.election_timeout_ms * MILLISECOND_NS;
    let is_heard = |id: NodeId| {
        let is_recent =
            |raft: &Raft| raft.peers().any(|peer| peer.id == id && peer.heard_ns + timeout_ns > cx.now_ns());
        cx.peers().is_reachable(id) && cx.raft(CATALOG).is_none_or(is_recent)
    };
    let remaining = voters.into_iter().filter(|voter| *voter != node);
    let quorum = remaining.clone().count() as u64 / 2 + 1;
    let alive = remaining.filter(|voter| *voter == cx.id() || is_heard(*voter)).count() as u64;
    if alive < quorum {
        return Err(ChangeRefusal::WouldLoseQuorum { alive, quorum }.into());
    }
    if removal_obstacle(cx, node).is_some() {
        return Err(ChangeRefusal::WrongSeat { node: node.0 }.into());
    }
    Ok(CatalogCommand::Dismiss { node: node.0, incarnation: member.incarnation })
}

/// Why removing a node now would lose data that need not be lost.
pub(crate) fn removal_obstacle(cx: &Services<'_>, node: NodeId) -> Option<String> {
    let is_up = |node: NodeId| node == cx.id() || cx.peers().is_reachable(node);
    let relocations = cx.catalog().topology().relocations();
    let placed = cx.catalog().groups().filter(|group| group.placement(node).is_some());
    placed.filter(|group| !relocations.has_retired(group.id)).find_map(|group| {
        let others = || group.staying().filter(|placement| placement.node != node);
        let name = &cx.catalog().keyspace(group.keyspace)?.name;
        let is_raft = group.policy.replication == Replication::Raft;
        // A running Raft replica stays in its group until a joining one has caught up.
        if !others().any(|placement| placement.state == PlacementState::Active || (is_raft && is_up(node))) {
            return Some(format!(
                "it has the only replica of a partition of keyspace '{name}'; drain it, or drop the keyspace"
            ));
        }
        let is_covered = group.policy.is_synchronous()
            && !group.is_moving()
            && others().all(|placement| is_up(placement.node));
        (!is_raft && !is_covered && is_up(node))
            .then(|| format!("it may have the only copy of writes to keyspace '{name}'; drain it first"))
    })
}

/// A node that knows no leader asks what has become of the members. One that the catalog does not list asks to join.
fn ask_peers(cx: &mut Services<'_>, knows_catalog_leader: bool) {
    let config = &cx.options().config;
    let is_listed = cx
        .catalog()
        .roster()
        .node(config.id)
        .is_some_and(|member| member.incarnation == config.incarnation.0);
    let wants_to_join =
        !config.founder && !is_listed && !cx.peers().roster().is_gone(config.id, config.incarnation);
    let is_leaderless = cx.raft(DEFAULT).is_some_and(|raft| raft.seat().is_some() && raft.leader().is_none());
    if !wants_to_join && knows_catalog_leader && !is_leaderless {
        return;
    }
    let joins = config.members.iter().find(|member| wants_to_join && member.node_id() == config.id).cloned();
    // The catalog's voters know the most. Asking everyone would cost a large cluster a quadratic number of rosters per election.
    let members = cx.peers().roster().nodes().iter().map(Member::node_id);
    let voters =
        members.filter(|node| cx.catalog().is_voter(*node) || cx.catalog().roster().node(*node).is_none());
    // A node that was removed and restarted may know its peers only from its groups' logs.
    let peers: SortedSet<NodeId> = voters
        .chain(cx.removed_members().into_iter().map(|(node, _)| node))
        .filter(|node| *node != cx.id())
        .collect();
    cx.counters().asked_to_join += u64::from(wants_to_join);
    for peer in peers {
        cx.membership().send(peer, joins.as_ref());
    }
}

fn log_roster(cx: &mut Services<'_>) {
    let ids: Vec<String> = cx.peers().roster().nodes().iter().map(|member| member.id.to_string()).collect();
    cx.log(LogLevel::Info, "membership", None, format!("the cluster's nodes are now {}", ids.join(", ")));
    if cx.is_removed() && !cx.options().gateway {
        let message = "this node was removed from the cluster; once `keypact node remove` has succeeded, stop it \
                       and delete its data directory";
        cx.log(LogLevel::Warn, "removal", None, message.to_owned());
    }
}
