//! The codes of one field, in pages of 256 document ids. Clones share the pages.
//!
//! Each page names the centre of its codes, and reviews it whenever about half of its vectors are new. So the centres follow data that
//! drifts, and no step encodes more than one page again. Pages share a centre where they can, since a query is prepared for each.
//!
//! Invariant: each stored vector has exactly one code, which was made from its page's centre.

use core::ops::Range;
use std::sync::Arc;

use super::code::{Block, Estimator, Point, Quantizer, squared_distance};
use super::slices::WIDTH;

/// Fewer vectors say too little about their mean.
const SAMPLE_MIN: usize = 32;
/// A centre fits while its squared distance from the mean is at most this share of the variance.
const DRIFT_MAX: f64 = 0.4;
/// A scan keeps its preparations for so many centres.
const ESTIMATORS_MAX: usize = 4;

#[derive(Clone)]
pub(crate) struct Codes {
    quantizer: Quantizer,
    pages: Vec<Option<Arc<Page>>>,
    /// It is preferred as a centre, because it does not depend on the order of the writes.
    origin: Arc<Point>,
    /// The centre that was chosen last. A new page starts with it.
    latest: Arc<Point>,
    blocks: usize,
}

#[derive(Clone)]
struct Page {
    centre: Arc<Point>,
    /// There is more than one only if documents have several vectors.
    blocks: Vec<Block>,
    /// For each slot of the blocks up to the last one in use, the lowest byte of its document's id.
    owners: Vec<Option<u8>>,
    /// The number of vectors that were written since the centre was reviewed.
    unreviewed: usize,
}

impl Page {
    fn new(centre: &Arc<Point>) -> Page {
        Page { centre: Arc::clone(centre), blocks: Vec::new(), owners: Vec::new(), unreviewed: 0 }
    }

    fn replace(&mut self, quantizer: Quantizer, id: u32, vectors: &[f32]) {
        let owner = Some(id as u8);
        self.owners.iter_mut().filter(|other| **other == owner).for_each(|other| *other = None);
        let mut slot = 0;
        for vector in vectors.chunks(quantizer.dimensions) {
            slot += self.owners[slot..].iter().take_while(|other| other.is_some()).count();
            self.owners.resize(self.owners.len().max(slot + 1), None);
            self.owners[slot] = owner;
            if slot / WIDTH == self.blocks.len() {
                self.blocks.reserve_exact(1);
                self.blocks.push(quantizer.empty_block());
            }
            quantizer.encode(vector, &self.centre, &mut self.blocks[slot / WIDTH], slot % WIDTH);
            self.unreviewed += 1;
        }
        self.owners.truncate(self.owners.iter().rposition(Option::is_some).map_or(0, |last| last + 1));
        self.blocks.truncate(self.owners.len().div_ceil(WIDTH));
        self.blocks.shrink_to_fit();
    }
}

fn ids_of_page(number: usize) -> Range<u32> {
    (number * WIDTH) as u32..((number + 1) * WIDTH) as u32
}

impl Codes {
    pub(crate) fn new(quantizer: Quantizer) -> Codes {
        let origin = Arc::new(quantizer.point(vec![0.0; quantizer.dimensions]));
        Codes { quantizer, pages: Vec::new(), latest: Arc::clone(&origin), origin, blocks: 0 }
    }

    /// Follows a change of one document. `stored` gives the present vectors of any document, or none.
    pub(crate) fn update<'a>(&mut self, id: u32, stored: impl Fn(u32) -> &'a [f32]) {
        let number = id as usize / WIDTH;
        self.pages.resize(self.pages.len().max(number + 1), None);
        let mut shared = self.pages[number].take().unwrap_or_else(|| Arc::new(Page::new(&self.latest)));
        let page = Arc::make_mut(&mut shared);
        self.blocks -= page.blocks.len();
        let vectors = self.quantizer.singles(stored(id));
        page.replace(self.quantizer, id, &vectors);
        // The time of a write is estimated from its size, so a small document does not review a page of large ones.
        let is_affordable = page.blocks.len() <= 2 * vectors.len() / self.quantizer.dimensions;
        if is_affordable && page.unreviewed >= SAMPLE_MIN.max(page.owners.len() / 2) {
            self.review(page, ids_of_page(number), stored);
        }
        self.blocks += page.blocks.len();
        self.pages[number] = (!page.blocks.is_empty()).then_some(shared);
    }

    fn review<'a>(&mut self, page: &mut Page, ids: Range<u32>, stored: impl Fn(u32) -> &'a [f32]) {
        let quantizer = self.quantizer;
        let documents = || ids.clone().map(|id| (id, quantizer.singles(stored(id))));
        let mut sums = vec![0.0; quantizer.dimensions];
        let mut squares = 0.0;
        let mut count = 0;
        for (_, vectors) in documents() {
            for vector in vectors.chunks(quantizer.dimensions) {
                sums.iter_mut().zip(vector).for_each(|(sum, x)| *sum += f64::from(*x));
                squares += squared_distance(vector, &page.centre.elements);
                count += 1;
            }
        }
        if count >= SAMPLE_MIN && squares.is_finite() {
            let mean: Vec<f32> = sums.iter().map(|sum| (sum / count as f64) as f32).collect();
            let variance = squares / count as f64 - squared_distance(&mean, &page.centre.elements);
            let fitting = [&self.origin, &page.centre, &self.latest]
                .into_iter()
                .find(|centre| squared_distance(&mean, &centre.elements) <= DRIFT_MAX * variance);
            self.latest = fitting.cloned().unwrap_or_else(|| Arc::new(quantizer.point(mean)));
            if !Arc::ptr_eq(&self.latest, &page.centre) {
                *page = Page::new(&self.latest);
                documents().for_each(|(id, vectors)| page.replace(quantizer, id, &vectors));
            }
        }
        page.unreviewed = 0;
    }

    /// It counts a centre for each block, which is the worst case.
    pub(crate) fn memory_bytes(&self) -> usize {
        let centre_bytes = size_of::<Point>() + 2 * size_of_val(&self.origin.elements[..]);
        let page_bytes = size_of::<Page>() + WIDTH * size_of::<Option<u8>>() + centre_bytes;
        size_of_val(&self.pages[..])
            + 2 * centre_bytes
            + self.blocks * (page_bytes + self.quantizer.block_bytes())
    }

    /// The estimated time of a whole scan.
    pub(crate) fn scan_ns(&self) -> usize {
        self.pages.len() + (self.blocks + 1) * (1_000 + 8 * self.quantizer.dimensions)
    }

    /// The ids that each page covers.
    pub(crate) fn pages(&self) -> impl Iterator<Item = Range<u32>> {
        (0..self.pages.len()).map(ids_of_page)
    }

    pub(crate) fn scan(&self, query: &[f32]) -> Scan<'_> {
        let query = self.quantizer.point(self.quantizer.singles(query).into_owned());
        Scan { codes: self, query, estimators: Vec::new() }
    }
}

/// A document that may be near enough.
#[derive(Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) id: u32,
    /// Its distance is almost certainly no less than this.
    pub(crate) bound: f32,
    pub(crate) estimate: f32,
}

/// One query's pass over the pages.
pub(crate) struct Scan<'a> {
    codes: &'a Codes,
    query: Point,
    /// The one that was used last comes first.
    estimators: Vec<(&'a Arc<Point>, Estimator)>,
}

impl Scan<'_> {
    /// The documents of a page whose lower bound is at most `limit`, by ascending id.
    pub(crate) fn candidates(&mut self, ids: &Range<u32>, limit: f64) -> Vec<Candidate> {
        let mut found = Vec::new();
        let Some(page) = &self.codes.pages[ids.start as usize / WIDTH] else { return found };
        match self.estimators.iter().position(|(centre, _)| Arc::ptr_eq(centre, &page.centre)) {
            Some(at) => self.estimators[..=at].rotate_right(1),
            None => {
                let estimator = Estimator::new(self.codes.quantizer, &self.query, &page.centre);
                self.estimators.truncate(ESTIMATORS_MAX - 1);
                self.estimators.insert(0, (&page.centre, estimator));
            }
        }
        let following =
            self.codes.pages.get(ids.end as usize / WIDTH).and_then(Option::as_ref).unwrap_or(page);
        let ahead = page.blocks[1..].iter().chain(&following.blocks);
        for ((block, next), owners) in page.blocks.iter().zip(ahead).zip(page.owners.chunks(WIDTH)) {
            self.estimators[0].1.select(block, next, limit as f32, |slot, bound, estimate| {
                if let Some(Some(owner)) = owners.get(slot) {
                    found.push(Candidate { id: ids.start + u32::from(*owner), bound, estimate });
                }
            });
        }
        found.sort_unstable_by(|a, b| a.id.cmp(&b.id).then(a.bound.total_cmp(&b.bound)));
        found.dedup_by_key(|candidate| candidate.id);
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIMENSIONS: usize = 100;
    const COUNT: u32 = 300;

    fn vector(seed: u32, shift: f32) -> Vec<f32> {
        let draw = |at: u8| xxhash_rust::xxh3::xxh3_64_with_seed(&[at], seed.into()) as i8;
        (0..DIMENSIONS as u8).map(|at| f32::from(draw(at)) + shift).collect()
    }

    fn candidates(codes: &Codes, query: &[f32], limit: f64) -> Vec<u32> {
        let mut scan = codes.scan(query);
        codes.pages().flat_map(|page| scan.candidates(&page, limit)).map(|candidate| candidate.id).collect()
    }

    fn empty() -> Codes {
        Codes::new(Quantizer { dimensions: DIMENSIONS, is_euclidean: true, has_doubles: false })
    }

    #[test]
    fn bounds_are_narrow_again_after_all_vectors_have_moved() {
        let mut codes = empty();
        let mut stored = vec![Vec::new(); 2 * WIDTH];
        for shift in [0.0, 5_000.0] {
            for id in (0..COUNT).chain(0..COUNT) {
                stored[id as usize] = vector(id, shift);
                codes.update(id, |id| &stored[id as usize]);
            }
            assert_eq!(candidates(&codes, &stored[7], 0.0), [7]);
        }
        let clone = codes.clone();
        (0..COUNT).for_each(|id| codes.update(id, |_| &[]));
        assert_eq!(codes.blocks, 0);
        assert_eq!(candidates(&clone, &stored[280], 0.0), [280]);
    }

    #[test]
    fn an_extreme_vector_is_a_candidate_for_itself() {
        let mut codes = empty();
        for scale in [0.0, 1e-44, 1e-25, 1e17, 2e36] {
            let stored: Vec<f32> = vector(1, 0.0).iter().map(|x| x * scale).collect();
            codes.update(0, |_| &stored);
            assert_eq!(candidates(&codes, &stored, 0.0), [0], "{scale}");
        }
    }
}
