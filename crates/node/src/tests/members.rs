//! Guards who belongs to the cluster: nodes come and go by an operator's wish, a lost folder comes back by itself and never votes empty.

use keypact_catalog::{CATALOG, DEFAULT, Member, NODES_MAX, Reads, Roster};
use keypact_controller::{JoinProgress, Order, OrderRefusal};
use keypact_coordination::raft::{Body, ChangeRefusal, Message, OPERATOR, Seat};
use keypact_protocol::{GroupId, Incarnation, NodeId};
use keypact_shared::api::config::NodeConfig;
use keypact_shared::wire::message::PeerMessage;

use super::cluster::{Asked, Cluster, Fate, World, members};
use crate::{GROUPS, NodeInput};

impl Cluster {
    /// A folder for a node that joins, under a life of its own; it asks the founders.
    pub(super) fn furnish(&mut self, id: u64, incarnation: u64) -> Member {
        let founders = self.configs.len().min(3) as u64;
        let mut own = members(id).pop().expect("ids count from 1");
        own.incarnation = incarnation;
        let mut known: Vec<Member> = members(founders).into_iter().filter(|member| member.id != id).collect();
        known.push(own.clone());
        let mut config = NodeConfig::new(NodeId(id), known);
        config.founder = false;
        self.configs.insert(id, config);
        self.worlds.insert(id, World::default());
        own
    }

    pub(super) fn order(&mut self, id: u64, order: &Order) -> Result<(), OrderRefusal> {
        let context = self.context();
        let node = self.nodes.get_mut(&id).expect("it runs");
        let outcome = node.operate(order, context, self.worlds.get_mut(&id).expect("it has a folder"));
        self.inputs(id, Vec::new());
        outcome
    }

    fn leave(&mut self, id: u64) -> bool {
        let context = self.context();
        let node = self.nodes.get_mut(&id).expect("it runs");
        let is_under_way = node.leave(context, self.worlds.get_mut(&id).expect("it has a folder"));
        self.inputs(id, Vec::new());
        is_under_way
    }

    fn catalog_leader(&self) -> Option<u64> {
        let leads =
            |id: &&u64| self.nodes[id].plane.groups.get(CATALOG).is_some_and(|replica| replica.core.leads());
        let leaders = self.nodes.keys().filter(leads);
        leaders.max_by_key(|id| self.nodes[id].raft(CATALOG).expect("it has the group").term()).copied()
    }

    /// Has the catalog's leader carry an order out, whoever that is by then.
    pub(super) fn operate(&mut self, order: &Order) {
        for _ in 0..500 {
            if let Some(leader) = self.catalog_leader() {
                match self.order(leader, order) {
                    Ok(()) => return,
                    Err(
                        OrderRefusal::UnderWay
                        | OrderRefusal::NotFounded
                        | OrderRefusal::Group(ChangeRefusal::NotReady | ChangeRefusal::NotLeader { .. }),
                    ) => {}
                    Err(refusal) => panic!("{order:?} is refused: {refusal}"),
                }
            }
            self.advance(20);
        }
        panic!("nobody carries {order:?} out");
    }

    /// Has a node hear this one ask to belong, by whom nothing else is known.
    fn hear_join(&mut self, id: u64, member: &Member) {
        let message = PeerMessage::Members { roster: Roster::default(), joins: Some(member.clone()) };
        self.input(id, NodeInput::Peer { from: member.node_id(), message });
    }

    fn leader_of(&self, group: GroupId) -> Option<u64> {
        if group == CATALOG { self.catalog_leader() } else { self.leader() }
    }

    /// Has whoever leads a group hand it over, until this node leads it.
    pub(super) fn hand_over(&mut self, group: GroupId, to: u64) {
        for _ in 0..500 {
            match self.leader_of(group) {
                Some(leader) if leader == to => return,
                // Refused for a moment: nobody is ready before it has committed something, nor an heir before it has caught up.
                Some(leader) => drop(self.order(leader, &Order::Transfer { group, to: NodeId(to) })),
                None => {}
            }
            self.advance(20);
        }
        panic!("node {to} does not lead {group}");
    }

    fn votes(&self, id: u64) -> bool {
        self.nodes[&id].is_settled()
    }

    /// Whether all of these vote in both groups, and nobody else does, as each of them knows.
    fn is_made_of(&self, voters: &[u64]) -> bool {
        voters.iter().all(|id| {
            let node = &self.nodes[id];
            GROUPS.iter().all(|group| {
                let membership = node.raft(*group).expect("it has the group").membership();
                let seats = membership.members().iter().map(|m| (m.id.0, m.seat));
                seats.eq(voters.iter().map(|id| (*id, Seat::Voter)))
            }) && node.is_settled()
        })
    }
}

/// Guards a cluster that has grown and is restarted: with the founders down or behind, who came later must be found.
#[test]
fn who_was_let_in_is_known_after_a_restart() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    let member = cluster.furnish(4, 1);
    cluster.start(4);
    cluster.operate(&Order::Add(member));
    cluster.until(|cluster| cluster.is_made_of(&[1, 2, 3, 4]));
    cluster.network(|_| Fate::Lost);
    for id in 1..=4 {
        cluster.crash(id, true);
        cluster.start(id);
        let known = cluster.nodes[&id].roster().nodes().iter().filter(|member| member.id != id);
        let others = members(4).into_iter().filter(|member| member.id != id);
        assert!(known.cloned().eq(others), "node {id} knows {:?}", cluster.nodes[&id].roster());
    }
}

#[test]
fn a_transfer_to_a_node_that_has_just_disconnected_is_refused() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    assert_eq!(cluster.run(1, 1, "SET k v"), "+OK");
    cluster.advance(100);
    let (leader, follower) = cluster.pair();
    cluster.crash(follower, true);
    let refusal = cluster.order(leader, &Order::Transfer { group: DEFAULT, to: NodeId(follower) });
    assert_eq!(refusal, Err(ChangeRefusal::NotCaughtUp { node: follower, missing: 0 }.into()));
}

/// A node that was down while a keyspace was dropped must not refuse a replacement because of that keyspace.
#[test]
fn a_join_is_not_refused_by_an_outdated_catalog() {
    let mut cluster = Cluster::current(5, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE one REPLICAS 1 PARTITIONS 5").is_ok());
    cluster.hand_over(CATALOG, 1);
    cluster.crash(5, true);
    let ask = |cluster: &mut Cluster| {
        let context = cluster.context();
        let member = Member { id: 0, ..members(5)[4].clone() };
        let world = cluster.worlds.get_mut(&2).expect("it has a directory");
        let progress = cluster.nodes.get_mut(&2).expect("it runs").join(&member, 7, context, world);
        cluster.advance(100);
        progress
    };
    assert!(matches!([ask(&mut cluster), ask(&mut cluster)], [_, JoinProgress::Refused(_)]));
    cluster.advance(2_000);
    cluster.paused.insert(2);
    assert!(cluster.call(1, 1, "KEYSPACE DROP one").is_ok());
    cluster.paused.clear();
    assert!(matches!(ask(&mut cluster), JoinProgress::Waiting(_)));
    cluster.advance(1_000);
    assert!(matches!(ask(&mut cluster), JoinProgress::Offered(_)));
}

#[test]
fn every_node_votes_up_to_seven_and_the_eighth_subscribes() {
    let mut cluster = Cluster::current(3, |_| ());
    for id in 4..=8 {
        let member = cluster.furnish(id, 1);
        cluster
            .options
            .insert(id, keypact_shared::api::options::NodeOptions::new(cluster.configs[&id].clone()));
        cluster.start(id);
        cluster.operate(&Order::Add(member));
        cluster.until_ready();
        cluster.advance(1_000);
        let voters: Vec<u64> = (1..=id.min(7)).collect();
        cluster.until(|cluster| cluster.is_made_of(&voters));
    }
    cluster.hand_over(CATALOG, 7);
    cluster.hand_over(DEFAULT, 7);
}

/// The leader logs an admission and restarts, which puts the node into its roster. The next leader overwrites the entry.
#[test]
fn an_admission_that_survives_only_in_the_roster_is_completed() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    cluster.until(|cluster| cluster.nodes.values().all(|node| node.catalog().is_founded()));
    let member = cluster.furnish(4, 1);
    let leader = cluster.catalog_leader().expect("someone leads");
    cluster.network(move |packet| if packet.from == leader { Fate::Lost } else { Fate::Arrives });
    cluster.operate(&Order::Add(member));
    cluster.settle();
    cluster.crash(leader, true);
    cluster.until(|cluster| cluster.catalog_leader().is_some());
    cluster.network_heals();
    cluster.start(leader);
    cluster.advance(3_000);
    for node in cluster.nodes.values() {
        assert_eq!((node.roster().nodes().len(), node.catalog().nodes().len()), (4, 3));
    }
    cluster.start(4);
    cluster.until(|cluster| cluster.is_made_of(&[1, 2, 3, 4]));
}

#[test]
fn a_node_is_let_in_by_an_operator_only() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    assert_eq!(cluster.run(1, 1, "SET k v"), "+OK");
    let member = cluster.furnish(4, 1);
    cluster.start(4);
    cluster.advance(3_000);
    assert!(cluster.nodes[&4].raft(DEFAULT).expect("it has the group").membership().members().is_empty());
    assert_eq!(cluster.nodes[&4].counters().writes_applied, 0);
    let leader = cluster.catalog_leader().expect("someone leads");
    assert_eq!(
        cluster.nodes[&leader].asking(),
        std::slice::from_ref(&member),
        "it asks, and nobody lets it in"
    );

    cluster.operate(&Order::Add(member));
    cluster.until(|cluster| cluster.is_made_of(&[1, 2, 3, 4]));
    assert_eq!(cluster.run(4, 1, "GET k"), "v", "it passes commands on, and answers");
    assert_eq!(cluster.worlds[&2].roster.nodes().len(), 4, "the server is told whom to connect with");
    assert!(cluster.nodes[&leader].asking().is_empty());

    // What it is, it is after a start too.
    cluster.crash(4, true);
    cluster.start(4);
    cluster.until(|cluster| cluster.votes(4));

    // Once it was removed it asks no more; nor does it count as one that asks, should it not have heard of that.
    cluster.operate(&Order::Remove(NodeId(4)));
    cluster.until(|cluster| cluster.is_made_of(&[1, 2, 3]) && cluster.nodes[&4].is_gone());
    let asked = cluster.nodes[&4].counters().asked_to_join;
    cluster.advance(3_000);
    assert_eq!(cluster.nodes[&4].counters().asked_to_join, asked);
    let leader = cluster.catalog_leader().expect("someone leads");
    cluster.hear_join(leader, &members(4)[3]);
    assert!(cluster.nodes[&leader].asking().is_empty());
}

/// A member whose copy of the catalog is behind asks to be let in under the life that it has: nothing is written for that.
#[test]
fn who_is_there_is_not_let_in_again() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    cluster.until(|cluster| cluster.nodes.values().all(|node| node.catalog().is_founded()));
    let leader = cluster.catalog_leader().expect("someone leads");
    let applied = cluster.nodes[&leader].catalog().applied_index();
    cluster.hear_join(leader, &members(3)[leader as usize % 3]);
    cluster.advance(1_000);
    assert_eq!(cluster.nodes[&leader].counters().readmitted, 0);
    assert_eq!(cluster.nodes[&leader].catalog().applied_index(), applied);
}

/// Only this node itself speaks to its groups in an operator's name.
#[test]
fn a_peer_can_not_pass_for_an_operator() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    let (leader, other) = cluster.pair();
    let body = Body::Transfer { to: NodeId(other) };
    let message = Message { term: 0, incarnation: Incarnation(0), body };
    let message = PeerMessage::Group { group: DEFAULT, message };
    cluster.input(leader, NodeInput::Peer { from: OPERATOR, message });
    assert!(!cluster.raft(leader).is_handing_over());
}

/// A leader that has committed nothing of its own does not know what its predecessors wrote, so it takes no orders yet.
#[test]
fn a_new_leader_takes_no_orders_before_it_has_committed() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    cluster.until(|cluster| cluster.nodes.values().all(|node| node.catalog().is_founded()));
    let first = cluster.catalog_leader().expect("someone leads");
    let next = first % 3 + 1;
    cluster.network(move |packet| match &packet.message {
        PeerMessage::Group { group: CATALOG, message: Message { body: Body::Append { .. }, .. } }
            if packet.from == next =>
        {
            Fate::Lost
        }
        _ => Fate::Arrives,
    });
    let transfer = Order::Transfer { group: CATALOG, to: NodeId(next) };
    cluster.until(|cluster| {
        let raft = cluster.nodes[&first].raft(CATALOG).expect("it has the group");
        raft.peers().all(|peer| peer.matched == raft.commit_index())
    });
    cluster.order(first, &transfer).expect("it has caught up");
    cluster.until(|cluster| cluster.catalog_leader() == Some(next));
    let refusal = Err(OrderRefusal::Group(ChangeRefusal::NotReady));
    assert_eq!(cluster.order(next, &Order::Add(members(4)[3].clone())), refusal);
    assert_eq!(cluster.order(next, &Order::Remove(NodeId(first))), refusal);
}

#[test]
fn a_full_cluster_takes_nobody() {
    let mut cluster = Cluster::new(1, Reads::Lease);
    let nodes = members(NODES_MAX as u64 + 1);
    for member in &nodes[1..NODES_MAX] {
        cluster.operate(&Order::Add(member.clone()));
        cluster.advance(100);
    }
    let refusal = Err(OrderRefusal::Group(ChangeRefusal::TooMany));
    assert_eq!(cluster.order(1, &Order::Add(nodes[NODES_MAX].clone())), refusal);
}

/// Each time it is the leader of both groups that goes, and what it led goes on without it.
#[test]
fn leaders_are_removed_one_after_another() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    assert_eq!(cluster.run(1, 1, "SET k v"), "+OK");
    let first = cluster.leader().expect("someone leads");
    cluster.operate(&Order::Remove(NodeId(first)));
    let rest: Vec<u64> = (1..=3).filter(|id| *id != first).collect();
    cluster.until(|cluster| cluster.is_made_of(&rest) && cluster.nodes[&first].is_gone());
    cluster.until(|cluster| cluster.leader().is_some_and(|leader| leader != first));
    cluster.until(|cluster| cluster.raft(rest[0]).leader().is_some());
    assert_eq!(cluster.run(rest[0], 1, "GET k"), "v");
    assert!(cluster.nodes[&first].raft(DEFAULT).expect("it has the group").leader().is_none());

    cluster.operate(&Order::Remove(NodeId(rest[0])));
    cluster.until(|cluster| cluster.is_made_of(&rest[1..]));
    cluster.until(|cluster| cluster.leader() == Some(rest[1]));
    let last = Order::Remove(NodeId(rest[1]));
    let refusal = OrderRefusal::Group(ChangeRefusal::WouldLoseQuorum { alive: 0, quorum: 1 });
    assert_eq!(cluster.order(rest[1], &last), Err(refusal), "somebody stays");
    assert_eq!(cluster.run(rest[1], 1, "SET k w"), "+OK");

    // Under its next life, with a new folder, the first may come again; not under the one that is over.
    let old = Order::Add(members(3)[first as usize - 1].clone());
    let refusal = OrderRefusal::Incarnation { node: first, next: 2 };
    assert_eq!(cluster.order(rest[1], &old), Err(refusal));
    cluster.nodes.remove(&first);
    let member = cluster.furnish(first, 2);
    cluster.start(first);
    cluster.operate(&Order::Add(member));
    let mut both = vec![first, rest[1]];
    both.sort_unstable();
    cluster.until(|cluster| cluster.is_made_of(&both));
    cluster.until(|cluster| cluster.raft(first).leader().is_some());
    assert_eq!(cluster.run(first, 2, "GET k"), "w");
}

/// Seed 3089767803 of `node`. The default group can commit nothing for a while, so the old node stays a voter there.
#[test]
fn the_upgrade_waits_until_a_removed_old_node_has_left_the_groups() {
    let mut cluster = Cluster::new(3, keypact_catalog::Reads::Lease);
    for id in [2, 3] {
        cluster.crash(id, true);
        let mut options = crate::NodeOptions::new(cluster.configs[&id].clone());
        options.format = 1;
        cluster.options.insert(id, options);
        cluster.start(id);
        cluster.advance(2_000);
    }
    cluster.hand_over(CATALOG, 2);
    cluster.hand_over(DEFAULT, 3);
    cluster.loses = Box::new(|_, _, frame| {
        matches!(frame.0, keypact_shared::wire::Frame::Message(PeerMessage::Group { group: DEFAULT, .. }))
    });
    cluster.operate(&Order::Remove(NodeId(1)));
    cluster.advance(1_000);
    assert!(cluster.nodes.values().all(|node| node.cluster_version() == 1 && node.fatal().is_none()));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.until(|cluster| {
        [2, 3].iter().all(|id| cluster.nodes[id].cluster_version() == keypact_catalog::CLUSTER_VERSION)
    });
    assert!(cluster.is_made_of(&[2, 3]) && cluster.nodes[&1].fatal().is_none());
}

/// The folder of each in turn, the leader's too. Nobody does anything; and until the node is let in it has no vote to give.
#[test]
fn a_lost_folder_comes_back_by_itself() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    for (id, life) in [(1, 2), (2, 2), (3, 2), (2, 3)] {
        assert_eq!(cluster.run(id, life, &format!("SET k{id} v{life}")), "+OK");
        cluster.crash(id, true);
        cluster.furnish(id, life);
        cluster.start(id);
        assert_eq!(cluster.nodes[&id].seat(DEFAULT), None, "it begins with nothing");
        cluster.until(|cluster| cluster.is_made_of(&[1, 2, 3]));
        assert_eq!(cluster.nodes[&id].config().incarnation, Incarnation(life));
        cluster.until(|cluster| cluster.raft(id).leader().is_some());
        assert_eq!(cluster.run(id, life, &format!("GET k{id}")), format!("v{life}"));
    }
    let readmitted: u64 = cluster.nodes.values().map(|node| node.counters().readmitted).sum();
    assert!(readmitted >= 1, "counted where it was done, until that node lost its own folder");
}

/// A majority of folders is gone: nobody may make a group out of what is left.
#[test]
fn empty_folders_elect_nobody() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    assert_eq!(cluster.run(1, 1, "SET k v"), "+OK");
    for id in [1, 2] {
        cluster.crash(id, true);
        cluster.furnish(id, 2);
        cluster.start(id);
    }
    cluster.advance(20_000);
    assert!(cluster.leader().is_none() && cluster.catalog_leader().is_none());
    assert!(!cluster.votes(1) && !cluster.votes(2));
    assert_eq!(cluster.nodes[&1].partition().len(), 0);
}

/// Down while the cluster changed around it: whom it knows are gone or few, and the leader is one that it never heard of.
#[test]
fn who_was_away_learns_from_its_peers_who_belongs() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    cluster.crash(1, true);
    cluster.until(|cluster| cluster.leader().is_some() && cluster.catalog_leader().is_some());
    let fourth = cluster.furnish(4, 1);
    cluster.start(4);
    cluster.operate(&Order::Add(fourth));
    cluster.until(|cluster| cluster.votes(4));
    for group in GROUPS {
        cluster.until(|cluster| {
            let mut nodes = cluster.nodes.values();
            nodes.any(|node| node.raft(group).is_some_and(|raft| raft.term_start().is_some()))
        });
        let leader = cluster.nodes.keys().copied();
        let leader = leader
            .filter(|id| cluster.nodes[id].raft(group).is_some_and(|raft| raft.term_start().is_some()))
            .max_by_key(|id| cluster.nodes[id].raft(group).expect("it has the group").term());
        let transfer = Order::Transfer { group, to: NodeId(4) };
        cluster.order(leader.expect("just seen"), &transfer).expect("it has caught up");
    }
    cluster.until(|cluster| cluster.leader() == Some(4) && cluster.catalog_leader() == Some(4));
    // As over real connections: node 1 hears only whom it knows, and is heard by nobody else.
    cluster.network(|packet| if packet.from == 4 && packet.to == 1 { Fate::Waits } else { Fate::Arrives });
    cluster.start(1);
    assert!(cluster.nodes[&1].roster().node(NodeId(4)).is_none());
    cluster.until(|cluster| cluster.nodes[&1].roster().node(NodeId(4)).is_some());
    assert_eq!(cluster.worlds[&1].roster.nodes().len(), 4, "its server can connect with node 4 now");
    cluster.network_heals();
    cluster.until(|cluster| cluster.is_made_of(&[1, 2, 3, 4]));
}

/// More learners than a group may have, none of whom ever comes: who shall go goes all the same, and so makes room.
#[test]
fn a_full_group_lets_go_of_who_never_came() {
    let mut cluster = Cluster::new(1, Reads::Lease);
    for member in &members(6)[1..] {
        cluster.operate(&Order::Add(member.clone()));
        cluster.advance(500);
    }
    let has = |cluster: &Cluster, id: u64| {
        let mut groups = GROUPS.iter().filter_map(|group| cluster.nodes[&1].raft(*group));
        groups.all(|raft| raft.membership().member(NodeId(id)).is_some())
    };
    assert!((1..=5).all(|id| has(&cluster, id)) && !has(&cluster, 6), "four learners are as many as may be");
    cluster.operate(&Order::Remove(NodeId(2)));
    cluster.until(|cluster| !has(cluster, 2) && has(cluster, 6));
}

/// It leads `default`, and does not hear the catalog's leader: what it hears of the others is enough to take itself out.
#[test]
fn a_removed_leader_with_an_old_catalog_takes_itself_out() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    assert_eq!(cluster.run(1, 1, "SET k v"), "+OK");
    cluster.until(|cluster| cluster.nodes.values().all(|node| node.catalog().is_founded()));
    let removed = cluster.leader().expect("a write was answered");
    if cluster.catalog_leader() == Some(removed) {
        let to = NodeId(removed % 3 + 1);
        cluster.until(|cluster| {
            let raft = cluster.nodes[&removed].raft(CATALOG).expect("it has the group");
            raft.peers().all(|peer| peer.matched == raft.commit_index())
        });
        cluster.order(removed, &Order::Transfer { group: CATALOG, to }).expect("it has caught up");
        cluster.until(|cluster| cluster.catalog_leader() == Some(to.0));
        cluster.advance(1_000);
    }
    let catalogs = cluster.catalog_leader().expect("someone leads");
    let third = 6 - removed - catalogs;
    let cut = [(removed, catalogs), (catalogs, removed)];
    cluster.network(
        move |packet| if cut.contains(&(packet.from, packet.to)) { Fate::Lost } else { Fate::Arrives },
    );
    cluster.operate(&Order::Remove(NodeId(removed)));
    cluster.until(|cluster| cluster.nodes[&removed].is_gone());
    assert!(cluster.nodes[&removed].catalog().roster().node(NodeId(removed)).is_some(), "an old catalog");
    let mut rest = vec![catalogs, third];
    rest.sort_unstable();
    cluster.until(|cluster| cluster.is_made_of(&rest));
}

/// The leader of `default` has heard from others that node 3 is removed, and its own copy of the catalog still lists it: it stays out.
#[test]
fn an_old_catalog_brings_nobody_back() {
    let mut cluster = Cluster::new(4, Reads::Lease);
    cluster.until(|cluster| cluster.nodes.values().all(|node| node.catalog().is_founded()));
    cluster.hand_over(DEFAULT, 1);
    cluster.hand_over(CATALOG, 2);
    cluster.until(|cluster| cluster.leader() == Some(1));
    let cut = [(1, 2), (2, 1)];
    cluster.network(
        move |packet| if cut.contains(&(packet.from, packet.to)) { Fate::Lost } else { Fate::Arrives },
    );
    cluster.operate(&Order::Remove(NodeId(3)));
    cluster.until(|cluster| cluster.raft(1).membership().member(NodeId(3)).is_none());
    assert!(cluster.nodes[&1].catalog().roster().node(NodeId(3)).is_some(), "an old catalog");
    let steps = cluster.nodes[&1].counters().member_steps;
    cluster.advance(2_000);
    assert_eq!((cluster.leader(), cluster.nodes[&1].counters().member_steps), (Some(1), steps));
    assert!(cluster.raft(1).membership().member(NodeId(3)).is_none());
}

/// Node 1, whose clock is a day ahead, leads with node 2's vote and never hears node 3. Then node 2 is removed, and stays a voter for as long
/// as that would lose the quorum. Guards against its clock being forgotten before its vote: then too few were known, and stamps had no bound.
#[test]
fn a_removed_voters_clock_counts_as_long_as_its_vote() {
    const DAY_MS: i64 = 86_400_000;
    let mut cluster = Cluster::asleep(3, |_| ());
    cluster.skews_ms.insert(1, DAY_MS);
    cluster.network(|packet| {
        if packet.from + packet.to == 4 && packet.from != packet.to { Fate::Lost } else { Fate::Arrives }
    });
    (1..=3).for_each(|id| cluster.start(id));
    for (group, to) in [(DEFAULT, 2), (CATALOG, 2), (DEFAULT, 1)] {
        cluster.hand_over(group, to);
    }
    cluster.operate(&Order::Remove(NodeId(2)));
    cluster.until(|cluster| cluster.nodes[&1].roster().node(NodeId(2)).is_none());
    for number in 0..20 {
        assert_eq!(cluster.leader(), Some(1));
        assert_eq!(cluster.run(1, 1, &format!("SET k{number} v EX 3600")), "+OK");
        let stamp_ms = cluster.nodes[&1].partition().applied_stamp_ms();
        assert!(stamp_ms <= cluster.wall_ms + 500, "{stamp_ms} at {}", cluster.wall_ms);
        cluster.advance(20);
    }
    let voters = cluster.raft(1).membership().members().iter().filter(|m| m.seat.votes()).count();
    assert_eq!(voters, 3, "node 2 can't go while node 3 is not heard");
    cluster.network_heals();
    cluster.until(|cluster| cluster.is_made_of(&[1, 3]));
}

/// It serves until its removal commits, and its own clock no longer counts. This is seed 2550341900 of scenario `node`.
#[test]
fn a_leader_that_removes_itself_reports_the_clock_offset_by_which_it_serves() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    cluster.skews_ms.insert(3, -2_000);
    cluster.until(|cluster| cluster.nodes.values().all(|node| node.catalog().is_founded()));
    cluster.hand_over(DEFAULT, 1);
    cluster.hand_over(CATALOG, 2);
    assert_eq!(cluster.nodes[&1].clock_ahead_ms(cluster.context()), 0);
    cluster.network(|packet| match packet.message {
        PeerMessage::Group { group: CATALOG, .. } if packet.to == 1 => Fate::Lost,
        _ => Fate::Arrives,
    });
    cluster.operate(&Order::Remove(NodeId(1)));
    let deadline_ms = cluster.wall_ms + 20_000;
    while cluster.raft(1).seat().is_some() {
        assert!(cluster.wall_ms < deadline_ms, "node 1 leaves the group");
        if !cluster.settle_step() {
            cluster.wake_next();
        }
    }
    assert_eq!(cluster.leader(), Some(1));
    assert_eq!(cluster.nodes[&1].clock_ahead_ms(cluster.context()), 0, "one clock of two moves no time");
}

#[test]
fn orders_that_make_no_sense_are_refused() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    cluster.until(|cluster| {
        cluster.catalog_leader().is_some_and(|id| cluster.nodes[&id].catalog().is_founded())
    });
    let leader = cluster.catalog_leader().expect("just seen");
    let other = (1..=3).find(|id| *id != leader).expect("there are three");
    let fifth = members(5).pop().expect("five");
    let with = |change: fn(&mut Member)| {
        let mut member = members(5).pop().expect("five");
        change(&mut member);
        Order::Add(member)
    };
    let group = |refusal| Err(OrderRefusal::Group(refusal));
    let to = |group, to| Order::Transfer { group, to: NodeId(to) };
    let not_leader = group(ChangeRefusal::NotLeader { leader });
    assert_eq!(cluster.order(other, &Order::Add(fifth)), not_leader);
    assert_eq!(cluster.order(other, &Order::Remove(NodeId(1))), not_leader);
    assert_eq!(cluster.order(other, &to(CATALOG, other)), not_leader);
    let taken = OrderRefusal::AddressTaken { node: 2, address: String::from("127.0.0.1:7002") };
    let rows = [
        (with(|m| m.id = 0), Err(OrderRefusal::Malformed)),
        (with(|m| m.http.clear()), Err(OrderRefusal::Malformed)),
        (with(|m| m.id = 2), Err(OrderRefusal::Known { node: 2 })),
        (with(|m| m.incarnation = 0), Err(OrderRefusal::Incarnation { node: 5, next: 1 })),
        (with(|m| m.peer = String::from("127.0.0.1:7002")), Err(taken)),
        (Order::Remove(NodeId(9)), group(ChangeRefusal::NotMember { node: 9 })),
        (to(CATALOG, 9), group(ChangeRefusal::NotMember { node: 9 })),
        (to(CATALOG, leader), group(ChangeRefusal::AlreadyMember { node: leader })),
        (Order::Transfer { group: GroupId(9), to: NodeId(1) }, Err(OrderRefusal::NoGroup)),
    ];
    for (order, refusal) in rows {
        assert_eq!(cluster.order(leader, &order), refusal, "{order:?}");
    }
    // Two of three are needed: with one away neither of the others may go, but the one that is away.
    cluster.crash(other, true);
    cluster.advance(1_000);
    let leader = cluster.catalog_leader().expect("a majority is there");
    let third = 6 - leader - other;
    let lost = group(ChangeRefusal::WouldLoseQuorum { alive: 1, quorum: 2 });
    assert_eq!(cluster.order(leader, &Order::Remove(NodeId(third))), lost);
    assert_eq!(cluster.order(leader, &Order::Remove(NodeId(leader))), lost);
    let not_there = group(ChangeRefusal::NotCaughtUp { node: other, missing: 0 });
    let refused = cluster.order(leader, &to(CATALOG, other));
    assert!(
        refused == not_there
            || matches!(refused, Err(OrderRefusal::Group(ChangeRefusal::NotCaughtUp { .. })))
    );
    assert_eq!(cluster.order(leader, &Order::Remove(NodeId(other))), Ok(()));
    assert_eq!(cluster.order(leader, &Order::Remove(NodeId(other))), Err(OrderRefusal::UnderWay));
    let mut rest = vec![leader, third];
    rest.sort_unstable();
    cluster.until(|cluster| cluster.is_made_of(&rest));
}

#[test]
fn rosters_can_be_merged_in_any_order() {
    let base = Roster::of(members(3));
    let mut changed = base.clone();
    assert!(changed.dismiss(NodeId(2), Incarnation(1)) && !changed.dismiss(NodeId(2), Incarnation(1)));
    assert!(!changed.admit(&members(2)[1]), "that life is over");
    let mut third = members(3)[2].clone();
    third.incarnation = 4;
    assert!(changed.admit(&third) && !changed.admit(&members(3)[2]));
    let mut old_news = changed.clone();
    assert!(old_news.dismiss(NodeId(3), Incarnation(2)) && old_news.node(NodeId(3)) == Some(&third));
    assert_eq!(changed.next_life(NodeId(3)), Incarnation(5));
    assert_eq!(changed.next_life(NodeId(2)), Incarnation(2));
    assert_eq!(changed.next_life(NodeId(7)), Incarnation(1));
    let mut one = base.clone();
    let mut other = changed.clone();
    assert!(one.merge(&changed) && !other.merge(&base));
    assert_eq!(one, other);
    assert!(one.covers(&base) && !base.covers(&one));
}

/// While leadership is handed over no write can start. None of them is refused for that: they wait, here and at other nodes, for who leads next.
#[test]
fn writes_wait_while_leadership_is_handed_over() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    assert_eq!(cluster.run(1, 1, "INCR n"), ":1");
    let (leader, other) = cluster.pair();
    let third = 6 - leader - other;
    assert_eq!(cluster.run(leader, 1, "SET short v PX 90"), "+OK");
    cluster.advance(100);
    cluster.order(leader, &Order::Transfer { group: DEFAULT, to: NodeId(other) }).expect("it has caught up");
    assert!(cluster.raft(leader).is_handing_over());
    // That its time is over has to be written down, too.
    let expired = [leader, other].map(|node| cluster.ask(node, 8, "GET short"));
    let asked =
        [leader, other, third].map(|node| [cluster.ask(node, 7, "INCR n"), cluster.ask(node, 7, "GET n")]);
    assert_eq!(cluster.told(asked[0][0]), "nothing");
    let answers = cluster.until_told(&asked.concat());
    assert_eq!(cluster.leader(), Some(other));
    let mut counts = [&answers[0], &answers[2], &answers[4]];
    counts.sort();
    assert_eq!(counts, [":2", ":3", ":4"], "{answers:?}");
    assert_eq!(cluster.until_told(&expired), ["_", "_"]);
}

/// Guards a planned restart: no client of another node is told that its write is uncertain, and nobody waits for an election.
#[test]
fn who_leaves_hands_over_first() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    cluster.until(|cluster| cluster.catalog_leader().is_some());
    let (leader, other) = cluster.pair();
    let mut asked: Vec<Asked> = Vec::new();
    while cluster.leave(leader) {
        assert!(asked.len() < 50, "it takes too long");
        asked.push(cluster.ask(other, asked.len() as u64, "INCR n"));
        cluster.advance(2);
    }
    assert!(!asked.is_empty(), "that takes a moment");
    let next = cluster.leader().expect("another leads");
    assert!(next != leader && cluster.catalog_leader() != Some(leader));
    cluster.crash(leader, true);
    let later = cluster.ask(other, 99, "INCR n");
    let answers = cluster.until_told(&asked);
    assert!(answers.iter().all(|answer| answer.starts_with(':')), "{answers:?}");
    assert_eq!(cluster.until_told(&[later]), [format!(":{}", asked.len() + 1)]);
    assert!(!cluster.leave(next), "there is no majority to hand over to");
}
