//! Streams: listpacks of entries, then the header, the groups and the idempotent producers.
//!
//! | type | since | adds |
//! |---|---|---|
//! | `STREAM_1` | Redis 5.0 | |
//! | `STREAM_2` | 7.0 | the first and the highest deleted ID, and the counts of entries added and read |
//! | `STREAM_3` | 7.2 | the time at which each consumer was last active |
//! | `STREAM_4` | 8.6 | idempotent producers |
//! | `STREAM_5` | 8.8 | pending entries that `XNACK` has released |

use std::io;

use super::value::Decoder;
use super::{Input, Part, damaged};
use crate::containers::packed;
use crate::values::rdb::Element;
use crate::values::rdb::listpack::Elements;
use crate::values::rdb::tag::*;
use crate::values::stream::value::Id;

const DELETED: i64 = 1;
/// The entry has only values, for the field names at the start of its node.
const SAME_FIELDS: i64 = 2;
/// Stands for an unknown count of entries read, and for a consumer that was never active.
const NONE: u64 = u64::MAX;

/// How much of a stream's state a payload keeps. The more it keeps, the fewer servers accept it.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub enum Detail {
    /// What Redis 7.0 stores. Released entries go to an additional consumer.
    Portable,
    /// Everything if the stream has released entries or idempotent producers, and otherwise what Redis 7.0 stores.
    Features,
    /// Everything, in the oldest type that holds it.
    #[default]
    All,
}

/// The names and values of an entry.
#[derive(Clone)]
pub struct Fields<'a> {
    pub(crate) packed: packed::Reader<'a>,
}

impl<'a> Iterator for Fields<'a> {
    type Item = [Element<'a>; 2];

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.packed.next().map(|(name, value)| [name.into(), value.into()])
    }
}

/// All of a stream but its entries. Times are Unix milliseconds.
pub struct StreamState {
    pub length: u64,
    pub last: u128,
    pub max_deleted: u128,
    pub added: u64,
    pub(crate) groups: Vec<StreamGroup>,
    pub(crate) idempotence: Idempotence,
}

pub(crate) struct StreamGroup {
    pub(crate) name: Vec<u8>,
    pub(crate) last: Id,
    pub(crate) read: Option<u64>,
    /// ID, time of the last delivery, and number of deliveries.
    pub(crate) pending: Vec<(Id, u64, u64)>,
    pub(crate) consumers: Vec<StreamConsumer>,
    /// The pending entries without a consumer, in the order of their release.
    pub(crate) released: Vec<Id>,
}

pub(crate) struct StreamConsumer {
    pub(crate) name: Vec<u8>,
    pub(crate) seen_ms: u64,
    pub(crate) active_ms: Option<u64>,
    pub(crate) pending: Vec<Id>,
}

#[derive(PartialEq, Eq)]
pub(crate) struct Idempotence {
    pub(crate) duration_seconds: u64,
    pub(crate) max_size: u64,
    pub(crate) producers: Vec<Producer>,
    pub(crate) added: u64,
    pub(crate) duplicates: u64,
}

#[derive(PartialEq, Eq)]
pub(crate) struct Producer {
    pub(crate) name: Vec<u8>,
    /// Each idempotent ID with the ID of its entry, oldest first.
    pub(crate) messages: Vec<(Vec<u8>, Id)>,
}

impl Idempotence {
    /// Redis's defaults.
    pub(crate) const UNUSED: Idempotence =
        Idempotence { duration_seconds: 100, max_size: 100, producers: Vec::new(), added: 0, duplicates: 0 };
}

fn read_id(input: &mut Input<'_>) -> io::Result<Id> {
    Ok(Id::from(input.length()?) << 64 | Id::from(input.length()?))
}

fn read_raw_id(input: &mut Input<'_>) -> io::Result<Id> {
    input.array().map(Id::from_be_bytes)
}

pub(super) fn read(decoder: &mut Decoder<'_, '_, '_>, tag: u8) -> io::Result<()> {
    let mut first = None;
    let mut buffer = Vec::new();
    decoder.repeat(|decoder| {
        let (Some(base), Some(bytes)) = (decoder.string()?, decoder.string()?) else { return Ok(()) };
        let base = Id::from_be_bytes(base.try_into().map_err(|_| damaged())?);
        read_node(base, decoder.input.listpack(&bytes)?, &mut buffer, |id, fields| {
            first.get_or_insert(id);
            (decoder.sink)(Part::Entry { id, fields })
        })
        .ok_or_else(damaged)?
    })?;
    let input = &mut *decoder.input;
    let length = input.length()?;
    let last = read_id(input)?;
    let (_first, max_deleted, added) =
        if tag == STREAM_1 { (0, 0, length) } else { (read_id(input)?, read_id(input)?, input.length()?) };
    let mut groups = input.list(|input| read_group(input, tag))?;
    // Without a stored count, the entries read are known only at the stream's ends.
    for group in groups.iter_mut().filter(|_| tag == STREAM_1) {
        group.read = match first.filter(|_| group.last != last) {
            Some(first) => (group.last <= first).then_some((group.last == first).into()),
            None => Some(length),
        };
    }
    let idempotence = if tag >= STREAM_4 { read_idempotence(input)? } else { Idempotence::UNUSED };
    (decoder.sink)(Part::StreamState(&StreamState { length, last, max_deleted, added, groups, idempotence }))
}

/// A node has counts of live and deleted entries, shared field names, and entries with IDs relative to `base`.
/// Returns `None` if it is malformed, and otherwise the first error of `entry`.
#[inline(never)]
fn read_node(
    base: Id,
    mut node: Elements<'_>,
    buffer: &mut Vec<u8>,
    mut entry: impl FnMut(Id, Fields<'_>) -> io::Result<()>,
) -> Option<io::Result<()>> {
    let [_live, _deleted, shared] = node.three_integers()?;
    let names = node.clone();
    let mut name_digits = itoa::Buffer::new();
    let mut value_digits = itoa::Buffer::new();
    skip_run(&mut node, shared)?;
    while !node.is_empty() {
        let [flags, ms, sequence] = node.three_integers()?;
        let ms = ((base >> 64) as u64).wrapping_add_signed(ms);
        let sequence = (base as u64).wrapping_add_signed(sequence);
        if flags & DELETED != 0 {
            let count = if flags & SAME_FIELDS != 0 { shared } else { node.integer()?.saturating_mul(2) };
            skip_run(&mut node, count)?;
            continue;
        }
        buffer.clear();
        if flags & SAME_FIELDS != 0 {
            let mut names = names.clone();
            for _ in 0..shared {
                packed::push(buffer, (names.text(&mut name_digits)?, node.text(&mut value_digits)?));
            }
        } else {
            for _ in 0..node.integer()? {
                packed::push(buffer, (node.text(&mut name_digits)?, node.text(&mut value_digits)?));
            }
        }
        skip_run(&mut node, 0)?;
        if let Err(error) =
            entry(Id::from(ms) << 64 | Id::from(sequence), Fields { packed: packed::Reader(buffer) })
        {
            return Some(Err(error));
        }
    }
    Some(Ok(()))
}

/// Skips `count` elements, and the number after them that only backward iteration needs.
#[inline(always)]
fn skip_run(node: &mut Elements<'_>, count: i64) -> Option<()> {
    for _ in 0..count {
        node.skip()?;
    }
    node.integer().map(drop)
}

fn read_group(input: &mut Input<'_>, tag: u8) -> io::Result<StreamGroup> {
    let name = input.name()?;
    let last = read_id(input)?;
    let read = if tag == STREAM_1 { None } else { Some(input.length()?).filter(|read| *read != NONE) };
    let pending = input.list(|input| Ok((read_raw_id(input)?, input.time()?, input.length()?)))?;
    let consumers = input.list(|input| {
        let name = input.name()?;
        let seen_ms = input.time()?;
        let active_ms =
            Some(if tag >= STREAM_3 { input.time()? } else { seen_ms }).filter(|at_ms| *at_ms != NONE);
        Ok(StreamConsumer { name, seen_ms, active_ms, pending: input.list(read_raw_id)? })
    })?;
    let released = if tag >= STREAM_5 { input.list(read_raw_id)? } else { Vec::new() };
    Ok(StreamGroup { name, last, read, pending, consumers, released })
}

fn read_idempotence(input: &mut Input<'_>) -> io::Result<Idempotence> {
    let duration_seconds = input.length()?;
    let max_size = input.length()?;
    let producers = input.list(|input| {
        Ok(Producer {
            name: input.name()?,
            messages: input.list(|input| Ok((input.name()?, read_id(input)?)))?,
        })
    })?;
    Ok(Idempotence {
        duration_seconds,
        max_size,
        producers,
        added: input.length()?,
        duplicates: input.length()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::rdb::codec::Reader;
    use crate::values::rdb::listpack::Builder;

    /// The entries of a node with these elements and the base 5-5.
    fn entries(words: &[&str]) -> Option<Vec<String>> {
        let mut node = Builder::default();
        let mut bytes = Vec::new();
        let mut entries = Vec::new();
        for word in words {
            match word.parse() {
                Ok(number) => node.integers([number]),
                Err(_) => node.string(word.as_bytes()),
            }
        }
        node.flush(&mut bytes);
        let node = Elements::new(Reader::new(&bytes, usize::MAX).plain_string().unwrap()).unwrap();
        let read = read_node(5 << 64 | 5, node, &mut Vec::new(), |id, fields| {
            let fields = fields.flatten().collect::<Vec<_>>().join(&b' ');
            entries.push(format!("{}-{} {}", id >> 64, id as u64, fields.escape_ascii()));
            Ok(())
        });
        read.map(|_| entries)
    }

    #[test]
    fn every_form_of_entry_is_read_and_a_truncated_one_is_refused() {
        let rows = [
            ("3 2 2 a 7 0", None),
            ("2 0 0 x -300 5", Some("5-5 a x 7 -300")),
            ("3 0 1 y z 5", None),
            ("0 128 -5 2 b 1 900 c 8", Some("133-0 b 1 900 c")),
            ("1 129 0 1 d e 6", None),
            ("2 127 128 8 9 5", Some("132-133 a 8 7 9")),
        ];
        let mut words = Vec::new();
        let mut expected = Vec::new();
        for (elements, entry) in rows {
            for (index, word) in elements.split(' ').enumerate() {
                assert!(index == 0 || entries(&words).is_none(), "{words:?}");
                words.push(word);
            }
            expected.extend(entry);
            assert_eq!(entries(&words).unwrap(), expected);
        }
    }
}
