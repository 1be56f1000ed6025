//! `CLIENT ID`: the node's id, followed by twelve decimal digits that count its connections.
//!
//! Ids are therefore unique in the cluster, and tell which node has the connection. They are exact in a double up to node 9,006.

use keypact_protocol::NodeId;

const PER_NODE: u64 = 1_000_000_000_000;
/// Larger node ids would not fit in a RESP integer, and wrap around.
const NODES: u64 = i64::MAX as u64 / PER_NODE;

/// The id of a node's `serial`th connection.
pub(super) fn client_number(node: NodeId, serial: u64) -> u64 {
    node.0 % NODES * PER_NODE + serial % PER_NODE
}

/// Whether this node gives out that client id.
pub(crate) fn is_client_of(node: NodeId, number: u64) -> bool {
    number / PER_NODE == node.0 % NODES
}
