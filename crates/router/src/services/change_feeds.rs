//! The change feeds of the local replicas.

use keypact_protocol::GroupId;
use keypact_shared::api::feed_files::FeedFileRequest;
use keypact_shared::env::notices::TrimmedSegments;

use super::Services;

impl Services<'_> {
    /// Takes the segments that have left the local feeds, including those that `group` would pass on only at its next flush.
    pub fn take_trimmed_segments(&mut self, group: Option<GroupId>) -> Vec<TrimmedSegments> {
        if let Some(replica) = group.and_then(|group| self.plane.groups.get_mut(group)) {
            replica.change_feed.pass_on_trimmed(&mut replica.core, &mut self.env);
        }
        core::mem::take(&mut self.env.shared.trimmed_segments)
    }

    /// Answered by [`Notice::FeedFiles`](keypact_shared::env::notices::Notice::FeedFiles).
    pub fn ask_feed_files(&mut self, request: FeedFileRequest) {
        self.env.io.feed_files(request);
    }
}
