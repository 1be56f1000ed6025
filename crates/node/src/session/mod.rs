//! Connection state in front of the router.

use keypact_data::Command;

use crate::services::{Notice, Routing, Services};
use crate::{NodeOptions, SessionId};

/// Whether the leader hands this write to the session module instead of proposing it.
pub(crate) fn intercepts(_: &Command) -> bool {
    false
}

pub(crate) struct Sessions;

impl Sessions {
    pub(crate) fn new(_: &NodeOptions, _seed: u64) -> Sessions {
        Sessions
    }

    pub(crate) fn command(&mut self, cx: &mut Services<'_>, session: SessionId, seq: u64, command: Command) {
        cx.execute(session, seq, command, Routing::default());
    }

    pub(crate) fn notice(&mut self, _: &mut Services<'_>, _: Notice) {}

    pub(crate) fn flush(&mut self, _: &mut Services<'_>) {}
}
