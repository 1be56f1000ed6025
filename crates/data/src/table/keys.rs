//! Where a command's keys are among its arguments.

use core::ops::Range;

use keypact_resp::Arguments;

use super::{Family, Flags};
use crate::Command;
use crate::integer::integer;

/// Keys whose positions depend on the arguments.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Movable {
    None,
    /// The argument at this index counts the keys that follow it.
    Counted(usize),
    /// The first argument counts the pairs of a key and a value that follow it.
    CountedPairs,
    /// The first half of what follows `STREAMS`.
    Streams,
    /// The destination after `STORE` or `STOREDIST`; options start at this index.
    Store(usize),
}

impl Movable {
    /// From one key to the next.
    pub(crate) fn step(self) -> usize {
        if self == Movable::CountedPairs { 2 } else { 1 }
    }

    /// The arguments that hold these keys; empty if the arguments are malformed.
    pub(crate) fn indices(self, arguments: &Arguments) -> Range<usize> {
        let found = match self {
            Movable::None => None,
            Movable::Counted(at) => counted(arguments, at, 1),
            Movable::CountedPairs => counted(arguments, 1, 2),
            Movable::Streams => streams(arguments),
            Movable::Store(from) => options(arguments, from)
                .filter(|&(at, name)| is_any(name, &["store", "storedist"]) && at + 1 < arguments.len())
                .last()
                .map(|(at, _)| at + 1..at + 2),
        };
        found.unwrap_or(0..0)
    }
}

impl Command {
    /// Argument 1, if the command's row shows that it concerns this key and no other. Much cheaper than [`Command::keys`].
    #[doc(hidden)]
    #[inline(always)]
    pub fn sole_key(&self) -> Option<&[u8]> {
        let (spec, arguments) = (self.spec(), self.arguments());
        let is_sole = spec.first_key == 1
            && (spec.last_key == 1 || (spec.last_key == -1 && arguments.len() == 2))
            && matches!(spec.movable, Movable::None)
            && spec.family != Family::Internal
            && !spec.has_patterns
            && !spec.flags.contains(Flags::KEYSPACE);
        if is_sole { arguments.get(1) } else { None }
    }
}

fn counted(arguments: &Arguments, at: usize, step: usize) -> Option<Range<usize>> {
    let count = match arguments.get(at)? {
        [digit @ b'0'..=b'9'] => usize::from(digit - b'0') * step,
        text => usize::try_from(integer(text)?).ok()?.checked_mul(step)?,
    };
    (count < arguments.len() - at).then(|| at + 1..at + 1 + count)
}

fn streams(arguments: &Arguments) -> Option<Range<usize>> {
    let first = options(arguments, 1).find(|(_, name)| is_any(name, &["streams"]))?.0 + 1;
    let rest = arguments.len() - first;
    rest.is_multiple_of(2).then_some(first..first + rest / 2)
}

/// Whether a `SORT` looks up other keys through a `BY` or `GET` pattern.
pub(crate) fn has_sort_pattern(arguments: &Arguments) -> bool {
    sort_prefixes(arguments).next().is_some()
}

/// The text before the `*` of each such pattern.
pub(crate) fn sort_prefixes(arguments: &Arguments) -> impl Iterator<Item = &[u8]> {
    options(arguments, 2).filter_map(move |(at, name)| {
        let pattern = arguments.get(at + 1).filter(|_| is_any(name, &["by", "get"]))?;
        Some(&pattern[..pattern.iter().position(|byte| *byte == b'*')?])
    })
}

/// Option names with their indices. Option values are skipped, since a value may be spelled like a name.
pub(crate) fn options(arguments: &Arguments, mut next: usize) -> impl Iterator<Item = (usize, &[u8])> {
    core::iter::from_fn(move || {
        let (at, name) = (next, arguments.get(next)?);
        next += match is_any(name, &["group", "limit"]) {
            true => 3,
            false => 1 + usize::from(is_any(name, &["by", "get", "count", "block", "store", "storedist"])),
        };
        Some((at, name))
    })
}

pub(crate) fn is_any(word: &[u8], names: &[&str]) -> bool {
    names.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes()))
}

/// How a command uses its `nth` key, as in `COMMAND GETKEYSANDFLAGS`: `access` reads the value; `insert`, `update` and
/// `delete` write it; `not_key` marks a shard channel.
pub fn key_flags(command: &Command, nth: usize) -> &'static [&'static str] {
    let spec = command.spec();
    match spec.call_key_flags {
        Some(flags) => flags(command.arguments()),
        None if nth > 0 && !spec.other_key_flags.is_empty() => spec.other_key_flags,
        None => spec.key_flags,
    }
}
