//! Checks that a replay of evaluated writes refuses none that the evaluation has accepted.
//!
//! Some logged writes do fail: a `ONCE` stores its command's error, and a transaction continues after one. So from cluster version 5 on,
//! the header of the effects ends with the number of refusals that the evaluation has seen, as a `u64`. A replay that sees more would
//! lose an acknowledged write, so it panics, which [stops the replica](crate::containment). Effects without the number replay as they
//! first ran.
//!
//! From version 6 on, a [metered](meter) evaluation adds the most memory that its commands have held, as another `u64`. A replica reserves
//! that much, and repeats the writes without the limits of their marks.

use keypact_resp::{ErrorReply, Value};

use super::staged::ID_BYTES;
use super::{is_batch, is_wrong_partition, once, unpack_batch};
use crate::account::meter::{self, Limits};
use crate::command::Command;
use crate::command::context::Write;
use crate::commands::feed::BOUNDARY;
use crate::commands::internal::{EFFECTS, KEEP_READS, KEEP_REPLY, STAGED_EFFECTS};
use crate::containers::tail;
use crate::store::Store;
use crate::store::spill::UNREADABLE;
use crate::table::CommandId;

/// The cluster version from which effects state their refusals.
pub(crate) const CHECKED_VERSION: u32 = 5;
/// The cluster version from which they may state their memory, and transactions are refused as a whole.
pub(crate) const METERED_VERSION: u32 = 6;

/// What the header of effects says about their evaluation.
#[derive(Clone, Copy, Default)]
pub(crate) struct Report {
    pub(crate) refusals: Option<u64>,
    /// It is stated only together with `refusals`.
    pub(crate) peak_bytes: Option<u64>,
}

impl Report {
    pub(super) fn encode(self) -> Vec<u8> {
        let peak_bytes = self.refusals.and(self.peak_bytes);
        self.refusals.into_iter().chain(peak_bytes).flat_map(u64::to_be_bytes).collect()
    }

    /// Reads the end of a header, from `offset` on.
    pub(super) fn decode(header: &[u8], offset: usize) -> Report {
        let number = |at| tail(header, at).first_chunk().map(|bytes| u64::from_be_bytes(*bytes));
        Report { refusals: number(offset), peak_bytes: number(offset + size_of::<u64>()) }
    }
}

/// The memory that an encoded entry states for its replay; 0 unless it has the effects of a metered evaluation. O(1).
#[inline]
pub fn stated_bytes(encoded: &[u8]) -> usize {
    Command::encoded_id(encoded).map_or(0, |id| stated_in(id, || Command::encoded_argument(encoded, 1)))
}

/// [`stated_bytes`] of an entry that is not encoded yet.
pub fn stated_bytes_of(entry: &Command) -> usize {
    stated_in(entry.id(), || entry.argument(1))
}

#[inline]
fn stated_in<'a>(id: CommandId, header: impl FnOnce() -> Option<&'a [u8]>) -> usize {
    let offset = match id {
        EFFECTS => ID_BYTES,
        STAGED_EFFECTS => ID_BYTES + size_of::<u64>(),
        _ => return 0,
    };
    Report::decode(header().unwrap_or_default(), offset).peak_bytes.map_or(0, |bytes| bytes as usize)
}

/// Passes each error of the command, or of its transaction's commands, to `visit` with the command that got it.
#[inline]
pub(crate) fn for_each_error(command: &Command, reply: &Value, visit: &mut dyn FnMut(&Command, &ErrorReply)) {
    match reply {
        Value::Error(error) => visit(command, error),
        Value::Array(replies) if is_batch(command) || once::is_wrapped(command) => {
            for_each_error_of_batch(command, replies, visit);
        }
        _ => {}
    }
}

fn for_each_error_of_batch(
    command: &Command,
    replies: &[Value],
    visit: &mut dyn FnMut(&Command, &ErrorReply),
) {
    if !replies.iter().any(|reply| matches!(reply, Value::Error(_))) {
        return;
    }
    let inner = once::unwrap(command).map(|(_, inner)| inner);
    let Some((_, parts)) = unpack_batch(inner.as_ref().unwrap_or(command)) else { return };
    for (part, reply) in parts.iter().zip(replies) {
        if let Value::Error(error) = reply {
            visit(part, error);
        }
    }
}

/// The number of writes that a reply refuses. Reads do not count, since replicas may answer them differently.
#[inline]
pub(crate) fn count(command: &Command, reply: &Value) -> u64 {
    let mut count = 0;
    for_each_error(command, reply, &mut |refused, _| count += u64::from(refused.spec().is_write()));
    count
}

/// Repeats the writes of one entry.
pub(super) struct Replay {
    /// How many more may be refused. `None` if that is not checked.
    refusals_left: Option<u64>,
    is_accepted: bool,
}

impl Replay {
    /// The number of refusals is at `offset` in the header, if that is so long.
    pub(super) fn new(write: &Write<'_>, header: &[u8], offset: usize) -> Replay {
        let Report { refusals, peak_bytes } = Report::decode(header, offset);
        // A transaction repeats its earlier rounds inside an evaluation, and may yet be aborted. Its commit checks them.
        Replay {
            refusals_left: refusals.filter(|_| !write.store.is_evaluating()),
            is_accepted: peak_bytes.is_some(),
        }
    }

    #[inline]
    pub(super) fn repeat(&mut self, write: &mut Write<'_>, command: &Command) {
        let reply = match self.is_accepted {
            true => meter::with_limits(Limits::Accepted, || write.repeat(command)),
            false => write.repeat(command),
        };
        // An evaluation adds these without executing them, also for requests that a relocation's fence has turned away.
        if is_wrong_partition(&reply) && matches!(command.id(), KEEP_REPLY | KEEP_READS | BOUNDARY) {
            return;
        }
        for_each_error(command, &reply, &mut |refused, error| self.on_error(write.store, refused, error));
    }

    #[cold]
    fn on_error(&mut self, store: &Store, command: &Command, error: &ErrorReply) {
        // The node discards the result of a job whose read from disk has failed. And a replica that may have given keys up no longer has
        // the state in which the writes were evaluated.
        let may_have_given_up = store.local.is_only_member && store.storage().may_have_damage();
        self.refusals_left.take_if(|_| *error == UNREADABLE || may_have_given_up);
        if let Some(left) = self.refusals_left.as_mut().filter(|_| command.spec().is_write()) {
            assert!(*left > 0, "an evaluated {} was refused in its replay: {error}", command.spec().name);
            *left -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;
    use crate::{Partition, entry};

    fn command(text: &str) -> Command {
        Command::from_parts(&text.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap()
    }

    fn with_token(inner: &Command) -> Command {
        once::wrap(&once::parse(&command("once token")).unwrap().0, inner)
    }

    /// Each increments `k`.
    fn writes() -> [Command; 4] {
        let batch = entry::batch(None, &[command("set other 1"), command("incr k")]);
        [with_token(&command("incr k")), with_token(&batch), batch, command("incr k")]
    }

    fn partition_with(value: &str) -> Partition {
        let mut partition = Partition::new([1; 16]);
        partition.apply(1, 10, 0, &command(&format!("set k {value}")));
        partition
    }

    /// Whether the replay succeeds in one entry, and in parts. `k` has the first value in the evaluation, and the second in the replay.
    fn replays(write: &Command, values: [&str; 2], is_checked: bool) -> [bool; 2] {
        [usize::MAX, 4].map(|part_bytes| {
            let [mut leader, mut follower] = values.map(partition_with);
            leader.begin_evaluation(10, 7);
            leader.evaluation().follow_version(if is_checked { CHECKED_VERSION } else { 1 });
            leader.evaluate(&command("set first 1"));
            leader.evaluate(write);
            let (parts, last) = leader.end_evaluation_in_parts(part_bytes);
            let mut entries = parts.iter().chain(&last).zip(2..);
            let apply = || entries.all(|(entry, index)| follower.apply(index, 10, 0, entry).is_ok());
            catch_unwind(AssertUnwindSafe(apply)).unwrap_or(false)
        })
    }

    #[test]
    fn a_write_that_only_its_replay_refuses_stops_the_replica() {
        for write in writes() {
            assert_eq!(replays(&write, ["1", "1"], true), [true; 2], "{write:?}");
            assert_eq!(replays(&write, ["1", "text"], true), [false; 2], "{write:?}");
        }
    }

    #[test]
    fn a_refusal_that_the_client_has_seen_is_repeated() {
        for write in writes() {
            assert_eq!(replays(&write, ["text", "text"], true), [true; 2], "{write:?}");
        }
    }

    #[test]
    fn the_effects_of_a_release_replay_as_they_ran() {
        for write in writes() {
            assert_eq!(replays(&write, ["1", "text"], false), [true; 2], "{write:?}");
        }
    }
}
