//! Reads the fields of a hash or a JSON document, for indexing and for replies.

use bytes::Bytes;

use super::Fallible;
use crate::table::prelude::*;
use crate::values::json::node::{Json, Node};
use crate::values::json::path::Path;
use crate::values::json::{self, print};

/// The name of a hash's field, or a path in a document.
pub(super) struct Locator {
    pub(super) text: Bytes,
    path: Option<Path>,
}

impl Locator {
    pub(super) fn new(kind: Kind, text: &[u8]) -> Fallible<Locator> {
        Ok(Locator {
            path: (kind == Kind::Json).then(|| Path::parse(text)).transpose()?,
            text: Bytes::copy_from_slice(text),
        })
    }

    /// One that finds nothing in a document.
    pub(super) fn of_hash(text: &[u8]) -> Locator {
        Locator { text: Bytes::copy_from_slice(text), path: None }
    }

    /// The estimated time to find its values in so many bytes.
    pub(super) fn cost_ns(&self, bytes: u64) -> u64 {
        100 + self.path.as_ref().map_or(0, |path| path.cost_ns(bytes as usize) as u64)
    }

    pub(super) fn select<'a>(&self, root: Node<'a>) -> Fallible<json::Nodes<'a>> {
        self.path.as_ref().map_or_else(|| Ok(json::Nodes::new()), |path| path.select(root))
    }
}

pub(super) enum Source<'a> {
    Hash(Collection<'a>),
    Json(Node<'a>),
}

impl<'a> Source<'a> {
    /// The value must be in memory. Fields that have expired at `at_ms` are left out.
    pub(super) fn of(slot: &'a Slot, at_ms: u64) -> Source<'a> {
        match slot.kind() {
            Kind::Json => Source::Json(json::root(slot)),
            _ if slot.first_field_deadline().is_some_and(|first_ms| first_ms <= at_ms) => {
                Source::Hash(slot.collection().without_expired(at_ms))
            }
            _ => Source::Hash(slot.collection()),
        }
    }

    /// The text of the first match, or with `as_list` a JSON array of all matches.
    pub(super) fn value(&self, locator: &Locator, as_list: bool) -> Fallible<Option<Value>> {
        let nodes = match self {
            Source::Hash(hash) => return Ok(hash.field(&locator.text).map(copied)),
            Source::Json(root) => locator.select(*root)?,
        };
        Ok(nodes.first().map(|first| match first.value() {
            _ if as_list => Value::bulk(print::compact_list(&nodes)),
            Json::Null => Value::Null,
            Json::Boolean(value) => Value::bulk(if value { "1" } else { "0" }),
            Json::Float(number) => Value::bulk(crate::float::format_shortest(number)),
            Json::String(text) => copied(text),
            Json::Integer(_) | Json::Array | Json::Object => Value::bulk(print::compact(*first)),
        }))
    }

    /// All fields of a hash, or a document as the field `$`.
    pub(super) fn whole(&self, as_list: bool) -> Vec<(Value, Value)> {
        match *self {
            Source::Hash(ref hash) => {
                hash.fields().map(|(name, value)| (copied(name), copied(value))).collect()
            }
            Source::Json(root) => vec![(
                Value::bulk("$"),
                Value::bulk(if as_list { print::compact_list(&[root]) } else { print::compact(root) }),
            )],
        }
    }
}
