//! A vector in a query, and the search for the documents near it.
//!
//! With codes, a document is measured only if its lower bound does not rule it out. It then competes with the greater of its distance
//! and that bound. So a bound that is too high has the same effect in any order of the scan, and ids, which differ between replicas, have none.

use std::collections::BinaryHeap;

use bytes::Bytes;
use keypact_data::internal::handlers::*;

use crate::definition::{Definition, FieldKind};
use crate::index::document::{number_in, number_term};
use crate::reader::{DOCUMENT_NS, Reader};
use crate::vector::codes::{Candidate, Codes};
use crate::vector::{Domain, GROUP, Space};
use crate::words::{Fallible, lookup};

/// So few documents are all measured.
const EXACT_DOCUMENTS_MAX: usize = 1_000;
/// All documents that pass a filter are measured if it passes at most one in so many. That is quicker than a scan of all codes.
const EXACT_SHARE: usize = 32;

const EXACT_POLICY: &str = "ADHOC_BF";
/// It uses the codes however few documents there are.
const CODED_POLICY: &str = "BATCHES";
/// Release cb0a1e9 ignored the first so many options, so a query may give them anywhere and with any value.
const LENIENT_OPTIONS: usize = 5;
/// Only the policy has an effect. The others tune Redis's graphs.
const OPTIONS: &[(&str, Domain)] = &[
    ("HYBRID_POLICY", Domain::Words(&[EXACT_POLICY, CODED_POLICY])),
    ("BATCH_SIZE", Domain::IntegerFrom(1)),
    ("EF_RUNTIME", Domain::IntegerFrom(1)),
    ("EPSILON", Domain::Real(f64::MIN_POSITIVE, f64::INFINITY)),
    ("SHARD_K_RATIO", Domain::Real(f64::MIN_POSITIVE, 1.0)),
    ("SEARCH_WINDOW_SIZE", Domain::IntegerFrom(1)),
    ("SEARCH_BUFFER_CAPACITY", Domain::IntegerFrom(1)),
    ("USE_SEARCH_HISTORY", Domain::Words(&["ON", "OFF", "AUTO"])),
];

pub(crate) struct Probe {
    pub(crate) field: usize,
    vector: Vec<f32>,
    /// No document is found beyond it.
    pub(crate) radius: f64,
    /// The name of the distance in replies.
    pub(crate) alias: Option<Bytes>,
    /// The name of the parameter that has the vector.
    pub(crate) parameter: Bytes,
    /// Its options as they were given.
    pub(crate) tuning: Vec<(Bytes, Bytes)>,
}

fn space_of(definition: &Definition, field: usize) -> &Space {
    let FieldKind::Vector(space) = &definition.fields[field].kind else {
        unreachable!("the parser has checked the type")
    };
    space
}

impl Probe {
    pub(crate) fn new(
        definition: &Definition,
        field: usize,
        parameter: &[u8],
        blob: &[u8],
    ) -> Fallible<Probe> {
        let vector = space_of(definition, field).decode(blob).map_err(|error| {
            ErrorReply::err(format!("Error parsing vector similarity query: {}", error.message))
        })?;
        let parameter = Bytes::copy_from_slice(parameter);
        Ok(Probe { field, vector, radius: f64::INFINITY, alias: None, parameter, tuning: Vec::new() })
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Probe>() + size_of_val(&self.vector[..])
    }

    pub(crate) fn space<'a>(&self, definition: &'a Definition) -> &'a Space {
        space_of(definition, self.field)
    }

    pub(super) fn is_lenient_option(name: &[u8]) -> bool {
        OPTIONS[..LENIENT_OPTIONS].iter().any(|(known, _)| is(name, known))
    }

    pub(crate) fn set_option(&mut self, name: &[u8], value: &[u8]) -> Fallible<()> {
        let (known, domain) = lookup("vector option", name, OPTIONS)?;
        if self.option(known).is_some() {
            return Err(ErrorReply::err(format!("the vector option {known} was specified twice")));
        } else if !domain.contains(value) {
            return Err(ErrorReply::err(format!("Invalid {known} value `{}`", quoted(value))));
        }
        self.replace_option(name, value);
        Ok(())
    }

    pub(super) fn replace_option(&mut self, name: &[u8], value: &[u8]) {
        self.tuning.retain(|(other, _)| !other.eq_ignore_ascii_case(name));
        self.tuning.push((Bytes::copy_from_slice(name), Bytes::copy_from_slice(value)));
    }

    fn option(&self, name: &str) -> Option<&[u8]> {
        self.tuning.iter().find(|(other, _)| is(other, name)).map(|(_, value)| &value[..])
    }

    /// A document's distance, if it has a vector within the radius.
    pub(crate) fn distance(&self, reader: &Reader<'_>, id: u32) -> Fallible<Option<f64>> {
        let mut found = None;
        self.measure(reader, &[id], |_, distance| found = Some(distance)).map(|()| found)
    }

    /// The distances of documents, as bytes that sort as they do.
    pub(crate) fn sort_keys(&self, reader: &Reader<'_>, ids: &[u32]) -> Fallible<Vec<[u8; 8]>> {
        reader.account.add(ids.len() * size_of::<f64>())?;
        let mut keys = vec![number_term(f64::INFINITY); ids.len()];
        self.measure(reader, ids, |at, distance| keys[at] = number_term(distance)).map(|()| keys)
    }

    /// The documents within the radius, visible or not. Here and below, ids ascend, and `None` stands for all.
    pub(crate) fn within(&self, reader: &Reader<'_>, among: Option<&[u32]>) -> Fallible<Vec<u32>> {
        let mut ids = Vec::new();
        if let Some(codes) = self.codes(reader, among) {
            self.scan(reader, codes, among, |candidate| {
                ids.push(candidate.id);
                reader.account.add(2 * size_of::<u32>()).map(|()| self.radius)
            })?;
        } else {
            ids = listed(reader, among)?;
        }
        reader.account.add(ids.len())?;
        let mut is_within = vec![false; ids.len()];
        self.measure(reader, &ids, |at, _| is_within[at] = true)?;
        Ok(ids.into_iter().zip(is_within).filter_map(|(id, is_within)| is_within.then_some(id)).collect())
    }

    /// The `k` nearest visible documents within the radius. Keys break ties.
    pub(crate) fn nearest(&self, reader: &Reader<'_>, among: Option<&[u32]>, k: usize) -> Fallible<Vec<u32>> {
        let k = k.min(among.map_or(reader.contents.len(), <[u32]>::len));
        if k == 0 {
            return Ok(Vec::new());
        }
        let before = reader.account.bytes();
        let mut nearest = Nearest::new(reader, k, self.space(reader.definition).rounded(self.radius))?;
        if let Some(codes) = self.codes(reader, among) {
            // Most candidates are ruled out by the time that the scan ends, so only the promising ones are measured at once.
            let mut deferred = Vec::new();
            self.scan(reader, codes, among, |candidate| {
                if f64::from(candidate.estimate) < nearest.limit {
                    self.rescore(reader, &[candidate], &mut nearest)?;
                } else {
                    if deferred.len() == deferred.capacity() {
                        reader.account.add(size_of_val(&deferred[..]))?;
                    }
                    deferred.push(candidate);
                }
                Ok(nearest.limit)
            })?;
            deferred.chunks(256).try_for_each(|candidates| self.rescore(reader, candidates, &mut nearest))?;
        } else {
            let ids = reader.visible(listed(reader, among)?)?;
            self.measure(reader, &ids, |at, distance| nearest.offer(ids[at], distance))?;
        }
        let mut ids: Vec<u32> = nearest.heap.iter().map(|(_, _, id)| *id).collect();
        ids.sort_unstable();
        reader.account.set(before + size_of_val(&ids[..])).map(|()| ids)
    }

    /// The field's codes, unless all documents are to be measured.
    fn codes<'a>(&self, reader: &Reader<'a>, among: Option<&[u32]>) -> Option<&'a Codes> {
        let all = reader.contents.len();
        let are_few = among.map_or(all, <[u32]>::len) <= EXACT_DOCUMENTS_MAX.max(all / EXACT_SHARE);
        let policy = self.option("HYBRID_POLICY").unwrap_or_default();
        let is_exact = is(policy, EXACT_POLICY) || (are_few && !is(policy, CODED_POLICY));
        reader.contents.codes.get(&self.field).filter(|_| !is_exact)
    }

    /// Visits the documents whose lower bound is within a limit. That is the radius at first, and then what `visit` returns.
    fn scan(
        &self,
        reader: &Reader<'_>,
        codes: &Codes,
        mut among: Option<&[u32]>,
        mut visit: impl FnMut(Candidate) -> Fallible<f64>,
    ) -> Fallible<()> {
        const CANDIDATE_NS: usize = 20;
        /// The scan keeps the rotated vector, and its weights for a few centres.
        const PREPARED_VECTORS: usize = 32;
        reader.charge(codes.scan_ns())?;
        reader.account.add(PREPARED_VECTORS * self.memory_bytes())?;
        let mut scan = codes.scan(&self.vector);
        let mut limit = self.radius;
        for page in codes.pages() {
            let allowed = among.as_mut().and_then(|ids| {
                let count = ids[..page.len().min(ids.len())].partition_point(|id| *id < page.end);
                ids.split_off(..count)
            });
            if allowed.is_some_and(<[u32]>::is_empty) {
                continue;
            }
            reader.account.check()?;
            let candidates = scan.candidates(&page, limit);
            reader.charge(candidates.len() * CANDIDATE_NS)?;
            for candidate in candidates {
                if allowed.is_none_or(|ids| ids.binary_search(&candidate.id).is_ok()) {
                    limit = visit(candidate)?;
                }
            }
        }
        Ok(())
    }

    /// Measures those of some ascending candidates that are visible and not yet ruled out.
    fn rescore(
        &self,
        reader: &Reader<'_>,
        candidates: &[Candidate],
        nearest: &mut Nearest<'_>,
    ) -> Fallible<()> {
        let open = candidates.iter().filter(|candidate| f64::from(candidate.bound) <= nearest.limit);
        let ids = reader.visible(open.map(|candidate| candidate.id).collect())?;
        self.measure(reader, &ids, |at, distance| {
            if distance <= nearest.limit {
                let candidate = candidates[candidates.partition_point(|candidate| candidate.id < ids[at])];
                nearest.offer(candidate.id, distance.max(candidate.bound.into()));
            }
        })
    }

    /// Visits the positions of those `ids` that have a vector within the radius, in no particular order.
    fn measure(&self, reader: &Reader<'_>, ids: &[u32], mut visit: impl FnMut(usize, f64)) -> Fallible<()> {
        let Some(column) = reader.contents.vectors.get(self.field) else { return Ok(()) };
        let space = self.space(reader.definition);
        let radius = space.rounded(self.radius);
        reader.charge(ids.len() * (20 + self.vector.len() / 4))?;
        // Neighbouring ids tend to be neighbours in memory. The processor prefetches a few long runs of them
        // twice as fast as it reads adjacent vectors side by side.
        let run = ids.len().div_ceil(GROUP);
        for step in 0..run {
            let vectors: [Option<&[f32]>; GROUP] =
                core::array::from_fn(|at| Some(&**column.get(*ids.get(at * run + step)?)?));
            reader.account.check()?;
            let padded = vectors.map(|vector| vector.unwrap_or(&self.vector));
            reader.charge(padded.iter().map(|vectors| vectors.len() - self.vector.len()).sum())?;
            for (at, distance) in space.distances(&self.vector, padded).into_iter().enumerate() {
                if vectors[at].is_some() && distance <= radius {
                    visit(at * run + step, distance);
                }
            }
        }
        Ok(())
    }
}

fn listed(reader: &Reader<'_>, among: Option<&[u32]>) -> Fallible<Vec<u32>> {
    let Some(ids) = among else { return reader.all() };
    reader.account.add(size_of_val(ids)).map(|()| ids.to_vec())
}

/// A distance in bytes that sort as it does, a key and its id.
type Neighbour<'a> = ([u8; 8], &'a [u8], u32);

/// The nearest documents so far.
struct Nearest<'a> {
    reader: &'a Reader<'a>,
    heap: BinaryHeap<Neighbour<'a>>,
    k: usize,
    /// A document at a greater distance cannot join them.
    limit: f64,
}

impl<'a> Nearest<'a> {
    fn new(reader: &'a Reader<'a>, k: usize, limit: f64) -> Fallible<Nearest<'a>> {
        reader.charge(4 * k * DOCUMENT_NS)?;
        reader.account.add(k * size_of::<Neighbour<'_>>())?;
        Ok(Nearest { reader, heap: BinaryHeap::with_capacity(k), k, limit })
    }

    #[inline]
    fn offer(&mut self, id: u32, distance: f64) {
        if distance > self.limit {
            return;
        }
        let neighbour = (number_term(distance), self.reader.key(id), id);
        if self.heap.len() < self.k {
            self.heap.push(neighbour);
        } else if let Some(mut farthest) = self.heap.peek_mut().filter(|farthest| neighbour < **farthest) {
            *farthest = neighbour;
        }
        if let Some((farthest, ..)) = self.heap.peek().filter(|_| self.heap.len() == self.k) {
            self.limit = number_in(farthest, 0);
        }
    }
}
