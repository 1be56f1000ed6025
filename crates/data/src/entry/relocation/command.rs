//! The internal commands of a relocation. The first argument of each holds its numbers, as big-endian `u64`.

use keypact_partitioning::range::RangeKey;
use keypact_resp::Arguments;

use super::{Selection, Selector};
use crate::commands::relocation::*;
use crate::containers::u64_at;
use crate::store::scope::position_of;
use crate::{Command, CommandId};

/// A parsed command. An empty `range_end` is unbounded; any other is an encoded position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Request<'a> {
    Check { selection: Selection },
    Estimate { selection: Selection },
    Open { epoch: u64, range_end: &'a [u8], prefixes: Vec<&'a [u8]> },
    Import { source: u64, number: u64, bytes: &'a [u8] },
    Seal { source: u64, number: u64, epoch: u64, sources: u32, unix_ms: u64 },
    Activate { range_end: &'a [u8] },
    Fence { epoch: u64, selection: Selection },
    Unfence { epoch: u64, revision: u64 },
    Trim { epoch: u64, revision: u64, selection: Selection, keeps_prefix: bool },
}

impl<'a> Request<'a> {
    /// `None` for any other command, and for a malformed one.
    pub(crate) fn parse(command: &'a Command) -> Option<Request<'a>> {
        Request::of_arguments(command.id(), command.arguments())
    }

    pub(crate) fn of_arguments(id: CommandId, arguments: &'a Arguments) -> Option<Request<'a>> {
        let numbers = arguments.get(1)?;
        let bytes = arguments.get(2)?;
        let [a, b, c, d, e] = [0, 8, 16, 24, 32].map(|offset| u64_at(numbers, offset));
        let selection = || Selection::decode(bytes);
        Some(match id {
            CHECK => Request::Check { selection: selection()? },
            ESTIMATE => Request::Estimate { selection: selection()? },
            OPEN => {
                Request::Open { epoch: a, range_end: bytes, prefixes: arguments.iter().skip(3).collect() }
            }
            IMPORT => Request::Import { source: a, number: b, bytes },
            SEAL => Request::Seal { source: a, number: b, epoch: c, sources: d.try_into().ok()?, unix_ms: e },
            ACTIVATE => Request::Activate { range_end: bytes },
            FENCE => Request::Fence { epoch: a, selection: selection()? },
            UNFENCE => Request::Unfence { epoch: a, revision: b },
            TRIM => Request::Trim { epoch: a, revision: b, selection: selection()?, keeps_prefix: c != 0 },
            _ => return None,
        })
    }
}

/// Whether the command is one of this module's.
#[inline]
pub(crate) fn is_relocation(command: &Command) -> bool {
    (CHECK..=TRIM).contains(&command.id())
}

fn encode_numbers(numbers: &[u64]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
}

fn build(id: CommandId, numbers: &[u64], bytes: &[u8]) -> Command {
    Command::internal(id, &[&encode_numbers(numbers), bytes])
}

/// A read of a logged source. Fails with `UNSUPPORTED`, naming the key, if gossip cannot hold some selected key.
pub fn check(selector: &Selector) -> Command {
    build(CHECK, &[], &Selection::from(selector).encode())
}

/// A read of a source. Replies with the number of selected keys, their bytes and their items, estimated from a bounded sample. A
/// hash or set has an item for each element, and any other key has one.
pub fn estimate(selector: &Selector) -> Command {
    build(ESTIMATE, &[], &Selection::from(selector).encode())
}

/// Marks a target as importing, and sets the end of its range. Replaces its prefix fences, unless a higher epoch has
/// changed them. It has no effect after [`activate`].
pub fn open(epoch: u64, range_end: Option<&RangeKey>, prefixes: &[Vec<u8>]) -> Command {
    let numbers = encode_numbers(&[epoch]);
    let end = range_end.map(position_of).unwrap_or_default();
    let parts = [&numbers[..], &end[..]].into_iter().chain(prefixes.iter().map(Vec::as_slice));
    Command::internal(OPEN, &parts.collect::<Vec<_>>())
}

/// Gives a target the next bytes of a source's stream, cut anywhere. Entry 0 is an empty import, and a repeat changes
/// nothing. Fails with `RESTART` after a gap, a malformed record or [`activate`].
pub fn import(source: u64, number: u64, bytes: &[u8]) -> Command {
    build(IMPORT, &[source, number], bytes)
}

/// Tells a target that it has everything of one of its `sources`, as of the fence of `epoch` and the source's time
/// `unix_ms`. It is numbered with the imports.
pub fn seal(source: u64, number: u64, epoch: u64, sources: u32, unix_ms: u64) -> Command {
    build(SEAL, &[source, number, epoch, sources.into(), unix_ms], &[])
}

/// Ends a target's import. It may lower the end of its range, but never raises it.
pub fn activate(range_end: Option<&RangeKey>) -> Command {
    build(ACTIVATE, &[], &range_end.map(position_of).unwrap_or_default())
}

/// Makes a source stop serving the selected keys, and replies with the mark of the [`super::Fence`]. Fails with `STALE`
/// if the epoch is closed or a later one is fenced, and with `TRYAGAIN` while there are prepared transactions or leftovers.
pub fn fence(epoch: u64, selector: &Selector) -> Command {
    build(FENCE, &[epoch], &Selection::from(selector).encode())
}

/// Lifts a fence of at most this epoch, and closes the epoch.
pub fn unfence(epoch: u64) -> Command {
    build(UNFENCE, &[epoch], &[])
}

/// Raises `Source::routed_since` to this catalog revision, and changes nothing else: it is an [`unfence`] of
/// epoch 0, which no fence has. Releases before cluster version 4 ignore the revision.
pub fn require_revision(revision: u64) -> Command {
    build(UNFENCE, &[0, revision], &[])
}

/// The revision of a [`require_revision`]; 0 for any other command.
pub fn required_revision(command: &Command) -> u64 {
    command.argument(1).filter(|_| command.id() == UNFENCE).map_or(0, |numbers| u64_at(numbers, 8))
}

/// Makes a source give the selected keys up for good, and deletes some of them. Replies with 0 once all are gone.
///
/// A position then becomes the end of the range. A prefix becomes a prefix fence if `keeps_prefix`, and is forgotten
/// otherwise. Epoch 0 repairs a group that may have lost its trim in a failover.
pub fn trim(epoch: u64, revision: u64, selector: &Selector, keeps_prefix: bool) -> Command {
    build(TRIM, &[epoch, revision, keeps_prefix.into()], &Selection::from(selector).encode())
}

/// The epoch of a [`fence`]; `None` for any other command.
pub fn fence_epoch(command: &Command) -> Option<u64> {
    command.argument(1).filter(|_| command.id() == FENCE).map(|numbers| u64_at(numbers, 0))
}

/// Whether [`trim`] made the command.
pub fn is_trim(command: &Command) -> bool {
    command.id() == TRIM
}

/// A [`trim`] that continues the one of this epoch and selection.
pub(super) fn continued_trim(epoch: u64, selection: &Selection) -> Command {
    build(TRIM, &[epoch, 0, 0], &selection.encode())
}
