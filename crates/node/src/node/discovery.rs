//! What the server needs in order to tell Sentinel clients which node to use.

use bytes::Bytes;
use keypact_protocol::Context;
use keypact_shared::api::io::NodeIo;

use super::Node;

#[doc(hidden)]
impl Node {
    /// From now on, a node that returns does not get the leadership of the first partition of `default` back by itself.
    pub fn keep_default_leader(&mut self) {
        self.controller.keep_default_leader();
    }

    /// Sends a message to this node's subscribers only. Patterns that start with `*` get it only with `to_catch_alls`.
    pub fn publish_locally(
        &mut self,
        channel: &Bytes,
        payload: &Bytes,
        to_catch_alls: bool,
        context: Context,
        io: &mut dyn NodeIo,
    ) {
        self.with_sessions(context, io, |sessions, cx| {
            sessions.publish_locally(cx, channel, payload, to_catch_alls);
        });
    }
}
