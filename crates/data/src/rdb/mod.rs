//! Single values in Redis's RDB format, for `DUMP` and `RESTORE`: type, value, version u16, CRC-64.
//!
//! A payload is client input. Values are rebuilt through the ordinary operations of their type, so no payload can
//! produce an inconsistent one. Every reader returns `None` for malformed or oversize input.
//!
//! The public items are shared with `keypact import`.

mod codec;
mod field_deadlines;
pub(crate) mod file;
mod listpack;
mod normalize;
mod stream;

use std::borrow::Cow;

use crate::float;
use crate::store::Store;
use crate::store::slot::Slot;
use crate::types::collection::Collection;
use crate::types::{Item, Kind, packed, u64_at};
use codec::{Reader, crc64, put_length, put_string};
pub use codec::{crc64_update, decompress_lzf};
pub use listpack::Elements as Listpack;
use tag::*;

/// The version of Redis 7.0.
const VERSION: u16 = 10;
const MAX_VERSION: u16 = 11;
/// The most that a payload may expand to.
const MAX_RESTORED_BYTES: usize = 64 * 1024 * 1024;

/// The byte before a value, which gives its type and encoding.
pub mod tag {
    pub const STRING: u8 = 0;
    pub const LIST: u8 = 1;
    pub const SET: u8 = 2;
    pub const HASH: u8 = 4;
    pub const SORTED_SET: u8 = 5;
    pub const INTSET: u8 = 11;
    pub const STREAM_1: u8 = 15;
    pub const HASH_LISTPACK: u8 = 16;
    pub const SORTED_SET_LISTPACK: u8 = 17;
    pub const QUICKLIST: u8 = 18;
    pub const STREAM_2: u8 = 19;
    pub const SET_LISTPACK: u8 = 20;
    pub const STREAM_3: u8 = 21;
}

type Element<'a> = Cow<'a, [u8]>;

/// The payload of a value as it is at `at_ms`.
pub(crate) fn dump(slot: &Slot, store: &Store, at_ms: u64) -> Vec<u8> {
    let (kind, value) = (slot.kind(), slot.collection().without_expired(at_ms));
    if value.deadline_count() > 0 {
        return field_deadlines::dump(&value, store.clock_offset_ms);
    }
    let mut out = vec![[STRING, LIST, SET, HASH, SORTED_SET, STREAM_2][kind as usize]];
    if !matches!(kind, Kind::String | Kind::Stream) {
        put_length(&mut out, value.len() as u64);
    }
    match kind {
        Kind::String => put_string(&mut out, &slot.text().whole()),
        Kind::List => value.iter().for_each(|(element, _)| put_string(&mut out, element)),
        Kind::Set => value.fields().for_each(|(member, _)| put_string(&mut out, member)),
        Kind::Hash => value.fields().flat_map(<[_; 2]>::from).for_each(|part| put_string(&mut out, part)),
        Kind::SortedSet => value.scored(0..value.len(), false).for_each(|(member, score)| {
            put_string(&mut out, member);
            out.extend(score.to_le_bytes());
        }),
        Kind::Stream => stream::write(&value, store.clock_offset_ms, &mut out),
    }
    out.extend(VERSION.to_le_bytes());
    out.extend(crc64(&out).to_le_bytes());
    out
}

/// The type and value of a payload whose version and checksum are right.
pub(crate) fn verify(payload: &[u8]) -> Option<&[u8]> {
    let (checked, checksum) = payload.split_last_chunk()?;
    let (body, version) = checked.split_last_chunk()?;
    (u16::from_le_bytes(*version) <= MAX_VERSION && u64::from_le_bytes(*checksum) == crc64(checked))
        .then_some(body)
}

pub(crate) fn restore(key: &[u8], body: &[u8], store: &Store) -> Option<Slot> {
    let mut reader = Reader::new(body, store.limits.max_value_bytes as usize);
    let value = match reader.byte()? {
        STRING => return Some(Slot::inline(key, Kind::String, &[&reader.string()?])),
        tag @ (STREAM_1 | STREAM_2 | STREAM_3) => stream::read(&mut reader, tag, store.clock_offset_ms)?,
        tag => read_collection(&mut reader, tag)?,
    };
    value.exists().then(|| Slot::of_collection(key, value))
}

fn read_collection(reader: &mut Reader<'_>, tag: u8) -> Option<Collection<'static>> {
    let kind = match tag {
        LIST | QUICKLIST => Kind::List,
        SET | INTSET | SET_LISTPACK => Kind::Set,
        HASH | HASH_LISTPACK => Kind::Hash,
        SORTED_SET | SORTED_SET_LISTPACK => Kind::SortedSet,
        _ => return None,
    };
    let mut items = Items { kind, packed: Vec::new(), count: 0 };
    match tag {
        LIST | SET | HASH => (0..reader.length()?).try_for_each(|_| items.add(|| reader.string())),
        SORTED_SET => (0..reader.length()?)
            .try_for_each(|_| items.add_scored(&reader.string()?, f64::from_le_bytes(reader.array()?))),
        // A node is either one large element or a listpack.
        QUICKLIST => (0..reader.length()?).try_for_each(|_| match reader.length()? {
            1 => items.add(|| reader.string()),
            2 => items.add_listpack(&reader.string()?),
            _ => None,
        }),
        INTSET => items.add_intset(&reader.string()?),
        _ => items.add_listpack(&reader.string()?),
    }?;
    items.into_collection()
}

fn check_size(value: &Collection<'_>) -> Option<()> {
    (value.memory_bytes() <= MAX_RESTORED_BYTES).then_some(())
}

/// The items of a payload so far. They never take more memory than the collection will.
struct Items {
    kind: Kind,
    packed: Vec<u8>,
    count: usize,
}

impl Items {
    fn push(&mut self, item: Item<'_>) -> Option<()> {
        packed::push(&mut self.packed, item);
        self.count += 1;
        (self.packed.len() <= MAX_RESTORED_BYTES).then_some(())
    }

    /// Adds one item, taking one or two elements for it.
    fn add<'a>(&mut self, mut next: impl FnMut() -> Option<Element<'a>>) -> Option<()> {
        let first = next()?;
        match self.kind {
            Kind::SortedSet => self.add_scored(&first, float::parse_lenient(&next()?)?),
            Kind::Hash => self.push((&first, &next()?)),
            _ => self.push((&first, &[])),
        }
    }

    fn add_scored(&mut self, member: &[u8], score: f64) -> Option<()> {
        if score.is_nan() { None } else { self.push((member, &score.to_be_bytes())) }
    }

    fn add_listpack(&mut self, bytes: &[u8]) -> Option<()> {
        let mut elements = listpack::Elements::logged(bytes)?;
        while !elements.is_empty() {
            self.add(|| elements.element())?;
        }
        Some(())
    }

    fn add_intset(&mut self, bytes: &[u8]) -> Option<()> {
        let mut reader = Reader::new(bytes, 0);
        let (width @ (2 | 4 | 8), count) = (reader.signed(4)?, reader.signed(4)?) else { return None };
        (0..count).try_for_each(|_| self.add(|| reader.signed(width as usize).map(codec::decimal)))
    }

    /// A repeated field or member is malformed.
    fn into_collection(self) -> Option<Collection<'static>> {
        let (mut value, items) = (Collection::new(self.kind), packed::Reader(&self.packed));
        match self.kind {
            Kind::List => value.append(items, self.count),
            Kind::SortedSet => {
                let members: Vec<_> =
                    items.map(|(member, score)| (member, f64::from_bits(u64_at(score, 0)))).collect();
                value.set_scores(&members, |old, score| old.is_none().then_some(score));
            }
            _ => {
                let items: Vec<_> = items.collect();
                value.set_fields(items.len(), |index| items[index]);
            }
        }
        check_size(&value).filter(|()| value.len() == self.count).map(|()| value)
    }
}

#[cfg(test)]
mod tests {
    use crate::store::local::Counter;
    use crate::{Command, Partition};

    /// The checksum is no protection here, since a client can compute it.
    #[test]
    fn damaged_values_are_refused_or_restored_consistently() {
        let (mut partition, random) = (Partition::new([0; 16]), Counter::default());
        let lines = [
            "SET a text",
            "RPUSH b x 1",
            "SADD c x y",
            "HSET d f v g w",
            "ZADD e 1 x inf y",
            "XADD f 1 f v",
            "XADD f 2 g 300",
            "XGROUP CREATE f g 0",
            "XREADGROUP GROUP g c STREAMS f >",
        ];
        for (line, index) in lines.iter().zip(1..) {
            let parts: Vec<_> = line.split(' ').map(str::as_bytes).collect();
            partition.apply(index, 1, 0, &Command::from_parts(&parts).unwrap());
        }
        let (store, mut refused) = (&partition.store, 0);
        let body = |slot: &_| super::verify(&super::dump(slot, store, 1)).unwrap().to_vec();
        let mut bodies: Vec<_> = store.contents.iter().map(body).collect();
        // Forms that only Redis writes: an LZF string, an intset, a quicklist.
        let foreign: [&[u8]; 3] = [
            b"\0\xc3\x05\x0c\0a\xe0\x02\0",
            b"\x0b\x0a\x02\0\0\0\x01\0\0\0\x07\0",
            b"\x12\x01\x02\x0a\x0a\0\0\0\x01\0\xdf\xff\x02\xff",
        ];
        bodies.extend(foreign.map(<[u8]>::to_vec));
        assert!(bodies.iter().all(|body| super::restore(b"k", body, store).is_some()));
        for mut damaged in bodies.into_iter().cycle().take(20_000) {
            for _ in 0..=random.draw(3) {
                let at = random.draw(damaged.len());
                damaged[at] = random.draw(256) as u8;
            }
            match super::restore(b"k", &damaged, store) {
                Some(slot) => {
                    assert_eq!(body(&super::restore(b"k", &body(&slot), store).unwrap()), body(&slot))
                }
                None => refused += 1,
            }
        }
        assert!((2000..18_000).contains(&refused), "{refused}");
    }
}
