//! Which node Sentinel clients are sent to.

use keypact_node::internal::sorted::SortedSet;
use keypact_protocol::NodeId;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Choice {
    Node(NodeId),
    /// The primary is gone and a leader is about to be elected. Clients wait for the answer.
    Undecided,
    /// This node cannot serve, so clients should ask another.
    Nobody,
}

pub(super) struct Situation<'a> {
    /// The members that are alive, accept clients and are near enough to be named.
    pub(super) usable: &'a SortedSet<NodeId>,
    /// When a member's process started, if it has announced that.
    pub(super) started_ms: &'a dyn Fn(NodeId) -> Option<u64>,
    /// The leader of `default`, if it accepts clients. It may be in another region.
    pub(super) leader: Option<NodeId>,
    /// The replicas of `default`, if it has no leader by design.
    pub(super) gossip_holders: Option<Vec<NodeId>>,
    /// An edge site or a gateway keeps its clients whether or not it reaches a leader.
    pub(super) is_edge: bool,
    pub(super) previous: Option<NodeId>,
    /// Whether the leader has been missing for no longer than an election takes.
    pub(super) expects_leader: bool,
    /// Whether this node is ready. Costs O(local replicas).
    pub(super) can_serve: &'a dyn Fn() -> bool,
}

/// Outside an election the result does not depend on earlier ones, so nodes that see the same cluster agree.
pub(super) fn choose(situation: &Situation<'_>) -> Choice {
    let is_usable = |node: &NodeId| situation.usable.contains(node);
    // By age, so that a node that restarts does not take the clients back.
    let oldest = |is_eligible: &dyn Fn(&NodeId) -> bool| {
        let eligible = situation.usable.iter().copied().filter(is_eligible);
        eligible.min_by_key(|node| ((situation.started_ms)(*node).unwrap_or(u64::MAX), *node))
    };
    let preferred = match &situation.gossip_holders {
        Some(holders) => oldest(&|node| holders.contains(node)),
        None => situation.leader.filter(is_usable),
    };
    let any_usable = || oldest(&|_| true).map_or(Choice::Nobody, Choice::Node);
    match preferred {
        Some(node) => Choice::Node(node),
        None if situation.is_edge || situation.leader.is_some() => any_usable(),
        None if situation.expects_leader => {
            situation.previous.filter(is_usable).map_or(Choice::Undecided, Choice::Node)
        }
        None if (situation.can_serve)() => any_usable(),
        None => Choice::Nobody,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_is_named_and_an_election_changes_the_answer_once() {
        let node = |id| Choice::Node(NodeId(id));
        // Leader, gossip holders, previous primary, whether a leader is expected, whether this node is ready.
        let cases = [
            (Some(3), None, 2, false, true, node(3)),
            // The leader is in another region.
            (Some(9), None, 2, false, true, node(4)),
            (None, None, 3, true, false, node(3)),
            (None, None, 1, true, true, Choice::Undecided),
            (None, None, 3, false, true, node(4)),
            (None, None, 3, false, false, Choice::Nobody),
            (Some(2), Some([2, 1, 3]), 1, true, true, node(3)),
        ];
        for (leader, holders, previous, expects_leader, is_ready, expected) in cases {
            let situation = Situation {
                usable: &[2, 3, 4].map(NodeId).into(),
                started_ms: &|node| Some(10 - node.0),
                leader: leader.map(NodeId),
                gossip_holders: holders.map(|holders| holders.map(NodeId).into()),
                previous: Some(NodeId(previous)),
                expects_leader,
                is_edge: false,
                can_serve: &|| is_ready,
            };
            assert_eq!(choose(&situation), expected, "{leader:?} {holders:?} {previous} {expects_leader}");
        }
    }
}
