//! The streams of the requests in one evaluation of scripts.
//!
//! An evaluation never changes the [table](crate::entry::sequence::table), so it has nothing to undo there. It adds entries to its effects instead, which
//! store the replies when the effects are applied.

use keypact_resp::{Value, binary};

use crate::entry::sequence::{OVERTAKEN, Sequence, reads_entry, reply_entry};
use crate::{Command, Partition, script};

/// A longer reply of a script that wrote nothing is logged only if a later write of its stream is.
pub(crate) const OPTIONAL_REPLY_BYTES: usize = 1024;

pub(crate) struct Batch {
    /// A longer reply is logged as too large to keep.
    reply_bytes_max: usize,
    /// The requests that have run, each with the index of its reply.
    executed: Vec<(Sequence, usize)>,
    /// The requests from here on wrote nothing. Their replies are logged only if the batch needs an entry anyway.
    unlogged_from: usize,
    /// The buffer in which each reply is encoded.
    encoded: Vec<u8>,
    /// A reply was too long to be logged. Its stream's next write should wait until it is sent, or a resend would find neither.
    pub(crate) has_skipped_reply: bool,
}

impl Batch {
    pub(crate) fn new(reply_bytes_max: usize) -> Batch {
        Batch {
            reply_bytes_max,
            executed: Vec::new(),
            unlogged_from: 0,
            encoded: Vec::new(),
            has_skipped_reply: false,
        }
    }

    /// Returns the reply if the request must not run. `replies` are those of the batch so far.
    pub(crate) fn begin(
        &self,
        partition: &mut Partition,
        request: &Command,
        replies: &[Value],
    ) -> Option<Value> {
        let sequence = request.sequence.as_ref()?;
        let reply = partition.store.sequences.reply_if_passed(sequence, request);
        let reply = reply.or_else(|| self.reply_if_passed(sequence, replies));
        if let (None, Some(reads)) = (&reply, request.reads()) {
            partition.evaluation().add_effect(&reads_entry(sequence, reads));
        }
        reply
    }

    fn reply_if_passed(&self, sequence: &Sequence, replies: &[Value]) -> Option<Value> {
        // A first copy never follows a later command of its stream into one batch.
        let candidates = if sequence.is_resend() { &self.executed[..] } else { &[] };
        let (found, index) = candidates
            .iter()
            .find(|(other, _)| other.stream == sequence.stream && other.position() >= sequence.position())?;
        Some(if found.position() == sequence.position() { replies[*index].clone() } else { OVERTAKEN.into() })
    }

    /// Notes that the request has run, and has got the last of `replies`.
    pub(crate) fn end(
        &mut self,
        partition: &mut Partition,
        request: &Command,
        has_written: bool,
        replies: &[Value],
    ) {
        let Some(sequence) = request.sequence.filter(|_| request.spec().is_write()) else { return };
        self.executed.push((sequence, replies.len() - 1));
        if has_written || sequence.is_resend() || !script::is_call(request) {
            self.log(partition, Some(sequence.stream), replies);
        }
    }

    pub(crate) fn finish(&mut self, partition: &mut Partition, replies: &[Value]) {
        if partition.effects_bytes() > 0 {
            self.log(partition, None, replies);
        }
    }

    /// Logs the replies of one stream, and the short ones of others. A cluster with trailers stages effects that exceed one entry.
    fn log(&mut self, partition: &mut Partition, stream: Option<u64>, replies: &[Value]) {
        let encoded = &mut self.encoded;
        for (sequence, index) in &self.executed[self.unlogged_from..] {
            let bytes = binary::size(&replies[*index]);
            if Some(sequence.stream) == stream || bytes <= OPTIONAL_REPLY_BYTES {
                encoded.clear();
                if bytes <= self.reply_bytes_max.min(partition.store.limits.max_entry_bytes()) {
                    binary::encode(&replies[*index], encoded);
                }
                partition.evaluation().add_effect(&reply_entry(sequence, encoded));
            } else {
                self.has_skipped_reply = true;
            }
        }
        // A long reply must not keep its memory for the rest of the batch.
        encoded.clear();
        encoded.shrink_to(OPTIONAL_REPLY_BYTES);
        self.unlogged_from = self.executed.len();
    }
}
