//! Replies that borrow from the partition, for a caller that encodes them at once.

use bytes::Bytes;
use keypact_resp::{Value, binary};

use super::Partition;
use crate::command::Command;
use crate::command::context::{REPLY_TOO_LARGE, View};
use crate::table::CommandId;

const GET: CommandId = CommandId(1);

/// The reply to a read.
#[derive(Debug)]
#[non_exhaustive]
pub enum ReadReply<'a> {
    /// A bulk string of at most 1 KiB, which is still in the store.
    Bulk(&'a [u8]),
    /// Any reply.
    Value(Value),
}

impl ReadReply<'_> {
    /// Appends the [`binary`] encoding.
    #[inline]
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            ReadReply::Bulk(text) => binary::encode_bulk(text, out),
            ReadReply::Value(value) => binary::encode(value, out),
        }
    }

    /// Copies what is borrowed.
    #[inline]
    pub fn into_value(self) -> Value {
        match self {
            ReadReply::Bulk(text) => Value::Bulk(Bytes::copy_from_slice(text)),
            ReadReply::Value(value) => value,
        }
    }
}

impl Partition {
    /// [`Partition::read`] without the copy of a short string that `GET` returns.
    #[doc(hidden)]
    pub fn read_borrowed(&self, wall_ms: u64, command: &Command) -> ReadReply<'_> {
        let view = View { counted: true, ..self.store.read_view(wall_ms) };
        if command.id() != GET || command.sequence.is_some() || command.last_mark || !view.owns(command) {
            return ReadReply::Value(self.read(wall_ms, command));
        }
        self.store.local.observe_time(wall_ms);
        self.store.local.reply_bytes.set(0);
        match view.string(command.argument(1).unwrap_or_default()) {
            Ok(Some(slot)) if slot.is_small() => ReadReply::Bulk(slot.inline_value()),
            Ok(slot) => {
                let value = view.value(slot);
                ReadReply::Value(if view.reply_fits(0) { value } else { REPLY_TOO_LARGE.into() })
            }
            Err(error) => ReadReply::Value(error.into()),
        }
    }
}
