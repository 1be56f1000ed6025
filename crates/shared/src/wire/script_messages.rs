//! The messages of a script on their way from its leader to its client's node, and from there to all nodes.
//!
//! ```text
//! reply   a push, which no partition answers otherwise: the script's reply, its slices, the term, the first slice's number
//! slice   for each message: length u32, the encoded command
//! ```
//! Both need `Feature::ScriptMessages`.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use keypact_data::Command;
use keypact_data::script::Evaluation;
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_support::blob::Blob;
use serde::{Deserialize, Serialize};

/// A slice ends once it has this many messages or bytes.
const SLICE_MESSAGES: usize = 1_024;
const SLICE_BYTES: usize = 256 << 10;

/// The position of a slice in the order in which its partition has committed the scripts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Place {
    pub group: u64,
    pub term: u64,
    /// It counts from 0 in each term.
    pub number: u64,
}

/// As many consecutive messages of one script as a node publishes in one turn.
#[derive(Debug, Serialize, Deserialize)]
pub struct Slice {
    pub place: Place,
    pub encoded: Blob,
}

impl Slice {
    pub fn into_messages(self) -> impl Iterator<Item = Command> {
        let Blob(mut rest) = self.encoded;
        core::iter::from_fn(move || {
            let length = rest.try_get_u32().ok()? as usize;
            Command::decode((length <= rest.len()).then(|| rest.split_to(length))?).ok()
        })
    }
}

/// `None` if no message is left.
fn encode_slice(messages: &mut impl Iterator<Item = Command>) -> Option<Bytes> {
    let mut slice = BytesMut::new();
    for message in messages.take(SLICE_MESSAGES) {
        slice.put_u32(message.encoded_len() as u32);
        message.encode(&mut slice);
        if slice.len() >= SLICE_BYTES {
            break;
        }
    }
    (!slice.is_empty()).then(|| slice.freeze())
}

/// Moves a batch's messages into the replies of their scripts. Each reply must pass [`Numbering::number`] once it is committed.
pub(crate) fn attach(evaluation: &mut Evaluation) {
    let mut messages = evaluation.messages.drain(..);
    for &(at, count) in &evaluation.publishers {
        let mut own = messages.by_ref().take(count);
        let mut parts = vec![core::mem::replace(&mut evaluation.replies[at], Value::Null)];
        parts.extend(core::iter::from_fn(|| encode_slice(&mut own)).map(Value::Bulk));
        evaluation.replies[at] = Value::Push(parts);
    }
}

/// Counts the slices of one leader.
#[derive(Default)]
pub struct Numbering {
    term: u64,
    next: u64,
}

impl Numbering {
    /// Completes a reply, if it has messages.
    #[inline]
    pub fn number(&mut self, reply: &mut Value, term: u64) {
        let Value::Push(parts) = reply else { return };
        let first = if term == self.term { self.next } else { 0 };
        *self = Numbering { term, next: first + parts.len() as u64 - 1 };
        parts.extend([term, first].map(|number| Value::Integer(number.cast_signed())));
    }
}

/// Takes the messages out of a reply from `group`. `None` if it has none.
#[inline]
pub fn detach(reply: &mut Value, group: GroupId) -> Option<VecDeque<Slice>> {
    let Value::Push(parts) = reply else { return None };
    let [_, encoded @ .., Value::Integer(term), Value::Integer(first)] = &parts[..] else { return None };
    let slice = |(encoded, number): (&Value, u64)| {
        let Value::Bulk(encoded) = encoded else { return None };
        let place = Place { group: group.0, term: term.cast_unsigned(), number };
        Some(Slice { place, encoded: Blob(encoded.clone()) })
    };
    let slices = encoded.iter().zip(first.unsigned_abs()..).filter_map(slice).collect();
    *reply = parts.swap_remove(0);
    Some(slices)
}
