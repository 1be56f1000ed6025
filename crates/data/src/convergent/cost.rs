//! Estimates of how long work on a store takes, in nanoseconds. They depend only on the store and the input.

use bytes::Bytes;
use keypact_ordering::clock::{Dot, DotContext};

use super::edit::SWEEP_ITEMS;
use super::item::{Cell, Section};
use super::{Delta, Store};
use crate::integer::integer;
use crate::{Command, entry};

/// Looking up, inserting or removing one item.
pub(super) const ITEM_NS: u64 = 1_500;
/// Visiting one key in order.
const KEY_NS: u64 = 200;
/// Merging the sketches of a HyperLogLog.
const SKETCH_NS: u64 = 20_000;
/// A search in a list is short if it ends within this many elements. As many expired keys are measured one by one.
pub(crate) const PROBED: usize = 32;
/// An encoded item has at least about this many bytes.
const ITEM_BYTES_MIN: u64 = 24;
/// Keys with up to this many items count as trivial.
const FEW_ITEMS: usize = 16;
/// A flush removes up to this many items one by one, and `DBSIZE` examines as many deadlines.
const STEP_ITEMS: u64 = 4_096;

/// What a command does besides reading its arguments. Each row that a gossip keyspace serves states it.
#[derive(Clone, Copy)]
pub(crate) enum Work {
    /// It touches only the fields that it names.
    Named,
    /// It may touch every item of its keys.
    Whole,
    /// It is `Named` without a count in its second argument, and otherwise `Whole`.
    NamedUnlessCounted,
    /// It is `Named` with a positive time in its second argument. Any other time deletes the key.
    TimeToLive,
    /// It visits as many elements of a list or sorted set as the function returns. `None` means only those that it names.
    Elements(fn(&Store, &Command) -> Option<usize>),
    /// It picks as many elements as its second argument counts, from a copy of the value.
    Sample,
    /// It picks as many elements as its second argument counts, by rank.
    RankedSample,
    /// It visits `COUNT` elements of a collection.
    Scan,
    /// It reads the strings at its keys.
    Strings,
    /// It compares each byte of one string with each byte of another.
    StringProduct,
    /// It merges the sketches of each key.
    Sketches,
    /// It copies its keys' values several times.
    Rewrite,
    /// It decodes a payload.
    Payload,
    /// It visits `COUNT` keys.
    KeyScan,
    /// It visits every key.
    AllKeys,
    /// It visits every item.
    AllItems,
    /// It examines a bounded number of the expired keys.
    KeyCount,
    /// It may skip all expired keys.
    RandomKey,
    /// It removes a bounded number of items.
    Flush,
    /// It runs other commands.
    Batch,
}

/// Whether the command touches only the fields that it names, or the elements that its [`Work`] counts.
/// Every other command is charged for its keys' whole values.
fn is_point(command: &Command) -> bool {
    match command.spec().in_gossip.work {
        Work::NamedUnlessCounted | Work::Sample => command.argument(2).is_none(),
        Work::TimeToLive => command.argument(2).and_then(integer).is_some_and(i64::is_positive),
        work => {
            matches!(work, Work::Named | Work::Elements(_) | Work::RankedSample | Work::Scan | Work::Sketches)
        }
    }
}

fn magnitude(argument: &[u8]) -> u64 {
    integer(argument).map_or(0, i64::unsigned_abs)
}

#[doc(hidden)]
impl Store {
    /// The time that [`Store::execute`] takes.
    pub fn cost_ns(&self, command: &Command, now_ms: u64) -> u64 {
        // A command whose estimate panics is left to a job.
        crate::containment::contain(|| self.estimate_ns(command, now_ms)).unwrap_or(STEP_ITEMS * ITEM_NS)
    }

    fn estimate_ns(&self, command: &Command, now_ms: u64) -> u64 {
        let (arguments, work) = (command.arguments(), command.spec().in_gossip.work);
        let own_ns = arguments.len() as u64 * ITEM_NS + command.encoded_len() as u64 / 2;
        let (items, due) = (self.items.by_dot().len() as u64, || self.items.due(now_ms) as u64);
        let string_bytes =
            |key| self.items.of_cell(Cell::string(key)).map(|item| item.bytes.len() as u64).sum();
        let further_ns = match work {
            Work::Batch => {
                let commands = entry::unpack_batch(command).into_iter().flat_map(|(_, commands)| commands);
                return commands.map(|inner| self.cost_ns(&inner, now_ms)).fold(0, u64::saturating_add);
            }
            Work::AllKeys => self.items.keys() as u64 * KEY_NS,
            Work::AllItems => items * KEY_NS,
            Work::Flush => items.min(STEP_ITEMS) * ITEM_NS,
            Work::KeyCount => due().min(STEP_ITEMS) * ITEM_NS,
            Work::RandomKey => due() * ITEM_NS,
            Work::KeyScan | Work::Scan => {
                let options = arguments.iter().zip(arguments.iter().skip(1));
                let counts = options.filter(|(option, _)| option.eq_ignore_ascii_case(b"count"));
                counts.map(|(_, count)| magnitude(count)).max().unwrap_or(0).min(items) * KEY_NS
            }
            Work::Sample | Work::RankedSample => {
                command.argument(2).map_or(0, magnitude).saturating_mul(KEY_NS)
            }
            Work::StringProduct => command.keys().map(string_bytes).fold(4, u64::saturating_mul),
            Work::Strings => command.keys().map(string_bytes).sum::<u64>(),
            // A payload may be compressed, and has an element in every few bytes.
            Work::Payload => command.encoded_len() as u64 * ITEM_NS,
            Work::Rewrite => 4 * command.keys().map(string_bytes).sum::<u64>(),
            Work::Sketches => command.keys().count() as u64 * SKETCH_NS,
            Work::Named | Work::Whole | Work::NamedUnlessCounted | Work::TimeToLive => 0,
            Work::Elements(count) => count(self, command).map_or(0, |count| {
                let copy_ns = self.items.payload_bytes() as u64 / items.max(1) / 2;
                (count as u64).min(items)
                    * (copy_ns + if command.spec().is_write() { 2 * ITEM_NS } else { KEY_NS })
            }),
        };
        let values_ns = match work {
            Work::AllKeys | Work::KeyCount | Work::RandomKey | Work::KeyScan => {
                self.expired_elements(now_ms) as u64 * KEY_NS
            }
            _ => self.values_ns(command, now_ms),
        };
        own_ns.saturating_add(further_ns).saturating_add(values_ns)
    }

    /// At most about this many elements are in expired collections. To tell whether such a key exists, a command visits them all.
    fn expired_elements(&self, now_ms: u64) -> usize {
        let items = &self.items;
        match items.due(now_ms) {
            due @ ..=PROBED => {
                items.deadlines().range(0..due).map(|it| items.key_len(it.item.key(), 2)).sum()
            }
            _ => items.by_dot().len() - items.keys() - items.deadlines().len(),
        }
    }

    /// The time for the items of the command's keys that it does not name.
    fn values_ns(&self, command: &Command, now_ms: u64) -> u64 {
        let items = &self.items;
        let count = items.by_dot().len();
        let copy_ns = (items.payload_bytes() / count.max(1) / 2) as u64;
        let (is_point, is_write) = (is_point(command), command.spec().is_write());
        let has_collections = count > items.keys() + items.deadlines().len() + FEW_ITEMS;
        let key_ns = |key| {
            if !has_collections {
                return copy_ns;
            }
            let is_whole = !is_point || items.passed_deadline(key, now_ms).is_some();
            let len = if is_whole || is_write { items.key_len(key, FEW_ITEMS) } else { 0 };
            let touched = match len {
                ..=FEW_ITEMS => return copy_ns,
                _ if is_whole => len,
                // A write deletes the hidden values of other types.
                _ => items.kind(key).map_or(0, |kind| {
                    items.section_ranks(key, Section::LAST_VALUE).end - items.section_ranks(key, kind).end
                }),
            };
            touched as u64 * (ITEM_NS + copy_ns)
        };
        // Many keys are expensive by their number alone.
        command.keys().take(SWEEP_ITEMS).map(key_ns).sum()
    }

    /// The time that a sweep of the deadlines from `cursor` to `before_ms` takes, or a lower bound above `enough_ns`.
    pub fn sweep_cost_ns(&self, cursor: Option<(u64, Dot)>, before_ms: u64, enough_ns: u64) -> u64 {
        let deadlines = self.items.deadlines();
        let start = deadlines.rank(|entry| Some((entry.order.0, entry.item.dot)) <= cursor);
        let mut cost_ns = 0;
        for due in deadlines.range(start..self.items.due(before_ms)).take(SWEEP_ITEMS) {
            let len = self.items.key_len(due.item.key(), FEW_ITEMS);
            cost_ns += if len > FEW_ITEMS { len as u64 } else { 1 } * ITEM_NS;
            if cost_ns > enough_ns {
                break;
            }
        }
        cost_ns
    }

    /// An upper bound on the time that decoding and applying a delta takes.
    pub fn delta_cost_ns(&self, encoded: &Bytes) -> u64 {
        let (mut rest, len) = (encoded.clone(), encoded.len() as u64);
        // Decoding the dots of a longer delta would itself take long.
        let dots =
            (len < 64 << 10).then(|| DotContext::take(&mut rest).ok().zip(DotContext::take(&mut rest).ok()));
        let items = match dots.flatten() {
            Some((events, removed)) => {
                let (added, live) = (u128::from(len / ITEM_BYTES_MIN), self.items.by_dot().len() as u128);
                (u128::from(events.dot_count()).min(added) + u128::from(removed.dot_count()).min(live)) as u64
            }
            None => len / ITEM_BYTES_MIN,
        };
        items * ITEM_NS + len / 2
    }

    /// The time that inserting and removing the items of a delta takes; 0 once it is applied.
    pub fn merge_cost_ns(&self, delta: &Delta) -> u64 {
        let added = delta.items.iter().filter(|item| !self.version.contains(item.dot)).count();
        let removed: usize = delta.removed.spans().map(|span| self.items.span_ranks(span).len()).sum();
        (added + removed) as u64 * ITEM_NS
    }
}
