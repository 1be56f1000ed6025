//! Holds writes back while a large collection on disk is on its way to another key, as in `RENAME` or `COPY`.
//!
//! Whether a write [fits in memory](super::misses) is checked on the applied state. Until such a command is applied, that check would find
//! nothing at the new key, and would let any write to it into the log.

use keypact_protocol::GroupId;

use super::origins::Origins;
use super::requests::{Origin, Requests};
use crate::env::Env;

#[derive(Default)]
pub(crate) struct Renames {
    /// The stream that has such a command in flight.
    stream: Option<Origin>,
    waiting: Origins,
}

impl Renames {
    pub(super) fn begin(&mut self, origin: Origin) {
        self.stream = Some(origin);
    }

    #[inline(always)]
    pub(super) fn is_in_flight(&self) -> bool {
        self.stream.is_some()
    }

    /// Whether the stream's next command may start. The reads behind the rename wait too, so that its stream becomes idle.
    pub(super) fn admits(&mut self, origin: Origin, is_write: bool) -> bool {
        let must_wait = is_write || self.stream == Some(origin);
        if must_wait {
            self.waiting.insert(origin);
        }
        !must_wait
    }

    /// Returns whether the command has ended, so that the waiting streams were resumed.
    #[inline]
    pub(super) fn advance(&mut self, group: GroupId, requests: &mut Requests, env: &mut Env<'_>) -> bool {
        let has_ended = self.stream.take_if(|origin| requests.is_idle(*origin)).is_some();
        if has_ended {
            self.resume_waiters(group, env);
        }
        has_ended
    }

    pub(super) fn resume_waiters(&mut self, group: GroupId, env: &mut Env<'_>) {
        self.waiting.resume(group, env);
    }
}
