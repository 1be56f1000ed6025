//! This node's view of the cluster's health. The node observes itself, sends the observation to its peers, and keeps theirs.

mod culprits;
mod history;
pub(crate) mod space;

use std::cell::{Cell, OnceCell, RefCell};

use keypact_node::Node;
use keypact_node::internal::Feature;
use keypact_node::internal::health::Layout;
use keypact_node::internal::health::{
    CertificateEnds, Health, Kind, LimitUse, Nobody, NodeState, Observation, Observer, ServiceMemory,
    Settling, Snapshot, Unrestricted, Viewer, awaited_build, overcommit,
};
use keypact_node::internal::sorted::SortedMap;
use keypact_protocol::{Context, NodeId};

use self::culprits::Culprits;
use self::history::History;
use crate::disk::Level;
use crate::host::Host;
use crate::host::messages::MessageKind;

/// An unchanged observation is sent again after this long, since frames can be lost.
const REFRESH_NS: u64 = 5_000_000_000;
/// A peer's observation is ignored after this long.
const EXPIRY_NS: u64 = 3 * REFRESH_NS;

/// What the server knows about its own state, and the node does not.
pub(crate) struct Vitals {
    pub(crate) is_stopping: bool,
    pub(crate) disk: Level,
    /// One of the files that are being replaced.
    pub(crate) damaged: Option<String>,
    /// When they were taken.
    pub(crate) context: Context,
    /// Whether other machines can log in as some user without a password.
    pub(crate) is_open: bool,
    pub(crate) memory: ServiceMemory,
    pub(crate) memory_use: LimitUse,
    pub(crate) certificates: CertificateEnds,
}

#[derive(Default)]
pub(crate) struct HealthMonitor {
    observer: RefCell<Observer>,
    settling: RefCell<Settling>,
    /// Whether this process has been ready with all of its replicas current.
    has_caught_up: Cell<bool>,
    /// When only its indexes could first keep it from that.
    awaits_builds_since_ns: OnceCell<u64>,
    /// The last observation sent, and when.
    sent: Option<(u64, Observation)>,
    history: History,
    pub(crate) culprits: Culprits,
    /// The inputs of the assessment that `history` has last seen: the catalog's revision, and this node's outline.
    assessed: Option<(u64, Observation)>,
    /// Each peer's latest observation, and when it arrived.
    peers: SortedMap<u64, (u64, Observation)>,
}

impl HealthMonitor {
    pub(super) fn receive(&mut self, from: NodeId, observation: Observation, now_ns: u64) {
        if self.peers.get(&from.0).is_none_or(|(_, known)| known.outline() != observation.outline()) {
            self.assessed = None;
        }
        self.peers.insert(from.0, (now_ns, observation));
    }

    /// Whether clients should be sent here.
    ///
    /// After a start, the node is not ready until its replicas have caught up and built their indexes, so a rollout waits before it stops the
    /// next node. Later rebuilds do not count, because they can affect all nodes at once. Nor does an unavailable partition, where waiting
    /// would not help.
    pub(super) fn readiness(&self, node: &Node, vitals: &Vitals) -> Result<(), String> {
        if vitals.is_stopping {
            return Err("the node is stopping".to_owned());
        }
        node.readiness(vitals.context)?;
        // A node with a full disk cannot catch up, but it forwards commands.
        if self.has_caught_up.get() || vitals.disk == Level::Full {
            return Ok(());
        }
        if let Some(reason) = self.backlog_after_start(node, vitals) {
            return Err(format!("the node is catching up: {reason}"));
        }
        self.has_caught_up.set(true);
        Ok(())
    }

    /// Describes a local replica that is behind, or else an index that is still being built.
    fn backlog_after_start(&self, node: &Node, vitals: &Vitals) -> Option<String> {
        // The peers' observations may date from before the start.
        let own = self.observer.borrow_mut().observe(node, vitals.context);
        let health = snapshot(node, own, &SortedMap::new(), &Nobody).assess();
        for condition in health.conditions {
            let is_behind = matches!(condition.kind, Kind::ReplicaRebuilding | Kind::ReplicaLagging);
            if is_behind && condition.node == Some(node.id().0) {
                return Some(condition.parts.brief());
            }
        }
        let now_ns = vitals.context.now_ns;
        let since_ns = *self.awaits_builds_since_ns.get_or_init(|| now_ns);
        awaited_build(node, now_ns.saturating_sub(since_ns))
    }

    /// Observes this node. O(local replicas).
    fn observe(&self, node: &Node, vitals: &Vitals) -> Observation {
        let mut observed = self.observer.borrow_mut().observe(node, vitals.context);
        self.settling.borrow_mut().annotate(&mut observed, node, vitals.context.now_ns);
        observed.reports.extend(overcommit(node, vitals.memory));
        observed.reports.extend(self.culprits.reports(node, vitals));
        observed.reports.extend(vitals.certificates.reports(vitals.context.wall_ms));
        Observation {
            not_ready: self.readiness(node, vitals).err(),
            is_stopping: vitals.is_stopping,
            is_disk_low: vitals.disk >= Level::Low,
            is_disk_full: vitals.disk == Level::Full,
            is_open: vitals.is_open,
            damaged: vitals.damaged.iter().cloned().collect(),
            starts: self.history.starts(),
            ..observed
        }
    }

    /// The part of this node's observation that the viewer may see.
    pub(super) fn observation_for(&self, node: &Node, vitals: &Vitals, viewer: &dyn Viewer) -> Observation {
        let mut observation = self.observe(node, vitals);
        observation.filter(viewer);
        observation
    }

    /// Assesses the cluster's health from this node's observation and those of its peers. O(replicas in the cluster).
    pub(super) fn assess(&self, node: &Node, vitals: &Vitals, viewer: &dyn Viewer) -> Health {
        snapshot(node, self.observe(node, vitals), &self.peers, viewer).assess()
    }

    /// Why the other nodes cannot do without this one and its siblings now.
    pub(super) fn obstacle_to_stopping(&self, node: &Node, vitals: &Vitals) -> Option<String> {
        let snapshot = snapshot(node, self.observe(node, vitals), &self.peers, &Nobody);
        let obstacles = snapshot.obstacles_to_stopping(&[node.id().0]);
        let has_others = node.roster().nodes().len() > 1 + node.members().siblings().count();
        if !has_others {
            return None;
        }
        obstacles.into_iter().next().map(|obstacle| obstacle.message)
    }

    /// Runs once a second. A healthy node sends a few bytes to each peer every [`REFRESH_NS`].
    pub(super) fn share_observation(&mut self, host: &mut Host, vitals: &Vitals) {
        let own = Observation { starts: Vec::new(), ..self.observe(&host.node, vitals) };
        self.culprits.tick(host, vitals);
        let now_ns = host.platform.now_ns();
        let known_peers = self.peers.len();
        self.peers.retain(|id, (at_ns, _)| now_ns < *at_ns + EXPIRY_NS && !own.unreachable.contains(id));
        if self.peers.len() < known_peers {
            self.assessed = None;
        }
        self.record_history(&host.node, &own, vitals.context);
        let own = Observation { slow: Vec::new(), ..own };
        let is_known =
            self.sent.as_ref().is_some_and(|(at_ns, sent)| now_ns < at_ns + REFRESH_NS && *sent == own);
        if !is_known && host.node.supports(Feature::HealthReports) {
            broadcast(host, &own);
            self.sent = Some((now_ns, own));
        }
    }

    /// An assessment costs O(replicas in the cluster), so it is repeated only if conditions may have begun or ended.
    fn record_history(&mut self, node: &Node, own: &Observation, context: Context) {
        let inputs = (node.catalog().revision(), own.outline());
        if self.assessed.as_ref() != Some(&inputs) {
            self.history.update(&snapshot(node, own.clone(), &self.peers, &Unrestricted).assess(), context);
            self.assessed = Some(inputs);
        }
        self.history.log_lasting(context);
    }
}

fn snapshot(
    node: &Node,
    own: Observation,
    peers: &SortedMap<u64, (u64, Observation)>,
    viewer: &dyn Viewer,
) -> Snapshot {
    let layout = Layout::of(node);
    let reachable = layout.nodes.iter().filter(|id| !own.unreachable.contains(id));
    let state =
        |id: &u64| peers.get(id).map_or(NodeState::Unobserved, |(_, seen)| NodeState::Observed(seen.clone()));
    let mut nodes: SortedMap<u64, NodeState> = reachable.map(|id| (*id, state(id))).collect();
    nodes.insert(node.id().0, NodeState::Observed(own));
    Snapshot::new(layout, nodes, viewer)
}

fn broadcast(host: &mut Host, observation: &Observation) {
    let positional = observation.positional();
    if positional != *observation && host.node.supports(Feature::Repairs) {
        let named = serde_json::to_string(observation).expect("it has no map");
        host.broadcast(MessageKind::NamedObservation, &named);
    } else {
        host.broadcast(MessageKind::Observation, &positional);
    }
}
