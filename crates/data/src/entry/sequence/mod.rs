//! Applies each write of a connection once and in order, however often its node sends it.
//!
//! A router numbers the commands that a connection sends to a partition. Each write has a [`Sequence`] in a trailer, with its stream, its
//! position, and the first position that the router has no reply for. The partition keeps each stream's last applied position and the
//! unanswered replies, so a second copy of a write returns the reply to the first.
//!
//! A read cannot be repeated once a later write of its stream is applied. So a write also carries the unanswered reads before it. Every
//! replica executes those just before the write, and keeps their replies too:
//!
//! ```text
//! sent               logged                       kept         resent after a failover
//! 1 INCR n           INCR n, position 1           1 -> 8       8, from the table
//! 2 GET n                                         2 -> "8"     "8", from the table
//! 3 INCR n           INCR n, position 3, GET n    3 -> 9       9, from the table
//! 4 INCR n           (lost with the leader)                    10, applied now
//! ```
//! Invariant: the replies of reads are not replicated state. A replica that lacks one refuses the read, so they change no other result.

mod replies;
pub(crate) mod table;
mod trailer;

use bytes::Bytes;
use keypact_resp::{Arguments, ErrorReply, Value};

pub(crate) use self::trailer::reads_of;
pub use self::trailer::{CarriedReads, Sequence};
use crate::Command;
use crate::arguments::{Reply, argument};
use crate::command::context::{WRONG_PARTITION, Write};
use crate::command::cost::Meter;
use crate::commands::internal::{KEEP_READS, KEEP_REPLY, LOOK_UP};
use crate::entry::{MALFORMED, transaction};
use crate::table::Handler;

/// The reads that one write carries may take this long at each replica. Longer ones are left out.
const READS_NS_MAX: f64 = 200_000.0;
/// The estimated time to execute carried reads, by their encoded size.
const READ_BYTE_NS: u64 = 10;
/// A carried read is left out if it needs more than this from disk.
const LOADED_BYTES_MAX: u64 = 64 << 10;

pub(crate) const OVERTAKEN: ErrorReply = ErrorReply::fixed(
    "TRYAGAIN",
    "the leader did not take the command, and has executed later ones of this connection; nothing was applied",
);
const REPLY_LOST: ErrorReply = ErrorReply::fixed(
    "UNCERTAIN",
    "the leader changed and the reply was too large to keep; the command may or may not have been applied",
);
const READ_LOST: ErrorReply = ErrorReply::fixed(
    "CLUSTERDOWN",
    "NOQUORUM the leader was lost before this read was answered; nothing was read; try again",
);

/// Why a resent write must not be executed, unless its first copy was.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Obstacle {
    /// Its keys belong to another partition now.
    Moved,
    /// A later read or script of its stream has been answered.
    Overtaken,
    /// It has stopped the partition, and an operator has refused it.
    Refused,
}

/// An entry that takes a resent write's place. It returns the reply to the first copy, or else refuses the write for good.
pub fn look_up(resend: &Command, obstacle: Obstacle) -> Command {
    let reason = match obstacle {
        Obstacle::Overtaken => 0,
        Obstacle::Moved => 1,
        Obstacle::Refused => 2,
    };
    let mut entry = Command::internal(LOOK_UP, &[&[reason]]);
    entry.sequence = resend.sequence;
    entry
}

pub(crate) fn apply_look_up(_: &mut Write<'_>, arguments: &Arguments) -> Reply {
    Err(refusal_of(arguments))
}

fn refusal_of(look_up: &Arguments) -> ErrorReply {
    match argument(look_up, 1) {
        [1] => WRONG_PARTITION,
        [2] => crate::containment::Panic::REPLY,
        _ => OVERTAKEN,
    }
}

/// Whether the reply means that no copy of a write was applied, and that none will be.
pub fn is_overtaken(reply: &Value) -> bool {
    matches!(reply, Value::Error(error) if *error == OVERTAKEN)
}

/// Whether the reply stands for one that was too large to keep, so that another resend would not help.
pub fn is_reply_lost(reply: &Value) -> bool {
    matches!(reply, Value::Error(error) if *error == REPLY_LOST)
}

/// Executes a logged write, unless its stream has passed its position.
#[inline]
pub(crate) fn apply(write: &mut Write<'_>, seed: u64, command: &Command, sequence: &Sequence) -> Value {
    // No command that a client can send uses the table.
    let mut table = core::mem::take(&mut write.store.sequences);
    let mut stream = table.stream(sequence);
    let reply = match stream.reply_if_passed(sequence, command) {
        Some(reply) => reply,
        None => {
            if let Some(reads) = command.reads() {
                keep_reads(write, &mut stream, sequence, reads);
                // Replicas may differ in the reads that they execute, so those must leave no trace.
                write.store.local.random.set(seed);
                write.store.local.reply_bytes.set(0);
            }
            let reply = write.execute(command);
            stream.keep_reply(sequence, &reply, write.store.streams.next_serial(sequence.retention_ms()));
            write.store.changed = true;
            reply
        }
    };
    write.store.sequences = table;
    reply
}

/// Executes the reads that a write carries, without counting them as accesses.
fn keep_reads(write: &mut Write<'_>, stream: &mut table::Entry<'_>, sequence: &Sequence, reads: &Bytes) {
    let hits = write.store.local.hits.get();
    let misses = write.store.local.misses.get();
    let mut left_ns = READS_NS_MAX;
    for (position, mut read) in reads_of(sequence, reads) {
        if write.store.has_cold()
            && (!is_worth_loading(write.store, &read) || write.store.load_for(&read).is_err())
        {
            continue;
        }
        let store = &*write.store;
        let cost_ns = Meter::of_stored_reply(store, &read);
        let prepared = &store.transactions.locks;
        // Other partitions may already show what a prepared transaction writes here.
        let is_locked =
            || !prepared.is_empty() && transaction::conflicts(prepared, &transaction::locks_of(&read));
        if matches!(read.spec().handler, Handler::Read(_)) && cost_ns <= left_ns && !is_locked() {
            left_ns -= cost_ns;
            read.last_mark = true;
            store.local.reply_bytes.set(0);
            stream.keep_read(position, &write.view().execute(&read));
        }
    }
    write.store.local.hits.set(hits);
    write.store.local.misses.set(misses);
}

/// Whether a carried read needs so little from disk that the entries after it may wait for that.
pub(crate) fn is_worth_loading(store: &crate::store::Store, read: &Command) -> bool {
    !read.reads_undeclared_keys()
        && store.cold_values_of(read).map(|slot| slot.value_bytes()).sum::<u64>() <= LOADED_BYTES_MAX
}

/// Applies the reply of a request that was evaluated among scripts.
pub(crate) fn apply_reply(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let sequence = Sequence::decode(argument(arguments, 1)).ok_or(MALFORMED)?;
    let serial = write.store.streams.next_serial(sequence.retention_ms());
    write.store.sequences.stream(&sequence).keep_encoded_reply(&sequence, argument(arguments, 2), serial);
    write.store.changed = true;
    Ok(Value::ok())
}

/// Applies the reads that such a request has carried.
pub(crate) fn apply_reads(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let sequence = Sequence::decode(argument(arguments, 1)).ok_or(MALFORMED)?;
    let mut table = core::mem::take(&mut write.store.sequences);
    let mut stream = table.stream(&sequence);
    stream.renew(write.store.streams.next_serial(sequence.retention_ms()));
    keep_reads(write, &mut stream, &sequence, &arguments.slice(2));
    (write.store.sequences, write.store.changed) = (table, true);
    Ok(Value::ok())
}

pub(crate) fn reply_entry(sequence: &Sequence, encoded_reply: &[u8]) -> Command {
    Command::internal(KEEP_REPLY, &[&sequence.encode(), encoded_reply])
}

pub(crate) fn reads_entry(sequence: &Sequence, reads: &[u8]) -> Command {
    Command::internal(KEEP_READS, &[&sequence.encode(), reads])
}

/// The estimated time for so many bytes of carried reads.
pub(crate) fn reads_ns(bytes: usize) -> f64 {
    ((bytes as u64 * READ_BYTE_NS) as f64).min(READS_NS_MAX)
}

#[cfg(test)]
mod tests;
