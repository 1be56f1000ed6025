//! The named values that `FT.SEARCH` and `FT.AGGREGATE` have in common.

use std::borrow::Cow;

use bytes::Bytes;
use keypact_data::internal::handlers::*;
use keypact_data::internal::values::Slot;

use crate::account::Account;
use crate::definition::{Definition, FieldKind};
use crate::index::document::{List, number_in};
use crate::index::sortable;
use crate::query::Query;
use crate::reader::{DOCUMENT_NS, Reader};
use crate::rows;
use crate::source::Locator;
use crate::words::Fallible;

/// Reads the list of `RETURN` or `LOAD`. Returns each property with its name in the reply.
pub(crate) fn aliased<'a>(mut words: &[&'a [u8]]) -> Fallible<Vec<(&'a [u8], Bytes)>> {
    require(words.len() <= 4_096, "RETURN and LOAD can have 4096 arguments")?;
    let mut list = Vec::new();
    while let Some(&property) = words.split_off_first() {
        let has_alias = words.first().is_some_and(|word| is(word, "as"));
        let name = if has_alias {
            words.split_off(..2).ok_or(error("AS needs a name"))?[1]
        } else {
            without_at(property)
        };
        list.push((without_at(property), Bytes::copy_from_slice(name)));
    }
    Ok(list)
}

pub(crate) fn without_at(name: &[u8]) -> &[u8] {
    name.strip_prefix(b"@").unwrap_or(name)
}

pub(crate) fn unknown_property(name: &[u8]) -> ErrorReply {
    ErrorReply::err(format!("Property `{}` not loaded nor in schema", quoted(name)))
}

/// Something that can be returned or sorted by.
pub(crate) enum Property {
    Key,
    /// The distance from this probe.
    Distance(usize),
    /// This field of the schema.
    Field(usize),
    Unindexed(Locator),
}

impl Property {
    pub(crate) fn named(
        name: &[u8],
        definition: &Definition,
        query: &Query,
        account: &Account,
    ) -> Fallible<Property> {
        account.add(size_of::<Property>())?;
        let probe = query.probes.iter().rposition(|probe| probe.alias.as_deref() == Some(name));
        match probe.map(Property::Distance).or_else(|| definition.field(name).map(Property::Field)) {
            Some(property) => Ok(property),
            None if name == b"__key" => Ok(Property::Key),
            None if name.starts_with(b"$") => {
                account.add(Locator::memory_bytes(definition.kind, name))?;
                Locator::new(definition.kind, name).map(Property::Unindexed)
            }
            None => Ok(Property::Unindexed(Locator::of_hash(name))),
        }
    }
}

/// A match, whose value is loaded when it is first needed. All that it loads and returns is added to the reader's account.
pub(crate) struct Hit<'a> {
    reader: &'a Reader<'a>,
    query: &'a Query,
    id: u32,
    slot: Option<Cow<'a, Slot>>,
}

impl<'a> Hit<'a> {
    pub(crate) fn new(reader: &'a Reader<'a>, query: &'a Query, id: u32) -> Hit<'a> {
        Hit { reader, query, id, slot: None }
    }

    fn slot(&mut self) -> Fallible<&Slot> {
        let slot = self.slot.take().map_or_else(|| self.reader.load(self.id), Ok)?;
        Ok(&**self.slot.insert(slot))
    }

    pub(crate) fn whole(&mut self, as_list: bool) -> Fallible<Vec<(Value, Value)>> {
        let mut fields = self.reader.whole(self.slot()?, as_list)?;
        fields.retain(|(name, _)| !self.reader.definition.hides(name.as_bytes().unwrap_or_default()));
        Ok(fields)
    }

    /// The value as it is stored. Only a distance is a double.
    pub(crate) fn stored(&mut self, property: &Property, as_list: bool) -> Fallible<Option<Value>> {
        let reader = self.reader;
        match property {
            Property::Key => {
                let key = reader.key(self.id);
                reader.charge(2 * DOCUMENT_NS)?;
                reader.account.add(key.len()).map(|()| Some(copied(key)))
            }
            Property::Distance(probe) => Ok(self.query.distance(reader, *probe, self.id)?.map(Value::Double)),
            Property::Field(at) => {
                reader.value(self.slot()?, &reader.definition.fields[*at].locator, as_list)
            }
            Property::Unindexed(locator) => reader.value(self.slot()?, locator, as_list),
        }
    }

    /// The stored text, or a double for a numeric field. The nodes of version 4 compare and send this.
    pub(crate) fn cell(&mut self, property: &Property) -> Reply {
        match property {
            Property::Field(at) if self.is_numeric(*at) => match self.only_number(*at)? {
                Some(number) => Ok(number),
                None => Ok(self.stored(property, false)?.map_or(Value::Null, rows::numeric)),
            },
            _ => Ok(self.stored(property, false)?.unwrap_or(Value::Null)),
        }
    }

    /// The cell that `LOAD` gives. As in Redis, a `SORTABLE` value serves if it has lost nothing.
    pub(crate) fn loaded(&mut self, property: &Property, as_list: bool) -> Reply {
        let reader = self.reader;
        let definition = reader.definition;
        if let Property::Field(at) = property
            && (definition.is_on_hashes() || as_list)
            && !sortable::is_normalized(definition, &definition.fields[*at])
            && let Some(cell) = self.sortable(*at, as_list)?
        {
            return Ok(cell);
        }
        match (property, definition.is_on_hashes()) {
            (Property::Field(at), false) => {
                reader.cell(self.slot()?, &definition.fields[*at].locator, as_list)
            }
            (Property::Unindexed(locator), false) => reader.cell(self.slot()?, locator, as_list),
            _ => self.cell(property),
        }
    }

    /// The cell of a field that is used without a `LOAD`. It comes from the index if possible.
    pub(crate) fn implied(&mut self, field: usize, as_list: bool) -> Reply {
        let indexed = match self.sortable(field, as_list)? {
            None if !as_list => self.only_number(field)?,
            cell => cell,
        };
        indexed.map_or_else(|| self.loaded(&Property::Field(field), as_list), Ok)
    }

    /// The value by which a search orders it.
    pub(crate) fn sort_value(&mut self, property: &Property, as_list: bool) -> Reply {
        if let Property::Field(at) = property {
            let sortable = self.sortable(*at, false)?;
            if let Some(cell) = if sortable.is_some() { sortable } else { self.only_number(*at)? } {
                return Ok(cell);
            }
        }
        self.loaded(property, as_list).map(rows::into_first)
    }

    /// The words and tags by which it matches, as a list.
    pub(crate) fn matched_terms(&self) -> Reply {
        Ok(array(self.query.matched_terms(self.reader, self.id)?.into_iter().map(Value::bulk)))
    }

    fn sortable(&self, field: usize, as_list: bool) -> Fallible<Option<Value>> {
        let Some(first) = self.reader.sortable(self.id, field, false)? else { return Ok(None) };
        let text = if as_list { self.reader.sortable(self.id, field, true)? } else { None };
        Ok(Some(match text {
            Some(text) if text != first => rows::several(first, text),
            _ => first,
        }))
    }

    fn is_numeric(&self, field: usize) -> bool {
        matches!(self.reader.definition.fields[field].kind, FieldKind::Numeric)
    }

    /// The number that the index has for a field, if it has exactly one.
    fn only_number(&self, field: usize) -> Fallible<Option<Value>> {
        if !self.is_numeric(field) {
            return Ok(None);
        }
        let list = List::values(field);
        let document = self.reader.document(self.id);
        self.reader.charge(DOCUMENT_NS + document.packed_terms.len() / 2)?;
        let mut terms =
            document.terms().take_while(|term| term.list <= list).filter(|term| term.list == list);
        let only = terms.next().filter(|_| terms.next().is_none());
        Ok(only.map(|term| Value::Double(number_in(term.text, 0))))
    }
}
