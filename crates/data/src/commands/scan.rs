//! Commands over all keys of a partition. Their order is that of buckets, tags and keys: the contents decide it, so
//! replicas agree, and a cursor stays good whatever is written in between.

use super::*;
use crate::store::{BUCKETS, Location, listing};

/// A cursor of one partition is below 2 to the power of this; the bits above are the node's, for the partition.
pub const CURSOR_BITS: u32 = 42;

const DEFAULT_COUNT: usize = 10;
/// The greatest effective `COUNT`.
const MAX_COUNT: usize = 65_536;
/// Random picks that may hit an expired key before the first visible one is taken.
const MAX_DRAWS: usize = 100;

const INVALID_CURSOR: ErrorReply = ErrorReply::fixed("ERR", "invalid cursor");

/// Charges the allowance for a long pattern, whose part after a `*` may be tried at each byte of the text.
fn can_match(view: &View<'_>, pattern: &[u8], text: &[u8]) -> bool {
    const SHORT_BYTES: usize = 256;
    let retried = || pattern.iter().skip_while(|byte| **byte != b'*').count();
    let spend = |ns| view.allowance.spend_ns(ns).is_ok();
    pattern.len() <= SHORT_BYTES
        || !view.is_version_5()
        || (spend(pattern.len()) && spend(retried() * text.len()))
}

fn is_listed(view: &View<'_>, slot: &Slot, pattern: &[u8]) -> bool {
    can_match(view, pattern, slot.key())
        && listing::is_listed(slot, view.at_ms, pattern)
        && !view.store.scope.is_leftover(slot.key())
}

pub(super) fn keys(view: &View<'_>, arguments: &Arguments) -> Reply {
    let listed = view.store.contents.iter().filter(|slot| is_listed(view, slot, argument(arguments, 1)));
    Ok(array(listed.map(|slot| view.bulk(slot.key()))))
}

pub(crate) struct ScanOptions<'a> {
    pub(crate) pattern: &'a [u8],
    pub(crate) count: usize,
    pub(crate) kind: Option<&'a [u8]>,
    pub(crate) omits_values: bool,
}

impl<'a> ScanOptions<'a> {
    /// `of` is the type of the scanned key; `None` for `SCAN`.
    pub(crate) fn parse(
        arguments: &'a Arguments,
        of: Option<Kind>,
        revised: bool,
    ) -> Result<ScanOptions<'a>, ErrorReply> {
        let mut options =
            ScanOptions { pattern: b"*", count: DEFAULT_COUNT, kind: None, omits_values: false };
        let mut words = Words::new(arguments, if of.is_some() { 3 } else { 2 });
        while !words.is_empty() {
            if words.keyword("count", 1) {
                options.count = usize::try_from(words.integer()?)
                    .ok()
                    .filter(|count| *count > 0)
                    .ok_or(SYNTAX)?
                    .min(MAX_COUNT);
            } else if let Some(pattern) = words.option("match") {
                options.pattern = pattern;
            } else if revised && of == Some(Kind::SortedSet) && words.flag("noscores") {
                options.omits_values = true;
            } else if (revised || of.is_none()) && words.flag("novalues") {
                require(of == Some(Kind::Hash), "NOVALUES option can only be used in HSCAN")?;
                options.omits_values = true;
            } else {
                options.kind = Some(words.option("type").filter(|_| of.is_none()).ok_or(SYNTAX)?);
            }
        }
        Ok(options)
    }

    pub(crate) fn matches(&self, text: &[u8]) -> bool {
        self.pattern == b"*" || crate::glob::matches(self.pattern, text)
    }
}

fn page(next: u64, found: Value) -> Value {
    array([Value::bulk(next.to_string()), found])
}

/// Visits `COUNT` entries from the cursor on. A key that exists throughout the scan is listed exactly once.
pub(super) fn scan(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (cursor, options) = (cursor(argument(arguments, 1))?, ScanOptions::parse(arguments, None, false)?);
    if cursor >= 1 << CURSOR_BITS {
        return Ok(page(0, array([])));
    }
    let (mut found, mut previous) = (Vec::new(), None);
    for (visited, (at, slot)) in view.store.contents.iter_from(Location::of_rank(cursor)).enumerate() {
        // Entries at one location stay together, since a cursor cannot tell them apart.
        if previous.replace(at) != Some(at) && visited >= options.count {
            return Ok(page(at.rank(), array(found)));
        }
        if options.kind.is_none_or(|kind| is(kind, slot.kind().name()))
            && is_listed(view, slot, options.pattern)
        {
            found.push(view.bulk(slot.key()));
        }
    }
    Ok(page(0, array(found)))
}

/// Whether an `HSCAN` or `ZSCAN` has this flag.
pub(crate) fn has_flag(arguments: &Arguments, flag: &str) -> bool {
    arguments.iter().skip(3).step_by(2).any(|word| is(word, flag))
}

/// `HSCAN`, `SSCAN` and `ZSCAN`.
pub(crate) fn scan_collection(view: &View<'_>, arguments: &Arguments, kind: Kind) -> Reply {
    let text = argument(arguments, 2);
    if view.revised && (text.is_empty() || integer(text).is_some_and(i64::is_negative)) {
        return Err(INVALID_CURSOR);
    }
    let (cursor, collection) =
        (cursor(argument(arguments, 2))?, view.collection(argument(arguments, 1), kind)?);
    if collection.is_empty() {
        return Ok(page(0, array([])));
    }
    let options = ScanOptions::parse(arguments, Some(kind), view.revised)?;
    let matches = |text: &[u8]| can_match(view, options.pattern, text) && options.matches(text);
    if kind == Kind::SortedSet {
        let (members, next) = collection.scan_members(cursor, options.count);
        let found = members.into_iter().filter(|(member, _)| matches(member));
        let scored = |(member, score)| [view.bulk(member), ScoreFormat::text(view).reply(score)];
        let found = match options.omits_values {
            true => array(found.map(|(member, _)| view.bulk(member))),
            false => pairs(false, found.map(scored)),
        };
        return Ok(page(next, found));
    }
    let (fields, next) = collection.scan_fields(cursor, options.count);
    let width = if kind == Kind::Hash && !options.omits_values { 2 } else { 1 };
    let found =
        fields.into_iter().filter(|(field, _)| matches(field) && !collection.has_expired(field, view.at_ms));
    Ok(page(
        next,
        array(
            found
                .flat_map(|(field, value)| [field, value].into_iter().take(width))
                .map(|part| view.bulk(part)),
        ),
    ))
}

pub(crate) fn cursor(text: &[u8]) -> Result<u64, ErrorReply> {
    parse_unsigned(text).ok_or(INVALID_CURSOR)
}

/// A cursor as `strtoul` reads it, without leading space.
fn parse_unsigned(text: &[u8]) -> Option<u64> {
    let text = core::str::from_utf8(text).ok()?;
    let (negative, digits) = match text.strip_prefix('-') {
        Some(digits) => (true, digits),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    if digits.starts_with('+') {
        return None;
    }
    // `strtoul` of nothing at all is 0.
    if text.is_empty() {
        return Some(0);
    }
    let number: u64 = digits.parse().ok()?;
    Some(if negative { number.wrapping_neg() } else { number })
}

pub(super) fn randomkey(view: &View<'_>, _: &Arguments) -> Reply {
    let contents = &view.store.contents;
    let picks = (0..MAX_DRAWS).map_while(|_| at_rank(view, view.draw(contents.len())));
    let found = picks.chain(contents.iter()).find(|slot| is_listed(view, slot, b"*"));
    Ok(found.map_or(Value::Null, |slot| Value::Bulk(slot.key_bytes())))
}

/// The entry with `rank` others before it. O(buckets + entries of its bucket).
fn at_rank<'a>(view: &View<'a>, mut rank: usize) -> Option<&'a Slot> {
    for bucket in (0..BUCKETS).map(|index| view.store.contents.bucket(index)) {
        if rank < bucket.len() {
            return bucket.iter_from(0).nth(rank);
        }
        rank -= bucket.len();
    }
    None
}

/// Visiting `count` keys and listing those that match.
fn listing_ns(meter: &Meter<'_>, pattern: &[u8], count: usize) -> f64 {
    let contents = &meter.store.contents;
    let count = count.min(contents.len());
    let bytes = count as f64 * contents.key_bytes() as f64 / contents.len().max(1) as f64;
    count as f64 * (SCANNED_KEY + ITEM) + bytes * BYTE + cost::glob_ns(pattern, count, bytes)
}

pub(super) fn keys_cost(meter: &Meter<'_>) -> Estimate {
    Ok(listing_ns(meter, meter.argument(1), usize::MAX))
}

pub(super) fn scan_cost(meter: &Meter<'_>) -> Estimate {
    let options = ScanOptions::parse(meter.arguments, None, false)?;
    Ok(listing_ns(meter, options.pattern, options.count))
}

pub(crate) fn collection_cost(meter: &Meter<'_>, kind: Kind) -> Estimate {
    let (options, collection) =
        (ScanOptions::parse(meter.arguments, Some(kind), meter.command.is_revised())?, meter.first(kind)?);
    let count = if collection.is_packed() { collection.len() } else { options.count.min(collection.len()) };
    let bytes = cost::sample_ns(&collection, count, 0.0) / BYTE;
    let each_ns = 2.0 * ITEM + if kind == Kind::SortedSet { SCORE } else { 0.0 };
    let each_ns = each_ns + if collection.deadline_count() > 0 { TREE_READ } else { 0.0 };
    Ok(count as f64 * each_ns + bytes * BYTE + cost::glob_ns(options.pattern, count, bytes))
}

/// A draw walks the buckets and then one of them. Only if nearly all keys have expired does it take more than a few.
pub(super) fn randomkey_cost(meter: &Meter<'_>) -> Estimate {
    let (len, expired) = (meter.store.contents.len(), meter.expiry_backlog());
    let draw = (BUCKETS + len / BUCKETS) as f64 * 2.0;
    if meter.store.scope.source.leftovers.is_some() {
        return Ok(draw * MAX_DRAWS as f64 + len as f64 * SCANNED_KEY);
    }
    Ok(if expired * 10 < len * 9 { draw } else { draw * MAX_DRAWS as f64 + expired as f64 * SCANNED_ITEM })
}
