//! Trial execution for scripts. The leader runs commands against its own state, undoes them, and proposes the writes
//! as one entry, which replays them with the same time and seeds. The leader itself may install the evaluated values instead.
//!
//! An undo that fails does not unwind. It leaves the partition [in doubt](Partition::is_in_doubt), after which no command is evaluated.
//! The effects so far remain valid, because they were computed before that.

use bytes::{Bytes, BytesMut};
use keypact_resp::{ErrorReply, Value};

use super::Partition;
use crate::account::meter::{self, Limits, Part};
use crate::command::Command;
use crate::command::allowance::Tally;
use crate::command::context::{View, Write};
use crate::command::refusal;
use crate::commands::internal::{KEEP_REPLY, ONCE_RECORD};
use crate::containment::{Panic, contain};
use crate::entry;
use crate::entry::refusals::{CHECKED_VERSION, METERED_VERSION, Report};

/// An evaluation in progress, with the effects that it has collected.
pub struct Evaluation {
    /// The effects are stale if an entry after this one changes anything before they are applied.
    base_index: u64,
    stamp_ms: u64,
    seed: u64,
    /// The encoded commands that changed something.
    writes: Vec<Bytes>,
    /// The unused part of the block that the short ones among them share.
    arena: BytesMut,
    /// Long commands, each with its position in `writes`, which is empty there. Encoding one now would make another copy of its values.
    unencoded: Vec<(usize, Command)>,
    bytes: usize,
    /// A key was seen as expired ahead of the log, so even a read-only evaluation needs an entry.
    met_deadline: bool,
    /// Whether that is possible. A deadline that the evaluation sets itself comes with a write, and so with an entry.
    may_meet_deadline: bool,
    /// Its values are wanted for its entry, and so far they are all that it has changed.
    keeps_outcome: bool,
    /// The positions in `writes` of the entries that store a reply.
    replies: Vec<usize>,
    /// The number of [refusals](entry::refusals) among `writes`, if the entry is to state it.
    refusals: Option<u64>,
    /// The limits of its writes, if it runs under a meter.
    limits: Option<Limits>,
}

impl Evaluation {
    #[cold]
    fn add_unencoded(&mut self, entry: &Command) {
        self.bytes += entry.encoded_len() + 4;
        self.unencoded.push((self.writes.len(), entry.clone()));
        self.writes.push(Bytes::new());
    }

    /// Declares that the entries up to `index` change nothing that the evaluation uses, although they are not applied yet.
    pub(crate) fn evaluate_after(&mut self, index: u64) {
        assert!(index >= self.base_index, "the log does not end before the applied index");
        self.base_index = index;
    }

    /// Declares that the entry of the evaluation, which has just begun, will be proposed as it is. Applying it here then installs the
    /// evaluated values, where that is possible.
    pub fn keep_outcome(&mut self) {
        self.keeps_outcome = true;
    }

    /// Declares the cluster's version, which decides what the entry of the evaluation can state. That has just begun.
    pub(crate) fn follow_version(&mut self, cluster_version: u32) {
        self.refusals = (cluster_version >= CHECKED_VERSION).then_some(0);
        if cluster_version >= METERED_VERSION {
            self.limits = self.limits.and(Some(Limits::Metered));
        }
    }

    /// Charges the meter for the effects, which exist twice while their entry is built, and for so much other output.
    pub(crate) fn charge_output(&self, other_bytes: usize) -> Result<(), ErrorReply> {
        let fits = self.limits.is_none() || meter::hold(Part::Output, 2 * self.bytes + other_bytes);
        if fits { Ok(()) } else { Err(refusal::TOO_LARGE) }
    }

    /// Appends an entry to the effects, without executing it.
    pub(crate) fn add_effect(&mut self, entry: &Command) {
        match entry.id() {
            KEEP_REPLY => self.replies.push(self.writes.len()),
            _ => self.keeps_outcome &= entry::is_client_command(entry) && !entry.spec().is_keyspace_wide(),
        }
        if entry.buffer_bytes() > ENCODED_BYTES_MAX {
            return self.add_unencoded(entry);
        }
        let bytes = self.encode(entry);
        self.bytes += bytes.len() + 4;
        self.writes.push(bytes);
    }

    fn encode(&mut self, entry: &Command) -> Bytes {
        let length = entry.encoded_len();
        if length > ARENA_ENTRY_BYTES_MAX {
            return entry.to_bytes();
        }
        if self.arena.capacity() < length {
            self.arena = BytesMut::with_capacity(ARENA_BYTES);
        }
        entry.append_to(&mut self.arena);
        self.arena.split().freeze()
    }

    /// Makes the writes so far a transaction of their own in the feed.
    pub(crate) fn separate_transactions(&mut self) {
        let boundary = crate::store::feed::boundary().to_bytes();
        if self.writes.last().is_some_and(|last| *last != boundary) {
            self.bytes += boundary.len() + 4;
            self.writes.push(boundary);
        }
    }
}

/// A point in an evaluation to which it can return.
#[derive(Clone, Copy, Debug)]
pub struct Savepoint {
    depth: usize,
    writes: usize,
    bytes: usize,
    keys: usize,
    refusals: Option<u64>,
}

/// A longer write is encoded only when the evaluation ends.
const ENCODED_BYTES_MAX: usize = 256 << 10;
/// Short writes share blocks of this size, because an allocation for each would cost more than its encoding.
const ARENA_BYTES: usize = 4 << 10;
/// A longer write has its own allocation, so that little of a block stays unused.
const ARENA_ENTRY_BYTES_MAX: usize = ARENA_BYTES / 16;
const NOT_BEGUN: &str = "an evaluation has begun";

impl Partition {
    /// Starts an evaluation at `stamp_ms`, or at the applied stamp if that is later. Until it ends, nothing may be
    /// applied and no snapshot, listing or hash may advance.
    ///
    /// # Panics
    /// If one is open. The other evaluation methods panic if none is.
    pub fn begin_evaluation(&mut self, stamp_ms: u64, seed: u64) {
        assert!(self.evaluation.is_none(), "one evaluation at a time");
        let stamp_ms = stamp_ms.max(self.store.applied_stamp_ms).max(self.store.target.floor_ms);
        let is_metered = meter::is_running();
        if is_metered {
            self.store.begin_growth();
        }
        self.evaluation = Some(Evaluation {
            base_index: self.store.applied_index,
            stamp_ms,
            seed,
            writes: Vec::new(),
            arena: BytesMut::new(),
            unencoded: Vec::new(),
            bytes: 0,
            met_deadline: false,
            may_meet_deadline: self.has_unapplied_deadline(stamp_ms),
            keeps_outcome: false,
            replies: Vec::new(),
            refusals: None,
            limits: is_metered.then_some(Limits::Marked),
        });
        self.store.push_frame(None);
    }

    /// The evaluation that has begun.
    #[doc(hidden)]
    #[inline]
    pub fn evaluation(&mut self) -> &mut Evaluation {
        self.evaluation.as_mut().expect(NOT_BEGUN)
    }

    /// Executes a client's partition command, a batch, a watch or an unwatch on top of the earlier ones.
    pub fn evaluate(&mut self, command: &Command) -> Value {
        self.evaluate_part(command, &mut Tally::default())
    }

    /// The same for one command of a transaction or script. After a [refusal], the caller must roll the whole request back.
    pub(crate) fn evaluate_part(&mut self, command: &Command, tally: &mut Tally) -> Value {
        if self.store.is_in_doubt {
            return Panic::REPLY.into();
        }
        if !entry::can_evaluate(command) {
            // A script whose declared keys have moved away is routed again.
            if !self.store.scope.serves(command) {
                return crate::command::context::WRONG_PARTITION.into();
            }
            return Value::error("ERR", "This Redis command is not allowed from script");
        }
        let &Evaluation { stamp_ms, may_meet_deadline, .. } = self.evaluation.as_ref().expect(NOT_BEGUN);
        let met_deadline = may_meet_deadline && self.read_meets_deadline(command, stamp_ms);
        let evaluation = self.evaluation.as_mut().expect(NOT_BEGUN);
        evaluation.met_deadline |= met_deadline;
        // Reads are not replayed. They continue the sequence, so that two of them make different random choices.
        let seed = match command.spec().is_write() {
            true => evaluation.seed.wrapping_add(evaluation.writes.len() as u64),
            false => self.store.local.random.get(),
        };
        self.store.changed = false;
        let index = self.store.applied_index;
        let mut write = Write::new(&mut self.store, index, stamp_ms, seed);
        let reply = match evaluation.limits {
            // A token's record follows a request that has been accepted, so nothing may refuse it.
            Some(limits) if command.id() != ONCE_RECORD => {
                execute_metered(&mut write, command, tally, limits)
            }
            _ => write.execute_part(command, tally),
        };
        if let Some(refusals) = evaluation.refusals.as_mut().filter(|_| self.store.changed) {
            *refusals += entry::refusals::count(command, &reply);
        }
        match (self.store.changed, command.sequence) {
            (false, _) => {}
            (true, None) => evaluation.add_effect(command),
            (true, Some(_)) => evaluation.add_effect(&command.without_trailer()),
        }
        reply
    }

    /// The state as the evaluation sees it.
    pub(crate) fn evaluation_view(&self) -> View<'_> {
        let at_ms = self.evaluation.as_ref().expect(NOT_BEGUN).stamp_ms;
        View { at_ms, ..self.store.view(at_ms) }
    }

    /// Marks the current state of the evaluation. O(1).
    pub fn savepoint(&mut self) -> Savepoint {
        let evaluation = self.evaluation.as_ref().expect(NOT_BEGUN);
        Savepoint {
            depth: self.store.push_frame(None),
            writes: evaluation.writes.len(),
            bytes: evaluation.bytes,
            keys: self.store.contents.len(),
            refusals: evaluation.refusals,
        }
    }

    /// Discards what was evaluated since `savepoint`, and all later savepoints.
    pub fn roll_back_to(&mut self, savepoint: Savepoint) {
        let evaluation = self.evaluation.as_mut().expect(NOT_BEGUN);
        evaluation.writes.truncate(savepoint.writes);
        evaluation.replies.retain(|position| *position < savepoint.writes);
        evaluation.unencoded.retain(|(position, _)| *position < savepoint.writes);
        evaluation.bytes = savepoint.bytes;
        evaluation.refusals = savepoint.refusals;
        self.store.end_frames(savepoint.depth, |store| {
            store.undo(savepoint.depth);
            assert!(
                store.contents.len() == savepoint.keys,
                "the undo log restores every key, also after a panic"
            );
        });
        self.store.push_frame(None);
    }

    /// The memory that a replica needs to apply the writes of the metered evaluation which has just ended.
    #[doc(hidden)]
    pub fn evaluated_bytes(&self) -> usize {
        self.store.added_bytes()
    }

    /// Whether an evaluation could not be undone. Its caller must check this, and then discard the partition's state.
    #[doc(hidden)]
    #[inline]
    pub fn is_in_doubt(&self) -> bool {
        self.store.is_in_doubt
    }

    /// The encoded size of the writes evaluated so far. The caller must keep it below 4 GiB.
    pub fn effects_bytes(&self) -> usize {
        self.evaluation.as_ref().expect(NOT_BEGUN).bytes
    }

    /// Undoes the evaluation and returns the entry that repeats it; `None` if there is nothing to log.
    pub fn end_evaluation(&mut self) -> Option<Command> {
        self.end_evaluation_in_parts(usize::MAX).1
    }

    /// The same, but effects larger than `part_bytes` are staged by the returned entries, which must directly precede the last one.
    pub(crate) fn end_evaluation_in_parts(&mut self, part_bytes: usize) -> (Vec<Command>, Option<Command>) {
        let Evaluation {
            base_index,
            stamp_ms,
            seed,
            mut writes,
            unencoded,
            bytes,
            met_deadline,
            keeps_outcome,
            replies,
            refusals,
            limits,
            ..
        } = self.evaluation.take().expect(NOT_BEGUN);
        if limits.is_some() {
            self.store.measure_growth();
        }
        self.store.end_frames(0, |store| {
            match keeps_outcome && writes.len() > replies.len() && bytes <= part_bytes {
                true => store.undo_and_keep([base_index, stamp_ms, seed], replies),
                false => store.undo(0),
            }
            assert!(store.tokens.trial.is_empty(), "an evaluation leaves no token behind");
        });
        if limits.is_some() {
            self.store.end_growth(!writes.is_empty());
            // No reservation covers the undone values once the job has ended.
            self.store.garbage.free(usize::MAX);
        }
        let peak_bytes = (limits == Some(Limits::Metered)).then(|| meter::peak_bytes() as u64);
        let report = Report { refusals, peak_bytes };
        if bytes > part_bytes {
            let (parts, last) =
                entry::staged::split([base_index, stamp_ms, seed], report, writes, unencoded, part_bytes);
            return (parts, Some(last));
        }
        for (position, command) in &unencoded {
            writes[*position] = command.to_bytes();
        }
        let is_needed = met_deadline || !writes.is_empty();
        (Vec::new(), is_needed.then(|| entry::effects([base_index, stamp_ms, seed], report, &writes)))
    }
}

#[inline(never)]
fn execute_metered(write: &mut Write<'_>, command: &Command, tally: &mut Tally, limits: Limits) -> Value {
    // No replica repeats a read.
    let limits = if command.spec().is_write() { limits } else { Limits::Metered };
    // The command may delete its collection before it is ended.
    let names_runs = write.store.names_runs(command);
    meter::command_with(limits, || write.execute_part(command, tally))
        .unwrap_or_else(|_| write.store.refuse(names_runs))
}

/// Runs a part of the evaluation, and undoes it if it fails or panics.
pub(crate) fn undo_on_failure<T>(
    partition: &mut Partition,
    work: impl FnOnce(&mut Partition) -> Result<T, ErrorReply>,
) -> Result<T, ErrorReply> {
    let savepoint = partition.savepoint();
    let result = contain(|| work(partition)).unwrap_or_else(|panic| Err(panic.into()));
    result.inspect_err(|_| partition.roll_back_to(savepoint))
}

/// Evaluates one command of a request without scripts.
///
/// # Errors
/// If the command is refused for resources. The caller must then undo the request.
pub(crate) fn evaluate_or_refuse(
    partition: &mut Partition,
    command: &Command,
    tally: &mut Tally,
) -> Result<Value, ErrorReply> {
    let reply = partition.evaluate_part(command, tally);
    if let Some(refusal) = refusal::find(command, &reply) {
        return Err(refusal);
    }
    partition.evaluation().charge_output(tally.kept_bytes)?;
    Ok(reply)
}

/// [`Partition::evaluate`] for a command that is a request of its own, and so fails alone if it panics or is refused for resources.
pub(crate) fn evaluate_alone(partition: &mut Partition, command: &Command) -> Value {
    let evaluate = |partition: &mut _| evaluate_or_refuse(partition, command, &mut Tally::default());
    undo_on_failure(partition, evaluate).unwrap_or_else(Value::Error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effects_of_all_sizes_keep_their_bytes_and_order_around_rollbacks() {
        let set = |size: usize| Command::from_parts(&[b"SET", b"key", &vec![size as u8; size]]).unwrap();
        let mut partition = Partition::new([0; 16]);
        partition.begin_evaluation(1, 0);
        let mut kept = Vec::new();
        for size in 0..2 * ARENA_ENTRY_BYTES_MAX {
            let savepoint = partition.savepoint();
            assert!(partition.evaluate(&set(size)).is_ok());
            if size.is_multiple_of(3) {
                partition.roll_back_to(savepoint);
            } else {
                kept.push(set(size));
            }
        }
        assert_eq!(entry::client_writes(partition.end_evaluation().unwrap()), kept);
    }
}
