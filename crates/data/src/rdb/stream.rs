//! Writes streams in RDB: listpacks of entries, then the header, then the groups with their pending entries and consumers.

use super::codec::{put_length, put_string};
use super::listpack::Builder;
use crate::types::collection::Collection;
use crate::types::packed;
use crate::types::stream::Id;

const NODE_ENTRIES: usize = 100;
/// An entry of this size ends its node.
const NODE_BYTES: usize = 4096;

fn halves(id: Id) -> [u64; 2] {
    [(id >> 64) as u64, id as u64]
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
