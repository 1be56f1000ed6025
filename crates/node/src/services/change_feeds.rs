//! The change feeds of the local replicas.

use keypact_protocol::GroupId;

use super::Services;
use crate::replica::Replica;

impl Services<'_> {
    /// Asks for one [`Notice::Applied`](super::Notice::Applied) when the group's feed has grown.
    pub(crate) fn watch_feed(&mut self, group: GroupId) {
        self.plane.groups.get_mut(group).into_iter().for_each(Replica::watch_feed);
    }

    /// Whether the local replica has yet to apply the option `FEED` as the catalog has it.
    pub(crate) fn lacks_feed_setting(&self, group: GroupId) -> bool {
        self.replica(group).is_none_or(Replica::lacks_feed_setting)
    }
}
