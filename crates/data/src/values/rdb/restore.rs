//! Builds a stored value from the parts that the decoder reads.
//!
//! A payload is client input. Values are built from its single items, and never from its encoded pages, so no payload can produce an
//! inconsistent one.

use super::decode::{self, Dialect, Input, Part, Rules};
use super::tag::*;
use super::{MAX_VERSION, VALKEY_VERSION, unseal};
use crate::containers::{Item, packed};
use crate::store::Store;
use crate::store::slot::Slot;
use crate::values::collection::Collection;
use crate::values::{Kind, json};

/// The longest payload that a client may send. One that exceeds a log entry is staged in several.
pub const MAX_PAYLOAD_BYTES: usize = 256 << 20;
/// The most that a payload may expand to, by [`Edition`].
pub(crate) const ORIGINAL_MAX_BYTES: usize = 64 << 20;
const REVISED_MAX_BYTES: usize = 512 << 20;
/// A small value fits into a buffer of this size, which then need not grow.
const INITIAL_BATCH_BYTES: usize = 1 << 10;

/// Replicas of all releases must apply a logged command alike, so the log says which payloads a `RESTORE` accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Edition {
    /// What cluster version 2 accepts: the types of Redis 7.2, wide back-lengths, and 64 MiB.
    Original,
    /// What cluster version 3 accepts: all types of Redis 8.8 and Valkey 9, and 512 MiB.
    Revised,
    /// Cluster version 4 also accepts JSON documents and Keypact's own [module values](super::module).
    WithModules,
}

pub(super) fn is_original_type(tag: u8) -> bool {
    matches!(tag, STRING | LIST | SET | HASH | SORTED_SET | INTSET | STREAM_1..=STREAM_3)
}

/// A payload whose version and checksum are right.
pub(crate) struct Payload<'a> {
    body: &'a [u8],
    dialect: Dialect,
    edition: Edition,
    /// The most that it may expand to.
    pub(crate) max_bytes: usize,
    pub(crate) json_rules: json::Rules,
}

impl<'a> Payload<'a> {
    pub(crate) fn verify(payload: &'a [u8], edition: Edition) -> Option<Payload<'a>> {
        let (body, version) = unseal(payload)?;
        let dialect = if version == VALKEY_VERSION { Dialect::Valkey } else { Dialect::Redis };
        let max_bytes = if edition == Edition::Original { ORIGINAL_MAX_BYTES } else { REVISED_MAX_BYTES };
        (edition != Edition::Original || version <= MAX_VERSION).then_some(Payload {
            body,
            dialect,
            edition,
            max_bytes,
            json_rules: json::Rules::Version4,
        })
    }

    /// `None` if the value is malformed, empty, too large or unsupported.
    pub(crate) fn restore(mut self, key: &[u8], store: &Store) -> Option<Slot> {
        let is_revised = self.edition != Edition::Original;
        let max_bytes = self.max_bytes;
        let rules = Rules {
            max_string_bytes: store.limits.string_bytes(self.edition == Edition::WithModules) as u64,
            max_decompressed_bytes: max_bytes as u64,
            reads_narrow: is_revised,
            has_checksum: false,
            json: self.json_rules,
        };
        let mut input = Input::new(&mut self.body, rules);
        let mut builder = Builder::new(key, store, self.edition, max_bytes);
        let tag = input.byte().ok().filter(|tag| is_revised || is_original_type(*tag))?;
        let sink = &mut |part: Part<'_>| builder.add(&part).ok_or_else(decode::damaged);
        decode::read_value(&mut input, tag, self.dialect, sink).ok()?;
        builder.finish()?
    }
}

/// The key that is being restored, and the limits on its value.
pub(crate) struct Target<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) store: &'a Store,
    pub(crate) edition: Edition,
    pub(crate) max_bytes: usize,
}

impl Target<'_> {
    /// What [`Restore::finish`] returns for a complete collection.
    pub(crate) fn slot(&self, value: Collection<'_>) -> Option<Option<Slot>> {
        (value.memory_bytes() <= self.max_bytes)
            .then(|| value.exists().then(|| Slot::of_collection(self.key, value)))
    }
}

/// Builds a value of one type. Both methods return `None` for a value that is malformed, too large or unsupported.
pub(crate) trait Restore {
    fn add(&mut self, part: &Part<'_>, target: &Target<'_>) -> Option<()>;

    /// The inner `None` stands for a collection without items.
    fn finish(self: Box<Self>, target: &Target<'_>) -> Option<Option<Slot>>;
}

/// Passes the parts of a value to the [`Restore`] of the type that claims the first of them.
pub(crate) struct Builder<'a> {
    target: Target<'a>,
    value: Option<Box<dyn Restore>>,
}

impl<'a> Builder<'a> {
    pub(crate) fn new(key: &'a [u8], store: &'a Store, edition: Edition, max_bytes: usize) -> Builder<'a> {
        Builder { target: Target { key, store, edition, max_bytes }, value: None }
    }

    #[inline(always)]
    pub(crate) fn add(&mut self, part: &Part<'_>) -> Option<()> {
        match &mut self.value {
            Some(value) => value.add(part, &self.target),
            None => self.add_first(part),
        }
    }

    #[cold]
    fn add_first(&mut self, part: &Part<'_>) -> Option<()> {
        if matches!(part, Part::Chunk { .. } | Part::Document(_))
            && self.target.edition != Edition::WithModules
        {
            return None;
        }
        self.value = Kind::ALL.iter().find_map(|kind| (kind.spec().rdb.restore)(part));
        self.value.as_mut()?.add(part, &self.target)
    }

    pub(crate) fn finish(self) -> Option<Option<Slot>> {
        self.value.map_or(Some(None), |value| value.finish(&self.target))
    }
}

/// Adds so many packed items to an empty collection.
type Insert = fn(&mut Collection<'static>, packed::Reader<'_>, usize);

/// A collection under construction. Items wait in a buffer, because inserting many at once is quicker.
pub(crate) struct Batch {
    pub(crate) value: Collection<'static>,
    insert: Insert,
    /// The items that are not yet in `value`, and their number. They take no more memory than they will there.
    items: Vec<u8>,
    waiting: usize,
}

impl Batch {
    /// Inserts all items in one call at the end.
    pub(crate) fn new(kind: Kind, insert: Insert) -> Batch {
        let items = Vec::with_capacity(INITIAL_BATCH_BYTES);
        Batch { value: Collection::new(kind), insert, items, waiting: 0 }
    }

    /// For a [map](crate::values::collection::map).
    pub(crate) fn of_map(kind: Kind) -> Batch {
        Batch::new(kind, |map, items, count| {
            let mut listed = Vec::with_capacity(count);
            listed.extend(items);
            map.set_fields(count, |index| listed[index]);
        })
    }

    #[inline(always)]
    pub(crate) fn push(&mut self, item: Item<'_>, max_bytes: usize) -> Option<()> {
        packed::push(&mut self.items, item);
        self.waiting += 1;
        (self.items.len() <= max_bytes).then_some(())
    }

    /// Inserts the waiting items. A repeated field or member makes the value malformed.
    pub(crate) fn flush(&mut self, max_bytes: usize) -> Option<()> {
        let expected = self.value.len() + self.waiting;
        if self.waiting > 0 {
            (self.insert)(&mut self.value, packed::Reader(&self.items), self.waiting);
        }
        self.items.clear();
        self.waiting = 0;
        (self.value.len() == expected && self.value.memory_bytes() <= max_bytes).then_some(())
    }

    /// The entry for `key`, unless the collection is empty. Call [`Batch::flush`] first.
    pub(crate) fn into_slot(self, key: &[u8]) -> Option<Slot> {
        self.value.exists().then(|| Slot::of_collection(key, self.value))
    }
}

/// Adds the item of a part to a batch, within a limit in bytes.
type AddPart = fn(&mut Batch, &Part<'_>, usize) -> Option<()>;

/// The [`Restore`] of a type that consists only of items.
pub(crate) struct Items {
    batch: Batch,
    add: AddPart,
}

impl Items {
    pub(crate) fn boxed(batch: Batch, add: AddPart) -> Box<dyn Restore> {
        Box::new(Items { batch, add })
    }
}

impl Restore for Items {
    fn add(&mut self, part: &Part<'_>, target: &Target<'_>) -> Option<()> {
        (self.add)(&mut self.batch, part, target.max_bytes)
    }

    fn finish(mut self: Box<Self>, target: &Target<'_>) -> Option<Option<Slot>> {
        self.batch.flush(target.max_bytes).map(|()| self.batch.into_slot(target.key))
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;
    use crate::values::rdb::{Detail, VERSION, dump, put_length, put_string, seal};
    use crate::{Command, Partition};

    /// A value whose items have `strings` strings of varying lengths, and then `suffix`.
    fn body(tag: u8, count: usize, strings: usize, suffix: &[u8]) -> Vec<u8> {
        let mut body = vec![tag];
        put_length(&mut body, count as u64);
        for index in 0..count {
            (0..strings).for_each(|_| put_string(&mut body, &vec![index as u8; index % 70]));
            body.extend_from_slice(suffix);
        }
        body
    }

    #[test]
    fn a_list_equals_one_that_was_built_element_by_element() {
        let elements: Vec<_> = (0..200).map(|index| vec![index as u8; index % 70]).collect();
        let (mut expected, partition) = (Collection::new(Kind::List), Partition::new([0; 16]));
        for (index, element) in elements.iter().enumerate() {
            expected.insert(index, (element, &[]));
            let payload = seal(body(LIST, index + 1, 1, &[]), VERSION);
            let slot =
                Payload::verify(&payload, Edition::Revised).unwrap().restore(b"k", &partition.store).unwrap();
            let list = slot.collection();
            assert!(list.iter().eq(expected.iter()), "{index}");
            assert_eq!(
                (list.is_packed(), list.memory_bytes()),
                (expected.is_packed(), expected.memory_bytes())
            );
        }
    }

    #[test]
    fn a_value_equals_its_source_and_is_refused_one_byte_over_the_limit() {
        for template in ["RPUSH k %", "ZADD k #.5 %", "ZADD k 0 %", "XADD k # f % n #"] {
            let mut partition = Partition::new([0; 16]);
            for index in 1..100 {
                let element = format!("{index:0width$}", width = if index == 80 { 3000 } else { 2 * index });
                let line = template.replace('#', &index.to_string()).replace('%', &element);
                let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
                partition.apply(index as u64, 1, 0, &Command::from_parts(&words).unwrap());
                let slot = partition.store.find(b"k").unwrap();
                let source = slot.collection();
                let payload = dump(slot, &partition.store, 1, Detail::All);
                let restore = |max_bytes| {
                    let mut builder = Builder::new(b"k", &partition.store, Edition::Revised, max_bytes);
                    let sink = &mut |part: Part<'_>| builder.add(&part).ok_or_else(decode::damaged);
                    decode::read_payload(&mut &payload[..], sink).ok()?;
                    builder.finish()?
                };
                assert!(restore(source.memory_bytes() - 1).is_none(), "{line}");
                let restored = restore(source.memory_bytes()).unwrap();
                let copy = restored.collection();
                assert!(copy.iter().eq(source.iter()) && copy.index.iter().eq(source.index.iter()), "{line}");
                assert_eq!(restored.payload_bytes(), slot.payload_bytes());
            }
        }
    }

    /// Item 70 is the first that repeats an earlier one.
    #[test]
    fn a_repeated_member_is_refused() {
        let partition = Partition::new([0; 16]);
        for (count, is_accepted) in [(70, true), (71, false)] {
            let payload = seal(body(SORTED_SET, count, 1, &1.5f64.to_le_bytes()), VERSION);
            let slot = Payload::verify(&payload, Edition::Revised).unwrap().restore(b"k", &partition.store);
            assert_eq!(slot.is_some(), is_accepted);
        }
    }

    /// With a buffer of one byte, nearly every item is copied.
    #[test]
    fn items_are_the_same_in_place_and_copied() {
        let score = 1.5f64.to_le_bytes();
        for (tag, strings, suffix) in
            [(LIST, 1, &[][..]), (SET, 1, &[]), (HASH, 2, &[]), (SORTED_SET, 1, &score)]
        {
            let payload = seal(body(tag, 100, strings, suffix), VERSION);
            let [copied, mixed, in_place] = [1, 100, payload.len()].map(|capacity| {
                let mut items = Vec::new();
                let mut sink = |part: Part<'_>| {
                    items.push(match part {
                        Part::Element(text) | Part::Member(text) => text.to_vec(),
                        Part::Field { name, value, .. } => [name, b"=", value].concat(),
                        Part::Scored { member, score } => [member, &score.to_le_bytes()].concat(),
                        _ => panic!("the payload has no other parts"),
                    });
                    Ok(())
                };
                decode::read_payload(&mut BufReader::with_capacity(capacity, &payload[..]), &mut sink)
                    .unwrap();
                items
            });
            assert!(copied.len() == 100 && copied == mixed && copied == in_place, "{tag}");
        }
    }
}
