//! The substitute for a refused entry that also answers the resends of its requests.
//!
//! A plain write has its position in a trailer, under which any substitute's error is kept. The requests of a batch of scripts have theirs
//! among the effects, and a `ONCE` has a token too. Without a reply for each of those, a resend would run again, and stop the partition again.
//!
//! The substitute is an entry of effects with a mark in its header. Of its writes it executes only those that store a reply, each with
//! the error in place of that reply. It is never logged: every replica derives it from the refused entry.

use keypact_resp::{Value, binary};

use super::refusals::Report;
use super::{effects, once};
use crate::arguments::Reply;
use crate::command::Command;
use crate::command::context::Write;
use crate::commands::internal::{EFFECTS, KEEP_REPLY, ONCE_RECORD, STAGED_EFFECTS};
use crate::containment::Panic;

const MARK: &[u8] = b"skipped";
/// A header of logged effects consists of numbers of eight bytes, so none ends where the mark does.
const MARK_OFFSET: usize = 40;

/// `None` if the entry's trailer is all that its resends go by.
pub(crate) fn substitute(entry: &Command) -> Option<Command> {
    if matches!(entry.id(), EFFECTS | STAGED_EFFECTS) {
        return Some(marked(entry));
    }
    let (token, write) = once::unwrap(entry)?;
    let record = once::record_call(0, &token, &write, &Value::ok());
    let mut substitute = marked(&effects([0; 3], Report::default(), &[record.to_bytes()]));
    substitute.sequence = entry.sequence;
    Some(substitute)
}

fn marked(effects: &Command) -> Command {
    let mut parts: Vec<&[u8]> = effects.arguments().iter().skip(1).collect();
    let mut header = parts[0].to_vec();
    header.resize(MARK_OFFSET, 0);
    header.extend_from_slice(MARK);
    parts[0] = &header;
    Command::internal(effects.id(), &parts)
}

#[inline]
pub(super) fn is_marked(header: &[u8]) -> bool {
    header.get(MARK_OFFSET..) == Some(MARK)
}

/// Applies a substitute that has these writes.
#[cold]
pub(super) fn apply(write: &mut Write<'_>, writes: impl Iterator<Item = Command>) -> Reply {
    let mut error = Vec::new();
    binary::encode(&Panic::REPLY.into(), &mut error);
    for record in writes.filter(|each| matches!(each.id(), KEEP_REPLY | ONCE_RECORD)) {
        let mut parts: Vec<&[u8]> = record.arguments().iter().skip(1).collect();
        parts.pop();
        parts.push(&error);
        write.repeat(&Command::internal(record.id(), &parts));
    }
    Err(Panic::REPLY)
}
