//! Items, the immutable writes that make up a key, and how concurrent ones combine into a value.

use std::borrow::Cow;
use std::sync::Arc;

use keypact_ordering::clock::{Dot, HybridStamp, VectorClock};

use crate::integer::integer;

/// The part of a key that an item belongs to. Of concurrently written types, the first in this order is visible.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Section {
    Deadline,
    String,
    Hash,
    Set,
    StringResets,
    HashResets,
}

impl Section {
    pub(super) const ALL: [Section; 6] = [
        Section::Deadline,
        Section::String,
        Section::Hash,
        Section::Set,
        Section::StringResets,
        Section::HashResets,
    ];

    /// Whether an item here makes its key exist.
    pub(super) fn is_value(self) -> bool {
        matches!(self, Section::String | Section::Hash | Section::Set)
    }

    /// The sections of a counter's counts and of its resets, given either.
    pub(super) fn counter(self) -> (Section, Section) {
        match self {
            Section::Hash | Section::HashResets => (Section::Hash, Section::HashResets),
            _ => (Section::String, Section::StringResets),
        }
    }

    pub(super) fn type_name(self) -> &'static str {
        match self {
            Section::String => "string",
            Section::Hash => "hash",
            Section::Set => "set",
            _ => "none",
        }
    }
}

/// The running total of one replica's increments, as of one of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Count {
    /// The latest increment included.
    pub(super) dot: Dot,
    /// The counter of the first increment included. A replica starts a new run once it has seen its count removed.
    pub(super) run: u64,
    pub(super) total: i128,
}

impl Count {
    pub(super) fn same_run(&self, other: &Count) -> bool {
        self.dot.replica == other.dot.replica && self.run == other.run
    }
}

/// The deadline written by `PERSIST`. It wins against concurrent deadlines.
pub(super) const NEVER: u64 = u64::MAX;

/// A scheduled removal of the writes that its author had observed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Deadline {
    pub(super) at_ms: u64,
    pub(super) observed: VectorClock,
    /// The observed counts of a string counter. They become resets if their runs continue concurrently.
    pub(super) counts: Vec<Count>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Payload {
    /// A string or the value of a hash field.
    Register(HybridStamp),
    Member,
    Count(Box<Count>),
    /// A removed count of another replica. If that replica continues the run concurrently, this much is subtracted.
    Reset(Box<Count>),
    Deadline(Box<Deadline>),
}

/// The address of a string, hash field or set member. A string's field is empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Cell<'a> {
    pub(super) key: &'a [u8],
    pub(super) section: Section,
    pub(super) field: &'a [u8],
}

impl<'a> Cell<'a> {
    pub(super) fn new(key: &'a [u8], section: Section, field: &'a [u8]) -> Cell<'a> {
        Cell { key, section, field }
    }

    pub(super) fn string(key: &'a [u8]) -> Cell<'a> {
        Cell::new(key, Section::String, b"")
    }

    pub(super) fn resets(self) -> Cell<'a> {
        Cell { section: self.section.counter().1, ..self }
    }
}

/// One write, named by its dot.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Item {
    pub(super) dot: Dot,
    pub(super) section: Section,
    pub(super) payload: Payload,
    /// Key, field and value.
    pub(super) bytes: Box<[u8]>,
    key_end: u32,
    field_end: u32,
}

impl Item {
    pub(super) fn new(dot: Dot, cell: Cell<'_>, payload: Payload, value: &[u8]) -> Arc<Item> {
        let field_end = u32::try_from(cell.key.len() + cell.field.len()).expect("deltas are far below 4 GiB");
        let bytes = [cell.key, cell.field, value].concat().into();
        Arc::new(Item {
            dot,
            section: cell.section,
            payload,
            bytes,
            key_end: cell.key.len() as u32,
            field_end,
        })
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.bytes[..self.key_end as usize]
    }

    pub(super) fn field(&self) -> &[u8] {
        &self.bytes[self.key_end as usize..self.field_end as usize]
    }

    pub(super) fn value(&self) -> &[u8] {
        &self.bytes[self.field_end as usize..]
    }

    pub(super) fn cell(&self) -> Cell<'_> {
        Cell::new(self.key(), self.section, self.field())
    }

    pub(super) fn stamp(&self) -> Option<HybridStamp> {
        match self.payload {
            Payload::Register(stamp) => Some(stamp),
            _ => None,
        }
    }

    /// The count of a count or a reset.
    pub(super) fn count(&self) -> Option<&Count> {
        match &self.payload {
            Payload::Count(count) | Payload::Reset(count) => Some(count),
            _ => None,
        }
    }

    pub(super) fn deadline(&self) -> Option<&Deadline> {
        match &self.payload {
            Payload::Deadline(deadline) => Some(deadline),
            _ => None,
        }
    }
}

/// Keeps the latest count of each run. An older one is present while the increment that replaced it is in transit.
pub(super) fn keep_latest(counts: &mut Vec<Count>, count: &Count) {
    match counts.iter_mut().find(|kept| kept.same_run(count)) {
        Some(kept) if kept.dot < count.dot => *kept = *count,
        Some(_) => {}
        None => counts.push(*count),
    }
}

/// The value of a cell: the register with the latest stamp, plus all counts unless that register is not an integer.
pub(super) fn resolve<'a>(
    items: impl Iterator<Item = &'a Arc<Item>>,
    resets: impl FnOnce() -> Vec<Count>,
) -> Option<Cow<'a, [u8]>> {
    let (mut winner, mut counts) = (None, Vec::new());
    for item in items {
        match &item.payload {
            Payload::Register(stamp) => winner = winner.max(Some((*stamp, item.dot, item.value()))),
            Payload::Count(count) => keep_latest(&mut counts, count),
            _ => {}
        }
    }
    let text = winner.map(|(.., text)| text);
    let base = if counts.is_empty() { None } else { text.map_or(Some(0), integer) };
    let Some(base) = base else { return text.map(Cow::Borrowed) };
    let resets = resets();
    let remaining = counts.iter().map(|count| match resets.iter().find(|reset| reset.same_run(count)) {
        Some(reset) if reset.dot >= count.dot => 0,
        Some(reset) => count.total.wrapping_sub(reset.total),
        None => count.total,
    });
    Some(Cow::Owned(remaining.fold(i128::from(base), i128::wrapping_add).to_string().into_bytes()))
}
