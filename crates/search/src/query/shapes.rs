//! A query's condition on a `GEOSHAPE` field. The postings have each shape's bounds, so only the shapes nearby are compared.

use std::sync::OnceLock;

use bytes::Bytes;
use keypact_data::internal::handlers::*;

use super::filters;
use super::options::Options;
use crate::definition::{Definition, FieldKind};
use crate::index::Posting;
use crate::index::document::{List, number_in, number_term};
use crate::reader::{DOCUMENT_NS, Reader};
use crate::shape::{Charge, Coordinates, POLAR, Relation, Shape};
use crate::words::Fallible;

const POSTING_NS: usize = 25;

pub(super) struct Condition {
    field: usize,
    coordinates: Coordinates,
    relation: Relation,
    text: Bytes,
    /// Checking a shape can take long, so that waits until there is a reader to charge.
    shape: OnceLock<Shape>,
}

impl Condition {
    /// Takes the rest of a `[RELATION $shape]`, if a relation is next.
    pub(super) fn parse<'a>(
        input: &mut Scanner<'a>,
        definition: &Definition,
        name: &[u8],
        options: &Options<'a>,
    ) -> Fallible<Option<Condition>> {
        let Some(relation) = input.take_any(Relation::NAMES) else { return Ok(None) };
        let field = filters::field(definition, name, "GEOSHAPE")?;
        let FieldKind::Shape(coordinates) = definition.fields[field].kind else {
            unreachable!("its type was checked")
        };
        if input.peek() != Some(b'$') {
            return Err(input.fail("expected a parameter with a shape"));
        }
        let text = filters::operand(input, options)?;
        // A point has at least four bytes of text, and 16 once it is parsed.
        options.account.add(size_of::<Condition>() + 4 * text.len())?;
        input.require("]")?;
        Ok(Some(Condition {
            field,
            coordinates,
            relation,
            text: Bytes::copy_from_slice(text),
            shape: OnceLock::new(),
        }))
    }

    pub(super) fn label(&self) -> String {
        format!("GEOSHAPE{{{} {}}}", self.relation as u8, String::from_utf8_lossy(&self.text))
    }

    /// The ascending ids of the matches, among these or among all.
    pub(super) fn find(&self, reader: &Reader<'_>, among: Option<&[u32]>) -> Fallible<Vec<u32>> {
        let charge = &mut |ns, bytes| reader.charge(ns).and_then(|()| reader.account.add(bytes));
        let wanted = self.shape(charge)?;
        let candidates = match among {
            Some(ids) => charge(ids.len(), 2 * size_of_val(ids)).map(|()| ids.to_vec())?,
            None => self.candidates(reader, wanted)?,
        };
        let before = reader.account.bytes();
        let mut found = Vec::new();
        // An error names its key, so hidden documents are left out first.
        for id in reader.visible(candidates)? {
            reader.charge(3 * DOCUMENT_NS)?;
            let Some(own) = reader.document(id).shape(self.field) else { continue };
            match self.coordinates.holds(own, self.relation, wanted, charge) {
                Ok(is_accepted) => found.extend(is_accepted.then_some(id)),
                Err(reason) if reason == POLAR => {
                    return Err(ErrorReply::err(format!(
                        "key `{}`: {}",
                        quoted(reader.key(id)),
                        reason.message
                    )));
                }
                Err(reason) => return Err(reason),
            }
            reader.account.set(before)?;
        }
        Ok(found)
    }

    fn shape(&self, charge: Charge<'_>) -> Fallible<&Shape> {
        if let Some(shape) = self.shape.get() {
            return Ok(shape);
        }
        match Shape::parse(&self.text, self.coordinates, charge)? {
            shape if shape.is_polar() => Err(POLAR),
            shape => Ok(self.shape.get_or_init(|| shape)),
        }
    }

    fn candidates(&self, reader: &Reader<'_>, wanted: &Shape) -> Fallible<Vec<u32>> {
        let [_, _, south, _, north] = wanted.term();
        let postings = reader.contents.postings(List::values(self.field));
        let ranks = match self.relation {
            Relation::Within => {
                postings.search(&number_term(south)).0..postings.prefix_end(&number_term(north))
            }
            _ => 0..postings.len(),
        };
        reader.charge(POSTING_NS * ranks.len())?;
        let mut ids = Vec::new();
        for posting in postings.range(ranks).map(Posting::of) {
            let term = core::array::from_fn(|at| number_in(posting.term, at));
            if self.relation == Relation::Disjoint || self.coordinates.may_meet(term, wanted) {
                reader.account.add(3 * size_of::<u32>())?;
                ids.push(posting.id);
            }
        }
        ids.sort_unstable();
        Ok(ids)
    }
}
