//! Items, the immutable writes that make up a key.

use std::sync::Arc;

use keypact_crdt::Decimal;
use keypact_ordering::clock::{Dot, HybridStamp, VectorClock};

use super::eviction::Access;
use crate::events::Class;
use crate::values::Kind;
use crate::values::spec::Commands;

/// The part of a key that an item belongs to. Of concurrently written types, the first in this order is visible.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Section {
    Deadline,
    String,
    Hash,
    Set,
    SortedSet,
    List,
    StringResets,
    ScoreResets,
    HashResets,
}

impl Section {
    pub(super) const LAST_VALUE: Section = Section::List;

    /// By their number in the encoding.
    pub(super) const ALL: [Section; 9] = [
        Section::Deadline,
        Section::String,
        Section::Hash,
        Section::Set,
        Section::StringResets,
        Section::HashResets,
        Section::SortedSet,
        Section::ScoreResets,
        Section::List,
    ];

    /// Whether an item here makes its key exist.
    pub(super) fn is_value(self) -> bool {
        (Section::String..=Section::LAST_VALUE).contains(&self)
    }

    /// The first of the types that this one hides.
    pub(super) fn first_hidden(self) -> Option<Section> {
        Section::ALL.into_iter().filter(|other| other.is_value() && *other > self).min()
    }

    /// The type of the values that items here make up.
    pub(crate) fn kind(self) -> Option<Kind> {
        match self {
            Section::String => Some(Kind::String),
            Section::Hash => Some(Kind::Hash),
            Section::Set => Some(Kind::Set),
            Section::SortedSet => Some(Kind::SortedSet),
            Section::List => Some(Kind::List),
            Section::Deadline | Section::StringResets | Section::ScoreResets | Section::HashResets => None,
        }
    }

    /// The commands that rebuild a value. A section that holds no values gets those of strings.
    pub(crate) fn commands(self) -> &'static Commands {
        self.kind().unwrap_or(Kind::String).commands()
    }

    pub(crate) fn class(self) -> Class {
        self.kind().unwrap_or(Kind::String).spec().events
    }

    /// The sections of a counter's counts and of its resets, given either.
    pub(super) fn counter(self) -> (Section, Section) {
        match self {
            Section::Hash | Section::HashResets => (Section::Hash, Section::HashResets),
            Section::SortedSet | Section::ScoreResets => (Section::SortedSet, Section::ScoreResets),
            _ => (Section::String, Section::StringResets),
        }
    }

    pub(super) fn type_name(self) -> &'static str {
        self.kind().map_or("none", Kind::name)
    }
}

/// The running total of one replica's increments, as of one of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Count {
    /// The latest increment included.
    pub(super) dot: Dot,
    /// The counter of the first increment included. A replica starts a new run once it has seen its count removed.
    pub(super) run: u64,
    pub(super) total: i128,
    /// The total of its float increments, if it has had any.
    pub(super) float_total: Option<Arc<Decimal>>,
    /// When the oldest item that the run adds to was written, or else when it began. 0 if that is unknown.
    pub(super) since_ms: u64,
}

impl Count {
    pub(super) fn same_run(&self, other: &Count) -> bool {
        self.dot.replica == other.dot.replica && self.run == other.run
    }
}

/// The deadline written by `PERSIST`. It wins against concurrent deadlines.
pub(super) const NEVER: u64 = u64::MAX;

/// A scheduled removal of a key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Deadline {
    pub(super) at_ms: u64,
    pub(super) observed: VectorClock,
    /// The observed counts of a string counter. They become resets if their runs continue concurrently.
    pub(super) counts: Vec<Count>,
    /// Whether it also removes what was written concurrently before `at_ms`. Those of cluster version 2 do not.
    pub(super) covers_key: bool,
}

impl Deadline {
    /// A later write belongs to a new key of that name. Otherwise a replica that returns after weeks would delete it.
    pub(super) fn covers(&self, item: &Item) -> bool {
        (self.covers_key && item.written_ms() <= self.at_ms) || self.observed.contains(item.dot)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Payload {
    /// A string, the value of a hash field, a score, a list element, or a set member with an empty value.
    Register(HybridStamp),
    /// A set member of cluster version 2.
    Member,
    /// Some registers of a HyperLogLog, in its string format.
    Sketch(HybridStamp),
    Count(Box<Count>),
    /// A removed count of another replica. If that replica continues the run concurrently, this much is subtracted.
    Reset(Box<Count>),
    Deadline(Box<Deadline>),
}

/// The address of a string, hash field or member. A string's field is empty, and a list element's is its position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Cell<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) section: Section,
    pub(crate) field: &'a [u8],
}

impl<'a> Cell<'a> {
    pub(crate) fn new(key: &'a [u8], section: Section, field: &'a [u8]) -> Cell<'a> {
        Cell { key, section, field }
    }

    pub(crate) fn string(key: &'a [u8]) -> Cell<'a> {
        Cell::new(key, Section::String, b"")
    }

    pub(super) fn resets(self) -> Cell<'a> {
        Cell { section: self.section.counter().1, ..self }
    }
}

/// One write, named by its dot.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Item {
    pub(super) dot: Dot,
    pub(super) section: Section,
    pub(super) payload: Payload,
    /// Key, field and value.
    pub(crate) bytes: Box<[u8]>,
    key_end: u32,
    field_end: u32,
    pub(super) access: Access,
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
            access: Access::default(),
        })
    }

    pub(crate) fn key(&self) -> &[u8] {
        &self.bytes[..self.key_end as usize]
    }

    pub(crate) fn field(&self) -> &[u8] {
        &self.bytes[self.key_end as usize..self.field_end as usize]
    }

    pub(crate) fn value(&self) -> &[u8] {
        &self.bytes[self.field_end as usize..]
    }

    pub(crate) fn cell(&self) -> Cell<'_> {
        Cell::new(self.key(), self.section, self.field())
    }

    pub(super) fn stamp(&self) -> Option<HybridStamp> {
        match self.payload {
            Payload::Register(stamp) => Some(stamp),
            _ => None,
        }
    }

    /// 0 if it is unknown. A count is as old as the value that it adds to, so that the two expire together.
    pub(super) fn written_ms(&self) -> u64 {
        match &self.payload {
            Payload::Register(stamp) | Payload::Sketch(stamp) => stamp.wall_ms,
            Payload::Count(count) => count.since_ms,
            _ => 0,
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
        Some(kept) if kept.dot < count.dot => kept.clone_from(count),
        Some(_) => {}
        None => counts.push(count.clone()),
    }
}
