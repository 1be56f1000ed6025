//! Sends the [messages](crate::wire::session) of the session module.

use keypact_data::Command;
use keypact_protocol::NodeId;

use crate::Traffic;
use crate::services::Services;
use crate::wire::session::Message;

impl Message {
    /// All of them use the bulk connection, which orders them with forwarded commands and replies.
    pub(crate) fn send(&self, cx: &mut Services<'_>, to: &[NodeId], command: Option<&Command>) {
        if to.is_empty() {
            return;
        }
        let bytes = self.encode(command);
        for &node in to {
            cx.send(node, Traffic::Bulk, bytes.clone());
        }
    }
}
