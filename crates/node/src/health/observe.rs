//! What one node can tell about itself and its groups. Nodes send observations to each other, encoded by position: only append variants.

use keypact_catalog::{CATALOG, Feature};
use keypact_protocol::{Context, GroupId, NodeId};
use keypact_replica::{PeerProgress, Replica, StoppedEntry};
use keypact_shared::env::Shared;
use keypact_shared::peers::builds::BuildState;
use keypact_shared::wire::slowness::Symptom;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;
use serde::{Deserialize, Deserializer, Serialize};

use super::clock::ClockWatch;
use super::imports::{Imports, STATE_KEY};
use super::tools::{Followers, ToolFault};
use super::{Fields, Report, Start};
use crate::Node;

/// A replica lags once it lacks an entry that was committed this many election timeouts ago. A group is stuck after the same time.
pub(super) const LIMIT_TIMEOUTS: u64 = 10;
/// A lagging replica has caught up once it has what was committed this long ago.
const CAUGHT_UP_NS: u64 = 1_000 * MS;
/// A replica that lacks this many entries lags however recent they are.
const LAG_ENTRIES_MAX: u64 = 100_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// The replica knows no leader that it can reach, or leads without a majority.
    NoLeader,
    /// It is receiving the group's data, and commits do not count on it.
    Rebuilding,
    Lagging,
    /// It leads, but commits nothing.
    Stuck,
    /// It leads, and refuses writes at a memory limit.
    MemoryFull,
}

/// A fault of the replica on `node`, seen by that node or by the group's leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Finding {
    pub group: u64,
    pub node: u64,
    pub fault: Fault,
}

/// Everything that is wrong in one node's view. A healthy node's is the default, however many replicas it has.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Observation {
    pub not_ready: Option<String>,
    pub is_stopping: bool,
    pub is_restoring: bool,
    pub is_disk_low: bool,
    pub is_disk_full: bool,
    /// It listens beyond loopback, and some user needs no password.
    pub is_open: bool,
    pub unreachable: Vec<u64>,
    /// Peers that it reaches only through another node, each with that node.
    pub relayed: Vec<(u64, u64)>,
    pub findings: Vec<Finding>,
    /// These are no [`Fault`]s, because the command lines of releases ignore an unknown field, but refuse an unknown variant.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "trailing_list")]
    pub tools: Vec<ToolFault>,
    /// The slow nodes that it knows of. An encoding by position must leave this empty; nodes learn it from each other's pings.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "trailing_list")]
    pub slow: Vec<(u64, Symptom)>,
    /// The names of its files that are damaged and not yet replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "trailing_list")]
    pub damaged: Vec<String>,
    /// The entries at which its replicas have stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "trailing_list")]
    pub stopped: Vec<StoppedEntry>,
    /// The groups whose replicas have not built their search indexes, in ascending order.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "trailing_list")]
    pub indexes: Vec<(u64, BuildState)>,
    /// The groups whose replicas have only just begun to wait for a leader or for their data, in ascending order.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "trailing_list")]
    pub electing: Vec<u64>,
    /// It has just started, so the peers that it misses may be up. That concerns only its own view, and is not sent.
    #[serde(skip)]
    pub is_connecting: bool,
    /// The conditions that it has judged itself. A new kind of condition goes here.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "trailing_list")]
    pub reports: Vec<Report>,
    /// When it first saw each of the cluster's conditions. Nodes do not send this to each other.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "trailing_list")]
    pub starts: Vec<Start>,
}

impl Observation {
    /// The same without the fields of its reports, whose figures can change every second.
    #[must_use]
    pub fn outline(&self) -> Observation {
        let mut outline = self.clone();
        outline.reports.iter_mut().for_each(|report| report.fields = Fields::default());
        outline
    }

    /// The part that an encoding by position can carry.
    #[must_use]
    pub fn positional(&self) -> Observation {
        Observation {
            slow: Vec::new(),
            damaged: Vec::new(),
            stopped: Vec::new(),
            indexes: Vec::new(),
            electing: Vec::new(),
            reports: Vec::new(),
            starts: Vec::new(),
            ..self.clone()
        }
    }
}

/// An encoding by position ends before a last field that is empty.
fn trailing_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    Ok(Vec::deserialize(deserializer).unwrap_or_default())
}

/// Whether a replica with this role, in any protocol's terms, has yet to become a full member of its group.
pub fn is_rebuilding_role(role: &str) -> bool {
    matches!(role, "learner" | "syncing" | "waiting" | "joining")
}

/// An index that a replica has yet to reach.
#[derive(Clone, Copy, Debug)]
struct Goal {
    index: u64,
    set_ns: u64,
    is_lagging: bool,
}

/// Replicas that are behind, groups that wait for a commit, and imports that are idle. What matters is for how long.
#[derive(Debug, Default)]
struct Waits {
    goals: SortedMap<(GroupId, NodeId), Goal>,
    /// The commit index, and since when the leader has been waiting at it.
    commits: SortedMap<GroupId, (u64, u64)>,
    imports: Imports,
}

/// Observes a node. To detect lag it must be used about once a second.
#[derive(Debug, Default)]
pub struct Observer {
    waits: Waits,
    followers: Followers,
    clock: ClockWatch,
}

impl Observer {
    /// Leaves what only the driver knows at its default: readiness, the disk and the listeners. O(local replicas).
    pub fn observe(&mut self, node: &Node, context: Context) -> Observation {
        let shared = &node.shared;
        let before = core::mem::take(&mut self.waits);
        let mut pass =
            Pass { shared, now_ns: context.now_ns, before, after: &mut self.waits, findings: Vec::new() };
        // A node without a vote is no member of the catalog's Raft group.
        let follows_catalog = shared.options.external_catalog || shared.catalog.is_voter(node.id());
        for replica in
            node.plane.groups.iter().filter(|replica| replica.group() != CATALOG || follows_catalog)
        {
            pass.replica(replica);
            pass.import(replica);
        }
        for (group, _) in shared.catalog.topology().placed_on(node.id(), node.config().incarnation) {
            pass.report_if(node.plane.groups.get(group.id).is_none(), group.id, node.id(), Fault::Rebuilding);
        }
        if node.options().location.is_edge() {
            // What an edge node has yet to deliver is no fault of the others.
            pass.findings.retain(|finding| finding.node == node.id().0);
        }
        let readers = node.feed_readers();
        let mut reports = super::missing::reports(&readers);
        reports.extend(pass.after.imports.stopped(context.now_ns));
        reports.extend(self.clock.observe(node, context));
        reports.extend(super::doubts::observe(node, context));
        reports.extend(super::damage::observe(node));
        let mut tools = self.followers.observe(&readers, &shared.catalog, context.now_ns);
        tools.extend(
            pass.after.imports.has_suspended_expiry(context.now_ns).then_some(ToolFault::ExpirySuspended),
        );
        tools.retain(|_| shared.catalog.supports(Feature::ToolObservations));
        let is_data_node = |peer: &NodeId| !shared.catalog.topology().is_gateway(*peer);
        let unreachable =
            shared.peers.others().filter(is_data_node).filter(|peer| !shared.peers.is_alive(*peer));
        let relayed = node.members().relayed_peers().into_iter().filter(|(peer, _)| is_data_node(peer));
        let running =
            shared.peers.others().filter(|peer| shared.peers.is_reachable(*peer)).chain([node.id()]);
        Observation {
            slow: running.filter_map(|id| Some((id.0, shared.peers.slowness(id)?))).collect(),
            is_restoring: node.is_restoring(),
            unreachable: unreachable.map(|peer| peer.0).collect(),
            relayed: relayed.map(|(peer, via)| (peer.0, via.0)).collect(),
            tools,
            reports,
            findings: pass.findings,
            stopped: super::stopped_entries(node),
            indexes: super::builds::unbuilt(shared.peers.builds.local()),
            ..Observation::default()
        }
    }
}

struct Pass<'a> {
    shared: &'a Shared,
    now_ns: u64,
    before: Waits,
    after: &'a mut Waits,
    findings: Vec<Finding>,
}

impl Pass<'_> {
    fn is_up(&self, node: NodeId) -> bool {
        node == self.shared.options.config.id || self.shared.peers.is_alive(node)
    }

    fn is_isolated(&self) -> bool {
        let nodes = self.shared.peers.roster().nodes().iter().map(|member| member.node_id());
        let nodes = nodes.filter(|node| self.shared.catalog.topology().counts_for_majority(*node));
        2 * nodes.clone().filter(|node| self.is_up(*node)).count() <= nodes.count()
    }

    fn is_overdue(&self, since_ns: u64) -> bool {
        self.now_ns.saturating_sub(since_ns) / MS
            >= LIMIT_TIMEOUTS * self.shared.options.config.election_timeout_ms
    }

    fn report_if(&mut self, holds: bool, group: GroupId, node: NodeId, fault: Fault) {
        if holds {
            self.findings.push(Finding { group: group.0, node: node.0, fault });
        }
    }

    fn replica(&mut self, replica: &Replica) {
        let group = replica.group();
        let own = self.shared.options.config.id;
        let view = replica.core.view();
        let peers = replica.core.adapter.peers();
        let is_gossip = replica.core.adapter.own_state().is_some();
        let is_external = group == CATALOG && replica.core.raft().is_none();
        let has_leader = match replica.core.raft() {
            Some(_) if replica.core.leads() => self.reaches_majority(&peers),
            // The others have probably replaced a leader that has lost its lease and most of its peers.
            None if replica.core.leads() && view.paused && self.is_isolated() => false,
            _ => view.leader.is_some_and(|leader| self.is_up(leader)) && !(is_external && view.paused),
        };
        self.report_if(!has_leader && !is_gossip, group, own, Fault::NoLeader);
        if is_external {
            return;
        }
        let is_rebuilding = is_rebuilding_role(view.role) || replica.storage.snapshots.is_installing();
        self.report_if(is_rebuilding, group, own, Fault::Rebuilding);
        let is_lagging = self.is_lagging((group, own), view.applied, view.commit) || !view.serves_stale;
        self.report_if(is_lagging && !is_gossip, group, own, Fault::Lagging);
        if !replica.core.leads() || !has_leader {
            return;
        }
        for peer in &peers {
            // Each gossip replica sees only its own writes confirmed, and cannot tell which side of a cut link is at fault.
            let is_lagging = self.is_lagging((group, peer.node), peer.matched, view.commit)
                && (!is_gossip || self.is_up(peer.node));
            self.report_if(is_lagging && peer.voter, group, peer.node, Fault::Lagging);
            self.report_if(!peer.voter && !is_gossip, group, peer.node, Fault::Rebuilding);
        }
        // A chain commits nothing while any serving member is out of reach, whether or not a write is waiting.
        let is_broken = view.role == "head" && peers.iter().any(|peer| peer.voter && !self.is_up(peer.node));
        if view.paused || view.last > view.commit || is_broken {
            let unchanged = self.before.commits.get(&group).filter(|(commit, _)| *commit == view.commit);
            let since_ns = unchanged.map_or(self.now_ns, |(_, since_ns)| *since_ns);
            self.after.commits.insert(group, (view.commit, since_ns));
            self.report_if(self.is_overdue(since_ns), group, own, Fault::Stuck);
        }
        self.report_if(
            group != CATALOG && replica.evictions.is_out_of_memory(self.shared),
            group,
            own,
            Fault::MemoryFull,
        );
    }

    /// Only a leader looks, since the state also stands still at a follower that is cut off. Gossip has no leader.
    fn import(&mut self, replica: &Replica) {
        let group = replica.group();
        let before = &self.before.imports;
        if !replica.core.leads() && replica.core.adapter.own_state().is_none() {
            return;
        }
        match replica.core.peek_string(STATE_KEY) {
            Some(state) => self.after.imports.record(before, group, &state, self.now_ns),
            None if replica.core.is_lent() || replica.core.awaits_store() => {
                self.after.imports.keep(before, group)
            }
            None => {}
        }
    }

    fn reaches_majority(&self, peers: &[PeerProgress]) -> bool {
        let voters = || peers.iter().filter(|peer| peer.voter);
        2 * (1 + voters().filter(|peer| self.is_up(peer.node)).count()) > 1 + voters().count()
    }

    /// A replica that fell behind while its node was down lags from the moment it returns.
    fn is_lagging(&mut self, key: (GroupId, NodeId), reached: u64, committed: u64) -> bool {
        if reached >= committed {
            return false;
        }
        let fresh = Goal { index: committed, set_ns: self.now_ns, is_lagging: false };
        let mut goal =
            self.before.goals.get(&key).copied().filter(|goal| reached < goal.index).unwrap_or(fresh);
        goal.is_lagging |=
            !self.is_up(key.1) || self.is_overdue(goal.set_ns) || committed - reached > LAG_ENTRIES_MAX;
        if goal.is_lagging && self.now_ns.saturating_sub(goal.set_ns) >= CAUGHT_UP_NS {
            goal = Goal { is_lagging: true, ..fresh };
        }
        self.after.goals.insert(key, goal);
        goal.is_lagging
    }
}
