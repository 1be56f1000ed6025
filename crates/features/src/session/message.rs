//! Sends the [messages](keypact_shared::wire::session) of the session module.

use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_router::Services;
use keypact_shared::api::io::Traffic;
use keypact_shared::wire::session::Message;

/// All messages use the bulk connection, which orders them with forwarded commands and replies.
pub(crate) fn send_message(
    cx: &mut Services<'_>,
    message: &Message,
    to: &[NodeId],
    command: Option<&Command>,
) {
    if to.is_empty() {
        return;
    }
    let bytes = message.encode(command);
    for &node in to {
        cx.send(node, Traffic::Bulk, bytes.clone());
    }
}
