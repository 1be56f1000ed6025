//! Splitting a range partition: the source narrows its range, the keys past the new end are copied to a new partition
//! page by page, followed by their `ONCE` tokens, and the source deletes the keys.
//! Each step is bounded and may be repeated.

use core::ops::Range;

use bytes::{Bytes, BytesMut};
use keypact_partitioning::range::{KeyOrder, RangeKey};
use keypact_resp::{Arguments, ErrorReply, Value};

use super::MALFORMED;
use crate::arguments::{Reply, argument};
use crate::command::Command;
use crate::command::context::{View, Write};
use crate::commands::internal::*;
use crate::containers::{join, packed, tail, u64_at};
use crate::store::Store;
use crate::store::scope::{key_at, order_name, parse_order, position, position_of};
use crate::store::snapshot::records::{Record, emit_record};

pub(crate) const PAGE_BYTES: usize = 256 * 1024;
/// Starts a cursor into the token table. No record offset is this large.
const TOKENS: [u8; 8] = [0xff; 8];
pub(crate) const TRIMMED_PER_ENTRY: usize = 2048;

/// Makes an empty partition own `start..end` and index its keys in `order`. Later calls may only lower `end`, which
/// starts a split: until [`trim`] is done, commands on the whole keyspace are refused like keys past the end.
pub fn set_range(order: KeyOrder, start: Option<&RangeKey>, end: Option<&RangeKey>) -> Command {
    let [start, end] = [start, end].map(|bound| bound.map(position_of).unwrap_or_default());
    Command::internal(SET_RANGE, &[order_name(order), &start, &end])
}

pub(crate) fn apply_set_range(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let order = Some(parse_order(argument(arguments, 1)).ok_or(MALFORMED)?);
    let (start, end, scope) = (argument(arguments, 2), argument(arguments, 3), &mut write.store.scope);
    if scope.order.is_none() && write.store.contents.len() == 0 {
        (scope.order, scope.start) = (order, start.to_vec());
    } else if scope.order != order || scope.start != start || (!end.is_empty() && end <= start) {
        return Err(ErrorReply::err("only the end of a partition's range can change"));
    } else if end.is_empty() || (!scope.end.is_empty() && *end >= *scope.end) {
        return Ok(Value::ok());
    }
    scope.end = end.to_vec();
    write.store.scope.splitting = !leaving(write.store).is_empty();
    write.store.scope_narrowed();
    Ok(Value::ok())
}

fn check_end(store: &Store, end: &[u8]) -> Result<(), ErrorReply> {
    crate::arguments::require(store.scope.end == end, "the partition's range ends elsewhere")
}

/// The ranks, in the ordered index, of the keys past the end of the range.
pub(crate) fn leaving(store: &Store) -> Range<usize> {
    let (ordered, end) = (&store.contents.ordered, &store.scope.end);
    (if end.is_empty() { ordered.len() } else { ordered.search(end).0 })..ordered.len()
}

/// Reads a page of the keys past the end of the range, for [`import`]. The first cursor is empty.
/// Fails unless the range ends at `end`.
pub fn export(end: &RangeKey, cursor: &[u8]) -> Command {
    Command::internal(EXPORT, &[cursor, &position_of(end)])
}

/// A cursor is a record offset and a position. A page is two packed items followed by records: its own cursor with
/// the next (empty at the end), and the clock offset with the position of a partly sent key that has since expired.
pub(crate) fn read_export(view: &View<'_>, arguments: &Arguments) -> Reply {
    check_end(view.store, argument(arguments, 2))?;
    let (cursor, ordered) = (argument(arguments, 1), &view.store.contents.ordered);
    if cursor.starts_with(&TOKENS) {
        return Ok(export_tokens(view.store, cursor));
    }
    let (rank, found) = ordered.search(tail(cursor, 8));
    let (mut offset, expired) = match found {
        Some(_) => (u64_at(cursor, 0) as usize, &[][..]),
        None => (0, tail(cursor, 8)),
    };
    let mut records = BytesMut::new();
    let mut next = if view.store.tokens.records > 0 { join(&[&TOKENS]) } else { join(&[]) };
    'page: for (position, _) in ordered.range(rank.max(leaving(view.store).start)..ordered.len()) {
        let slot = &*view
            .store
            .read_through(view.store.find(key_at(position)).expect("the index names an entry"))?;
        loop {
            let before = records.len();
            let following = emit_record(slot, offset, &mut |record| record.encode(&mut records));
            if before > 0 && records.len() > PAGE_BYTES {
                records.truncate(before);
                next = join(&[&(offset as u64).to_be_bytes(), position]);
                break 'page;
            }
            offset = following.unwrap_or(0);
            if following.is_none() {
                break;
            }
        }
    }
    Ok(page(view.store, cursor, &next, expired, &records))
}

/// Scans about one page of the token table, and returns the records of the keys that have left.
fn export_tokens(store: &Store, cursor: &[u8]) -> Value {
    let (mut records, mut scanned, mut next) = (Vec::new(), 0, join(&[]));
    for ((deadline, offset), record) in store.tokens.records_from((u64_at(cursor, 8), u64_at(cursor, 16))) {
        if scanned > 0 && scanned + record.encoded_len() > PAGE_BYTES {
            next = join(&[&TOKENS, &deadline.to_be_bytes(), &offset.to_be_bytes()]);
            break;
        }
        scanned += record.encoded_len();
        if !store.scope.owns(record.key) {
            record.encode(&mut records);
        }
    }
    page(store, cursor, &next, &[], &records)
}

fn page(store: &Store, cursor: &[u8], next: &[u8], expired: &[u8], records: &[u8]) -> Value {
    let mut page = Vec::new();
    packed::push(&mut page, (cursor, next));
    packed::push(&mut page, (&store.clock_offset_ms.to_be_bytes(), expired));
    page.extend_from_slice(records);
    Value::bulk(page)
}

/// Adds a page from [`export`] if it is the next one. Replies with the cursor to export next, or null when complete.
pub fn import(page: &[u8]) -> Command {
    Command::internal(IMPORT, &[page])
}

/// Like [`import`], in commands that carry at most `max_bytes` of the page. The first `offset` is 0. Until the page is
/// complete, the reply is the offset to send next.
pub fn import_part(page: &[u8], offset: usize, max_bytes: usize) -> Command {
    if page.len() <= max_bytes {
        return import(page);
    }
    let header = [xxhash_rust::xxh3::xxh3_64(page), offset as u64, page.len() as u64].map(u64::to_be_bytes);
    let rest = tail(page, offset);
    Command::internal(IMPORT, &[&rest[..rest.len().min(max_bytes)], header.as_flattened()])
}

pub(crate) fn apply_import(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (part, store) = (argument(arguments, 1), &mut *write.store);
    let Some(header) = arguments.get(2) else { return import_page(store, part) };
    if store.scope.imported {
        return Ok(Value::Null);
    }
    let (hash, offset, total) = (u64_at(header, 0).to_be_bytes(), u64_at(header, 8), u64_at(header, 16));
    store.changed = true;
    let parts = &mut store.scope.import_parts;
    if !parts.starts_with(&hash) {
        *parts = hash.to_vec();
    }
    if (parts.len() - hash.len()) as u64 == offset {
        parts.extend_from_slice(part);
    }
    let received = (parts.len() - hash.len()) as u64;
    if received < total {
        return Ok(Value::Integer(received as i64));
    }
    let page = core::mem::take(parts);
    import_page(store, &page[hash.len()..])
}

fn import_page(store: &mut Store, page: &[u8]) -> Reply {
    let mut page = packed::Reader(page);
    let ((cursor, next), (clock, expired)) = page.next().zip(page.next()).ok_or(MALFORMED)?;
    if !store.scope.imported && cursor == store.scope.import_cursor {
        // To subscribers the keys are not new.
        let classes = core::mem::take(&mut store.local.classes);
        let loaded = match cursor.starts_with(&TOKENS) {
            true => store.tokens.load(page.0, &|key| store.scope.owns(key)).ok_or(MALFORMED),
            false => load_page(store, expired, page.0),
        };
        store.local.classes = classes;
        loaded?;
        store.clock_offset_ms = u64_at(clock, 0);
        store.scope.import_parts = Vec::new();
        (store.scope.import_cursor, store.scope.imported) = (next.to_vec(), next.is_empty());
        store.changed = true;
    }
    Ok(if store.scope.imported { Value::Null } else { Value::bulk(store.scope.import_cursor.clone()) })
}

fn load_page(store: &mut Store, expired: &[u8], mut records: &[u8]) -> Result<(), ErrorReply> {
    if !expired.is_empty() {
        store.replace(store.locate(key_at(expired)), key_at(expired), None);
    }
    while !records.is_empty() {
        let record = Record::parse(records).ok_or(MALFORMED)?;
        let expired_here = record.is_continuation() && store.find(record.key).is_none();
        if !expired_here && !record.load(store) {
            return Err(MALFORMED);
        }
        records = &records[record.encoded_len()..];
    }
    Ok(())
}

/// Deletes up to 2,048 keys past the end of the range, and replies with the number left.
/// Fails unless the range ends at `end`, so that a delayed copy cannot harm a later split.
pub fn trim(end: &RangeKey) -> Command {
    Command::internal(TRIM, &[&position_of(end)])
}

pub(crate) fn apply_trim(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let store = &mut *write.store;
    check_end(store, argument(arguments, 1))?;
    let positions = store.contents.ordered.range(leaving(store)).rev().take(TRIMMED_PER_ENTRY);
    for key in positions.map(|(position, _)| Bytes::copy_from_slice(key_at(position))).collect::<Vec<_>>() {
        store.replace(store.locate(&key), &key, None);
    }
    let left = leaving(store).len();
    (store.scope.splitting, store.changed) = (left > 0, true);
    Ok(Value::Integer(left as i64))
}

/// Reads [`crate::Partition::split_key`]; the reply is null if there is none.
pub fn split_point() -> Command {
    Command::internal(SPLIT_POINT, &[])
}

pub(crate) fn read_split_point(view: &View<'_>, _: &Arguments) -> Reply {
    Ok(median(view.store).map_or(Value::Null, Value::bulk))
}

pub(crate) fn median(store: &Store) -> Option<Vec<u8>> {
    let (order, middle) = (store.scope.order?, leaving(store).start / 2);
    let mut key = key_at(store.contents.ordered.at(middle).filter(|_| middle > 0)?.0).to_vec();
    // In integer order, a key of digits alone would be read as a number. Its successor is not.
    if position_of(&order.split_point(&key)) != position(order, &key) {
        key.push(0);
    }
    store.scope.owns(&key).then_some(key)
}
