//! `SORT` and `SORT_RO`.

use std::borrow::Cow;

use super::*;
use crate::account::meter;
use crate::command::context::{ELEMENT_BYTES, REPLY_TOO_LARGE};
use crate::containers::{join, packed};
use crate::float;

/// What the allowance is charged for one pattern and one element, beside their bytes.
const LOOKUP_NS: usize = 100;
/// This many short patterns take about as long as sorting, and are not charged.
const FREE_LOOKUPS: usize = 16;
/// A sort with a `LIMIT` gathers at least this many elements before it drops those that come too late.
const HELD_ELEMENTS_MIN: usize = 1_024;

#[derive(Default)]
struct Options<'a> {
    descending: bool,
    alphabetic: bool,
    /// A `BY` pattern without `*` keeps the stored order.
    unsorted: bool,
    by: Option<&'a [u8]>,
    get: Vec<&'a [u8]>,
    offset: usize,
    count: Option<usize>,
    store: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    fn parse(arguments: &'a Arguments, may_store: bool) -> Result<Options<'a>, ErrorReply> {
        let (mut options, mut words) = (Options::default(), Words::new(arguments, 2));
        while !words.is_empty() {
            if words.flag("alpha") {
                options.alphabetic = true;
            } else if words.keyword("limit", 2) {
                (options.offset, options.count) =
                    (words.integer()?.max(0) as usize, words.integer()?.try_into().ok());
            } else if may_store && words.keyword("store", 1) {
                options.store = words.next();
            } else if let Some(pattern) = words.option("by") {
                options.by = Some(pattern);
                options.unsorted |= !pattern.contains(&b'*');
            } else if let Some(pattern) = words.option("get") {
                options.get.push(pattern);
            } else {
                options.descending = either(words.value()?, ["asc", "desc"])?;
            }
        }
        if options.get.is_empty() {
            options.get.push(b"#");
        }
        Ok(options)
    }
}

type Found<'a> = Option<Cow<'a, [u8]>>;

/// What `#`, `key*` or `key*->field` stands for, given an element.
fn look_up<'a>(view: &View<'a>, pattern: &[u8], element: &'a [u8]) -> Result<Found<'a>, ErrorReply> {
    let found = match pattern.iter().position(|byte| *byte == b'*') {
        None => (pattern == b"#").then_some(element.into()),
        Some(star) => {
            let rest = &pattern[star + 1..];
            let arrow = rest.windows(3).position(|window| window.starts_with(b"->"));
            let key = join(&[&pattern[..star], element, &rest[..arrow.unwrap_or(rest.len())]]);
            if !view.store.scope.owns(&key) {
                return Err(ErrorReply::fixed(
                    "CROSSSLOT",
                    "a SORT pattern names a key of another partition",
                ));
            }
            let slot = view.slot(&key).map(|slot| view.store.read_through(slot)).transpose()?;
            slot.and_then(|slot| match (slot.kind(), arrow) {
                (Kind::String, None) => Some(match slot {
                    Cow::Borrowed(slot) => slot.text().whole(),
                    Cow::Owned(loaded) => loaded.text().whole().into_owned().into(),
                }),
                (Kind::Hash, Some(arrow)) => {
                    Some(slot.collection().live_field(&rest[arrow + 2..], view.at_ms)?.to_vec().into())
                }
                _ => None,
            })
        }
    };
    Ok(found)
}

fn length(found: &Found<'_>) -> usize {
    found.as_ref().map_or(0, |value| value.len())
}

/// The same for a weight. Weights count towards the limit of the reply, but most are dropped at once, so they are not charged as one.
fn look_up_weight<'a>(view: &View<'a>, pattern: &[u8], element: &'a [u8]) -> Result<Found<'a>, ErrorReply> {
    let found = look_up(view, pattern, element)?;
    view.store.local.reply_bytes.add(length(&found) as u64 + ELEMENT_BYTES);
    if view.reply_fits(0) { Ok(found) } else { Err(REPLY_TOO_LARGE) }
}

/// The memory of a weight that was copied.
fn copied_bytes(weight: &Found<'_>) -> usize {
    if matches!(weight, Some(Cow::Owned(_))) { length(weight) } else { 0 }
}

/// An element with its numeric or alphabetic weight.
type Weighted<'a> = (f64, Found<'a>, &'a [u8]);

/// The first `count` elements in the order that the options ask for. It holds about twice that many at a time.
fn sorted<'a>(
    view: &View<'a>,
    elements: impl Iterator<Item = &'a [u8]>,
    count: usize,
    options: &Options<'_>,
) -> Result<Vec<&'a [u8]>, ErrorReply> {
    const NOT_NUMERIC: ErrorReply = error("One or more scores can't be converted into double");
    // The sort is stable, so elements of equal weight keep their order however often it runs.
    let keep_first = |weighted: &mut Vec<Weighted<'a>>| {
        weighted.sort_by(|a, b| {
            let order =
                if options.alphabetic { a.1.cmp(&b.1) } else { a.0.total_cmp(&b.0).then(a.2.cmp(b.2)) };
            if options.descending { order.reverse() } else { order }
        });
        let dropped = weighted.drain(count.min(weighted.len())..);
        meter::refund(dropped.map(|(_, weight, _)| copied_bytes(&weight)).sum());
    };
    let held_max = count.saturating_mul(2).max(HELD_ELEMENTS_MIN);
    let mut weighted = Vec::new();
    for element in elements {
        let weight =
            options.by.map_or(Ok(Some(element.into())), |pattern| look_up_weight(view, pattern, element))?;
        weighted.push(match weight {
            Some(text) if !options.alphabetic => {
                (float::parse_lenient(&text).ok_or(NOT_NUMERIC)? + 0.0, None, element)
            }
            text => {
                meter::charge(copied_bytes(&text));
                (0.0, text, element)
            }
        });
        if weighted.len() == held_max {
            keep_first(&mut weighted);
        }
    }
    keep_first(&mut weighted);
    Ok(weighted.into_iter().map(|(.., element)| element).collect())
}

fn run(
    view: &View<'_>,
    key: &[u8],
    options: &Options<'_>,
    emit: &mut dyn FnMut(Option<&[u8]>),
) -> Result<(), ErrorReply> {
    let Some(source) = view.slot(key).map(Slot::collection) else { return Ok(()) };
    let (all, reverse) = (0..source.len(), options.unsorted && options.descending);
    let elements: Box<dyn Iterator<Item = &[u8]>> = match source.kind() {
        Kind::List => Box::new(source.range(all, reverse).map(|(element, _)| element)),
        Kind::SortedSet => Box::new(source.scored(all, reverse).map(|(member, _)| member)),
        Kind::Set => Box::new(source.fields().map(|(member, _)| member)),
        _ => return Err(WRONG_TYPE),
    };
    let count = options.offset.saturating_add(options.count.unwrap_or(usize::MAX)).min(source.len());
    let stored_bytes = source.memory_bytes() / source.len().max(1);
    let charge = |patterns: &[&[u8]], count: usize| {
        let each_ns: usize =
            patterns.iter().map(|pattern| LOOKUP_NS + 2 * pattern.len() + stored_bytes).sum();
        view.allowance
            .spend_ns(count.saturating_mul(each_ns.saturating_sub(FREE_LOOKUPS * (LOOKUP_NS + stored_bytes))))
    };
    let first = if !options.unsorted {
        charge(options.by.as_slice(), source.len())?;
        // The stable sort needs half as much again.
        meter::charge((2 * count).min(source.len()) * size_of::<Weighted<'_>>() * 3 / 2);
        sorted(view, elements, count, options)?
    } else if source.kind() == Kind::Set {
        meter::charge(source.len() * size_of::<&[u8]>());
        let mut members = Vec::with_capacity(source.len());
        members.extend(elements);
        // Redis does this in scripts and with `STORE`; elsewhere it promises no order.
        members.sort_unstable_by(|a, b| if reverse { b.cmp(a) } else { a.cmp(b) });
        members
    } else {
        meter::charge(count * size_of::<&[u8]>());
        elements.take(count).collect()
    };
    let selected = first.into_iter().take(count).skip(options.offset);
    if !view.may_build((selected.len() as u64).saturating_mul(options.get.len() as u64 * ELEMENT_BYTES)) {
        return Err(REPLY_TOO_LARGE);
    }
    charge(&options.get, selected.len())?;
    for element in selected {
        for pattern in &options.get {
            let found = look_up(view, pattern, element)?;
            if !view.charge(length(&found)) {
                return Err(REPLY_TOO_LARGE);
            }
            emit(found.as_deref());
        }
    }
    Ok(())
}

pub(super) fn sort_ro(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (options, mut values) = (Options::parse(arguments, false)?, Vec::new());
    run(view, argument(arguments, 1), &options, &mut |value| values.push(value.map_or(Value::Null, copied)))?;
    Ok(array(values))
}

pub(super) fn sort(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (options, mut elements, mut count) = (Options::parse(arguments, true)?, Vec::new(), 0);
    let Some(destination) = options.store else { return sort_ro(&write.view(), arguments) };
    run(&write.view(), argument(arguments, 1), &options, &mut |value| {
        packed::push(&mut elements, (value.unwrap_or_default(), &[]));
        count += 1;
    })?;
    let mut list = Collection::new(Kind::List);
    list.append(packed::Reader(&elements), count);
    Ok(write.store_result(destination, "sortstore", list))
}

pub(super) fn cost(meter: &Meter<'_>) -> Estimate {
    let options = Options::parse(meter.arguments, true)?;
    let source = meter.slot(meter.argument(1)).filter(|slot| !slot.is_string());
    let source = source.map_or_else(|| Collection::new(Kind::List), Slot::collection);
    // Earlier commands of the entry may add elements, and each is looked up for every pattern.
    let len = source.len() + (meter.written_ns(meter.argument(1)) / ITEM) as usize;
    let selected = len.saturating_sub(options.offset).min(options.count.unwrap_or(usize::MAX));
    let average = source.bytes_in(0..source.len()) / source.len().max(1);
    let look_up = |pattern: &[u8], count: usize| match pattern.contains(&b'*') {
        true => {
            count as f64 * (KEY + ITEM + (pattern.len() + average) as f64)
                + meter.store.contents.large_element_bytes() as f64 * BYTE
        }
        false => count as f64 * (ITEM + (pattern.len() + average) as f64 * BYTE),
    };
    let order = match options.unsorted && source.kind() != Kind::Set {
        true => len as f64 * SCANNED_ITEM,
        false => cost::whole_ns(&source, SORTED_ITEM) + options.by.map_or(0.0, |by| look_up(by, len)),
    };
    Ok(order + options.get.iter().map(|pattern| look_up(pattern, selected)).sum::<f64>())
}
