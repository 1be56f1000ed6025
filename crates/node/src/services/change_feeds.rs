//! The change feeds of the local replicas.

use keypact_protocol::GroupId;

use super::Services;
use crate::api::feed_files::FeedFileRequest;
use crate::env::TrimmedSegments;
use crate::replica::Replica;

impl Services<'_> {
    /// Asks for one [`Notice::Applied`](super::Notice::Applied) when the group's feed has grown.
    pub(crate) fn watch_feed(&mut self, group: GroupId) {
        self.plane.groups.get_mut(group).into_iter().for_each(Replica::watch_feed);
    }

    /// Takes the segments that have left the local feeds, including those that `group` would pass on only at its next flush.
    pub(crate) fn take_trimmed_segments(&mut self, group: Option<GroupId>) -> Vec<TrimmedSegments> {
        if let Some(replica) = group.and_then(|group| self.plane.groups.get_mut(group)) {
            replica.pass_on_trimmed_segments(&mut self.env);
        }
        core::mem::take(&mut self.env.shared.trimmed_segments)
    }

    /// Answered by [`Notice::FeedFiles`](super::Notice::FeedFiles).
    pub(crate) fn ask_feed_files(&mut self, request: FeedFileRequest) {
        self.env.io.feed_files(request);
    }

    /// Whether the local replica has yet to apply the option `FEED` as the catalog has it.
    pub(crate) fn lacks_feed_setting(&self, group: GroupId) -> bool {
        self.replica(group).is_none_or(Replica::lacks_feed_setting)
    }
}
