//! Passes a script that uses several databases from one partition to the next, a round for each segment.

use keypact_protocol::GroupId;
use keypact_resp::{ErrorReply, Value};

use super::program::{Layout, Step};
use crate::arguments::MALFORMED;
use crate::entry::selecting::{SegmentEnd, SelectingCall};

/// Each segment repeats the calls and the writes of the earlier ones, so their cost is quadratic.
const SWITCHES_MAX: usize = 1_024;
const TRANSCRIPT_BYTES_MAX: usize = 64 << 20;
const TOO_LONG: ErrorReply = ErrorReply::fixed(
    "ERR",
    "Script exceeded the limit of 1024 changes of database, or of 64 MiB of replies before the last one; none of its writes were applied",
);

#[derive(Clone, Debug)]
pub(super) struct Segments {
    call: SelectingCall,
    /// The group of each of its locations.
    pub(super) groups: Vec<GroupId>,
    switches: usize,
}

impl Segments {
    pub(super) fn new(call: SelectingCall, layout: &mut dyn Layout) -> Segments {
        let groups = call
            .locations
            .iter()
            .map(|location| layout.group_of(location.database, location.key.as_deref().unwrap_or_default()));
        Segments { groups: groups.collect(), call, switches: 0 }
    }

    /// The step that runs the next segment.
    pub(super) fn step(&self) -> Step {
        (self.groups[self.call.current], self.call.to_command())
    }

    /// Takes the reply to that step. Returns the script's reply, or `None` if another segment must follow.
    ///
    /// # Errors
    /// The whole transaction must be refused.
    pub(super) fn advance(&mut self, reply: Value) -> Result<Option<Value>, ErrorReply> {
        if !self.call.is_across() {
            return Ok(Some(reply));
        }
        let (database, recorded) = match SegmentEnd::of(reply).ok_or(MALFORMED)? {
            SegmentEnd::Returned(reply) => return Ok(Some(reply)),
            SegmentEnd::Suspended { database, recorded } => (database, recorded),
        };
        self.switches += 1;
        if self.switches > SWITCHES_MAX || self.call.transcript.len() + recorded.len() > TRANSCRIPT_BYTES_MAX
        {
            return Err(TOO_LONG);
        }
        self.call.current = self.call.index_of(database).ok_or(MALFORMED)?;
        self.call.transcript = [&self.call.transcript[..], &recorded].concat().into();
        Ok(None)
    }
}
