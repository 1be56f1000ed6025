//! Tells the followers' checks when a node last took another for dead. A backup does not wait for the gossip writes of such a node.
//! It also records when each node was out of the catalog's reach, and the nodes' other [conditions](super::conditions).

use keypact_node::internal::CatalogCheck;
use keypact_protocol::NodeId;
use keypact_simulator::{Observer, Violation};

use super::stage::Shared;
use crate::clients::WholeNode;
use crate::cluster::ClusterProcess;
use crate::node::disk::NodeDisk;

pub(crate) struct PeerWatch(pub(super) Shared);

impl Observer<ClusterProcess> for PeerWatch {
    fn started(
        &mut self,
        now_ns: u64,
        _: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        let conditions = &mut self.0.borrow_mut().conditions;
        conditions.changed_ns = now_ns;
        conditions.observe(process.node(), now_ns);
        Ok(())
    }

    fn lost(&mut self, now_ns: u64, from: NodeId, to: NodeId) {
        self.0.borrow_mut().conditions.cut_off_ns.extend([(from, now_ns), (to, now_ns)]);
    }

    fn stepped(
        &mut self,
        now_ns: u64,
        node: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        let stage = &mut *self.0.borrow_mut();
        stage.conditions.observe(process.node(), now_ns);
        stage.conditions.observe_quarantines(node, process.logged("quarantine"), now_ns);
        if !(1..=stage.nodes).all(|peer| process.node().members().is_alive(NodeId(peer))) {
            stage.last_unreachable_ns = now_ns;
        }
        // A batch may have run commands before it renewed the lease.
        let after = CatalogCheck(process.node()).fallback_from_ns();
        let before = stage.fallback_from_ns.insert(node, after).flatten();
        if before.into_iter().chain(after).any(|from_ns| from_ns <= process.context.now_ns) {
            stage.without_catalog_until_ns.insert(node, now_ns);
        }
        Ok(())
    }
}
