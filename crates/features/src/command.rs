//! What the features need to answer a client's command.

use keypact_catalog::Feature;
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_shared::ids::SessionId;

/// A client's command that is owed a reply.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub session: SessionId,
    pub seq: u64,
}

/// A reply to a command that was [`Started::Pending`].
pub(crate) type Completion = (Caller, Value);

/// What starting a command led to.
pub(crate) enum Started {
    Answered(Value),
    /// The router or the connection's publications answer the client.
    Routed,
    /// A [`Completion`] follows.
    Pending,
}

/// The tags of the timers and requests that sessions and Pub/Sub share as one module. Those from `FIRST_FREE` on are allocated:
/// timers by blocking commands, and requests by scripts.
pub(crate) mod tag {
    pub(crate) const BLOCKING: u64 = 0;
    pub(crate) const WATCHES: u64 = 2;
    pub(crate) const PUBSUB: u64 = 3;
    pub(crate) const NOTIFICATIONS: u64 = 4;
    pub(crate) const KILLS: u64 = 5;
    pub(crate) const COMPILER: u64 = 6;
    pub(crate) const EVENTS: u64 = 7;
    pub(crate) const CENSUS: u64 = 8;
    pub(crate) const ASSEMBLY: u64 = 9;
    pub(crate) const SLICES: u64 = 10;
    pub(crate) const HELD_MESSAGES: u64 = 11;
    pub(crate) const TRACKING: u64 = 14;
    pub(crate) const EVICTIONS: u64 = 15;
    pub(crate) const FIRST_FREE: u64 = 16;
}

/// Refuses a feature while the cluster may contain nodes that do not know it.
pub(crate) fn require_upgrade(cx: &Services<'_>) -> Result<(), ErrorReply> {
    if !cx.catalog().supports(Feature::Sessions)
        && (!Feature::Sessions.is_in(cx.options().format) || cx.catalog().is_founded())
    {
        return Err(ErrorReply::fixed(
            "UNSUPPORTED",
            "this command needs cluster version 2: upgrade all nodes first",
        ));
    }
    Ok(())
}
