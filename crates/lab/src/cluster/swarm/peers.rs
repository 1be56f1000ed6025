//! Tells the followers' checks when a node last took another for dead. A backup does not wait for the gossip writes of such a node.
//! It also records when each node was out of the catalog's reach.

use keypact_node::internal::CatalogCheck;
use keypact_protocol::NodeId;
use keypact_simulator::{Observer, Violation};

use super::stage::Shared;
use crate::clients::WholeNode;
use crate::cluster::ClusterProcess;
use crate::node::disk::NodeDisk;

pub(crate) struct PeerWatch(pub(super) Shared);

impl Observer<ClusterProcess> for PeerWatch {
    fn stepped(
        &mut self,
        now_ns: u64,
        node: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        let stage = &mut *self.0.borrow_mut();
        if !(1..=stage.nodes).all(|peer| process.node().members().is_alive(NodeId(peer))) {
            stage.last_unreachable_ns = now_ns;
        }
        let until_ns = stage.without_catalog_until_ns.entry(node).or_default();
        *until_ns =
            if CatalogCheck(process.node()).may_fall_back() { u64::MAX } else { now_ns.min(*until_ns) };
        Ok(())
    }
}
