//! Derives Raft's settings from a node's.

use keypact_catalog::Member;
use keypact_coordination::raft;
use keypact_protocol::{Incarnation, NodeId, Plant, planted};

use crate::api::config::NodeConfig;

/// How long small appends wait to be batched: `docs/decisions/0018-fewer-calls-for-many-clients.md`.
const GATHER_US: u64 = 1_000;
/// The same for a peer whose acknowledgement no commit needs.
pub(crate) const SPARE_US: u64 = 8_000;
/// Waiting entries are sent when they reach half of this.
const APPEND_BYTES: usize = 768 << 10;

/// The settings of the two groups that exist from the cluster's founding.
pub fn founding_config(node: &NodeConfig) -> raft::Config {
    let forgets_loss = planted(Plant::LostFolderFounds) && node.incarnation > Incarnation(1);
    let incarnation = |number: u64| Incarnation(if forgets_loss { 1 } else { number });
    let founders = keypact_catalog::founders(&node.members);
    let is_founder = (node.founder || forgets_loss) && founders.iter().any(|member| member.id == node.id.0);
    let member = |member: &Member| (member.node_id(), incarnation(member.incarnation));
    let members = founders.into_iter().filter(|_| is_founder).map(member).collect();
    config(node, incarnation(node.incarnation.0), members)
}

/// A replica that joins has no `members`: it learns them from the leader and cannot vote before that.
pub fn config(
    node: &NodeConfig,
    incarnation: Incarnation,
    members: Vec<(NodeId, Incarnation)>,
) -> raft::Config {
    let mut config = raft::Config::new(node.id, members);
    config.incarnation = incarnation;
    config.heartbeat_ms = node.heartbeat_ms;
    config.election_timeout_ms = node.election_timeout_ms;
    config.election_jitter_ms = node.election_jitter_ms;
    config.drift_bound_ppm = node.drift_bound_ppm;
    config.disk_hang_ms = node.disk_hang_ms;
    config.tail_limit_bytes = node.tail_limit_bytes;
    config.checkpoint_after_bytes = node.checkpoint_after_bytes;
    config.max_append_bytes = APPEND_BYTES;
    config.gather_us = GATHER_US;
    config.spare_us = SPARE_US;
    config.max_command_bytes = node.entry_limit_bytes();
    config
}
