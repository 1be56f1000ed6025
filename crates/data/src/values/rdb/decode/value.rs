//! The value that follows a type byte.

use std::io;

use super::module_data::skip_module_fields;
use super::ziplist::{ziplist, zipmap};
use super::{Input, Part, Sink, damaged, invalid, stream};
use crate::float;
use crate::integer::integer;
use crate::values::hash::deadlines::MAX_FIELD_DEADLINE_MS;
use crate::values::rdb::codec::{Reader, decimal};
use crate::values::rdb::tag::*;
use crate::values::rdb::{Element, module};

/// Redis and Valkey 9 give different meanings to the numbers that were assigned after Redis 7.2.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::values::rdb) enum Dialect {
    Redis,
    Valkey,
}

/// What consecutive elements of a compact encoding stand for.
#[derive(Clone, Copy)]
enum Shape {
    List,
    Set,
    Hash,
    /// Name, value and deadline.
    ExpiringHash,
    SortedSet,
}

pub(super) struct Decoder<'d, 'i, 's> {
    pub(super) input: &'d mut Input<'i>,
    pub(super) sink: Sink<'s>,
}

pub(in crate::values::rdb) fn read_value(
    input: &mut Input<'_>,
    tag: u8,
    dialect: Dialect,
    sink: Sink<'_>,
) -> io::Result<()> {
    input.held_bytes = 0;
    Decoder { input, sink }.value(tag, dialect)
}

impl Decoder<'_, '_, '_> {
    fn value(&mut self, tag: u8, dialect: Dialect) -> io::Result<()> {
        match tag {
            STRING => self.strings(1, |value| Part::String(value)),
            LIST => {
                self.input.length().and_then(|count| self.strings(count, |element| Part::Element(element)))
            }
            SET => self.input.length().and_then(|count| self.strings(count, |member| Part::Member(member))),
            HASH => self.hash(),
            SORTED_SET => self.sorted_set(),
            SORTED_SET_TEXT => self.repeat(|this| this.member(text_score)),
            INTSET => self.with_string(Self::intset),
            HASH_ZIPMAP => self.with_string(|this, bytes| this.items(Shape::Hash, zipmap(bytes)?)),
            LIST_ZIPLIST => self.ziplist(Shape::List),
            SORTED_SET_ZIPLIST => self.ziplist(Shape::SortedSet),
            HASH_ZIPLIST => self.ziplist(Shape::Hash),
            ZIPLIST_QUICKLIST => self.repeat(|this| this.ziplist(Shape::List)),
            HASH_LISTPACK => self.listpack(Shape::Hash),
            SORTED_SET_LISTPACK => self.listpack(Shape::SortedSet),
            SET_LISTPACK => self.listpack(Shape::Set),
            // A node is either one large element or a listpack.
            QUICKLIST => self.repeat(|this| match this.input.length()? {
                1 => this.list_element(),
                2 => this.listpack(Shape::List),
                _ => Err(damaged()),
            }),
            VALKEY_EXPIRING_HASH if dialect == Dialect::Valkey => self.repeat(|this| {
                this.field(|input| Ok(Some(input.time()?).filter(|at_ms| *at_ms != u64::MAX)))
            }),
            EARLY_EXPIRING_HASH => self.expiring_hash(1),
            EARLY_EXPIRING_HASH_LISTPACK => self.listpack(Shape::ExpiringHash),
            // Both start with their earliest deadline.
            EXPIRING_HASH => self.input.time().and_then(|earliest_ms| self.expiring_hash(earliest_ms)),
            EXPIRING_HASH_LISTPACK => self.input.time().and_then(|_| self.listpack(Shape::ExpiringHash)),
            STREAM_1 | STREAM_2 | STREAM_3 | STREAM_4 | STREAM_5 => stream::read(self, tag),
            MODULE => self.module(),
            ARRAY => skip_array(self.input)
                .and_then(|()| (self.sink)(Part::Unsupported("arrays are not supported"))),
            EARLY_MODULE => {
                Err(invalid(module_reason(self.input.length()?) + ", and only the module can skip its value"))
            }
            _ => Err(invalid(format!("type {tag} is unknown: the data is damaged, or from a newer server"))),
        }
    }

    fn document(&mut self, version: u64) -> io::Result<()> {
        if self.input.length()? != module::STRING {
            return Err(damaged());
        }
        self.with_string(|this, field| {
            match crate::values::json::rdb::text_of(version, field, this.input.rules.json) {
                Some(text) => (this.sink)(Part::Document(&text)),
                None => (this.sink)(Part::Unsupported("the JSON document is damaged, or exceeds 64 MiB")),
            }
        })?;
        skip_module_fields(self.input)
    }

    fn module(&mut self) -> io::Result<()> {
        let id = self.input.length()?;
        if let Some(version) = module::json_version(id) {
            return self.document(version);
        }
        if let Some(version) = module::suggestions_version(id) {
            self.module_field(module::UNSIGNED)?.repeat(|this| this.suggestion(version))?;
            return self.module_field(module::END).map(drop);
        }
        let Some(kind) = module::own_kind(id) else {
            skip_module_fields(self.input)?;
            return (self.sink)(Part::Unsupported(&module::refusal(id)));
        };
        loop {
            let cursor = match self.input.length()? {
                module::END => return Ok(()),
                module::UNSIGNED => self.input.length()?,
                _ => return Err(damaged()),
            };
            if self.input.length()? != module::STRING {
                return Err(damaged());
            }
            self.with_string(|this, bytes| (this.sink)(Part::Chunk { kind, cursor, bytes }))?;
        }
    }

    /// Reads the type of a module's next field, which must be this one.
    fn module_field(&mut self, expected: u64) -> io::Result<&mut Self> {
        if self.input.length()? == expected { Ok(self) } else { Err(damaged()) }
    }

    fn suggestion(&mut self, version: u64) -> io::Result<()> {
        use crate::values::suggestions::{Suggestion, rdb};
        let text = self.module_field(module::STRING)?.string()?;
        let weight = f64::from_le_bytes(self.module_field(module::DOUBLE)?.input.array()?) as f32;
        let payload = match version >= rdb::PAYLOAD_VERSION {
            true => self.module_field(module::STRING)?.string()?,
            false => Some(Vec::new()),
        };
        if version == rdb::LAST_VERSION {
            self.module_field(module::UNSIGNED)?.input.length()?;
        }
        let Some((text, payload)) = text.zip(payload) else { return Ok(()) };
        let [text, payload] = [&text, &payload].map(|string| &string[..string.len().saturating_sub(1)]);
        (self.sink)(Part::Suggestion(Suggestion { text, weight, payload }))
    }

    /// A count, and then that many items.
    pub(super) fn repeat(&mut self, mut item: impl FnMut(&mut Self) -> io::Result<()>) -> io::Result<()> {
        (0..self.input.length()?).try_for_each(|_| item(self))
    }

    /// Reads `count` items. Those that `plain` finds whole in the buffer need no copy, and `any` reads the others.
    #[inline]
    fn repeat_in_place(
        &mut self,
        mut count: u64,
        plain: impl for<'b> Fn(&mut Reader<'b>) -> Option<Part<'b>>,
        any: impl Fn(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        while count > 0 {
            let sink = &mut *self.sink;
            count -= self.input.in_place(count, |reader| Some(sink(plain(reader)?)))?;
            if count > 0 {
                any(self)?;
                count -= 1;
            }
        }
        Ok(())
    }

    /// Reads `count` strings, each of which is a part.
    fn strings(&mut self, count: u64, part: impl Fn(&[u8]) -> Part<'_>) -> io::Result<()> {
        self.repeat_in_place(
            count,
            |reader| reader.plain_string().map(&part),
            |this| this.with_string(|this, string| (this.sink)(part(string))),
        )
    }

    fn hash(&mut self) -> io::Result<()> {
        let count = self.input.length()?;
        self.repeat_in_place(
            count,
            |reader| {
                let name = reader.plain_string()?;
                let value = reader.plain_string()?;
                Some(Part::Field { name, value, deadline_ms: None })
            },
            |this| this.field(|_| Ok(None)),
        )
    }

    fn sorted_set(&mut self) -> io::Result<()> {
        let count = self.input.length()?;
        self.repeat_in_place(
            count,
            |reader| {
                let member = reader.plain_string()?;
                let score = f64::from_le_bytes(reader.array()?);
                (!score.is_nan()).then_some(Part::Scored { member, score })
            },
            |this| this.member(|input| input.array().map(f64::from_le_bytes)),
        )
    }

    /// A string of a value. One that is too long makes the value unsupported.
    pub(super) fn string(&mut self) -> io::Result<Option<Vec<u8>>> {
        let string = self.input.string()?;
        if string.is_none() {
            let limit = self.input.rules.max_string_bytes;
            (self.sink)(Part::Unsupported(&format!("a part of it exceeds the limit of {limit} bytes")))?;
        }
        Ok(string)
    }

    fn with_string(&mut self, then: impl FnOnce(&mut Self, &[u8]) -> io::Result<()>) -> io::Result<()> {
        self.string()?.map_or(Ok(()), |string| then(self, &string))
    }

    fn list_element(&mut self) -> io::Result<()> {
        self.with_string(|this, element| (this.sink)(Part::Element(element)))
    }

    /// `deadline` reads whatever follows the value.
    fn field(&mut self, deadline: impl FnOnce(&mut Input<'_>) -> io::Result<Option<u64>>) -> io::Result<()> {
        match (self.string()?, self.string()?, deadline(self.input)?) {
            (Some(name), Some(value), deadline_ms) => {
                // Valkey allows later deadlines than Redis and Keypact do.
                let deadline_ms = deadline_ms.map(|at_ms| at_ms.min(MAX_FIELD_DEADLINE_MS));
                (self.sink)(Part::Field { name: &name, value: &value, deadline_ms })
            }
            _ => Ok(()),
        }
    }

    /// Each field follows a number: 0 without a deadline, and otherwise 1 more than its distance from `base_ms`.
    fn expiring_hash(&mut self, base_ms: u64) -> io::Result<()> {
        self.repeat(|this| {
            let deadline_ms =
                this.input.length()?.checked_sub(1).map(|distance| base_ms.saturating_add(distance));
            this.field(|_| Ok(deadline_ms))
        })
    }

    fn member(&mut self, score: impl FnOnce(&mut Input<'_>) -> io::Result<f64>) -> io::Result<()> {
        match (self.string()?, score(self.input)?) {
            (_, score) if score.is_nan() => Err(damaged()),
            (member, score) => {
                member.map_or(Ok(()), |member| (self.sink)(Part::Scored { member: &member, score }))
            }
        }
    }

    fn intset(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut reader = Reader::new(bytes, 0);
        let (Some(width @ (2 | 4 | 8)), Some(count)) = (reader.signed(4), reader.signed(4)) else {
            return Err(damaged());
        };
        (0..count).try_for_each(|_| {
            let member = decimal(reader.signed(width as usize).ok_or_else(damaged)?);
            (self.sink)(Part::Member(&member))
        })
    }

    fn ziplist(&mut self, shape: Shape) -> io::Result<()> {
        self.with_string(|this, bytes| this.items(shape, ziplist(bytes)?))
    }

    fn listpack(&mut self, shape: Shape) -> io::Result<()> {
        self.with_string(|this, bytes| {
            let mut elements = this.input.listpack(bytes)?;
            let next = || (!elements.is_empty()).then(|| elements.element().ok_or_else(damaged));
            this.items(shape, std::iter::from_fn(next))
        })
    }

    fn items<'e>(
        &mut self,
        shape: Shape,
        mut elements: impl Iterator<Item = io::Result<Element<'e>>>,
    ) -> io::Result<()> {
        while let Some(first) = elements.next().transpose()? {
            let mut next = || elements.next().unwrap_or_else(|| Err(damaged()));
            match shape {
                Shape::List => (self.sink)(Part::Element(&first)),
                Shape::Set => (self.sink)(Part::Member(&first)),
                Shape::Hash => (self.sink)(Part::Field { name: &first, value: &next()?, deadline_ms: None }),
                Shape::ExpiringHash => {
                    let value = next()?;
                    let at_ms = integer(&next()?).and_then(|at_ms| u64::try_from(at_ms).ok());
                    let at_ms = at_ms.filter(|at_ms| *at_ms <= MAX_FIELD_DEADLINE_MS).ok_or_else(damaged)?;
                    let deadline_ms = (at_ms > 0).then_some(at_ms);
                    (self.sink)(Part::Field { name: &first, value: &value, deadline_ms })
                }
                Shape::SortedSet => {
                    let score =
                        float::parse_lenient(&next()?).filter(|score| !score.is_nan()).ok_or_else(damaged)?;
                    (self.sink)(Part::Scored { member: &first, score })
                }
            }?;
        }
        Ok(())
    }
}

/// A score of Redis 3.2 or earlier.
fn text_score(input: &mut Input<'_>) -> io::Result<f64> {
    match input.byte()? {
        253 => Ok(f64::NAN),
        254 => Ok(f64::INFINITY),
        255 => Ok(f64::NEG_INFINITY),
        length => float::parse_lenient(&input.bytes(length.into())?).ok_or_else(damaged),
    }
}

/// A count, an optional insert position, and elements with their index and type.
fn skip_array(input: &mut Input<'_>) -> io::Result<()> {
    let count = input.length()?;
    let has_position = input.length()? != 0;
    input.skip_lengths(has_position.into())?;
    (0..count).try_for_each(|_| match (input.length()?, input.length()?) {
        (_, 0 | 3) => input.string().map(drop),
        (_, 1 | 2) => input.skip(8),
        _ => Err(damaged()),
    })
}

pub(super) fn module_reason(id: u64) -> String {
    format!("module type {} is not supported", module::name_of(id))
}
