//! The stored form of a document. A reader can skip any value in constant time.
//!
//! ```text
//! 0, 1, 2                              null, false, true
//! 3 n, 4 n                             the integers n and -1 - n
//! 5 f64                                any other number
//! 6 n bytes                            a string in UTF-8
//! 7 size count value ...               an array
//! 8 size count (n name value) ...      an object, in insertion order and without repeated names
//! ```
//! `n` is a LEB128 number. `size` is that of the children, and like `count` a little-endian `u32`. The readers accept any bytes, because a
//! backup could supply them.

use core::cmp::Ordering;
use std::collections::BTreeMap;

use keypact_resp::ErrorReply;

use crate::arguments::error;
use crate::containers::tail;
use crate::integer::{put_number, take_number};

/// The most arrays and objects that may enclose a value.
pub(super) const DEPTH_MAX: u8 = 128;
pub(super) const BYTES_MAX: usize = 64 << 20;
pub(super) const TOO_DEEP: ErrorReply = error("recursion limit exceeded: a document can have 128 levels");
pub(super) const TOO_LARGE: ErrorReply = error("the document would exceed the limit of 64 MiB");

const NULL: u8 = 0;
const FALSE: u8 = 1;
const TRUE: u8 = 2;
const NATURAL: u8 = 3;
const NEGATIVE: u8 = 4;
const FLOAT: u8 = 5;
const STRING: u8 = 6;
const ARRAY: u8 = 7;
const OBJECT: u8 = 8;
const HEADER_BYTES: usize = 9;

/// A scalar, or the type of a container.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Json<'a> {
    /// `null`
    Null,
    /// `true` or `false`
    Boolean(bool),
    /// It fits an `i64` or a `u64`.
    Integer(i128),
    /// It is finite.
    Float(f64),
    /// Its bytes, without escapes.
    String(&'a [u8]),
    /// Its node has the elements.
    Array,
    /// Its node has the members.
    Object,
}

impl Json<'_> {
    /// Appends the value. A container is empty until [`close`] is called.
    #[inline]
    pub(super) fn put(self, out: &mut Vec<u8>) {
        match self {
            Json::Null => out.push(NULL),
            Json::Boolean(value) => out.push(if value { TRUE } else { FALSE }),
            Json::Integer(number) => {
                out.push(if number < 0 { NEGATIVE } else { NATURAL });
                put_number(out, number.max(-1 - number) as u64);
            }
            Json::Float(number) => {
                out.push(FLOAT);
                out.extend_from_slice(&number.to_le_bytes());
            }
            Json::String(text) => {
                out.push(STRING);
                put_name(out, text);
            }
            Json::Array => out.extend_from_slice(&[ARRAY, 0, 0, 0, 0, 0, 0, 0, 0]),
            Json::Object => out.extend_from_slice(&[OBJECT, 0, 0, 0, 0, 0, 0, 0, 0]),
        }
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let mut out = Vec::new();
        self.put(&mut out);
        out
    }

    /// The value of an integer or a float.
    #[inline]
    pub fn number(self) -> Option<f64> {
        match self {
            Json::Integer(number) => Some(number as f64),
            Json::Float(number) => Some(number),
            _ => None,
        }
    }

    /// Scalars of different types have no order, and neither have containers.
    pub(super) fn compare(self, other: Json<'_>) -> Option<Ordering> {
        match (self, other) {
            (Json::Null, Json::Null) => Some(Ordering::Equal),
            (Json::Boolean(a), Json::Boolean(b)) => Some(a.cmp(&b)),
            (Json::Integer(a), Json::Integer(b)) => Some(a.cmp(&b)),
            (Json::String(a), Json::String(b)) => Some(a.cmp(b)),
            (a, b) => a.number()?.partial_cmp(&b.number()?),
        }
    }

    pub(super) fn type_name(self) -> &'static str {
        match self {
            Json::Null => "null",
            Json::Boolean(_) => "boolean",
            Json::Integer(_) => "integer",
            Json::Float(_) => "number",
            Json::String(_) => "string",
            Json::Array => "array",
            Json::Object => "object",
        }
    }
}

#[inline]
pub(super) fn put_name(out: &mut Vec<u8>, name: &[u8]) {
    put_number(out, name.len() as u64);
    out.extend_from_slice(name);
}

#[inline]
fn take_name<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(bytes)?;
    bytes.split_off(..usize::try_from(length).ok()?)
}

/// Completes the container at `start`, whose children are the rest of `out`.
pub(super) fn close(out: &mut [u8], start: usize, count: usize) {
    let size = (out.len() - start - HEADER_BYTES) as u32;
    out[start + 1..start + 5].copy_from_slice(&size.to_le_bytes());
    out[start + 5..start + HEADER_BYTES].copy_from_slice(&(count as u32).to_le_bytes());
}

fn u32_at(bytes: &[u8], offset: usize) -> usize {
    tail(bytes, offset).first_chunk().map_or(0, |number| u32::from_le_bytes(*number) as usize)
}

/// A value and its place in a document.
#[derive(Clone, Copy)]
pub struct Node<'a> {
    /// Its encoding, with that of its children.
    pub bytes: &'a [u8],
    pub(super) offset: u32,
    /// The number of containers that enclose it.
    pub(super) depth: u8,
    /// Whether its parent is an array.
    pub(super) is_element: bool,
}

impl<'a> Node<'a> {
    pub(super) fn root(bytes: &'a [u8]) -> Node<'a> {
        Node { bytes, offset: 0, depth: 0, is_element: false }
    }

    /// Decodes the node, without its children.
    #[inline]
    pub fn value(self) -> Json<'a> {
        let Some((&tag, mut rest)) = self.bytes.split_first() else { return Json::Null };
        match tag {
            FALSE | TRUE => Json::Boolean(tag == TRUE),
            NATURAL => Json::Integer(take_number(&mut rest).unwrap_or(0).into()),
            NEGATIVE => Json::Integer(-1 - i128::from(take_number(&mut rest).unwrap_or(0))),
            FLOAT => Json::Float(rest.first_chunk().map_or(0.0, |bytes| f64::from_le_bytes(*bytes))),
            STRING => Json::String(take_name(&mut rest).unwrap_or_default()),
            ARRAY => Json::Array,
            OBJECT => Json::Object,
            _ => Json::Null,
        }
    }

    /// Whether it is an array.
    #[inline]
    pub fn is_array(self) -> bool {
        self.bytes.first() == Some(&ARRAY)
    }

    pub(super) fn is_object(self) -> bool {
        self.bytes.first() == Some(&OBJECT)
    }

    pub(super) fn is_container(self) -> bool {
        self.is_array() || self.is_object()
    }

    /// The number of its children.
    pub(super) fn count(self) -> usize {
        if self.is_container() { u32_at(self.bytes, 5) } else { 0 }
    }

    /// The offset of the first byte after it.
    pub(super) fn end(self) -> u32 {
        self.offset + self.bytes.len() as u32
    }

    /// The children with their names, which are empty in an array.
    pub(super) fn members(self) -> Members<'a> {
        let has_children = self.is_container() && self.depth < DEPTH_MAX;
        Members { parent: self, rest: if has_children { tail(self.bytes, HEADER_BYTES) } else { &[] } }
    }

    /// The elements of an array, or the values of an object.
    #[inline]
    pub fn children(self) -> impl Iterator<Item = Node<'a>> {
        self.members().map(|(_, child)| child)
    }

    /// The most containers on a path down from it, including itself.
    pub(super) fn height(self) -> u8 {
        u8::from(self.is_container()) + self.children().map(Node::height).max().unwrap_or(0)
    }

    /// Numbers are compared by value, and objects without regard to order.
    pub(super) fn equals(self, other: Node<'_>) -> bool {
        self.equals_by(other, |a, b| a.compare(b) == Some(Ordering::Equal))
    }

    pub(super) fn equals_by(self, other: Node<'_>, scalars: fn(Json<'_>, Json<'_>) -> bool) -> bool {
        match (self.value(), other.value()) {
            _ if self.count() != other.count() => false,
            (Json::Array, Json::Array) => {
                self.children().zip(other.children()).all(|(a, b)| a.equals_by(b, scalars))
            }
            (Json::Object, Json::Object) => {
                let others: BTreeMap<_, _> = other.members().collect();
                self.members().all(|(name, a)| others.get(name).is_some_and(|b| a.equals_by(*b, scalars)))
            }
            (a, b) => scalars(a, b),
        }
    }
}

pub(super) struct Members<'a> {
    parent: Node<'a>,
    /// The encoded members that have not been returned.
    pub(super) rest: &'a [u8],
}

impl<'a> Iterator for Members<'a> {
    type Item = (&'a [u8], Node<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let name = if self.parent.is_object() { take_name(&mut self.rest)? } else { &[] };
        let (&tag, mut after) = self.rest.split_first()?;
        match tag {
            NATURAL | NEGATIVE => _ = take_number(&mut after)?,
            FLOAT => after = after.get(8..)?,
            STRING => _ = take_name(&mut after)?,
            ARRAY | OBJECT => after = self.rest.get(HEADER_BYTES + u32_at(after, 0)..)?,
            _ => {}
        }
        let offset = self.parent.end() - self.rest.len() as u32;
        let bytes = self.rest.split_off(..self.rest.len() - after.len())?;
        Some((name, Node { bytes, offset, depth: self.parent.depth + 1, is_element: self.parent.is_array() }))
    }
}
