//! The snapshot section with the replicated state of relocations. A partition that has none writes no section.
//!
//! ```text
//! item's key                                                            item's value
//! s  closed epoch, trimmed epoch, routed since
//! f  epoch, mark                                                        the fence's selector
//! l  epoch, cursor                                                      the leftovers' selector
//! t  importing, broken, time of the seals
//! i  source, next number, the seal's epoch and number of sources        an incomplete record
//! ```
//! The numbers are big-endian `u64`.

use bytes::BytesMut;

use super::source::{Leftovers, Source};
use super::stream::{Reader, Record};
use super::target::{Input, Target};
use super::{Fence, Selection};
use crate::containers::{Item, packed, u64_at};
use crate::store::snapshot::records::SECTION;
use crate::store::{BUCKETS, Store};

pub(crate) const NUMBER: u64 = 10;

pub(crate) fn encode(store: &Store, out: &mut BytesMut) {
    let source = &store.scope.source;
    let target = &store.target;
    let mut items = Vec::new();
    if *source == Source::default() && *target == Target::default() {
        return;
    }
    let mut push = |name: u8, numbers: &[u64], value: &[u8]| {
        let key: Vec<u8> =
            [name].into_iter().chain(numbers.iter().flat_map(|number| number.to_be_bytes())).collect();
        packed::push(&mut items, (&key, value));
    };
    push(b's', &[source.closed_epoch, source.trimmed_epoch, source.routed_since], &[]);
    if let Some((fence, selection)) = &source.fence {
        push(b'f', &[fence.epoch, fence.mark], &selection.encode());
    }
    if let Some(leftovers) = &source.leftovers {
        push(b'l', &[leftovers.epoch, leftovers.cursor], &leftovers.selection.encode());
    }
    push(b't', &[target.is_importing.into(), target.is_broken.into(), target.floor_ms], &[]);
    for (source, input) in &target.inputs {
        push(b'i', &[*source, input.next, input.seal.0, input.seal.1], &input.reader.rest);
    }
    Record { tag: SECTION, key: &[], value: &items, number: NUMBER }.encode(out);
}

/// `None` if the item is malformed or unknown.
pub(crate) fn load_item(store: &mut Store, (key, value): Item<'_>) -> Option<()> {
    let source = &mut store.scope.source;
    let target = &mut store.target;
    let [a, b, c, d] = [1, 9, 17, 25].map(|offset| u64_at(key, offset));
    match key.first()? {
        b's' => (source.closed_epoch, source.trimmed_epoch, source.routed_since) = (a, b, c),
        b'f' => source.fence = Some((Fence { epoch: a, mark: b }, Selection::decode(value)?)),
        b'l' if b >> 32 < BUCKETS as u64 => {
            source.leftovers = Some(Leftovers { selection: Selection::decode(value)?, epoch: a, cursor: b });
        }
        b't' => (target.is_importing, target.is_broken, target.floor_ms) = (a != 0, b != 0, c),
        b'i' => {
            _ = target
                .inputs
                .insert(a, Input { next: b, seal: (c, d), reader: Reader { rest: value.into() } })
        }
        _ => return None,
    }
    Some(())
}
