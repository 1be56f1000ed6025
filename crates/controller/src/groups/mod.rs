//! The interface of the per-group controllers that assign roles in chain, leader-follower and gossip groups.

pub(crate) mod failover;
pub(crate) mod gossip;

use std::panic::{RefUnwindSafe, UnwindSafe};

use bytes::Bytes;
use keypact_catalog::{Catalog, GroupDescriptor};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_shared::api::config::NodeConfig;
use keypact_shared::peers::Peers;

/// Runs at the catalog's leader. Each new leader rebuilds it from the state that was saved last.
pub(crate) trait GroupController: Send + Sync + UnwindSafe + RefUnwindSafe {
    /// Takes a report of the current generation of a replica.
    fn report(&mut self, from: NodeId, report: Bytes, cx: &mut GroupContext<'_>);

    /// Checks timeouts and follows the descriptor: joining replicas are added, then leaving ones are removed.
    fn tick(&mut self, cx: &mut GroupContext<'_>);

    /// No lease of an earlier leader of the catalog lasts beyond `until_ns`. Called before each tick, once that is known.
    fn bound_inherited_leases(&mut self, _until_ns: u64, _cx: &mut GroupContext<'_>) {}

    /// The leader or chain head. Published in the descriptor with each saved state.
    fn leader(&self) -> Option<NodeId>;

    /// Whether every joining replica has caught up and every leaving one is out.
    fn is_settled(&self, descriptor: &GroupDescriptor) -> bool;

    /// Whether every leaving replica is out of the group, whatever the joining ones do.
    fn has_removed_leaving(&self, _descriptor: &GroupDescriptor) -> bool {
        false
    }

    /// Whether writes may still be acknowledged under an earlier `ACKS`.
    fn is_changing_acks(&self, _descriptor: &GroupDescriptor) -> bool {
        false
    }

    /// Begins a manual change of leader.
    fn failover(
        &mut self,
        _to: Option<NodeId>,
        _force: bool,
        cx: &mut GroupContext<'_>,
    ) -> Result<(), String> {
        Err(format!("{} keyspaces have no manual failover", cx.descriptor.policy.replication.name()))
    }

    /// The new leader once the change begun by [`GroupController::failover`] has ended.
    fn failover_result(&mut self) -> Option<Result<NodeId, String>> {
        None
    }

    /// Takes one step towards a chain that passes through the regions of these members, in their order.
    fn reorder(&mut self, _order: &[NodeId], _cx: &mut GroupContext<'_>) {}

    /// One map for each loss of acknowledged writes.
    fn losses(&self) -> Vec<Value> {
        Vec::new()
    }
}

/// What one call of a controller produced.
#[derive(Debug, Default)]
pub(crate) struct GroupEffects {
    pub(crate) saved: Option<Bytes>,
    pub(crate) orders: Vec<(NodeId, Bytes)>,
    pub(crate) log: Vec<String>,
}

/// A controller's view of the cluster during one call.
pub(crate) struct GroupContext<'a> {
    pub(crate) descriptor: &'a GroupDescriptor,
    pub(crate) config: &'a NodeConfig,
    pub(crate) now_ns: u64,
    /// The longest lease that may be granted now.
    pub(crate) grant_limit_ns: u64,
    pub(crate) peers: &'a Peers,
    pub(crate) catalog: &'a Catalog,
    pub(crate) effects: GroupEffects,
}

impl GroupContext<'_> {
    /// Whether the node is this one, or its pings arrive here.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        node == self.config.id || self.peers.is_alive(node)
    }

    /// Replaces the controller's durable state.
    pub(crate) fn save(&mut self, state: Bytes) {
        self.effects.saved = Some(state);
    }

    /// Sends an order to a replica once everything saved so far has committed, and only while this node's catalog lease holds. It may be lost.
    pub(crate) fn order(&mut self, to: NodeId, order: Bytes) {
        self.effects.orders.push((to, order));
    }

    /// Writes a line to the node's log.
    pub(crate) fn log(&mut self, line: String) {
        self.effects.log.push(line);
    }
}
