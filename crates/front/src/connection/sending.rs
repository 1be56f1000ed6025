//! Writes a connection's output to its socket, or drops it.

use bytes::BytesMut;
use keypact_data::internal::ReadReply;
use keypact_resp::Value;

use super::output::{FRAMING_BYTES, Garbage, reply_bytes};
use super::transport::Sent;
use super::{Connection, Written};

/// Bytes written to one connection in one batch.
const WRITE_BYTES: usize = 1 << 20;

impl Connection {
    /// Answers a read that has no position in the order of replies, because nothing is in flight. The client must want replies.
    #[inline(always)]
    pub(crate) fn answer_read(&mut self, reply: ReadReply<'_>) {
        assert!(self.slots.is_empty(), "a reply follows those of earlier commands");
        self.last_reply_bytes = match reply {
            ReadReply::Bulk(text) if !self.is_broken && self.output.try_push_bulk(text) => {
                self.first += 1;
                FRAMING_BYTES + text.len()
            }
            reply => {
                let value = reply.into_value();
                let bytes = reply_bytes(&value);
                self.release(value, Some(self.profile.version), bytes);
                bytes
            }
        };
        self.reads.begin();
        self.reads.end(self.last_reply_bytes);
    }

    /// Writes without waiting, up to about `budget` bytes or until it `is_late`. Returns how many were written.
    pub(crate) fn write(&mut self, budget: usize, is_late: impl Fn() -> bool) -> (usize, Written) {
        let (bytes, written) = self.write_socket(budget, is_late);
        self.totals.output_bytes += bytes as u64;
        (bytes, written)
    }

    fn write_socket(&mut self, budget: usize, is_late: impl Fn() -> bool) -> (usize, Written) {
        let mut total = 0;
        while self.has_output() && !self.is_full {
            if total >= budget.min(WRITE_BYTES) || (total > 0 && is_late()) {
                return (total, Written::Partly);
            }
            self.output.fill();
            match self.transport.send(&mut self.output) {
                Sent::Bytes(bytes) => total += bytes,
                Sent::Nothing => break,
                Sent::Full => {
                    self.is_full = true;
                    return (total, Written::Full);
                }
                Sent::Broken => self.discard_output(),
            }
        }
        (total, Written::Done)
    }

    /// Drops all replies from now on.
    pub(super) fn discard_output(&mut self) {
        self.is_broken = true;
        let output = std::mem::take(&mut self.output);
        output.discard(&mut self.garbage);
    }

    /// What takes long to free of a connection that is closed.
    pub(super) fn take_all_garbage(&mut self) -> Garbage {
        self.discard_output();
        if self.answered_bytes > 0 {
            let slots = std::mem::take(&mut self.slots);
            self.garbage.push(Box::new(slots));
        }
        if let Some(transfer) = self.rdb_transfer.take() {
            self.garbage.push(transfer);
        }
        std::mem::take(&mut self.garbage)
    }

    /// Closes a connection that does not read. If it resumes soon, it finds whole messages and then the reason, unless
    /// it is in the middle of a very large one.
    pub(super) fn evict(&mut self, reason: &Value) {
        if let Some(rest) = self.output.cut_short() {
            self.last_output = rest;
            reason.encode(self.profile.version, &mut self.last_output);
        }
        self.discard_output();
        self.close_after_replies();
    }

    /// The last bytes for the socket of a finished connection.
    pub fn take_last_output(&mut self) -> BytesMut {
        std::mem::take(&mut self.last_output)
    }
}
