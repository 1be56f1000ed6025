//! The members of the cluster as one node sees them: where they are, which it reaches, and how full their disks are.

use keypact_catalog::{Core, CoreRow, Feature, Member, PlacementState, System, coordinators, host_name};
use keypact_data::Command;
use keypact_data::internal::Growth;
use keypact_protocol::{Context, GroupId, NodeId};
use keypact_shared::api::io::{NodeIo, Traffic};
use keypact_shared::api::status::{NodeStatus, Role};
use keypact_shared::env::Shared;
use keypact_shared::wire::PeerFrame;
use keypact_shared::wire::capacity::DiskSpace;
use keypact_support::sorted::{CompactSort, SortedSet};

use crate::health::Quorum;

/// Answers from the catalog and the links to peers. It has no access to replicas or sessions.
#[derive(Clone, Copy)]
pub struct Members<'a> {
    pub(super) shared: &'a Shared,
}

impl<'a> Members<'a> {
    #[inline]
    fn id(self) -> NodeId {
        self.shared.options.config.id
    }

    /// Whether a node is this one, or a peer that is being heard.
    #[must_use]
    pub fn is_alive(self, node: NodeId) -> bool {
        node == self.id() || self.shared.peers.is_alive(node)
    }

    /// Whether a member is a gateway.
    #[must_use]
    pub fn is_gateway(self, node: NodeId) -> bool {
        if node == self.id() {
            self.shared.options.gateway
        } else {
            self.shared.catalog.topology().is_gateway(node)
        }
    }

    /// Whether a member's absence is no fault: it is an edge node or a gateway.
    #[must_use]
    pub fn may_be_absent(self, node: NodeId) -> bool {
        self.is_edge(node) || self.is_gateway(node)
    }

    /// Whether a member stands for its service in a majority: it is no edge node and no gateway, and the first of any cores.
    #[must_use]
    pub fn counts_for_majority(self, node: NodeId) -> bool {
        !self.may_be_absent(node) && self.core_of(node).is_none_or(Core::is_first)
    }

    /// A member's place in its service, if that uses several cores.
    #[must_use]
    pub fn core_of(self, node: NodeId) -> Option<&'a Core> {
        if node == self.id() {
            self.shared.options.location.core()
        } else {
            self.shared.catalog.locations().core_of(node)
        }
    }

    /// The members that the catalog knows as cores.
    #[must_use]
    pub fn cores(self) -> Vec<CoreRow> {
        self.shared.catalog.locations().core_rows()
    }

    /// Whether two members are the same node, or cores of the same service.
    #[must_use]
    pub fn share_service(self, a: NodeId, b: NodeId) -> bool {
        let cores = self.core_of(a).zip(self.core_of(b));
        a == b || cores.is_some_and(|(a, b)| a.shared_address == b.shared_address)
    }

    /// The other cores of this node's service.
    pub fn siblings(self) -> impl Iterator<Item = NodeId> {
        let members = self.shared.peers.roster().nodes().iter().map(Member::node_id);
        members.filter(move |node| *node != self.id() && self.share_service(*node, self.id()))
    }

    /// The name of a member's host.
    #[must_use]
    pub fn host_of(self, node: NodeId) -> &'a str {
        let location = self.shared.catalog.locations().get(node);
        self.shared.peers.roster().node(node).map_or("", |member| host_name(member, location))
    }

    /// The members that are not gateways.
    pub fn data_nodes(self) -> impl Iterator<Item = &'a Member> {
        self.shared.peers.roster().nodes().iter().filter(move |member| !self.is_gateway(member.node_id()))
    }

    /// The gateways, by id. [`Node::status`](super::Node::status) leaves them out, so that tools neither query them nor wait for them.
    #[must_use]
    pub fn gateways(self) -> Vec<NodeStatus> {
        let gateways =
            self.shared.peers.roster().nodes().iter().filter(|member| self.is_gateway(member.node_id()));
        let row = |member: &Member| {
            let Member { id, incarnation, resp, peer, http } = member.clone();
            NodeStatus {
                id,
                incarnation,
                resp,
                peer,
                http,
                alive: self.is_alive(NodeId(id)),
                role: Role::Follower,
            }
        };
        gateways.map(row).collect()
    }

    /// The other members that are connected and not silent.
    pub fn live_peers(self) -> impl Iterator<Item = NodeId> {
        let members = self.shared.peers.roster().nodes().iter().map(Member::node_id);
        members.filter(move |node| *node != self.id() && self.shared.peers.is_alive(*node))
    }

    /// Whether this node has the catalog, and reaches another member that is not a gateway.
    #[must_use]
    pub fn reaches_data_node(self) -> bool {
        self.shared.catalog.data_nodes().any(|member| self.shared.peers.is_alive(member.node_id()))
    }

    /// A member's zone; empty if it has none.
    #[must_use]
    pub fn zone_of(self, node: NodeId) -> &'a str {
        match self.shared.catalog.locations().get(node) {
            _ if node == self.id() => self.shared.options.location.zone(),
            location => location.map_or("", |location| location.zone()),
        }
    }

    /// A member's region; empty if it has none, or has not reported it yet.
    #[must_use]
    pub fn region_of(self, node: NodeId) -> &'a str {
        if node == self.id() {
            self.shared.options.location.region()
        } else {
            self.shared.catalog.locations().region_of(node)
        }
    }

    /// Whether a member is an edge node.
    #[must_use]
    pub fn is_edge(self, node: NodeId) -> bool {
        if node == self.id() {
            self.shared.options.location.is_edge()
        } else {
            self.shared.catalog.locations().is_edge(node)
        }
    }

    /// The smoothed round trip from this node to a peer, once it has been measured.
    #[must_use]
    pub fn round_trip_ns(self, peer: NodeId) -> Option<u64> {
        self.shared.peers.round_trip_ns(peer)
    }

    /// The round trip between two regions that placement relies on.
    #[must_use]
    pub fn region_round_trip_ms(self, a: &str, b: &str) -> Option<u32> {
        self.shared.catalog.distances().round_trip_ms(a, b)
    }

    /// Each peer that is reached only through other nodes, with the first of them.
    #[must_use]
    pub fn relayed_peers(self) -> Vec<(NodeId, NodeId)> {
        self.shared
            .peers
            .overlay()
            .relayed()
            .iter()
            .map(|(peer, relays)| (*peer, NodeId(relays[0])))
            .collect()
    }

    /// The cluster's time since the Unix epoch. It is only a lower bound unless [`Self::is_time_confirmed`].
    #[must_use]
    pub fn time(self, context: Context) -> core::time::Duration {
        core::time::Duration::from_nanos(self.shared.peers.clock.base().unix_ns(context))
    }

    /// Whether a majority of the clocks, or a peer, has confirmed the time since this node started.
    #[must_use]
    pub fn is_time_confirmed(self) -> bool {
        self.shared.peers.clock.is_confirmed()
    }

    /// The peers whose wall clocks this node has heard since it started.
    pub fn peers_with_known_clocks(self) -> impl Iterator<Item = NodeId> {
        self.shared.peers.with_known_clocks()
    }

    /// Sends a frame of the driver's own, through relays if the direct link has failed.
    pub fn send_to_peer(self, to: NodeId, traffic: Traffic, frame: PeerFrame, io: &mut dyn NodeIo) {
        self.shared.peers.send(to, traffic, frame, io);
    }

    /// Whether this node or a peer has a full disk.
    #[must_use]
    #[inline]
    pub fn knows_of_full_disk(self) -> bool {
        self.shared.disks.is_any_full()
    }

    /// Whether a write may be logged on a disk that is full.
    #[must_use]
    pub fn may_use_reserve(self, database: u8, write: &Command) -> bool {
        let may_grow = match write.growth() {
            Growth::Deletion => return true,
            Growth::Nothing => true,
            Growth::Delivery => !self.shared.disks.is_any_overgrown(),
            Growth::Data => false,
        };
        let can_log = |group: GroupId| {
            self.shared.disk_credit(group).is_none_or(|credit| credit.can_log(write.encoded_len()))
        };
        may_grow && self.groups_of_keys(database, write).into_iter().all(can_log)
    }

    /// The state of the fullest disk that the command would be logged on. O(keys), or O(groups) for a restore.
    #[must_use]
    pub fn disk_space_for(self, database: u8, command: &Command) -> DiskSpace {
        let catalog = &self.shared.catalog;
        let mut groups: Vec<GroupId> = match command.spec().name {
            "backup|restore" | "backup|load" => catalog.groups().map(|group| group.id).collect(),
            "publish" if keypact_features::is_totally_ordered(catalog, command) => {
                catalog.topology().system_groups(System::Topics).to_vec()
            }
            // A node logs its own FIFO and causal messages before it sends them.
            "publish" => return self.shared.disk_space(self.id()),
            _ => self.groups_of_keys(database, command),
        };
        groups.compact_sort();
        groups.dedup();
        match groups.len() {
            // The write creates its database, wherever there are nodes.
            0 => return self.disk_spaces().min().unwrap_or_default(),
            1 => {}
            _ => groups.extend(coordinators::group_for(catalog, groups.iter().copied())),
        }
        groups.into_iter().map(|group| self.shared.group_disk_space(group)).max().unwrap_or_default()
    }

    /// The group of each key, or that of the empty key for a command without keys.
    fn groups_of_keys(self, database: u8, command: &Command) -> Vec<GroupId> {
        let keys = command.keys().chain(command.keys().next().is_none().then_some(&[][..]));
        keys.filter_map(|key| self.shared.catalog.resolve(database, key)).collect()
    }

    /// Those of this node and its live peers.
    fn disk_spaces(self) -> impl Iterator<Item = DiskSpace> {
        let peers = self.shared.peers.others().filter(move |peer| self.shared.peers.is_alive(*peer));
        peers.chain([self.id()]).map(move |node: NodeId| self.shared.disk_space(node))
    }

    pub(super) fn is_admitted(self) -> bool {
        self.shared
            .catalog
            .roster()
            .node(self.id())
            .is_some_and(|own| own.incarnation == self.shared.options.config.incarnation.0)
    }

    /// An edge that was among the founders must not go offline while a group counts on it.
    pub(super) fn is_voting_edge(self) -> bool {
        let catalog = &self.shared.catalog;
        self.shared.options.location.is_edge()
            && catalog.supports(Feature::Regions)
            && catalog.voting_nodes() > 0
            && (!catalog.locations().is_edge(self.id())
                || catalog
                    .groups()
                    .any(|group| !group.keeps_own_state() && group.placement(self.id()).is_some()))
    }

    /// The members by which a majority of the cluster is counted.
    fn counted_nodes(self) -> impl Iterator<Item = NodeId> {
        self.shared
            .peers
            .roster()
            .nodes()
            .iter()
            .map(Member::node_id)
            .filter(move |node| self.shared.catalog.topology().counts_for_majority(*node))
    }

    /// Whether this node reaches a majority of the counted members. Edge nodes never count.
    fn reaches_most(self, is_counted: &dyn Fn(&NodeId) -> bool) -> bool {
        let counted = || self.counted_nodes().filter(is_counted);
        2 * counted().filter(|node| self.is_alive(*node)).count() > counted().count()
    }

    /// Whether this node reaches enough of a group's replicas for a write, and the catalog's voters if the group needs their leases.
    pub(super) fn reaches_quorum(self, group: GroupId) -> bool {
        let Some(group) = self.shared.catalog.group(group) else { return false };
        let holders = group.replicas.iter().filter(|placement| placement.state != PlacementState::Joining);
        let quorum =
            Quorum::of(group.policy.replication.name(), group.policy.acks.into(), group.staying().count());
        let up = holders.clone().filter(|placement| self.is_alive(placement.node)).count();
        up >= quorum.size(holders.count())
            && (!matches!(quorum, Quorum::Chain | Quorum::Leased(_))
                || self.shared.options.external_catalog
                || self.reaches_most(&|node| self.shared.catalog.is_voter(*node)))
    }

    /// Whether this node reaches enough replicas of the first partition of `default` for a write. Before cluster version 2
    /// the catalog does not list them, and the answer is `None`.
    #[must_use]
    pub fn reaches_default_quorum(self) -> Option<bool> {
        let group = self
            .shared
            .catalog
            .topology()
            .default_groups()
            .first()
            .filter(|_| self.shared.catalog.supports(Feature::Keyspaces))?;
        Some(self.reaches_quorum(*group))
    }

    /// Whether `default` lacks a quorum because of other nodes' failures, while some other keyspace has one.
    pub(super) fn serves_without_default(self) -> bool {
        let catalog = &self.shared.catalog;
        let has_quorum = |group: &GroupId| self.reaches_quorum(*group);
        // A lost region may have had most of the nodes.
        let survives_region = || {
            let mut lost: SortedSet<&str> =
                self.counted_nodes().map(|node| catalog.locations().region_of(node)).collect();
            self.counted_nodes()
                .filter(|node| self.is_alive(*node))
                .for_each(|node| _ = lost.remove(catalog.locations().region_of(node)));
            lost.iter().any(|region| {
                !region.is_empty()
                    && self.reaches_most(&|node| catalog.locations().region_of(*node) != *region)
            })
        };
        let has_majority = self.reaches_most(&|_| true);
        let keyspaces = catalog.topology().user_keyspaces();
        let expected = keyspaces.filter(|keyspace| has_majority || keyspace.policy.survive().is_some());
        (has_majority || survives_region())
            && !self.shared.catalog.topology().default_groups().iter().any(has_quorum)
            && expected.flat_map(|keyspace| &keyspace.groups).any(has_quorum)
    }
}
