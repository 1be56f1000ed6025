//! The replicated state other than keys, as tagged sections of packed items. An unknown section or field is an error.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use super::records::{Record, SECTION};
use crate::containers::{Item, packed, u64_at};
use crate::disk::Block;
use crate::entry::once::streams::Streams;
use crate::entry::transaction::state::Transactions;
use crate::entry::{relocation, restore, sequence};
use crate::store::provisional::ProvisionalTime;
use crate::store::scope::{encode_slots, order_name, parse_order, parse_slots};
use crate::store::watches::Watches;
use crate::store::{Store, feed};

/// Named fields: the clock, and which keys the partition owns.
const DESCRIPTOR: u64 = 1;
const WATCHES: u64 = 2;
/// One item: the participant's and the coordinator's table of two-phase commit.
const TRANSACTIONS: u64 = 3;
/// One segment of the token table, in that table's format.
const TOKENS: u64 = 4;
/// One part of a transaction's staged operations, with their id as the key. From cluster version 3 on.
const OPERATIONS: u64 = 9;
/// The replies kept for resent commands, after an item with their header.
const STREAMS: u64 = 5;
/// One part of staged script effects, with the evaluation's id as the key. From cluster version 3 on.
const STAGED: u64 = 8;
/// The positions and replies of streams whose writes have trailers. From cluster version 4 on.
const SEQUENCES: u64 = 13;

pub(super) fn encode(store: &Store, changed_index: u64, out: &mut BytesMut) {
    store.restore.encode(out);
    relocation::section::encode(store, out);
    let mut section = |number, items: &mut dyn Iterator<Item = Item<'_>>| {
        let mut value = Vec::new();
        items.for_each(|item| packed::push(&mut value, item));
        Record { tag: SECTION, key: &[], value: &value, number }.encode(out);
    };
    let scope = &store.scope;
    let fields: [Item<'_>; 9] = [
        (b"changed", &changed_index.to_be_bytes()),
        (b"clock", &store.clock_offset_ms.to_be_bytes()),
        (b"epoch", &scope.fence_epoch.to_be_bytes()),
        (b"slots", &scope.slots.as_ref().map(encode_slots).unwrap_or_default()),
        (b"start", &scope.start),
        (b"end", &scope.end),
        (b"splitting", &[scope.splitting.into()]),
        (b"cursor", &scope.import_cursor),
        (b"imported", &[scope.imported.into()]),
    ];
    let order = scope.order.map(|order| (&b"order"[..], order_name(order)));
    let fences = scope.fences.iter().map(|prefix| (&b"fence"[..], &prefix[..]));
    let parts = (!scope.import_parts.is_empty()).then_some((&b"parts"[..], &scope.import_parts[..]));
    let provisional = store.provisional.as_deref().map(ProvisionalTime::encode);
    let provisional = provisional.as_deref().map(|value| (&b"provisional"[..], value));
    section(DESCRIPTOR, &mut fields.into_iter().chain(provisional).chain(order).chain(fences).chain(parts));
    if let Some(header) = store.streams.header() {
        section(STREAMS, &mut [(&[][..], &header[..])].into_iter().chain(store.streams.replies.iter()));
    }
    section(WATCHES, &mut store.watches.0.iter());
    if let Some([participant, coordinator]) = store.transactions.encode() {
        section(TRANSACTIONS, &mut [(&participant[..], &coordinator[..])].into_iter());
    }
    if let Some(value) = store.sequences.encode() {
        Record { tag: SECTION, key: &[], value: &value, number: SEQUENCES }.encode(out);
    }
}

/// A section whose value is shared instead of copied.
pub(super) struct SharedSection {
    pub(super) number: u64,
    pub(super) key: Vec<u8>,
    pub(super) value: Block,
}

/// The token table, the feed and the staged effects.
pub(super) fn shared(store: &Store) -> VecDeque<SharedSection> {
    let mut sections = VecDeque::new();
    let mut push =
        |number, key: &[u8], value| sections.push_back(SharedSection { number, key: key.to_vec(), value });
    for (id, part) in store.transactions.staged.parts() {
        push(OPERATIONS, id, part.clone().into());
    }
    for segment in store.tokens.shared_segments() {
        push(TOKENS, &[], segment.into());
    }
    for (key, value) in store.feed.sections() {
        push(feed::section::NUMBER, &key, value);
    }
    if let Some(staged) = &store.staged {
        for part in &staged.parts {
            push(STAGED, &staged.id, part.clone().into());
        }
    }
    sections
}

/// `None` if the section is malformed or unknown. Watches stay outside the store until its keys are loaded, which
/// would otherwise invalidate them.
pub(crate) fn load(store: &mut Store, watches: &mut Watches, section: Record<'_>) -> Option<()> {
    if section.number == OPERATIONS {
        return store.transactions.staged.push(section.key, Bytes::copy_from_slice(section.value));
    }
    if section.number == TOKENS {
        return store.tokens.load(section.value, &|_| true);
    }
    if section.number == feed::section::NUMBER {
        return store.feed.load(section.key, section.value);
    }
    if section.number == STAGED {
        return store.staged.get_or_insert_default().push(section.key, Bytes::copy_from_slice(section.value));
    }
    packed::count(section.value)?;
    let mut items = packed::Reader(section.value);
    match section.number {
        // The descriptor decides how keys are indexed, so it comes before them.
        DESCRIPTOR if store.contents.len() == 0 => items.try_for_each(|field| load_field(store, field))?,
        restore::SNAPSHOT_SECTION => store.restore = restore::Progress::decode(section.value)?,
        relocation::section::NUMBER => {
            items.try_for_each(|item| relocation::section::load_item(store, item))?
        }
        TRANSACTIONS => store.transactions = Transactions::decode(items.next()?)?,
        STREAMS => store.streams = Streams::load(items.next()?.1, items.collect())?,
        SEQUENCES => store.sequences = sequence::table::Table::load(items)?,
        WATCHES => watches.0 = items.collect(),
        _ => return None,
    }
    Some(())
}

fn load_field(store: &mut Store, (name, value): Item<'_>) -> Option<()> {
    let scope = &mut store.scope;
    match name {
        b"changed" => store.changed_index = Some(u64_at(value, 0)),
        b"clock" => store.clock_offset_ms = u64_at(value, 0),
        b"provisional" => store.provisional = Some(Box::new(ProvisionalTime::decode(value)?)),
        b"epoch" => scope.fence_epoch = u64_at(value, 0),
        b"slots" => scope.slots = parse_slots(value),
        b"start" => scope.start = value.to_vec(),
        b"end" => scope.end = value.to_vec(),
        b"splitting" => scope.splitting = value == [1],
        b"cursor" => scope.import_cursor = value.to_vec(),
        b"parts" => scope.import_parts = value.to_vec(),
        b"imported" => scope.imported = value == [1],
        b"order" => scope.order = Some(parse_order(value)?),
        b"fence" => scope.fences.extend([value.to_vec()]),
        _ => return None,
    }
    Some(())
}
