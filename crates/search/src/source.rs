//! Reads the fields of a hash or a JSON document, for indexing and for replies.

use bytes::Bytes;
use keypact_data::internal::float;
use keypact_data::internal::handlers::*;
use keypact_data::internal::json::{self, Json, Node, Path};
use keypact_data::internal::values::{Collection, Kind, Slot};

use crate::account::Account;
use crate::rows::{self, CELL_BYTES};
use crate::words::Fallible;

/// The name of a hash's field, or a path in a document.
pub(crate) struct Locator {
    pub(crate) text: Bytes,
    path: Option<Path>,
}

impl Locator {
    pub(crate) fn new(kind: Kind, text: &[u8]) -> Fallible<Locator> {
        Ok(Locator {
            path: (kind == Kind::Json).then(|| Path::parse(text)).transpose()?,
            text: Bytes::copy_from_slice(text),
        })
    }

    /// One that finds nothing in a document.
    pub(crate) fn of_hash(text: &[u8]) -> Locator {
        Locator { text: Bytes::copy_from_slice(text), path: None }
    }

    /// An estimate of the memory that [`Locator::new`] would take.
    pub(crate) fn memory_bytes(kind: Kind, text: &[u8]) -> usize {
        const PARSED_BYTES: usize = 64;
        if kind != Kind::Json {
            return text.len();
        }
        PARSED_BYTES * text.len() + Path::regex_bytes(text)
    }

    /// An upper estimate of the time to compile the regular expressions in one argument of a query.
    pub(crate) fn compile_ns(argument: &[u8]) -> usize {
        const REGEX_NS: usize = 2_000_000;
        // Inside an expression, the punctuation of a path is escaped.
        let is_path = matches!(argument, [b'$', ..] | [b'@', b'$', ..]);
        let operator: &[u8] = if is_path { b"=~" } else { br"\=\~" };
        REGEX_NS * argument.windows(operator.len()).filter(|bytes| *bytes == operator).count()
    }

    /// The estimated time to find its values in so many bytes.
    pub(crate) fn cost_ns(&self, bytes: u64) -> u64 {
        100 + self.path.as_ref().map_or(0, |path| path.cost_ns(bytes as usize) as u64)
    }

    pub(crate) fn select<'a>(&self, root: Node<'a>) -> Fallible<json::Nodes<'a>> {
        self.path.as_ref().map_or_else(|| Ok(json::Nodes::new()), |path| path.select(root))
    }
}

pub(crate) enum Source<'a> {
    Hash(Collection<'a>),
    Json(Node<'a>),
}

impl<'a> Source<'a> {
    /// The value must be in memory. Fields that have expired at `at_ms` are left out.
    pub(crate) fn of(slot: &'a Slot, at_ms: u64) -> Source<'a> {
        match slot.kind() {
            Kind::Json => Source::Json(json::root(slot)),
            _ if slot.first_field_deadline().is_some_and(|first_ms| first_ms <= at_ms) => {
                Source::Hash(slot.collection().without_expired(at_ms))
            }
            _ => Source::Hash(slot.collection()),
        }
    }

    /// The first match, if that is a string.
    pub(crate) fn string(&self, locator: &Locator) -> Option<&[u8]> {
        match self {
            Source::Hash(hash) => hash.field(&locator.text),
            Source::Json(root) => match locator.select(*root).ok()?.first()?.value() {
                Json::String(text) => Some(text),
                _ => None,
            },
        }
    }

    /// The first match, if that is a number, or in a hash the text of one.
    pub(crate) fn number(&self, locator: &Locator) -> Option<f64> {
        match self {
            Source::Hash(hash) => float::parse(hash.field(&locator.text)?),
            Source::Json(root) => locator.select(*root).ok()?.first()?.value().number(),
        }
    }

    /// The text of the first match, or with `as_list` a JSON array of all matches.
    pub(crate) fn value(
        &self,
        locator: &Locator,
        as_list: bool,
        account: &Account,
    ) -> Fallible<Option<Value>> {
        account.check()?;
        let nodes = match self {
            Source::Hash(hash) => {
                return hash.field(&locator.text).map(|text| copy(text, account)).transpose();
            }
            Source::Json(root) => locator.select(*root)?,
        };
        let Some(first) = nodes.first() else { return Ok(None) };
        Ok(Some(match first.value() {
            _ if as_list => printed(&nodes, true, account)?,
            Json::Null => Value::Null,
            Json::Boolean(value) => Value::bulk(if value { "1" } else { "0" }),
            Json::Float(number) => Value::bulk(float::format_shortest(number)),
            Json::String(text) => copy(text, account)?,
            Json::Integer(_) | Json::Array | Json::Object => printed(&[*first], false, account)?,
        }))
    }

    /// The first match as a cell of its own type. With `as_list`, an array counts as its first element, and the cell shows all matches.
    pub(crate) fn cell(&self, locator: &Locator, as_list: bool, account: &Account) -> Reply {
        let Source::Json(root) = self else {
            return Ok(self.value(locator, false, account)?.unwrap_or(Value::Null));
        };
        account.check()?;
        let nodes = locator.select(*root)?;
        let element =
            |node: Node<'a>| if as_list && node.is_array() { node.children().next() } else { Some(node) };
        let Some(first) = nodes.first().copied().and_then(element) else { return Ok(Value::Null) };
        let cell = match first.value() {
            Json::Null => rows::NULL,
            Json::Boolean(value) => Value::Double(value.into()),
            Json::String(text) => copy(text, account)?,
            other => other
                .number()
                .map_or_else(|| printed(&[first], false, account), |it| Ok(Value::Double(it)))?,
        };
        Ok(if as_list { rows::several(cell, printed(&nodes, true, account)?) } else { cell })
    }

    /// All fields of a hash, or a document as the field `$`.
    pub(crate) fn whole(&self, as_list: bool, account: &Account) -> Fallible<Vec<(Value, Value)>> {
        match self {
            Source::Hash(hash) => {
                hash.fields().map(|(name, value)| Ok((copy(name, account)?, copy(value, account)?))).collect()
            }
            Source::Json(root) => Ok(vec![(Value::bulk("$"), printed(&[*root], as_list, account)?)]),
        }
    }
}

fn copy(text: &[u8], account: &Account) -> Reply {
    account.add(CELL_BYTES + text.len()).map(|()| copied(text))
}

/// The text of one node, or with `as_list` an array of several. They may overlap, and so be far larger than their document.
fn printed(nodes: &[Node<'_>], as_list: bool, account: &Account) -> Reply {
    let before = account.bytes();
    account.add(size_of_val(nodes) + nodes.iter().map(|node| node.bytes.len()).sum::<usize>())?;
    let mut text = if as_list { json::compact_list(nodes) } else { json::compact(nodes[0]) };
    // An allocator may keep a block that shrinks by less than half.
    let block_bytes = text.capacity().min(2 * text.len());
    text.shrink_to_fit();
    account.set(before + CELL_BYTES + block_bytes).map(|()| Value::bulk(text))
}
