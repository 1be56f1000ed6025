//! Idempotent execution: `ONCE`, and the router's resending of commands after a leader is lost.
//!
//! A command travels in an envelope with a [`Token`]. Applying the envelope either finds the token and returns the
//! stored reply, or executes the command and stores its reply in the same entry.
//!
//! ```text
//! envelope   token, number of keys, the command's keys, the encoded command
//! record     token, 0 or 1, the key that the token follows in a split, the encoded reply
//! ```

use crate::command::context::View;
use crate::entry::once::check;
pub use crate::entry::once::{
    Token, expire_replies, inner, is_resend, is_worth_resending, is_wrapped, parse, record, unwrap, wrap,
};
use crate::{Command, Partition};

impl Partition {
    /// If replies are kept for resends: the latest one's serial number, and for how many milliseconds from now a resend
    /// may still need any of them. O(1).
    #[inline]
    pub fn kept_replies(&self) -> Option<(u64, u64)> {
        self.store.streams.unexpired()
    }

    /// Whether the command is an envelope whose token is known, so that applying it needs no memory.
    pub fn is_repeat(&self, command: &Command, wall_ms: u64) -> bool {
        let view = View { at_ms: wall_ms.max(self.store.applied_stamp_ms), ..self.store.view(wall_ms) };
        unwrap(command).is_some_and(|(token, _)| check(&view, &token).is_some())
    }
}
