//! Encodes and decodes values as Redis does in `DUMP` payloads and RDB files.
//!
//! A payload is a type, a value, a version u16 and a CRC-64. The public items are shared with `keypact import`.

pub(crate) mod codec;
pub mod decode;
pub(crate) mod format;
pub(crate) mod listpack;
pub(crate) mod module;
pub(crate) mod normalize;
pub(crate) mod restore;

use std::borrow::Cow;

use self::format::FileFormat;
use crate::command::cost::weights::SCANNED_ITEM;
use crate::store::Store;
use crate::store::slot::Slot;
use crate::values::collection::Collection;
use codec::crc64;
pub use codec::{crc64_update, decompress_lzf};
pub(crate) use codec::{put_length, put_string};
pub use decode::Detail;
pub use listpack::Elements as Listpack;
pub use restore::MAX_PAYLOAD_BYTES;
pub(crate) use restore::{Batch, Edition, Items, Payload, Restore, Target};

/// The version of Redis 7.0.
pub(crate) const VERSION: u16 = 10;
/// The version of Redis 7.2, and the last that [`Edition::Original`] accepts.
const MAX_VERSION: u16 = 11;
/// The versions of Redis 8.8 and Valkey 9.
const REDIS_VERSION: u16 = 14;
pub(crate) const VALKEY_VERSION: u16 = 80;

/// The byte before a value, which gives its type and encoding. Only release candidates wrote the `EARLY` ones.
pub mod tag {
    pub const STRING: u8 = 0;
    pub const LIST: u8 = 1;
    pub const SET: u8 = 2;
    pub const SORTED_SET_TEXT: u8 = 3;
    pub const HASH: u8 = 4;
    pub const SORTED_SET: u8 = 5;
    pub const EARLY_MODULE: u8 = 6;
    pub const MODULE: u8 = 7;
    pub const HASH_ZIPMAP: u8 = 9;
    pub const LIST_ZIPLIST: u8 = 10;
    pub const INTSET: u8 = 11;
    pub const SORTED_SET_ZIPLIST: u8 = 12;
    pub const HASH_ZIPLIST: u8 = 13;
    pub const ZIPLIST_QUICKLIST: u8 = 14;
    pub const STREAM_1: u8 = 15;
    pub const HASH_LISTPACK: u8 = 16;
    pub const SORTED_SET_LISTPACK: u8 = 17;
    pub const QUICKLIST: u8 = 18;
    pub const STREAM_2: u8 = 19;
    pub const SET_LISTPACK: u8 = 20;
    pub const STREAM_3: u8 = 21;
    pub const VALKEY_EXPIRING_HASH: u8 = 22;
    pub const EARLY_EXPIRING_HASH: u8 = 22;
    pub const EARLY_EXPIRING_HASH_LISTPACK: u8 = 23;
    pub const EXPIRING_HASH: u8 = 24;
    pub const EXPIRING_HASH_LISTPACK: u8 = 25;
    pub const STREAM_4: u8 = 26;
    pub const STREAM_5: u8 = 27;
    pub const ARRAY: u8 = 28;
}

type Element<'a> = Cow<'a, [u8]>;

/// What a payload depends on besides its value.
#[derive(Clone, Copy)]
pub(crate) struct DumpOptions {
    /// Elements that have expired at this stamp are left out.
    pub(crate) at_ms: u64,
    pub(crate) clock_offset_ms: u64,
    pub(crate) detail: Detail,
    pub(crate) format: FileFormat,
}

/// The payload of a value as it is at `at_ms`, in the format of Redis.
pub(crate) fn dump(slot: &Slot, store: &Store, at_ms: u64, detail: Detail) -> Vec<u8> {
    let options =
        DumpOptions { at_ms, clock_offset_ms: store.clock_offset_ms, detail, format: FileFormat::Redis };
    (slot.kind().spec().rdb.dump)(slot, options)
}

/// A payload that consists of a type byte, the number of a collection's items, and whatever `put_items` appends.
pub(crate) fn dump_items(tag: u8, value: &Collection<'_>, put_items: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = vec![tag];
    put_length(&mut out, value.len() as u64);
    put_items(&mut out);
    seal(out, VERSION)
}

/// The nanoseconds that it takes to visit a collection's items in order.
pub(crate) fn scan_ns(value: &Collection<'_>) -> f64 {
    value.len() as f64 * SCANNED_ITEM
}

/// Appends the version and the checksum.
pub(crate) fn seal(mut body: Vec<u8>, version: u16) -> Vec<u8> {
    body.extend(version.to_le_bytes());
    body.extend(crc64(&body).to_le_bytes());
    body
}

/// The body and version of a payload whose version is known and whose checksum is right.
pub(crate) fn unseal(payload: &[u8]) -> Option<(&[u8], u16)> {
    let (checked, checksum) = payload.split_last_chunk()?;
    let (body, version) = checked.split_last_chunk()?;
    let version = u16::from_le_bytes(*version);
    let is_known = version <= REDIS_VERSION || version == VALKEY_VERSION;
    (is_known && u64::from_le_bytes(*checksum) == crc64(checked)).then_some((body, version))
}

#[cfg(test)]
mod tests {
    use super::*;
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
            "HSET h f v g w",
            "HPEXPIREAT h 999 FIELDS 1 f",
            "ZADD e 1 x inf y",
            "XADD f 1 f v",
            "XADD f 2 g 300",
            "XGROUP CREATE f g 0",
            "XREADGROUP GROUP g c STREAMS f >",
            "XADD i IDMP p 1 * f v",
            "XADD i 2 f v",
            "XGROUP CREATE i g 0",
            "XREADGROUP GROUP g c STREAMS i >",
            "XNACK i g FAIL IDS 1 2",
        ];
        for (line, index) in lines.iter().zip(1..) {
            let parts: Vec<_> = line.split(' ').map(str::as_bytes).collect();
            partition.apply(index, 1, 0, &Command::from_parts(&parts).unwrap());
        }
        let store = &partition.store;
        let mut refused = 0;
        let body = |slot: &_| unseal(&dump(slot, store, 1, Detail::All)).unwrap().0.to_vec();
        let restore = |body: &[u8]| {
            Payload::verify(&seal(body.to_vec(), 12), Edition::WithModules)?.restore(b"k", store)
        };
        let mut bodies: Vec<_> = store.contents.iter().map(body).collect();
        // Forms that only Redis writes: an LZF string, an intset, a quicklist.
        let foreign: [&[u8]; 3] = [
            b"\0\xc3\x05\x0c\0a\xe0\x02\0",
            b"\x0b\x0a\x02\0\0\0\x01\0\0\0\x07\0",
            b"\x12\x01\x02\x0a\x0a\0\0\0\x01\0\xdf\xff\x02\xff",
        ];
        bodies.extend(foreign.map(<[u8]>::to_vec));
        assert!(bodies.iter().all(|body| restore(body).is_some()));
        for mut damaged in bodies.into_iter().cycle().take(20_000) {
            for _ in 0..=random.draw(3) {
                let at = random.draw(damaged.len());
                damaged[at] = random.draw(256) as u8;
            }
            match restore(&damaged) {
                Some(slot) => {
                    assert_eq!(body(&restore(&body(&slot)).unwrap()), body(&slot))
                }
                None => refused += 1,
            }
        }
        assert!((2000..18_000).contains(&refused), "{refused}");
    }
}
