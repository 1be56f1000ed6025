//! This node's view of the cluster's health: it observes itself, tells its peers, and keeps what they tell it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use keypact_node::internal::health::{Health, Kind, NodeState, Observation, Observer, Snapshot};
use keypact_protocol::NodeId;

use super::console;
use crate::disk::space::Level;
use crate::platform::clock;
use crate::runtime::Core;

/// An unchanged observation is sent again after this long, since frames can be lost.
const REFRESH_NS: u64 = 5_000_000_000;
/// A peer's observation is ignored after this long.
const EXPIRY_NS: u64 = 3 * REFRESH_NS;

#[derive(Default)]
pub(crate) struct HealthMonitor {
    observer: RefCell<Observer>,
    /// Whether this process has been ready with all of its replicas current.
    has_caught_up: Cell<bool>,
    /// The last observation sent, and when.
    sent: Option<(u64, Observation)>,
    /// Each peer's latest observation, and when it arrived.
    peers: BTreeMap<u64, (u64, Observation)>,
}

impl HealthMonitor {
    pub(super) fn receive(&mut self, from: NodeId, observation: Observation) {
        self.peers.insert(from.0, (clock::now_ns(), observation));
    }
}

impl Core {
    /// Whether clients should be sent here.
    ///
    /// After a start, the node is not ready until its replicas have caught up, so a rollout waits before it stops the next node. Later
    /// rebuilds do not count, because they can affect all nodes at once. Nor does an unavailable partition, where waiting would not help.
    pub(super) fn readiness(&self) -> Result<(), String> {
        if self.is_stopping {
            return Err("the node is stopping".to_owned());
        }
        self.node.readiness(clock::context())?;
        // A node with a full disk cannot catch up, but it forwards commands.
        if self.health.has_caught_up.get() || self.space.level == Level::Full {
            return Ok(());
        }
        // The peers' observations may date from before the start.
        let own = self.health.observer.borrow_mut().observe(&self.node, clock::context());
        let behind = self.assess(own, &BTreeMap::new()).conditions.into_iter().find(|condition| {
            matches!(condition.kind, Kind::ReplicaRebuilding | Kind::ReplicaLagging)
                && condition.node == Some(self.node.id().0)
        });
        self.health.has_caught_up.set(behind.is_none());
        behind.map_or(Ok(()), |condition| Err(format!("the node is catching up: {}", condition.message)))
    }

    /// O(local replicas).
    pub(super) fn observe(&self) -> Observation {
        let observed = self.health.observer.borrow_mut().observe(&self.node, clock::context());
        Observation {
            not_ready: self.readiness().err(),
            is_stopping: self.is_stopping,
            is_disk_low: self.space.level >= Level::Low,
            is_disk_full: self.space.level == Level::Full,
            is_open: self.access.exposure.is_open(),
            ..observed
        }
    }

    /// O(replicas in the cluster).
    pub(super) fn health(&self) -> Health {
        self.assess(self.observe(), &self.health.peers)
    }

    /// Why the other nodes cannot do without this one now.
    pub(super) fn obstacle_to_stopping(&self) -> Option<String> {
        let obstacles =
            self.snapshot(self.observe(), &self.health.peers).obstacles_to_stopping(self.node.id().0);
        obstacles
            .into_iter()
            .next()
            .filter(|_| self.node.roster().nodes().len() > 1)
            .map(|obstacle| obstacle.message)
    }

    fn assess(&self, own: Observation, peers: &BTreeMap<u64, (u64, Observation)>) -> Health {
        self.snapshot(own, peers).assess()
    }

    fn snapshot(&self, own: Observation, peers: &BTreeMap<u64, (u64, Observation)>) -> Snapshot {
        let layout = self.node.health_layout();
        let reachable = layout.nodes.iter().filter(|id| !own.unreachable.contains(id));
        let state = |id: &u64| {
            peers.get(id).map_or(NodeState::Unobserved, |(_, seen)| NodeState::Observed(seen.clone()))
        };
        let mut nodes: BTreeMap<u64, NodeState> = reachable.map(|id| (*id, state(id))).collect();
        nodes.insert(self.node.id().0, NodeState::Observed(own));
        Snapshot::new(layout, nodes)
    }

    /// Runs once a second. A healthy node sends a few bytes to each peer every [`REFRESH_NS`].
    pub(super) fn share_observation(&mut self) {
        let (own, now_ns) = (self.observe(), clock::now_ns());
        let monitor = &mut self.health;
        monitor.peers.retain(|id, (at_ns, _)| now_ns < *at_ns + EXPIRY_NS && !own.unreachable.contains(id));
        let is_known =
            monitor.sent.as_ref().is_some_and(|(at_ns, sent)| now_ns < at_ns + REFRESH_NS && *sent == own);
        if !is_known && self.node.shares_health() {
            console::broadcast_observation(self, &own);
            self.health.sent = Some((now_ns, own));
        }
    }
}
