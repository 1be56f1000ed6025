//! The memory that a connection holds in the node: its transaction, watched keys, subscriptions and tracked prefixes.
//!
//! One limit covers them together, and a command that would exceed it is refused. The driver adds the figure to the connection's buffers,
//! and bounds the sum over all connections.

use keypact_data::Command;
use keypact_resp::ErrorReply;
use keypact_router::Services;
use keypact_shared::ids::SessionId;

use super::Sessions;

/// What a watched key takes besides its name.
const WATCH_BYTES: usize = 96;
/// What a subscription or a prefix takes besides its name: it is in several trees, and has a set of connections.
pub(super) const INDEXED_NAME_BYTES: usize = 320;
/// What the allocations of a queued command take besides their contents.
const ALLOCATION_BYTES: usize = 48;

/// The memory of a queued command.
pub(super) fn queued_bytes(command: &Command) -> usize {
    let arguments = command.arguments();
    let spans = if arguments.spans.spilled() { size_of_val(&arguments.spans[..]) } else { 0 };
    size_of::<Command>() + ALLOCATION_BYTES + arguments.buffer.len() + spans
}

/// The memory of a command's arguments if each is kept with this overhead.
pub(super) fn names_bytes(command: &Command, overhead_bytes: usize) -> usize {
    command.arguments().iter().skip(1).map(|name| name.len() + overhead_bytes).sum()
}

impl Sessions {
    /// O(log connections + watched partitions).
    #[inline]
    pub fn held_bytes(&self, session: SessionId) -> usize {
        let prefixes = self.tracking.prefix_bytes(session);
        let Some(client) = self.clients.get(&session) else { return prefixes };
        let (subscriptions, subscribed_bytes) = self.pubsub.subscriptions().size_of(session);
        let (watches, watched_bytes) = self.watches.size_of(session);
        prefixes
            + client.transaction.as_ref().map_or(0, |transaction| transaction.memory_bytes)
            + (subscribed_bytes + subscriptions * INDEXED_NAME_BYTES)
            + (watched_bytes + watches * WATCH_BYTES)
    }

    /// Checks that the connection may hold this much more.
    pub(super) fn check_growth(
        &self,
        cx: &Services<'_>,
        session: SessionId,
        bytes: usize,
    ) -> Result<(), ErrorReply> {
        let limit_bytes = cx.memory().budget().connection_bytes();
        if bytes == 0 || self.held_bytes(session) + bytes <= limit_bytes {
            return Ok(());
        }
        let message = format!(
            "the transaction, watched keys, subscriptions and tracked prefixes of one connection may take {} MiB on this node",
            limit_bytes >> 20
        );
        Err(ErrorReply::new("OOM", message))
    }

    /// Checks a command that is about to start. Like any other error, a refusal makes the connection's transaction abort.
    pub(super) fn check_memory(
        &mut self,
        cx: &Services<'_>,
        session: SessionId,
        command: &Command,
    ) -> Result<(), ErrorReply> {
        let is_queued = self.clients.get(&session).is_some_and(|client| client.transaction.is_some());
        let bytes = match (command.spec().name, is_queued) {
            ("exec" | "discard" | "reset" | "multi" | "watch", true) => 0,
            (_, true) => queued_bytes(command),
            ("watch", false) => names_bytes(command, WATCH_BYTES),
            ("subscribe" | "psubscribe" | "ssubscribe", false) => names_bytes(command, INDEXED_NAME_BYTES),
            (_, false) => 0,
        };
        self.check_growth(cx, session, bytes).inspect_err(|_| {
            match self.clients.get_mut(&session).and_then(|client| client.transaction.as_mut()) {
                Some(transaction) => transaction.has_failed = true,
                None if command.spec().name == "watch" => self.watches.refuse(session),
                None => {}
            }
        })
    }
}
