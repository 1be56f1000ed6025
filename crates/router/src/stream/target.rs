//! Chooses the node that a command is forwarded to.

use keypact_catalog::{GroupDescriptor, ReadPolicy, Replication};
use keypact_protocol::{GroupId, NodeId};
use keypact_search::is_part;
use keypact_shared::env::Shared;
use keypact_support::plant::NodeBug;

use super::Stream;
use crate::connection::queue::{Queue, Recipient, Request};
use crate::router::Scope;
use crate::stream::leaders::Target;

/// Whether a chain's tail would only send this request back, because it is building an index.
#[inline]
pub(super) fn would_refuse_query(tail: NodeId, group: GroupId, request: &Request, shared: &Shared) -> bool {
    is_part(&request.command)
        && shared.peers.builds.is_unbuilt(group, tail)
        && !NodeBug::QueryStaysAtFollower.is_planted()
}

impl Stream {
    /// The replica that is on a sibling or nearer than the leader, for a read that any replica may answer.
    #[inline]
    pub(super) fn nearest_copy(
        &self,
        group: &GroupDescriptor,
        request: &Request,
        queue: &Queue,
        scope: &Scope<'_, '_>,
    ) -> Option<NodeId> {
        let header = &request.header;
        let shared = &*scope.env.shared;
        let leaders = &scope.common.leaders;
        let is_stale = queue.allows_stale_reads(group.policy.reads);
        if !(is_stale || group.policy.reads == ReadPolicy::Any)
            || header.is_write
            || header.needs_leader
            || matches!(header.recipient, Recipient::Module(_))
            || group.policy.replication == Replication::Gossip
        {
            return None;
        }
        let nearest = leaders
            .nearest(group.replicas.iter().chain(group.readers.iter().filter(|_| is_stale)), shared)?;
        let distance = leaders.distance(nearest);
        // Like a local replica, a sibling answers by itself even if it leads, and so needs no other host.
        if !distance.is_remote {
            return Some(nearest);
        }
        // If the local replica is too stale, others of its kind probably are.
        if group.copies().any(|copy| copy.node == scope.env.id()) {
            return None;
        }
        let leader = leaders.leader(group.id, scope.groups, shared);
        leader.is_none_or(|(leader, _)| distance < leaders.distance(leader)).then_some(nearest)
    }

    /// `nearest`, or else a chain's `tail`, or else the leader. A read behind commands at the leader follows them there.
    #[inline]
    pub(super) fn target(
        &self,
        nearest: Option<NodeId>,
        tail: Option<NodeId>,
        scope: &Scope<'_, '_>,
    ) -> Option<Target> {
        let group = self.group;
        let shared = &*scope.env.shared;
        let (leader, term) =
            scope.common.leaders.leader(group, scope.groups, shared).or(nearest.zip(Some(0)))?;
        let is_at_leader =
            !self.sent.is_empty() && self.route.is_some_and(|route| route.target.node == leader);
        Target::of(
            nearest.or(tail).filter(|_| !is_at_leader).unwrap_or(leader),
            term,
            group,
            scope.groups,
            shared,
        )
    }
}
