//! Streams in RDB: listpacks of entries, then the header, then the groups with their pending entries and consumers.

use std::collections::BTreeMap;

use super::codec::{Reader, put_length, put_string};
use super::listpack::{Builder, Elements};
use super::{MAX_RESTORED_BYTES, STREAM_1, STREAM_3, check_size};
use crate::types::collection::Collection;
use crate::types::stream::{Group, Header, Id, Pending};
use crate::types::{Kind, packed};

const NODE_ENTRIES: usize = 100;
/// An entry of this size ends its node.
const NODE_BYTES: usize = 4096;
const DELETED: i64 = 1;
/// The entry has only values, for the field names at the start of its node.
const SAME_FIELDS: i64 = 2;

fn halves(id: Id) -> [u64; 2] {
    [(id >> 64) as u64, id as u64]
}

fn read_id(reader: &mut Reader<'_>) -> Option<Id> {
    Some(Id::from(reader.length()?) << 64 | Id::from(reader.length()?))
}

pub(super) fn write(stream: &Collection<'_>, clock_offset_ms: u64, out: &mut Vec<u8>) {
    let put_id = |out: &mut Vec<u8>, id| halves(id).into_iter().for_each(|half| put_length(out, half));
    let time = |stamp_ms: u64| stamp_ms.saturating_sub(clock_offset_ms).to_le_bytes();
    let (entries, header) = (stream.entries(0..stream.len(), false).collect::<Vec<_>>(), stream.header());
    let runs = entries.split_inclusive(|(_, fields)| fields.len() >= NODE_BYTES);
    let nodes = runs.flat_map(|run| run.chunks(NODE_ENTRIES));
    put_length(out, nodes.clone().count() as u64);
    nodes.for_each(|node| write_node(node, out));
    put_length(out, stream.len() as u64);
    [header.last, stream.first_id(), header.max_deleted].into_iter().for_each(|id| put_id(out, id));
    put_length(out, header.added);
    put_length(out, stream.groups().count() as u64);
    for (name, group) in stream.groups() {
        put_string(out, name);
        put_id(out, group.last);
        put_length(out, group.read.unwrap_or(u64::MAX));
        put_length(out, stream.pending_count(group, None) as u64);
        for pending in stream.pending_between(group, None, 0, Id::MAX) {
            out.extend(pending.id.to_be_bytes().into_iter().chain(time(pending.delivered_ms)));
            put_length(out, pending.deliveries);
        }
        let consumers = stream.consumers_with_released(group);
        put_length(out, consumers.len() as u64);
        for (name, consumer) in consumers {
            put_string(out, name);
            out.extend(time(consumer.seen_ms));
            put_length(out, stream.pending_count(group, Some(consumer.number)) as u64);
            let own = stream.pending_between(group, Some(consumer.number), 0, Id::MAX);
            out.extend(own.flat_map(|pending| pending.id.to_be_bytes()));
        }
    }
}

fn write_node(entries: &[(Id, &[u8])], out: &mut Vec<u8>) {
    let (base, mut node) = (entries[0].0, Builder::default());
    // Live entries, deleted entries, shared field names, end of the node's header.
    [entries.len() as i64, 0, 0, 0].into_iter().for_each(|number| node.integer(number));
    for &(id, fields) in entries {
        let count = packed::Reader(fields).count() as i64;
        let [ms, sequence] = [0, 1].map(|half| halves(id)[half].wrapping_sub(halves(base)[half]) as i64);
        [0, ms, sequence, count].into_iter().for_each(|number| node.integer(number));
        packed::Reader(fields).flat_map(<[_; 2]>::from).for_each(|part| node.string(part));
        node.integer(4 + 2 * count);
    }
    put_string(out, &base.to_be_bytes());
    put_string(out, &node.finish());
}

pub(super) fn read(reader: &mut Reader<'_>, tag: u8, clock_offset_ms: u64) -> Option<Collection<'static>> {
    let mut stream = Collection::new(Kind::Stream);
    (0..reader.length()?).try_for_each(|_| read_node(reader, &mut stream))?;
    let len = reader.length()?;
    let mut header = Header { last: read_id(reader)?, max_deleted: 0, added: len };
    if tag != STREAM_1 {
        (_, header.max_deleted, header.added) = (read_id(reader)?, read_id(reader)?, reader.length()?);
    }
    (len == stream.len() as u64 && stream.ranks_after(header.last).is_empty())
        .then(|| stream.set_header(header))?;
    (0..reader.length()?).try_for_each(|_| read_group(reader, &mut stream, tag, clock_offset_ms))?;
    Some(stream)
}

fn read_node(reader: &mut Reader<'_>, stream: &mut Collection<'_>) -> Option<()> {
    let (base, bytes) = (halves(Id::from_be_bytes(reader.string()?[..].try_into().ok()?)), reader.string()?);
    let (mut node, mut names) = (Elements::logged(&bytes)?, Vec::new());
    let (_live, _deleted, shared) = (node.integer()?, node.integer()?, node.integer()?);
    for _ in 0..shared {
        packed::push(&mut names, (&node.element()?, &[]));
    }
    node.integer()?;
    let mut last = stream.entries(stream.end(1, true), false).next().map(|(id, _)| id);
    let (mut entries, mut count, mut fields) = (Vec::new(), 0, Vec::new());
    while !node.is_empty() {
        let (flags, mut names) = (node.integer()?, packed::Reader(&names));
        fields.clear();
        let [ms, sequence] = base.map(|half| Some(Id::from(half.wrapping_add_signed(node.integer()?))));
        let (id, live, same) = (ms? << 64 | sequence?, flags & DELETED == 0, flags & SAME_FIELDS != 0);
        for _ in 0..if same { shared } else { node.integer()? } {
            let (name, value) =
                (if same { names.next()?.0.into() } else { node.element()? }, node.element()?);
            if live {
                packed::push(&mut fields, (&name, &value));
            }
        }
        node.integer()?;
        if live {
            let valid = (1..=reader.max_string_bytes).contains(&fields.len())
                && last.replace(id) < Some(id)
                && entries.len() <= MAX_RESTORED_BYTES;
            valid.then(|| packed::push(&mut entries, (&id.to_be_bytes(), &fields)))?;
            count += 1;
        }
    }
    stream.append(packed::Reader(&entries), count);
    check_size(stream)
}

fn read_group(
    reader: &mut Reader<'_>,
    stream: &mut Collection<'_>,
    tag: u8,
    clock_offset_ms: u64,
) -> Option<()> {
    let time =
        |reader: &mut Reader<'_>| Some(u64::from_le_bytes(reader.array()?).saturating_add(clock_offset_ms));
    let (name, last) = (reader.string().filter(|name| stream.group(name).is_none())?, read_id(reader)?);
    let read = if tag == STREAM_1 {
        stream.added_until(last)
    } else {
        Some(reader.length()?).filter(|read| *read != u64::MAX)
    };
    let (group, mut unowned) = (Group { number: stream.next_number(), last, read }, BTreeMap::new());
    stream.set_group(&name, group);
    for _ in 0..reader.length()? {
        unowned.insert(Id::from_be_bytes(reader.array()?), (time(reader)?, reader.length()?));
    }
    let mut owned = Vec::with_capacity(unowned.len());
    for _ in 0..reader.length()? {
        let consumer = stream.see_consumer(group, &reader.string()?, time(reader)?);
        if tag == STREAM_3 {
            time(reader)?;
        }
        for _ in 0..reader.length()? {
            let (id, (delivered_ms, deliveries)) =
                unowned.remove_entry(&Id::from_be_bytes(reader.array()?))?;
            owned.push(Pending { id, delivered_ms, deliveries, consumer });
        }
        check_size(stream)?;
    }
    owned.sort_unstable_by_key(|pending| pending.id);
    stream.set_all_pending(group, &owned);
    check_size(stream).filter(|()| unowned.is_empty())
}
