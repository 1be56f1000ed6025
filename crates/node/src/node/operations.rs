//! What a server needs for `SAVE`, and what it tells a node about disks, links and gateways.

use keypact_catalog::{DEFAULT, Durability, Member};
use keypact_controller::JoinProgress;
use keypact_protocol::{Context, GroupId, NodeId};
use keypact_shared::api::io::NodeIo;
use keypact_shared::env::Env;
use keypact_shared::wire::capacity::DiskSpace;
use keypact_support::units::MS;

use super::Node;

/// A request for checkpoints of all data that the local replicas had when it began.
#[derive(Debug)]
pub struct Save {
    /// The node's count of checkpoints then.
    checkpoints: u64,
    /// The replicas that still lack one, and whether each was asked.
    groups: Vec<(GroupId, bool)>,
}

/// How far a [`Save`] has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SaveProgress {
    /// Checkpoints or snapshots are being written.
    Writing,
    /// The remaining replicas have not begun theirs.
    Waiting,
    /// All checkpoints are durable.
    Done,
    /// None can be written.
    DiskFull,
}

#[doc(hidden)]
impl Node {
    /// While the clients have too many unread replies, this node builds no large one, and asks its peers to send none.
    #[doc(hidden)]
    pub fn set_congested(&mut self, is_congested: bool) {
        self.shared.jobs.replies.set_congested(is_congested);
    }

    /// Reports what the connections hold, which requests then cannot take.
    #[doc(hidden)]
    #[inline]
    pub fn set_client_bytes(&mut self, bytes: usize) {
        self.shared.memory.client_bytes = bytes as u64;
    }

    /// Reports a measurement of the data directory's file system. It takes effect with the next batch.
    pub fn set_disk_space(&mut self, space: DiskSpace, available_bytes: u64) {
        self.shared.disks.set_own(space, available_bytes);
    }

    /// Reports the free disk space above the reserve, which the copy of a keyspace must fit in.
    pub fn set_disk_headroom(&mut self, bytes: u64) {
        self.shared.disks.headroom_bytes = Some(bytes);
    }

    /// Reports for how long the peer's bulk connection has been silent while its control connection was not. Only the driver can tell
    /// that from a large frame that is still arriving.
    pub fn set_bulk_silence(&mut self, peer: NodeId, silence_ms: u64) {
        self.shared.peers.overlay_mut().record_bulk_silence(peer, silence_ms.saturating_mul(MS));
    }

    /// [`Node::join`] for a gateway. It may be offered the id of a gateway that was removed.
    pub fn join_gateway(
        &mut self,
        member: &Member,
        ticket: u128,
        context: Context,
        io: &mut dyn NodeIo,
    ) -> JoinProgress {
        self.with_controller(context, io, |controller, cx| controller.join(cx, member, ticket, true))
    }
}

impl Save {
    /// Nothing is written until [`Save::advance`]. Keyspaces with `DURABILITY none` are left out. O(local replicas).
    #[must_use]
    pub fn begin(node: &Node) -> Save {
        let is_durable = |group: &GroupId| {
            node.catalog()
                .group(*group)
                .map_or(*group == DEFAULT, |it| it.policy.durability != Durability::None)
        };
        let groups = node.plane.groups.iter().map(|replica| replica.group()).filter(is_durable);
        Save {
            checkpoints: node.shared.counters.checkpoints,
            groups: groups.map(|group| (group, false)).collect(),
        }
    }

    /// Call it at most once a batch, before [`Node::end_batch`]. O(remaining replicas).
    pub fn advance(&mut self, node: &mut Node, context: Context, io: &mut dyn NodeIo) -> SaveProgress {
        if node.shared.disks.is_own_exhausted() {
            return SaveProgress::DiskFull;
        }
        let groups = &mut node.plane.groups;
        let env = &mut Env { shared: &mut node.shared, io, context };
        let mut is_writing = false;
        self.groups.retain_mut(|(group, was_asked)| {
            let unsaved = groups.get(*group).filter(|replica| {
                !replica.storage.is_saved_since(self.checkpoints, *was_asked, &replica.core)
            });
            let Some(replica) = unsaved else { return false };
            if replica.storage.is_replacing_checkpoint() {
                is_writing = true;
            } else {
                groups.activate(*group, env.shared).expect("it was just found").compact(env);
                *was_asked = true;
            }
            true
        });
        node.settle(context, io);
        match (self.groups.is_empty(), is_writing) {
            (true, _) => SaveProgress::Done,
            (false, true) => SaveProgress::Writing,
            (false, false) => SaveProgress::Waiting,
        }
    }
}
