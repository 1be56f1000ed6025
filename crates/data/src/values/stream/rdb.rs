//! This module writes streams in RDB: first the listpacks of entries, then the header, the groups and the idempotent producers.

use std::collections::BTreeSet;

use super::value::{Group, Id, NO_CONSUMER};
use crate::containers::packed;
use crate::values::collection::Collection;
use crate::values::rdb::codec::{put_length, put_string};
use crate::values::rdb::decode::{Detail, Idempotence, Producer, StreamConsumer, StreamGroup, StreamState};
use crate::values::rdb::listpack::Builder;
use crate::values::rdb::seal;
use crate::values::rdb::tag::*;

/// Stands for an unknown count of entries read, and for a consumer that was never active.
const NONE: u64 = u64::MAX;
const NODE_ENTRIES: usize = 100;
/// An entry of this size ends its node.
const NODE_BYTES: usize = 4096;
/// The capacity that a payload gets at first for its header, groups and checksum.
const STATE_BYTES: usize = 256;

fn halves(id: Id) -> [u64; 2] {
    [(id >> 64) as u64, id as u64]
}

fn put_id(out: &mut Vec<u8>, id: Id) {
    halves(id).into_iter().for_each(|half| put_length(out, half));
}

fn put_list<T>(out: &mut Vec<u8>, items: &[T], mut put: impl FnMut(&mut Vec<u8>, &T)) {
    put_length(out, items.len() as u64);
    items.iter().for_each(|item| put(out, item));
}

pub(crate) fn dump(stream: &Collection<'_>, clock_offset_ms: u64, detail: Detail) -> Vec<u8> {
    let header = stream.header();
    let state = StreamState {
        length: stream.len() as u64,
        last: header.last,
        max_deleted: header.max_deleted,
        added: header.added,
        groups: stream.groups().map(|group| group_of(stream, group, clock_offset_ms)).collect(),
        idempotence: idempotence_of(stream),
    };
    let (tag, version) = state.encoding(detail);
    let entries: Vec<_> = stream.entries(0..stream.len(), false).collect();
    // An entry of a few fields takes about as many bytes in a node as in the tree.
    let bytes = stream.bytes_in(0..stream.len()) + STATE_BYTES;
    let (mut out, mut builder) = (Vec::with_capacity(bytes), Builder::with_capacity(bytes.min(NODE_BYTES)));
    out.push(tag);
    let runs = entries.split_inclusive(|(_, fields)| fields.len() >= NODE_BYTES);
    let nodes = runs.flat_map(|run| run.chunks(NODE_ENTRIES));
    put_length(&mut out, nodes.clone().count() as u64);
    nodes.for_each(|node| write_node(node, &mut builder, &mut out));
    put_length(&mut out, state.length);
    [state.last, stream.first_id(), state.max_deleted].into_iter().for_each(|id| put_id(&mut out, id));
    put_length(&mut out, state.added);
    state.put_rest(&mut out, tag);
    seal(out, version)
}

fn group_of(stream: &Collection<'_>, (name, group): (&[u8], Group), clock_offset_ms: u64) -> StreamGroup {
    let unix_ms = |stamp_ms: u64| stamp_ms.saturating_sub(clock_offset_ms);
    let pending_of = |consumer| stream.pending_between(group, consumer, 0, Id::MAX);
    let consumers = stream.consumers(group).map(|(name, consumer)| StreamConsumer {
        name: name.to_vec(),
        seen_ms: unix_ms(consumer.seen_ms),
        active_ms: consumer.active_ms.map(unix_ms),
        pending: pending_of(Some(consumer.number)).map(|pending| pending.id).collect(),
    });
    let mut unlisted: BTreeSet<Id> = pending_of(Some(NO_CONSUMER)).map(|pending| pending.id).collect();
    let mut released = Vec::new();
    // The idle list has the order of their release, but may lack the entries that were deleted.
    if !unlisted.is_empty() {
        released.extend(stream.idle_ids(group, 0).filter(|id| unlisted.remove(id)));
        released.extend(unlisted);
    }
    StreamGroup {
        name: name.to_vec(),
        last: group.last,
        read: group.read,
        pending: pending_of(None)
            .map(|each| (each.id, unix_ms(each.delivered_ms), each.deliveries))
            .collect(),
        consumers: consumers.collect(),
        released,
    }
}

fn idempotence_of(stream: &Collection<'_>) -> Idempotence {
    let Some(state) = stream.deduplication() else { return Idempotence::UNUSED };
    let mut producers: Vec<Producer> = Vec::new();
    for (message, id) in stream.records() {
        let [producer, name] = message.hashed_names();
        match producers.last_mut().filter(|last| last.name == producer) {
            Some(last) => last.messages.push((name, id)),
            None => producers.push(Producer { name: producer, messages: vec![(name, id)] }),
        }
    }
    Idempotence {
        duration_seconds: state.duration_s,
        max_size: state.max_size,
        producers,
        added: state.added,
        duplicates: state.duplicates,
    }
}

impl StreamState {
    /// The `RESTORE` payload of a stream with these groups and producers, no entries, and the last ID 0-0.
    /// `max_deleted` and `added` replace the stream's own.
    pub fn payload_without_entries(&self, detail: Detail, max_deleted: u128, added: u64) -> Vec<u8> {
        let (tag, version) = self.encoding(detail);
        // These are the counts of nodes and entries, and the last and first ID.
        let mut out = vec![tag, 0, 0, 0, 0, 0, 0];
        put_id(&mut out, max_deleted);
        put_length(&mut out, added);
        self.put_rest(&mut out, tag);
        seal(out, version)
    }

    /// The type, and the RDB version that introduced it.
    fn encoding(&self, detail: Detail) -> (u8, u16) {
        let mut consumers = self.groups.iter().flat_map(|group| &group.consumers);
        match detail {
            Detail::Portable => (STREAM_2, 10),
            _ if self.groups.iter().any(|group| !group.released.is_empty()) => (STREAM_5, 14),
            _ if self.idempotence != Idempotence::UNUSED => (STREAM_4, 13),
            Detail::All if consumers.any(|each| each.active_ms != Some(each.seen_ms)) => (STREAM_3, 11),
            _ => (STREAM_2, 10),
        }
    }

    /// What follows the header.
    fn put_rest(&self, out: &mut Vec<u8>, tag: u8) {
        put_list(out, &self.groups, |out, group| put_group(out, group, tag));
        if tag >= STREAM_4 {
            let Idempotence { duration_seconds, max_size, producers, added, duplicates } = &self.idempotence;
            [duration_seconds, max_size].into_iter().for_each(|number| put_length(out, *number));
            put_list(out, producers, |out, producer| {
                put_string(out, &producer.name);
                put_list(out, &producer.messages, |out, (name, id)| {
                    put_string(out, name);
                    put_id(out, *id);
                });
            });
            [added, duplicates].into_iter().for_each(|number| put_length(out, *number));
        }
    }
}

/// In the types before `STREAM_5`, every pending entry has a consumer. One with an unused name holds the released entries.
fn holder_of_released(group: &StreamGroup) -> StreamConsumer {
    let (taken, mut name) = (BTreeSet::from_iter(group.consumers.iter().map(|each| &each.name)), Vec::new());
    while taken.contains(&name) {
        name.push(b'?');
    }
    let mut pending = group.released.clone();
    pending.sort_unstable();
    StreamConsumer { name, seen_ms: 0, active_ms: None, pending }
}

fn put_group(out: &mut Vec<u8>, group: &StreamGroup, tag: u8) {
    let put_raw_id = |out: &mut Vec<u8>, id: &Id| out.extend(id.to_be_bytes());
    put_string(out, &group.name);
    put_id(out, group.last);
    put_length(out, group.read.unwrap_or(NONE));
    put_list(out, &group.pending, |out, (id, delivered_ms, deliveries)| {
        put_raw_id(out, id);
        out.extend(delivered_ms.to_le_bytes());
        put_length(out, *deliveries);
    });
    let holder = (tag < STREAM_5 && !group.released.is_empty()).then(|| holder_of_released(group));
    put_list(out, &Vec::from_iter(group.consumers.iter().chain(&holder)), |out, consumer| {
        put_string(out, &consumer.name);
        out.extend(consumer.seen_ms.to_le_bytes());
        if tag >= STREAM_3 {
            out.extend(consumer.active_ms.unwrap_or(NONE).to_le_bytes());
        }
        put_list(out, &consumer.pending, put_raw_id);
    });
    if tag >= STREAM_5 {
        put_list(out, &group.released, put_raw_id);
    }
}

fn write_node(entries: &[(Id, &[u8])], node: &mut Builder, out: &mut Vec<u8>) {
    let base = entries[0].0;
    // The node's header has the counts of live entries, deleted entries and shared field names, and then an end mark.
    node.integers([entries.len() as i64, 0, 0, 0]);
    for &(id, fields) in entries {
        let count = packed::Reader(fields).count() as i64;
        let [ms, sequence] = [0, 1].map(|half| halves(id)[half].wrapping_sub(halves(base)[half]) as i64);
        node.integers([0, ms, sequence, count]);
        for (name, value) in packed::Reader(fields) {
            node.string(name);
            node.string(value);
        }
        node.integers([4 + 2 * count]);
    }
    put_string(out, &base.to_be_bytes());
    node.flush(out);
}
