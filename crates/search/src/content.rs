//! The fields that `FT.SEARCH` returns of each hit.

use std::collections::BTreeMap;

use bytes::Bytes;
use keypact_data::internal::handlers::*;

use crate::definition::Definition;
use crate::highlight::{Highlighter, Styles};
use crate::query::Query;
use crate::query::options::Options;
use crate::reader::Reader;
use crate::request::{Hit, Property};
use crate::rows;
use crate::words::Fallible;

pub(crate) struct Content {
    /// The named fields, and whether the whole value follows them.
    named: Vec<(Property, Bytes)>,
    has_whole: bool,
    as_lists: bool,
    styles: Styles,
}

impl Content {
    /// `returned` is the list of `RETURN`, and `sorted` the field of `SORTBY`.
    pub(crate) fn new(
        returned: Option<Vec<(&[u8], Bytes)>>,
        sorted: Option<&[u8]>,
        styles: Styles,
        query: &Query,
        definition: &Definition,
        options: &Options<'_>,
    ) -> Fallible<Content> {
        // As in Redis, the fields are in the order in which the steps of a search first use them.
        let (ranges, nearest) =
            query.probes.split_at(query.probes.len() - usize::from(query.nearest.is_some()));
        let distances = nearest.iter().chain(ranges).filter_map(|probe| probe.alias.as_deref());
        let implied = distances.chain(sorted).chain(styles.names.iter().map(|name| &name[..]));
        let implied: Vec<_> = implied.map(|name| (name, Bytes::copy_from_slice(name))).collect();
        let has_whole = returned.is_none();
        let listed = returned.as_ref().unwrap_or(&implied);
        let mut sources = BTreeMap::new();
        for (source, name) in listed {
            sources.entry(name).or_insert(*source);
        }
        let mut named = Vec::new();
        for (_, name) in implied.iter().chain(listed) {
            let Some(source) = sources.remove(name) else { continue };
            let property = Property::named(source, definition, query, options.account)?;
            let is_styled = if has_whole { styles.is_named(name) } else { styles.covers(name) };
            if is_styled && !matches!(property, Property::Field(_)) {
                return Err(ErrorReply::err(format!("Property `{}` is not in schema", quoted(name))));
            }
            // The whole value has a field under its own name, so only a sort adds its alias.
            let is_alias =
                matches!(property, Property::Field(at) if definition.fields[at].locator.text != name);
            if has_whole && is_alias && sorted != Some(source) {
                continue;
            }
            named.push((property, name.clone()));
        }
        Ok(Content { named, has_whole, as_lists: options.dialect >= 3, styles })
    }

    pub(crate) fn has_whole(&self) -> bool {
        self.has_whole
    }

    pub(crate) fn of(&self, reader: &Reader<'_>, query: &Query, id: u32) -> Reply {
        let definition = reader.definition;
        let mut hit = Hit::new(reader, query, id);
        let highlighter = (!self.styles.is_empty())
            .then(|| Highlighter::new(reader, &self.styles, query, id))
            .transpose()?;
        let mut rest = if self.has_whole { hit.whole(self.as_lists)? } else { Vec::new() };
        let mut fields = Vec::with_capacity(self.named.len() + rest.len());
        for (property, name) in &self.named {
            reader.charge(20 * rest.len())?;
            let stored =
                rest.iter().position(|(own, _)| own.as_bytes() == Some(name)).map(|at| rest.remove(at).1);
            let mut value = match (property, stored) {
                (Property::Field(_), Some(text)) => text,
                (Property::Field(at), None) if self.has_whole => hit.implied(*at, self.as_lists)?,
                _ => hit.loaded(property, self.as_lists)?,
            };
            if let (Some(highlighter), Property::Field(at)) = (&highlighter, property) {
                highlighter.rewrite(
                    name,
                    Some(*at).filter(|at| definition.fields[*at].name == name),
                    &mut value,
                )?;
            }
            if !matches!(value, Value::Null) {
                fields.push((Value::Bulk(name.clone()), rows::show(value, true)));
            }
        }
        // As in Redis, a `FIELDS` of either option limits both.
        if let Some(highlighter) = highlighter.filter(|_| self.styles.names.is_empty()) {
            for (name, value) in &mut rest {
                let name = name.as_bytes().unwrap_or_default();
                reader.charge(4 * definition.fields.len())?;
                let field = definition.field(name).filter(|at| definition.fields[*at].locator.text == name);
                highlighter.rewrite(name, field, value)?;
            }
        }
        fields.append(&mut rest);
        fields.retain(|(name, _)| !name.as_bytes().is_some_and(|name| definition.hides(name)));
        fields.shrink_to_fit();
        Ok(Value::Map(fields))
    }
}
