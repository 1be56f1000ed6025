//! Deltas and their encoding, shared by the log, peer messages and checkpoints.

use std::sync::Arc;

use bytes::Bytes;
use keypact_crdt::protocol::{DecodeError, Wire};
use keypact_crdt::{Decimal, Position};
use keypact_ordering::clock::{Dot, DotContext, HybridStamp, VectorClock, varint};

use super::item::{Cell, Count, Deadline, Item, Payload, Section};
use super::value::stored_score;
use crate::sort::CompactSort;

/// An item's tag is twice the number of its section, plus these flags. Cluster version 2 has the first, and six sections.
const COUNT: u64 = 1;
/// A set member has a stamp, a count has a time and a float total, and a deadline says whether it covers the key.
const EXTENDED: u64 = 1 << 5;
const SKETCH: u64 = 1 << 6;

/// The effect of one command, or one part of a repair. Applying deltas is commutative and idempotent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Delta {
    /// Includes the dots of `items`. A removal that writes nothing has a dot too, so that digests reveal it.
    pub(super) events: DotContext,
    pub(super) removed: DotContext,
    /// In dot order; none is in `removed`.
    pub(super) items: Vec<Arc<Item>>,
}

impl Delta {
    /// Counts the events as applied, and removes whatever they wrote.
    #[doc(hidden)]
    #[must_use]
    pub fn burying(events: DotContext) -> Delta {
        Delta { removed: events.clone(), events, items: Vec::new() }
    }

    /// Its events and removals. Only an injected bug applies them alone.
    #[doc(hidden)]
    #[must_use]
    pub fn without_items(&self) -> Delta {
        Delta { items: Vec::new(), ..self.clone() }
    }
}

impl keypact_crdt::Delta for Delta {
    fn join(&mut self, other: Delta) {
        self.events.merge(&other.events);
        self.removed.merge(&other.removed);
        self.items.extend(other.items);
        self.items.retain(|item| !self.removed.contains(item.dot));
        self.items.compact_sort_by_key(|item| item.dot);
        self.items.dedup_by_key(|item| item.dot);
    }

    fn is_empty(&self) -> bool {
        self.events.is_empty() && self.removed.is_empty()
    }

    fn events(&self) -> DotContext {
        self.events.clone()
    }

    fn encoded_len(&self) -> usize {
        let items: usize = self.items.iter().map(|item| item_len(item)).sum();
        self.events.encoded_len() + self.removed.encoded_len() + items
    }
}

impl Wire for Delta {
    fn encode(&self, out: &mut Vec<u8>) {
        self.events.encode(out);
        self.removed.encode(out);
        for item in &self.items {
            header(item, &mut |number| varint::put(number, out));
            out.extend_from_slice(&item.bytes);
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Delta, DecodeError> {
        let (events, removed) = (DotContext::take(&mut bytes)?, DotContext::take(&mut bytes)?);
        let mut items: Vec<Arc<Item>> = Vec::new();
        while !bytes.is_empty() {
            let item = take_item(&mut bytes)?;
            let ordered = items.last().is_none_or(|last| last.dot < item.dot);
            if !ordered || !events.contains(item.dot) || removed.contains(item.dot) {
                return Err(DecodeError::new("ordered items that are live events of their delta"));
            }
            items.push(item);
        }
        Ok(Delta { events, removed, items })
    }
}

pub(super) fn item_len(item: &Item) -> usize {
    let mut len = item.bytes.len();
    header(item, &mut |number| len += varint::len(number));
    len
}

fn tag(item: &Item) -> u64 {
    let is_extended = |count: &Count| count.since_ms > 0 || count.float_total.is_some();
    let (kind, is_extended) = match &item.payload {
        Payload::Register(_) => (0, item.section == Section::Set),
        Payload::Member => (0, false),
        Payload::Sketch(_) => (SKETCH, false),
        Payload::Count(count) => (COUNT, is_extended(count)),
        Payload::Reset(count) => (0, is_extended(count)),
        Payload::Deadline(deadline) => (0, deadline.covers_key || deadline.counts.iter().any(is_extended)),
    };
    let number = Section::ALL.iter().take_while(|section| **section != item.section).count() as u64;
    number << 1 | kind | if is_extended { EXTENDED } else { 0 }
}

/// Everything in an item but its bytes, as a sequence of integers.
pub(super) fn header(item: &Item, put: &mut impl FnMut(u64)) {
    put(item.dot.replica.0);
    put(item.dot.counter);
    let tag = tag(item);
    let is_extended = tag & EXTENDED != 0;
    put(tag);
    match &item.payload {
        Payload::Register(stamp) | Payload::Sketch(stamp) => {
            put(stamp.wall_ms);
            put(stamp.count.into());
        }
        Payload::Member => {}
        Payload::Count(count) | Payload::Reset(count) => put_count(count, is_extended, put),
        Payload::Deadline(deadline) => {
            put(deadline.at_ms);
            put(deadline.observed.len() as u64);
            for (replica, counter) in deadline.observed.iter() {
                put(replica.0);
                put(counter);
            }
            put(deadline.counts.len() as u64);
            deadline.counts.iter().for_each(|count| put_count(count, is_extended, put));
            if is_extended {
                put(deadline.covers_key.into());
            }
        }
    }
    for part in [item.key(), item.field(), item.value()] {
        put(part.len() as u64);
    }
}

fn put_count(count: &Count, is_extended: bool, put: &mut impl FnMut(u64)) {
    let zigzag = (count.total << 1 ^ count.total >> 127) as u128;
    for number in [count.dot.replica.0, count.dot.counter, count.run, zigzag as u64, (zigzag >> 64) as u64] {
        put(number);
    }
    if is_extended {
        let text = count.float_total.as_ref().map(ToString::to_string).unwrap_or_default();
        put(count.since_ms);
        put(text.len() as u64);
        // ASCII characters are their own varints.
        text.bytes().for_each(|character| put(character.into()));
    }
}

fn take_count(bytes: &mut Bytes, is_extended: bool) -> Result<Count, DecodeError> {
    let (dot, run) = (Dot::take(bytes)?, varint::take(bytes)?);
    let zigzag = u128::from(varint::take(bytes)?) | u128::from(varint::take(bytes)?) << 64;
    let (since_ms, len) =
        if is_extended { (varint::take(bytes)?, varint::take_count(bytes, 1)?) } else { (0, 0) };
    let parse = |text: Bytes| {
        str::from_utf8(&text).ok().and_then(Decimal::parse).ok_or(DecodeError::new("a decimal"))
    };
    let float_total = (len > 0).then(|| parse(bytes.split_to(len))).transpose()?.map(Arc::new);
    Ok(Count { dot, run, total: (zigzag >> 1) as i128 ^ -((zigzag & 1) as i128), float_total, since_ms })
}

fn take_deadline(bytes: &mut Bytes, is_extended: bool) -> Result<Deadline, DecodeError> {
    let (at_ms, mut observed) = (varint::take(bytes)?, VectorClock::new());
    for _ in 0..varint::take_count(bytes, 2)? {
        observed.observe(Dot::take(bytes)?);
    }
    let counts = (0..varint::take_count(bytes, 5)?)
        .map(|_| take_count(bytes, is_extended))
        .collect::<Result<_, _>>()?;
    Ok(Deadline { at_ms, observed, counts, covers_key: is_extended && varint::take(bytes)? != 0 })
}

fn take_item(bytes: &mut Bytes) -> Result<Arc<Item>, DecodeError> {
    let (dot, tag) = (Dot::take(bytes)?, varint::take(bytes)?);
    let unknown = DecodeError::new("a known kind of item");
    let section = *Section::ALL.get((tag & !(EXTENDED | SKETCH)) as usize >> 1).ok_or(unknown)?;
    let is_extended = tag & EXTENDED != 0;
    let payload = match (section, tag & (COUNT | SKETCH)) {
        (Section::String | Section::Hash | Section::SortedSet, COUNT) => {
            Payload::Count(Box::new(take_count(bytes, is_extended)?))
        }
        (Section::String, SKETCH) => Payload::Sketch(HybridStamp::take(bytes)?),
        (_, 1..) => return Err(unknown),
        (Section::Set, _) if !is_extended => Payload::Member,
        (Section::Deadline, _) => Payload::Deadline(Box::new(take_deadline(bytes, is_extended)?)),
        _ if section.is_value() => Payload::Register(HybridStamp::take(bytes)?),
        _ => Payload::Reset(Box::new(take_count(bytes, is_extended)?)),
    };
    let mut length = || varint::take_count(bytes, 1);
    let (key, field, value) = (length()?, length()?, length()?);
    let has_fields = !matches!(section, Section::Deadline | Section::String | Section::StringResets);
    if key + field + value > bytes.len().min(u32::MAX as usize) || (field > 0 && !has_fields) {
        return Err(DecodeError::new("an item's key, field and value"));
    }
    let text = bytes.split_to(key + field + value);
    let item = Item::new(
        dot,
        Cell::new(&text[..key], section, &text[key..key + field]),
        payload,
        &text[key + field..],
    );
    let is_valid = match (section, &item.payload) {
        (Section::List, _) => Position::from_bytes(item.field()).is_some(),
        (Section::SortedSet, Payload::Register(_)) => stored_score(item.value()).is_some(),
        _ => true,
    };
    is_valid.then_some(item).ok_or(DecodeError::new("a position or a score"))
}
