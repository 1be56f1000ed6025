//! Client-side caching, as a driver sees it.

use keypact_features::TrackingOptions;
use keypact_protocol::Context;
use keypact_resp::ErrorReply;
use keypact_shared::api::io::NodeIo;
use keypact_shared::ids::SessionId;

use super::Node;

impl Node {
    /// Turns a connection's tracking on or off. If this returns `true`, the leaders do not report to this node yet: give the
    /// `CLIENT TRACKING` command to [`Node::step`], which answers it once they do.
    ///
    /// # Errors
    /// Options that conflict, or a cluster below version 3. Nothing changes.
    #[doc(hidden)]
    pub fn set_tracking(
        &mut self,
        session: SessionId,
        options: Option<TrackingOptions>,
        context: Context,
        io: &mut dyn NodeIo,
    ) -> Result<bool, ErrorReply> {
        self.with_sessions(context, io, |sessions, cx| sessions.set_tracking(cx, session, options))
    }

    /// A tracking connection's options, and whether `CLIENT CACHING` is in effect.
    #[doc(hidden)]
    pub fn tracking(&self, session: SessionId) -> Option<(&TrackingOptions, bool)> {
        self.sessions.tracking_of(session)
    }

    /// Invalidates a connection's whole cache, if it has tracking on.
    #[doc(hidden)]
    pub fn invalidate_cache(&mut self, session: SessionId, context: Context, io: &mut dyn NodeIo) {
        self.with_sessions(context, io, |sessions, cx| sessions.invalidate_cache(cx, session));
    }

    /// The memory of the table of tracked keys. O(1).
    #[doc(hidden)]
    pub fn tracking_bytes(&self) -> usize {
        self.sessions.tracking_bytes()
    }

    /// Sets `tracking-table-max-keys`; 0 means no limit.
    #[doc(hidden)]
    pub fn set_tracking_keys_max(&mut self, keys_max: usize) {
        self.sessions.set_tracking_keys_max(keys_max);
    }
}
