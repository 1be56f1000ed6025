//! Extracts the terms and vectors of one key.

use std::sync::{Arc, OnceLock};

use keypact_data::internal::containers::{join, packed, put_number, take_number};
use keypact_data::internal::handlers::*;
use keypact_data::internal::json::{Json, Node};
use keypact_data::internal::values::Slot;

use crate::account::Reservation;
use crate::definition::{Definition, Field, FieldKind};
use crate::source::Source;
use crate::text;
use crate::vector::Space;
use crate::words::{Fallible, real};

/// The distance between the strings of one field, which keeps a phrase from spanning two.
const VALUE_GAP: u32 = 100;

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
    /// Where a word occurs in its field.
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
    /// The number of its words, each counted with its field's weight.
    pub(crate) length: u32,
    pub(crate) score: f32,
    /// It is set once the index has replaced the document, and only the clones of running queries keep it.
    pub(super) retained: OnceLock<Arc<Reservation>>,
}

/// The fields that have vectors, each with all of its vectors in a row.
pub(super) type Vectors = Vec<(usize, Arc<[f32]>)>;

impl Document {
    /// Fails if a value does not suit its field, or the terms take more than `bytes_max`. As in Redis, the key is then left out of the index.
    pub(super) fn extract(
        definition: &Definition,
        slot: Slot,
        source: &Source<'_>,
        bytes_max: usize,
    ) -> Fallible<(Document, Vectors)> {
        let mut found = Found {
            definition,
            texts: Vec::with_capacity(128),
            terms: Vec::with_capacity(16),
            vectors: Vec::new(),
            left_bytes: bytes_max,
            position: 0,
            length: 0.0,
        };
        for (at, field) in definition.fields.iter().enumerate().filter(|(_, field)| !field.has("NOINDEX")) {
            let named = |error: ErrorReply| {
                ErrorReply::err(format!("field `{}`: {}", quoted(&field.name), error.message))
            };
            if !found.field(at, field, source).map_err(named)? && field.has("INDEXMISSING") {
                found.add(List::missing(at), &[])?;
            }
        }
        let own_score = definition.score_field.as_ref().and_then(|locator| source.number(locator));
        let score = own_score.filter(|score| score.is_finite()).unwrap_or(definition.score) as f32;
        Ok((
            Document {
                slot,
                packed_terms: found.pack(),
                length: found.length.ceil() as u32,
                score,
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

    /// A large entry is shared with the partition, which counts it.
    pub(super) fn memory_bytes(&self) -> usize {
        let copied = if self.slot.is_small() { self.slot.key().len() + self.slot.stub_bytes() } else { 0 };
        size_of::<Document>() + 32 + self.packed_terms.len() + copied
    }
}

struct Found<'a> {
    definition: &'a Definition,
    texts: Vec<u8>,
    /// Each occurrence, with its bytes in `texts`, and its position if it is a word.
    terms: Vec<(List, core::ops::Range<u32>, u32)>,
    vectors: Vectors,
    left_bytes: usize,
    position: u32,
    length: f64,
}

impl Found<'_> {
    /// Many fields can name the same value, so the terms can be far larger than the document.
    fn charge(&mut self, bytes: usize) -> Fallible<()> {
        let left_bytes = self.left_bytes.checked_sub(bytes);
        self.left_bytes =
            left_bytes.ok_or(error("the document has too many terms for the node's 'maxmemory'"))?;
        Ok(())
    }

    fn add(&mut self, list: List, term: &[u8]) -> Fallible<()> {
        // An occurrence is listed, sorted and packed.
        self.charge(32 + 3 * term.len())?;
        let start = self.texts.len() as u32;
        self.texts.extend_from_slice(term);
        self.terms.push((list, start..self.texts.len() as u32, self.position));
        Ok(())
    }

    /// Returns whether the field exists.
    fn field(&mut self, at: usize, field: &Field, source: &Source<'_>) -> Fallible<bool> {
        self.position = 0;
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
            for node in &nodes {
                match node.is_array() {
                    true => {
                        node.children().try_for_each(|element| self.scalar(at, field, element.value()))?
                    }
                    false => self.scalar(at, field, node.value())?,
                }
            }
        }
        Ok(!nodes.is_empty())
    }

    fn json_vectors(&mut self, at: usize, space: &Space, nodes: &[Node<'_>]) -> Fallible<()> {
        let mut all = Vec::new();
        for node in nodes.iter().filter(|node| node.value() != Json::Null) {
            require(node.is_array(), "a vector must be an array")?;
            self.charge(2 * size_of::<f32>() * space.dimensions)?;
            all.extend(space.prepare(
                node.children().map(|element| element.value().number().unwrap_or(f64::NAN) as f32).collect(),
            )?);
        }
        self.vectors.extend((!all.is_empty()).then(|| (at, all.into())));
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
        let analyzer = &self.definition.analyzer;
        match &field.kind {
            FieldKind::Tag { separator } => {
                let tags = value.split(|byte| Some(*byte) == *separator).map(<[u8]>::trim_ascii);
                for tag in tags.filter(|tag| !tag.is_empty() || field.has("INDEXEMPTY")) {
                    self.add(list, &text::term(tag.to_vec(), field.has("CASESENSITIVE")))?;
                }
            }
            FieldKind::Text { .. } if value.is_empty() && field.has("INDEXEMPTY") => self.add(list, &[])?,
            FieldKind::Text { weight } => {
                for word in analyzer.words(value) {
                    (self.position, self.length) = (self.position.saturating_add(1), self.length + weight);
                    self.add(list, &word)?;
                    if !field.has("NOSTEM")
                        && let Some(stem) = analyzer.stem(&word)
                    {
                        self.add(List::stems(at), &stem)?;
                    }
                }
                self.position = self.position.saturating_add(VALUE_GAP);
            }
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
                self.charge(size_of::<f32>() * space.dimensions)?;
                self.vectors.push((at, space.decode(value)?.into()));
            }
        }
        Ok(())
    }

    fn pack(&mut self) -> Box<[u8]> {
        let key = |(list, bytes, _): &(List, core::ops::Range<u32>, u32)| {
            (*list, &self.texts[bytes.start as usize..bytes.end as usize])
        };
        self.terms.sort_by_key(key);
        let mut out = Vec::with_capacity(self.texts.len() + 6 * self.terms.len());
        let mut positions = Vec::new();
        for equal in self.terms.chunk_by(|a, b| key(a) == key(b)) {
            let (list, text) = key(&equal[0]);
            positions.clear();
            equal.iter().filter(|term| term.2 > 0).for_each(|term| put_number(&mut positions, term.2.into()));
            packed::push(&mut out, (&join(&[&list.0.to_be_bytes(), text]), &positions));
        }
        out[..].into()
    }
}
