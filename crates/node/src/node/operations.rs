//! What a server needs for `SAVE`, and for the `CLIENT` subcommands that reach other nodes.

use keypact_protocol::{Context, GroupId, NodeId};

use super::Node;
use crate::catalog::{Durability, Feature};
use crate::env::Env;
use crate::{Member, NodeIo};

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
    /// Nothing is written until [`Node::continue_save`]. Keyspaces with `DURABILITY none` are left out. O(local replicas).
    #[must_use]
    pub fn begin_save(&self) -> Save {
        let is_durable = |group: &GroupId| {
            self.catalog()
                .group(*group)
                .map_or(*group == crate::DEFAULT, |it| it.policy.durability != Durability::None)
        };
        let groups = self.plane.groups.iter().map(|replica| replica.group()).filter(is_durable);
        Save {
            checkpoints: self.shared.counters.checkpoints,
            groups: groups.map(|group| (group, false)).collect(),
        }
    }

    /// Call it at most once a batch, before [`Node::end_batch`]. O(remaining replicas).
    pub fn continue_save(&mut self, save: &mut Save, context: Context, io: &mut dyn NodeIo) -> SaveProgress {
        if self.shared.disks.is_own_exhausted() {
            return SaveProgress::DiskFull;
        }
        let (groups, env) = (&mut self.plane.groups, &mut Env { shared: &mut self.shared, io, context });
        let mut is_writing = false;
        save.groups.retain_mut(|(group, was_asked)| {
            let unsaved = groups.get(*group).filter(|replica| {
                !replica.checkpoints.is_saved_since(
                    save.checkpoints,
                    *was_asked,
                    &replica.core,
                    &replica.snapshots,
                )
            });
            let Some(replica) = unsaved else { return false };
            if replica.checkpoints.is_in_progress() || replica.snapshots.is_installing() {
                is_writing = true;
            } else {
                groups.activate(*group, env.shared).expect("it was just found").compact(env);
                *was_asked = true;
            }
            true
        });
        self.settle(context, io);
        match (save.groups.is_empty(), is_writing) {
            (true, _) => SaveProgress::Done,
            (false, true) => SaveProgress::Writing,
            (false, false) => SaveProgress::Waiting,
        }
    }

    /// Whether all peers understand queries about clients, and commands with `CLIENT NO-TOUCH`.
    #[must_use]
    pub fn has_client_controls(&self) -> bool {
        self.catalog().supports(Feature::ClientControls)
    }

    /// The other members that are connected and not silent.
    pub fn live_peers(&self) -> impl Iterator<Item = NodeId> {
        let members = self.roster().nodes().iter().map(Member::node_id);
        members.filter(|node| *node != self.id() && self.shared.peers.is_alive(*node))
    }

    /// While the clients have too many unread replies, this node builds no large one, and asks its peers to send none.
    #[doc(hidden)]
    pub fn set_congested(&mut self, is_congested: bool) {
        self.shared.jobs.replies.set_congested(is_congested);
    }
}
