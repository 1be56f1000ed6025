//! Extracts the terms and vectors of one key.

use std::sync::{Arc, OnceLock};

use keypact_data::internal::account::Reservation;
use keypact_data::internal::containers::{join, packed, put_number, take_number};
use keypact_data::internal::handlers::*;
use keypact_data::internal::json::{Json, Node};
use keypact_data::internal::values::Slot;

use super::scratch::{Scratch, Stems};
use super::sortable::Sortables;
use crate::definition::{Definition, Field, FieldKind};
use crate::shape::{Coordinates, Shape};
use crate::source::Source;
use crate::text::{self, Analyzer};
use crate::vector::{Quantizer, Space};
use crate::words::{Fallible, real};

/// The positions that are skipped between the strings of one field, which keeps a phrase from spanning two.
const VALUE_GAP: u32 = 99;
/// As in Redis, a document's shorter words get no stem, although a query's do.
const STEMMED_BYTES_MIN: usize = 4;
const TOO_MANY_TERMS: ErrorReply = error("the document has too many terms for the node's 'maxmemory'");

/// A sorted list of terms. Each field has three: for its values, for the stems of its words, and for an empty term if it is missing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct List(pub(super) u16);

impl List {
    pub(super) const PER_FIELD: usize = 3;

    pub(crate) fn values(field: usize) -> List {
        List((field * List::PER_FIELD) as u16)
    }

    pub(crate) fn stems(field: usize) -> List {
        List(List::values(field).0 + 1)
    }

    pub(crate) fn missing(field: usize) -> List {
        List(List::values(field).0 + 2)
    }

    pub(crate) fn field(self) -> usize {
        usize::from(self.0) / List::PER_FIELD
    }
}

/// Encodes a number so that the bytes sort as the numbers do.
pub(crate) fn number_term(number: f64) -> [u8; 8] {
    let bits = (number + 0.0).to_bits();
    (if bits >> 63 == 1 { !bits } else { bits | 1 << 63 }).to_be_bytes()
}

/// The number at this position of a term. A place has its latitude first, and then its longitude.
pub(crate) fn number_in(term: &[u8], position: usize) -> f64 {
    let bits = keypact_data::internal::containers::u64_at(term, 8 * position);
    f64::from_bits(if bits >> 63 == 1 { bits ^ 1 << 63 } else { !bits })
}

/// One distinct term of a document.
#[derive(Clone, Copy)]
pub(crate) struct Term<'a> {
    pub(crate) list: List,
    pub(crate) text: &'a [u8],
    positions: &'a [u8],
}

impl Term<'_> {
    /// Where a word occurs. Positions begin at 1, and run through all text fields in the order of the schema.
    pub(crate) fn positions(mut self) -> impl Iterator<Item = u64> {
        core::iter::from_fn(move || take_number(&mut self.positions))
    }
}

#[derive(Clone)]
pub(crate) struct Document {
    /// A clone of the key's entry, which is a stub if the value is on disk.
    pub(crate) slot: Slot,
    /// Packed items in ascending order: a list and a term, and the term's positions.
    pub(crate) packed_terms: Box<[u8]>,
    /// By field. Few documents have any, so this takes one word.
    shapes: Option<Arc<Vec<(usize, Shape)>>>,
    /// The number of its words, each counted with the whole part of its field's weight, but at least once.
    pub(crate) length: u32,
    pub(crate) score: f32,
    pub(crate) sortables: Sortables,
    /// It is set once the index has replaced the document, and only the clones of running queries keep it.
    pub(super) retained: OnceLock<Arc<Reservation>>,
}

/// The fields that have vectors, each with all of its vectors in a row.
pub(super) type Vectors = Vec<(usize, Option<Quantizer>, Arc<[f32]>)>;

impl Document {
    /// Fails if a value does not suit its field, or the terms take more than `bytes_max`. As in Redis, the key is then left out of the index.
    pub(super) fn extract(
        definition: &Definition,
        slot: Slot,
        source: &Source<'_>,
        bytes_max: usize,
        scratch: &mut Scratch,
    ) -> Fallible<(Document, Vectors)> {
        definition.load_dictionary();
        let analyzer = definition.analyzer_of(source);
        scratch.texts.clear();
        scratch.terms.clear();
        let mut found = Found {
            analyzer: &analyzer,
            stems: &mut scratch.stems,
            word: &mut scratch.word,
            shapes: Vec::new(),
            texts: &mut scratch.texts,
            terms: &mut scratch.terms,
            vectors: Vec::new(),
            left_bytes: bytes_max,
            position: 0,
            length: 0,
        };
        for (at, field) in definition.fields.iter().enumerate().filter(|(_, field)| !field.has("NOINDEX")) {
            let named = |error: ErrorReply| {
                ErrorReply::err(format!("field `{}`: {}", quoted(&field.name), error.message))
            };
            if !found.field(at, field, source).map_err(named)? && field.has("INDEXMISSING") {
                found.add(List::missing(at), &[])?;
            }
        }
        let quantizers = found.vectors.iter().filter_map(|(_, quantizer, _)| *quantizer);
        found.charge(quantizers.map(Quantizer::first_code_bytes).sum())?;
        let own_score = definition.score_field.as_ref().and_then(|locator| source.number(locator));
        let score = own_score.filter(|score| score.is_finite()).unwrap_or(definition.score) as f32;
        let packed_terms = found.pack(&mut scratch.packed)?;
        Ok((
            Document {
                slot,
                packed_terms,
                shapes: (!found.shapes.is_empty()).then(|| Arc::new(found.shapes)),
                length: found.length,
                score,
                sortables: Sortables::extract(definition, source, found.left_bytes)?,
                retained: OnceLock::new(),
            },
            found.vectors,
        ))
    }

    pub(crate) fn terms(&self) -> impl Iterator<Item = Term<'_>> {
        packed::Reader(&self.packed_terms).map(|(key, positions)| Term {
            list: List(u16::from_be_bytes([key[0], key[1]])),
            text: &key[2..],
            positions,
        })
    }

    pub(crate) fn shape(&self, field: usize) -> Option<&Shape> {
        self.shapes.as_ref()?.iter().find(|(own, _)| *own == field).map(|(_, shape)| shape)
    }

    fn shapes_bytes(&self) -> usize {
        self.shapes.as_ref().map_or(0, |all| all.iter().map(|(_, shape)| 64 + shape.memory_bytes()).sum())
    }

    /// A large entry is shared with the partition, which counts it.
    pub(super) fn memory_bytes(&self) -> usize {
        let copied = if self.slot.is_small() { self.slot.key().len() + self.slot.stub_bytes() } else { 0 };
        size_of::<Document>()
            + 32
            + self.packed_terms.len()
            + self.sortables.memory_bytes()
            + copied
            + self.shapes_bytes()
    }
}

struct Found<'a> {
    analyzer: &'a Analyzer,
    stems: &'a mut Stems,
    /// A buffer for the current word or tag.
    word: &'a mut Vec<u8>,
    shapes: Vec<(usize, Shape)>,
    texts: &'a mut Vec<u8>,
    /// Each occurrence, with its bytes in `texts`, and its position if it is a word.
    terms: &'a mut Vec<(List, core::ops::Range<u32>, u32)>,
    vectors: Vectors,
    left_bytes: usize,
    position: u32,
    length: u32,
}

impl Found<'_> {
    /// Many fields can name the same value, so the terms can be far larger than the document.
    fn charge(&mut self, bytes: usize) -> Fallible<()> {
        self.left_bytes = self.left_bytes.checked_sub(bytes).ok_or(TOO_MANY_TERMS)?;
        Ok(())
    }

    fn add(&mut self, list: List, term: &[u8]) -> Fallible<()> {
        self.add_at(list, term, 0)
    }

    fn add_at(&mut self, list: List, term: &[u8], position: u32) -> Fallible<()> {
        // An occurrence is listed and sorted, and its position is packed. Its term is packed only once.
        self.charge(28 + term.len())?;
        let start = self.texts.len() as u32;
        self.texts.extend_from_slice(term);
        self.terms.push((list, start..self.texts.len() as u32, position));
        Ok(())
    }

    /// Returns whether the field exists.
    fn field(&mut self, at: usize, field: &Field, source: &Source<'_>) -> Fallible<bool> {
        let nodes = match source {
            Source::Hash(hash) => {
                return hash
                    .field(&field.locator.text)
                    .map_or(Ok(false), |text| self.string(at, field, text).map(|()| true));
            }
            Source::Json(root) => field.locator.select(*root)?,
        };
        if let FieldKind::Vector(space) = &field.kind {
            self.json_vectors(at, space, &nodes)?;
        } else {
            match &nodes[..] {
                [] => {}
                [only] if !only.is_array() => self.scalar(at, field, only.value())?,
                _ => self.several(at, field, &nodes)?,
            }
        }
        Ok(!nodes.is_empty())
    }

    fn json_vectors(&mut self, at: usize, space: &Space, nodes: &[Node<'_>]) -> Fallible<()> {
        let mut all = Vec::new();
        for node in nodes.iter().filter(|node| node.value() != Json::Null) {
            require(node.is_array(), "a vector must be an array")?;
            self.charge(2 * space.stored_bytes())?;
            all.extend(
                space.convert(node.children().map(|element| element.value().number().unwrap_or(f64::NAN)))?,
            );
        }
        self.vectors.extend((!all.is_empty()).then(|| (at, space.quantizer(), all.into())));
        Ok(())
    }

    /// Redis leaves a document out if an array or a boolean is one of several values, but release cb0a1e9 indexed it.
    fn several(&mut self, at: usize, field: &Field, nodes: &[Node<'_>]) -> Fallible<()> {
        require(!matches!(field.kind, FieldKind::Shape(_)), "a GEOSHAPE field can have only one value")?;
        let elements = nodes.iter().flat_map(|node| {
            let children = node.is_array().then(|| node.children());
            children.into_iter().flatten().chain((!node.is_array()).then_some(*node))
        });
        let values = elements.map(|node| node.value()).filter(|value| *value != Json::Null);
        for (number, value) in values.enumerate() {
            if number > 0 && matches!(field.kind, FieldKind::Text { .. }) {
                self.position = self.position.saturating_add(VALUE_GAP);
            }
            self.scalar(at, field, value)?;
        }
        Ok(())
    }

    fn scalar(&mut self, at: usize, field: &Field, value: Json<'_>) -> Fallible<()> {
        match (value, &field.kind) {
            (Json::Null, _) => {}
            (_, FieldKind::Numeric) => self.add(
                List::values(at),
                &number_term(value.number().ok_or(error("the value is not a number"))?),
            )?,
            (Json::Boolean(value), FieldKind::Tag { .. }) => {
                self.add(List::values(at), if value { b"true" } else { b"false" })?
            }
            (Json::String(text), _) => self.string(at, field, text)?,
            _ => return Err(error("the value is not a string")),
        }
        Ok(())
    }

    fn string(&mut self, at: usize, field: &Field, value: &[u8]) -> Fallible<()> {
        const TEXT_BYTES_MAX: usize = 128 << 20;
        require(
            self.texts.len() + value.len() <= TEXT_BYTES_MAX,
            "a document can have 128 MiB of indexed text",
        )?;
        let list = List::values(at);
        match &field.kind {
            FieldKind::Tag { separator: None } => self.tags(list, field, [value].into_iter())?,
            FieldKind::Tag { separator: Some(separator) } => {
                self.tags(list, field, value.split(|byte| byte == separator).map(text::trim))?
            }
            FieldKind::Text { weight } => self.text(at, field, (*weight as u32).max(1), value)?,
            FieldKind::Shape(coordinates) => self.shape(at, *coordinates, value)?,
            FieldKind::Numeric => self.add(list, &number_term(real(value)?))?,
            FieldKind::Geo => {
                let parts = value.split(|byte| b", ".contains(byte)).filter(|part| !part.is_empty());
                let [longitude @ -180.0..=180.0, latitude @ -90.0..=90.0] =
                    parts.take(3).map(real).collect::<Fallible<Vec<_>>>()?[..]
                else {
                    return Err(error("a place must be a longitude and a latitude"));
                };
                self.add(list, [latitude, longitude].map(number_term).as_flattened())?;
            }
            FieldKind::Vector(space) => {
                self.charge(space.stored_bytes())?;
                self.vectors.push((at, space.quantizer(), space.decode(value)?.into()));
            }
        }
        Ok(())
    }

    fn tags<'a>(&mut self, list: List, field: &Field, tags: impl Iterator<Item = &'a [u8]>) -> Fallible<()> {
        let keeps_case = field.has("CASESENSITIVE");
        let keeps_empty = field.has("INDEXEMPTY");
        let mut term = core::mem::take(self.word);
        for tag in tags.filter(|tag| keeps_empty || !tag.is_empty()) {
            term.clear();
            text::push_term(tag, keeps_case, &mut term);
            self.add(list, &term)?;
        }
        *self.word = term;
        Ok(())
    }

    fn text(&mut self, at: usize, field: &Field, weight: u32, value: &[u8]) -> Fallible<()> {
        if value.is_empty() {
            self.position = self.position.saturating_add(1);
            if field.has("INDEXEMPTY") {
                self.length = self.length.saturating_add(weight);
                self.add_at(List::values(at), &[], self.position)?;
            }
            return Ok(());
        }
        let analyzer = self.analyzer;
        let has_stems = !field.has("NOSTEM");
        let mut stems = core::mem::take(self.stems);
        let mut word = core::mem::take(self.word);
        analyzer.scan(value, &mut word, |token| {
            if !token.is_part {
                self.position = self.position.saturating_add(1);
                self.length = self.length.saturating_add(weight);
            }
            if has_stems
                && token.word.len() >= STEMMED_BYTES_MIN
                && let Some(stem) = stems.of(token.word, analyzer)
            {
                self.add_at(List::stems(at), stem, self.position)?;
            }
            self.add_at(List::values(at), token.word, self.position)
        })?;
        *self.word = word;
        *self.stems = stems;
        Ok(())
    }

    fn shape(&mut self, at: usize, coordinates: Coordinates, value: &[u8]) -> Fallible<()> {
        let shape = Shape::parse(value, coordinates, &mut |_, bytes| self.charge(bytes))?;
        self.add(List::values(at), shape.term().map(number_term).as_flattened())?;
        self.shapes.reserve_exact(1);
        self.shapes.push((at, shape));
        Ok(())
    }

    fn pack(&mut self, out: &mut Vec<u8>) -> Fallible<Box<[u8]>> {
        let key = |(list, bytes, _): &(List, core::ops::Range<u32>, u32)| {
            (*list, &self.texts[bytes.start as usize..bytes.end as usize])
        };
        self.terms.sort_by_key(key);
        out.clear();
        out.reserve(self.texts.len() + 6 * self.terms.len());
        let positions = &mut *self.word;
        for equal in self.terms.chunk_by(|a, b| key(a) == key(b)) {
            let (list, text) = key(&equal[0]);
            self.left_bytes = self.left_bytes.checked_sub(4 + 2 * text.len()).ok_or(TOO_MANY_TERMS)?;
            positions.clear();
            equal.iter().filter(|term| term.2 > 0).for_each(|term| put_number(positions, term.2.into()));
            packed::push(out, (&join(&[&list.0.to_be_bytes(), text]), positions));
        }
        Ok(out[..].into())
    }
}
