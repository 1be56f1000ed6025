//! Has the replicas give up their roles while this node's [breaker](keypact_shared::peers::slowness) is open, and take them back afterwards.

use keypact_catalog::{CATALOG, PlacementState, Replication};
use keypact_protocol::{GroupId, NodeId};
use keypact_replica::{CHAIN_LENGTH_MIN, Replica};
use keypact_shared::api::io::LogLevel;
use keypact_shared::env::{Env, Shared};
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedSet;

use super::DataPlane;

/// A node with this much unsent for a peer is saturating its link.
const SATURATED_BYTES: usize = 64 << 10;

impl DataPlane {
    /// Runs before each round of pings, which is `late_ns` late. O(peers · log peers) unless this node is slow.
    pub(super) fn judge_slowness(&mut self, late_ns: u64, env: &mut Env<'_>) {
        let now_ns = env.context.now_ns;
        let Shared { peers, catalog, .. } = &mut *env.shared;
        peers.measure_own_speed(late_ns, &self.groups.sync_timer.samples, now_ns);
        peers.vote_on_peers(catalog, now_ns);
        let verdict = peers.verdict_of_peers(now_ns).filter(|_| !self.is_excused(env));
        let has_changed = env.shared.peers.record_verdict(verdict, now_ns);
        let slowness = env.shared.peers.slowness(env.id());
        match slowness {
            _ if !has_changed => {}
            Some(symptom) => {
                let message = format!("this node {}, and gives up its roles", symptom.describe());
                env.log(LogLevel::Warn, "slow", None, message);
            }
            None => env.log(LogLevel::Info, "recovered", None, String::from("this node is no longer slow")),
        }
        if slowness.is_some() || !self.yielded.is_empty() {
            self.reconcile_roles(slowness.is_some(), env);
        }
    }

    /// A transfer of data delays any node, and a change of leaders would only restart it. Edges and gateways have no roles.
    fn is_excused(&self, env: &Env<'_>) -> bool {
        env.shared.options.location.is_edge()
            || env.shared.options.gateway
            || env.shared.peers.others().any(|peer| env.io.queued_bytes(peer) >= SATURATED_BYTES)
            || self.groups.iter().any(|replica| replica.storage.snapshots.is_installing())
    }

    /// O(groups).
    fn reconcile_roles(&mut self, is_slow: bool, env: &mut Env<'_>) {
        let has_role =
            |replica: &Replica| replica.core.leads() || replica.core.adapter.chain_position().is_some();
        let concerned = self
            .groups
            .iter()
            .filter(|replica| is_slow && (has_role(replica) || self.yielded.contains(&replica.group())));
        let yielding: Vec<(GroupId, bool, Vec<NodeId>)> = concerned
            .filter_map(|replica| {
                Some((replica.group(), has_role(replica), substitutes(replica, env.shared)?))
            })
            .collect();
        let yielded: SortedSet<GroupId> = yielding.iter().map(|(group, ..)| *group).collect();
        for group in core::mem::replace(&mut self.yielded, yielded) {
            if !self.yielded.contains(&group) && !NodeBug::SlowNodeStaysOut.is_planted() {
                self.with_replica(group, env, Replica::resume_role);
            }
        }
        for (group, _, substitutes) in yielding.into_iter().filter(|(_, has_role, _)| *has_role) {
            self.with_replica(group, env, |replica, env| replica.yield_role(&substitutes, env));
        }
    }
}

/// The nodes that can take the replica's role. `None` if its group would still have to wait for this node, or has no roles.
fn substitutes(replica: &Replica, shared: &Shared) -> Option<Vec<NodeId>> {
    let is_fit = |node: NodeId| shared.can_store(node) && !shared.peers.is_impaired(node);
    if replica.group() == CATALOG {
        let may_lead = |node: &NodeId| {
            !shared.catalog.locations().is_edge(*node) && !shared.catalog.topology().is_gateway(*node)
        };
        return Some(shared.peers.others().filter(may_lead).filter(|node| is_fit(*node)).collect());
    }
    let descriptor = shared.catalog.group(replica.group())?;
    let adapter = &replica.core.adapter;
    let established = || descriptor.replicas.iter().filter(|each| each.state != PlacementState::Joining);
    let is_dispensable = descriptor.policy.replication != Replication::Gossip
        && established().any(|placement| placement.node == shared.options.config.id)
        && descriptor.has_quorum_among(&is_fit)
        && (adapter.chain_position().is_none() || adapter.chain_length() > CHAIN_LENGTH_MIN);
    is_dispensable
        .then(|| established().map(|placement| placement.node).filter(|node| is_fit(*node)).collect())
}
