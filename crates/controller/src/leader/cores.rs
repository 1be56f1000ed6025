//! Removes the surplus cores of a service once they are drained, so that lowering `cores` needs no further command.

use keypact_catalog::{CATALOG, CatalogCommand};
use keypact_protocol::NodeId;
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;

use super::calls::{Call, Calls};
use super::nodes::Nodes;

#[derive(Debug, Default)]
pub(super) struct SurplusCores {
    calls: Vec<Call>,
}

impl SurplusCores {
    pub(super) fn tick(&mut self, cx: &mut Services<'_>, nodes: &Nodes, calls: &mut Calls) {
        if calls.any_running(&mut self.calls) {
            return;
        }
        let mut surplus = cx
            .catalog()
            .nodes()
            .iter()
            .filter(|it| cx.catalog().locations().is_surplus_core(it.node_id(), cx.catalog().roster()));
        let Some(member) = surplus.find(|member| is_idle(cx, nodes, member.node_id())) else { return };
        let command = CatalogCommand::Dismiss { node: member.id, incarnation: member.incarnation };
        cx.log(LogLevel::Info, "membership", None, format!("removing node {}, a drained core", member.id));
        self.calls.push(calls.propose(cx, &command.encode()));
    }
}

/// Whether the node has no replica and no vote, and knows that if it runs: a removed node no longer follows the catalog.
fn is_idle(cx: &Services<'_>, nodes: &Nodes, node: NodeId) -> bool {
    let catalog = cx.catalog();
    catalog.groups().all(|group| group.copies().all(|copy| copy.node != node))
        && !catalog.is_voter(node)
        && cx.raft(CATALOG).is_none_or(|raft| raft.membership().member(node).is_none())
        && nodes.lagging(0, catalog.revision()).all(|lagging| lagging != node)
}
