//! Finds the documents that match a query, as ascending ids.
//!
//! The trees count their items, so the size of each condition is known beforehand. An intersection starts with its smallest condition. Each
//! further one either reads its own postings or looks at the remaining documents, whichever is less work.

use core::ops::Range;
use std::collections::btree_map::{BTreeMap, Entry};
use std::rc::Rc;

use keypact_data::internal::containers::{Tree, join};

use super::{Node, Pattern, Probe, Query, Terms};
use crate::definition::FieldKind;
use crate::index::Posting;
use crate::index::document::Document;
use crate::reader::{DOCUMENT_NS, Reader};
use crate::rows::Best;
use crate::vector::GROUP;
use crate::words::Fallible;

const POSTING_NS: usize = 12;
const SEARCH_NS: usize = 1_000;
/// After so many postings of a rejected term, a search for the next term is quicker.
const SKIPPED_POSTINGS: usize = 32;

/// The documents that are still in question. `None` stands for all.
type Candidates<'a> = Option<&'a [u32]>;

impl Query {
    /// Those of these ascending ids that are visible and meet the conditions. `KNN` is not applied.
    pub(crate) fn matches_among(&self, reader: &Reader<'_>, ids: &[u32]) -> Fallible<Vec<u32>> {
        reader.visible(Evaluator { reader, query: self }.find(&self.root, Some(ids))?)
    }

    /// The visible matches.
    pub(crate) fn matches(&self, reader: &Reader<'_>) -> Fallible<Vec<u32>> {
        let ids = reader.visible(Evaluator { reader, query: self }.find(&self.root, None)?)?;
        let Some((k, probe)) = self.nearest.zip(self.probes.last()) else { return Ok(ids) };
        reader.charge(k.min(ids.len()) * DOCUMENT_NS)?;
        reader.account.add(2 * k.min(ids.len()) * size_of::<(f32, u32, usize)>())?;
        let mut nearest = Best::new(k, |a: &(f32, u32), b: &(f32, u32)| {
            a.0.total_cmp(&b.0).then_with(|| reader.key(a.1).cmp(reader.key(b.1)))
        });
        probe.measure(reader, &ids, |id, distance| nearest.push((distance, id), 0))?;
        Ok(into_set(nearest.finish().into_iter().map(|(_, id)| id).collect()))
    }
}

impl Probe {
    /// Visits those of the documents that have a vector, in no particular order.
    fn measure(&self, reader: &Reader<'_>, ids: &[u32], mut visit: impl FnMut(u32, f32)) -> Fallible<()> {
        let FieldKind::Vector(space) = &reader.definition.fields[self.field].kind else {
            unreachable!("the parser has checked that")
        };
        let Some(column) = reader.contents.vectors.get(self.field) else { return Ok(()) };
        reader.charge(ids.len() * (20 + space.dimensions / 4))?;
        // Neighbouring ids tend to be neighbours in memory. The processor prefetches a few long runs of them
        // twice as fast as it reads adjacent vectors side by side.
        let run = ids.len().div_ceil(GROUP);
        for step in 0..run {
            let vectors: [Option<&[f32]>; GROUP] =
                core::array::from_fn(|at| Some(&**column.get(*ids.get(at * run + step)?)?));
            reader.account.check()?;
            let padded = vectors.map(|vector| vector.unwrap_or(&self.vector));
            reader.charge(padded.iter().map(|vectors| vectors.len() - space.dimensions).sum())?;
            for (at, distance) in space.distances(&self.vector, padded).into_iter().enumerate() {
                vectors[at].inspect(|_| visit(ids[at * run + step], distance));
            }
        }
        Ok(())
    }

    pub(crate) fn distance(&self, reader: &Reader<'_>, id: u32) -> Fallible<Option<f64>> {
        let mut found = None;
        self.measure(reader, &[id], |_, distance| found = Some(distance.into())).map(|()| found)
    }
}

impl Pattern {
    /// Visits the accepted postings.
    pub(super) fn scan(
        &self,
        reader: &Reader<'_>,
        postings: &Tree,
        mut visit: impl FnMut(Posting<'_>),
    ) -> Fallible<()> {
        reader.charge(SEARCH_NS)?;
        let Range { start, end } = self.ranks(postings);
        let mut items = postings.range(start..end);
        if matches!(self, Pattern::Exact(_) | Pattern::Prefix(_) | Pattern::Between(..)) {
            return reader
                .charge((start..end).len() * POSTING_NS)
                .map(|()| items.map(Posting::of).for_each(visit));
        }
        let mut term = None;
        let mut is_accepted = false;
        let mut run = 0;
        while let Some(posting) = items.next().map(Posting::of) {
            if term.replace(posting.term) != Some(posting.term) {
                reader.charge(self.test_ns() * (1 + posting.term.len() / 8))?;
                (is_accepted, run) = (self.accepts(posting.term), 0);
            }
            reader.charge(2 * POSTING_NS)?;
            run += 1;
            if is_accepted {
                visit(posting);
            } else if run == SKIPPED_POSTINGS {
                items = postings.range(postings.prefix_end(&join(&[posting.term, &[0]]))..end);
            }
        }
        Ok(())
    }
}

struct Evaluator<'a> {
    reader: &'a Reader<'a>,
    query: &'a Query,
}

impl Evaluator<'_> {
    /// An upper bound on the number of matches. Conditions that must look at each candidate get the highest.
    fn size(&self, node: &Node) -> Fallible<usize> {
        match node {
            Node::And(nodes) => {
                nodes.iter().try_fold(usize::MAX, |least, node| Ok(least.min(self.size(node)?)))
            }
            Node::Or(nodes) => nodes.iter().try_fold(0, |sum, node| Ok(self.size(node)?.saturating_add(sum))),
            Node::Terms(terms) => self.posting_count(terms),
            Node::Near { words, .. } => self.posting_count(&words[0]),
            Node::Not(_) | Node::Keys(_) => Ok(usize::MAX - 1),
            Node::Optional(_) | Node::Within { .. } => Ok(usize::MAX),
        }
    }

    fn posting_count(&self, terms: &Terms) -> Fallible<usize> {
        self.reader.charge(terms.alternatives.len() * SEARCH_NS)?;
        Ok(terms
            .alternatives
            .iter()
            .map(|(list, pattern)| pattern.ranks(self.reader.contents.postings(*list)).len())
            .sum())
    }

    fn all(&self, among: Candidates<'_>) -> Fallible<Vec<u32>> {
        let Some(ids) = among else { return self.reader.all() };
        self.reader.charge(ids.len())?;
        self.reader.account.add(size_of_val(ids)).map(|()| ids.to_vec())
    }

    /// Of all that was charged since the account had `before`, only `capacity` ids remain.
    fn hold(&self, before: usize, capacity: usize) -> Fallible<()> {
        self.reader.account.set(before + capacity * size_of::<u32>())
    }

    /// Each level of a nested query holds lists of ids while the next one runs.
    fn find(&self, node: &Node, among: Candidates<'_>) -> Fallible<Vec<u32>> {
        let before = self.reader.account.bytes();
        let ids = self.evaluate(node, among)?;
        self.hold(before, ids.capacity()).map(|()| ids)
    }

    fn evaluate(&self, node: &Node, among: Candidates<'_>) -> Fallible<Vec<u32>> {
        match node {
            _ if among.is_some_and(<[u32]>::is_empty) => Ok(Vec::new()),
            Node::And(nodes) => self.intersect(nodes, among, Self::size, Self::find),
            Node::Or(nodes) => {
                let mut ids = Vec::new();
                let before = self.reader.account.bytes();
                for node in nodes {
                    ids.append(&mut self.find(node, among)?);
                    self.bound(&mut ids);
                    self.hold(before, ids.capacity())?;
                }
                Ok(into_set(ids))
            }
            Node::Not(node) => Ok(retain_by_presence(self.all(among)?, &self.find(node, among)?, false)),
            Node::Optional(_) => self.all(among),
            Node::Terms(terms) => self.find_terms(terms, among),
            Node::Near { words, slop, is_ordered } => {
                let ids = self.intersect(words, among, Self::posting_count, Self::find_terms)?;
                self.inspect(&ids, 8 * words.iter().map(Terms::test_ns).sum::<usize>(), |document| {
                    are_near(self.reader, document, words, *slop, *is_ordered)
                })
            }
            Node::Within { probe, radius } => {
                let mut ids = Vec::new();
                self.query.probes[*probe].measure(self.reader, &self.all(among)?, |id, distance| {
                    ids.extend((distance <= *radius as f32).then_some(id))
                })?;
                Ok(into_set(ids))
            }
            Node::Keys(keys) => self.inspect(&self.all(among)?, 0, |document| {
                Ok(keys.binary_search_by(|key| key[..].cmp(document.slot.key())).is_ok())
            }),
        }
    }

    /// Keeps a union from growing with the number of its operands.
    fn bound(&self, ids: &mut Vec<u32>) {
        if ids.len() > 2 * self.reader.contents.len() {
            *ids = into_set(core::mem::take(ids));
        }
    }

    fn intersect<T>(
        &self,
        conditions: &[T],
        among: Candidates<'_>,
        size: impl Fn(&Self, &T) -> Fallible<usize>,
        find: impl Fn(&Self, &T, Candidates<'_>) -> Fallible<Vec<u32>>,
    ) -> Fallible<Vec<u32>> {
        if let [only] = conditions {
            return find(self, only, among);
        }
        let mut ordered: Vec<_> = conditions
            .iter()
            .map(|condition| Ok((size(self, condition)?, condition)))
            .collect::<Fallible<_>>()?;
        ordered.sort_by_key(|(size, _)| *size);
        let mut ids: Option<Vec<u32>> = None;
        let before = self.reader.account.bytes();
        for (_, condition) in ordered {
            let found = find(self, condition, ids.as_deref().or(among))?;
            self.hold(before, found.capacity())?;
            ids = Some(found);
        }
        ids.map_or_else(|| self.all(among), Ok)
    }

    fn find_terms(&self, terms: &Terms, among: Candidates<'_>) -> Fallible<Vec<u32>> {
        let contents = self.reader.contents;
        if let Some(ids) = among {
            let each_ns = DOCUMENT_NS + terms.test_ns() * contents.posting_count() / contents.len().max(1);
            if ids.len() * each_ns < self.posting_count(terms)? * POSTING_NS {
                return self.inspect(ids, terms.test_ns(), |document| {
                    Ok(document.terms().any(|term| terms.accepts(&term)))
                });
            }
        }
        let mut found = Vec::new();
        for (list, pattern) in &terms.alternatives {
            pattern.scan(self.reader, contents.postings(*list), |posting| {
                if found.len() == found.capacity() {
                    self.bound(&mut found);
                }
                found.push(posting.id);
            })?;
        }
        let Some(ids) = among else { return Ok(into_set(found)) };
        self.reader.charge(ids.len()).map(|()| retain_by_presence(into_set(found), ids, true))
    }

    /// Keeps the documents that pass a test, which takes `test_ns` for each eight bytes of their terms.
    fn inspect(
        &self,
        ids: &[u32],
        test_ns: usize,
        test: impl Fn(&Document) -> Fallible<bool>,
    ) -> Fallible<Vec<u32>> {
        let mut kept = Vec::new();
        for group in ids.chunks(32) {
            // These loads do not depend on each other, so their cache misses overlap.
            let terms = || group.iter().map(|id| &self.reader.document(*id).packed_terms);
            self.reader.charge(terms().map(|terms| DOCUMENT_NS + test_ns * terms.len() / 8).sum())?;
            core::hint::black_box(terms().fold(0, |sum, terms| sum ^ terms.first().unwrap_or(&0)));
            for id in group {
                self.reader.account.check()?;
                if test(self.reader.document(*id))? {
                    kept.push(*id);
                }
            }
        }
        Ok(kept)
    }
}

/// Sorts ids, and removes repeated ones.
fn into_set(mut ids: Vec<u32>) -> Vec<u32> {
    let words = ids.iter().max().map_or(0, |highest| *highest as usize / 64 + 1);
    if ids.is_sorted() || words > 8 * ids.len() {
        ids.sort_unstable();
        ids.dedup();
        return ids;
    }
    let mut bitmap = vec![0u64; words];
    ids.drain(..).for_each(|id| bitmap[id as usize / 64] |= 1 << (id % 64));
    for (first, mut word) in (0..).step_by(64).zip(bitmap) {
        while word != 0 {
            ids.push(first + word.trailing_zeros());
            word &= word - 1;
        }
    }
    ids
}

/// Keeps the ids that are among `others`, or those that are not.
fn retain_by_presence(mut ids: Vec<u32>, mut others: &[u32], is_present: bool) -> Vec<u32> {
    ids.retain(|id| {
        others = &others[others.iter().take_while(|other| *other < id).count()..];
        (others.first() == Some(id)) == is_present
    });
    ids
}

/// The fields and positions at which a word stands in a document, in order.
type Places = Rc<Vec<(usize, u64)>>;

fn are_near(
    reader: &Reader<'_>,
    document: &Document,
    words: &[Terms],
    slop: u64,
    is_ordered: bool,
) -> Fallible<bool> {
    let before = reader.account.bytes();
    // Words that accept the same terms share their places, so that a repeated word costs no more than another.
    let mut by_terms: BTreeMap<Vec<usize>, Places> = BTreeMap::new();
    let mut places: Vec<Places> = Vec::new();
    for word in words {
        let terms = || document.terms().enumerate().filter(|(_, term)| word.accepts(term));
        let shared = match by_terms.entry(terms().map(|(number, _)| number).collect()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let mut own: Vec<_> = terms()
                    .flat_map(|(_, term)| term.positions().map(move |position| (term.list.field(), position)))
                    .collect();
                own.sort_unstable();
                reader
                    .account
                    .add(own.capacity() * size_of::<(usize, u64)>() + size_of_val(&entry.key()[..]))?;
                entry.insert(Rc::new(own))
            }
        };
        places.push(Rc::clone(shared));
    }
    if !is_ordered {
        places = by_terms.into_values().collect();
    }
    // A window that begins at a given place is shortest if each word takes its earliest place in it.
    let mut is_found = false;
    let first_words = places.iter().take(if is_ordered { 1 } else { places.len() });
    for &(field, start) in first_words.flat_map(|own| own.iter()) {
        reader.charge(words.len())?;
        let mut earliest = start;
        is_found = places.iter().all(|own| {
            own.get(own.partition_point(|place| *place < (field, earliest))).is_some_and(
                |&(other, position)| {
                    earliest = if is_ordered { position + 1 } else { start };
                    other == field && position - start < slop.saturating_add(words.len() as u64)
                },
            )
        });
        if is_found {
            break;
        }
    }
    reader.account.set(before).map(|()| is_found)
}
