//! The values of a document's `SORTABLE` fields. The index keeps them, so that sorting and grouping need not read the document from disk.

use keypact_data::internal::containers::packed;
use keypact_data::internal::fold_case;
use keypact_data::internal::handlers::*;
use keypact_data::internal::json::{self, Json, Node};
use keypact_data::internal::values::Kind;

use crate::definition::{Definition, Field, FieldKind};
use crate::source::Source;
use crate::words::{Fallible, real};

/// The forms of a value. A field with several values has a list, which is followed by the first of them.
const NUMBER: u8 = 0;
const TEXT: u8 = 1;
const LIST: u8 = 2;

/// Packed items. Each key has the position of a field and a form.
#[derive(Clone, Default)]
pub(crate) struct Sortables(Box<[u8]>);

/// Whether a field's value is kept with its case folded.
pub(crate) fn is_normalized(definition: &Definition, field: &Field) -> bool {
    definition.kind == Kind::Hash && field.has("SORTABLE") && !field.has("UNF") && !field.has("CASESENSITIVE")
}

/// Folds the case of a text. Bytes that are not UTF-8 stay as they are.
pub(crate) fn fold(text: &[u8]) -> Vec<u8> {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    let mut folded = Vec::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        folded.extend(chunk.valid().chars().flat_map(fold_case).collect::<String>().bytes());
        folded.extend(chunk.invalid());
    }
    folded
}

impl Sortables {
    /// Fails if they take more than `bytes_max`, as they can if many fields name the same value.
    pub(super) fn extract(
        definition: &Definition,
        source: &Source<'_>,
        bytes_max: usize,
    ) -> Fallible<Sortables> {
        let mut builder = Builder { items: Vec::new(), field: 0, bytes_max };
        for (at, field) in definition.fields.iter().enumerate().filter(|(_, field)| field.has("SORTABLE")) {
            builder.field = at as u16;
            match source {
                Source::Hash(hash) => match hash.field(&field.locator.text) {
                    None => {}
                    // Only a field with `NOINDEX` can have something other than a number.
                    Some(text) if matches!(field.kind, FieldKind::Numeric) => {
                        real(text).map_or(Ok(()), |number| builder.number(number))?
                    }
                    Some(text) if is_normalized(definition, field) => builder.add(TEXT, &fold(text))?,
                    Some(text) => builder.add(TEXT, text)?,
                },
                Source::Json(root) => builder.nodes(&field.locator.select(*root)?)?,
            }
        }
        Ok(Sortables(builder.items[..].into()))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.0.len()
    }

    /// Passes the size of a field's value to `charge`, and returns that value or null.
    pub(crate) fn get(
        &self,
        field: usize,
        as_list: bool,
        charge: impl FnOnce(usize) -> Fallible<()>,
    ) -> Reply {
        let position = (field as u16).to_be_bytes();
        let found =
            packed::Reader(&self.0).find(|(key, _)| key[..2] == position && (as_list || key[2] != LIST));
        let Some((key, value)) = found else { return Ok(Value::Null) };
        match value.first_chunk().filter(|_| key[2] == NUMBER) {
            Some(number) => Ok(Value::Double(f64::from_be_bytes(*number))),
            None => charge(value.len()).map(|()| copied(value)),
        }
    }
}

struct Builder {
    items: Vec<u8>,
    field: u16,
    bytes_max: usize,
}

impl Builder {
    fn check_size(&self, added_bytes: usize) -> Fallible<()> {
        require(
            self.items.len() + added_bytes <= self.bytes_max / 2,
            "the document's SORTABLE values are too large for the node's 'maxmemory'",
        )
    }

    fn add(&mut self, form: u8, value: &[u8]) -> Fallible<()> {
        self.check_size(value.len())?;
        let [high, low] = self.field.to_be_bytes();
        packed::push(&mut self.items, (&[high, low, form], value));
        Ok(())
    }

    fn number(&mut self, number: f64) -> Fallible<()> {
        self.add(NUMBER, &number.to_be_bytes())
    }

    fn nodes(&mut self, nodes: &[Node<'_>]) -> Fallible<()> {
        let Some(node) = nodes.first() else { return Ok(()) };
        let is_list = nodes.len() > 1 || node.is_array();
        let Some(first) = (if node.is_array() { node.children().next() } else { Some(*node) }) else {
            return Ok(());
        };
        if is_list {
            self.check_size(nodes.iter().map(|node| node.bytes.len()).sum())?;
            self.add(LIST, &json::compact_list(nodes))?;
        }
        match first.value() {
            Json::String(text) => self.add(TEXT, text),
            Json::Boolean(value) if is_list => self.number(value.into()),
            Json::Boolean(value) => self.add(TEXT, if value { b"true" } else { b"false" }),
            other => other.number().map_or(Ok(()), |number| self.number(number)),
        }
    }
}
