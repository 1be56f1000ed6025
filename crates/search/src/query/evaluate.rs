//! Finds the documents that match a query, as ascending ids.
//!
//! The trees count their items, so the size of each condition is known beforehand. An intersection starts with its smallest condition. Each
//! further one either reads its own postings or looks at the remaining documents, whichever is less work.

use keypact_data::internal::CompactSort;

use super::positions::Tracer;
use super::terms::{POSTING_NS, SEARCH_NS, Terms};
use super::{Kind, Nearness, Node, Query};
use crate::index::document::Document;
use crate::reader::{DOCUMENT_NS, Reader};
use crate::words::Fallible;

/// The documents that are still in question. `None` stands for all.
type Candidates<'a> = Option<&'a [u32]>;

impl Query {
    /// Those of these ascending ids that are visible and meet the conditions. `KNN` is not applied.
    pub(crate) fn matches_among(&self, reader: &Reader<'_>, ids: &[u32]) -> Fallible<Vec<u32>> {
        reader.visible(self.find_among(reader, &self.root, ids)?)
    }

    /// Those of these ascending ids that meet one of its conditions.
    pub(super) fn find_among(&self, reader: &Reader<'_>, node: &Node, ids: &[u32]) -> Fallible<Vec<u32>> {
        Evaluator { reader, query: self }.find(node, Some(ids))
    }

    /// A match's distance from a probe. A range yields none to a document that matches only by another branch of the query.
    pub(crate) fn distance(&self, reader: &Reader<'_>, probe: usize, id: u32) -> Fallible<Option<f64>> {
        let is_of_knn = self.nearest.is_some() && probe + 1 == self.probes.len();
        let before = reader.account.bytes();
        let is_yielded = is_of_knn || self.matches_through(reader, &self.root, probe, id)?;
        reader.account.set(before)?;
        if is_yielded { self.probes[probe].distance(reader, id) } else { Ok(None) }
    }

    /// Whether the node has the range of this probe, and the document meets each alternative on the way to it.
    fn matches_through(&self, reader: &Reader<'_>, node: &Node, probe: usize, id: u32) -> Fallible<bool> {
        reader.charge(4 * node.children().len())?;
        for child in node.children() {
            if self.matches_through(reader, child, probe, id)? {
                return match node.kind {
                    Kind::Not(_) => Ok(false),
                    Kind::And(_) => Ok(true),
                    _ => Ok(!self.find_among(reader, child, &[id])?.is_empty()),
                };
            }
        }
        Ok(matches!(node.kind, Kind::Within { probe: own } if own == probe))
    }

    /// The visible matches.
    pub(crate) fn matches(&self, reader: &Reader<'_>) -> Fallible<Vec<u32>> {
        let find = || Evaluator { reader, query: self }.find(&self.root, None);
        match self.nearest.zip(self.probes.last()) {
            None => reader.visible(find()?),
            Some((k, probe)) if matches!(self.root.kind, Kind::All) => probe.nearest(reader, None, k),
            Some((k, probe)) => probe.nearest(reader, Some(&find()?), k),
        }
    }
}

struct Evaluator<'a> {
    reader: &'a Reader<'a>,
    query: &'a Query,
}

impl Evaluator<'_> {
    /// An upper bound on the number of matches. Conditions that must look at each candidate get the highest.
    fn size(&self, node: &Node) -> Fallible<usize> {
        match &node.kind {
            Kind::Empty => Ok(0),
            Kind::And(nodes) | Kind::Phrase(nodes) => {
                nodes.iter().try_fold(usize::MAX, |least, node| Ok(least.min(self.size(node)?)))
            }
            Kind::Or(nodes) | Kind::Forms(nodes) | Kind::Tags(_, nodes) => {
                nodes.iter().try_fold(0, |sum, node| Ok(self.size(node)?.saturating_add(sum)))
            }
            Kind::Terms(terms) => self.posting_count(terms),
            Kind::Not(_) | Kind::Keys(_) | Kind::Shape(_) => Ok(usize::MAX - 1),
            Kind::All | Kind::Optional(_) | Kind::Within { .. } => Ok(usize::MAX),
        }
    }

    fn posting_count(&self, terms: &Terms) -> Fallible<usize> {
        self.reader.charge(terms.lists.len() * SEARCH_NS)?;
        Ok(terms
            .lists
            .iter()
            .map(|list| terms.pattern.ranks(self.reader.contents.postings(*list)).len())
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
        match &node.kind {
            // A bad shape is an error even if no candidate is left.
            Kind::Shape(condition) => condition.find(self.reader, among),
            _ if among.is_some_and(<[u32]>::is_empty) => Ok(Vec::new()),
            Kind::Empty => Ok(Vec::new()),
            Kind::And(nodes) | Kind::Phrase(nodes) => self.keep_near(node, self.intersect(nodes, among)?),
            Kind::Or(nodes) | Kind::Forms(nodes) | Kind::Tags(_, nodes) => {
                let before = self.reader.account.bytes();
                let leaves: Vec<&Terms> = nodes.iter().filter_map(Node::terms).collect();
                let mut ids = self.find_terms(&leaves, among)?;
                for node in nodes.iter().filter(|node| node.terms().is_none()) {
                    self.hold(before, ids.capacity())?;
                    ids.append(&mut self.find(node, among)?);
                    self.bound(&mut ids);
                }
                Ok(if leaves.len() == nodes.len() { ids } else { into_set(ids) })
            }
            Kind::Not(node) => Ok(retain_by_presence(self.all(among)?, &self.find(node, among)?, false)),
            Kind::All | Kind::Optional(_) => self.all(among),
            Kind::Terms(terms) => self.find_terms(&[terms], among),
            Kind::Within { probe } => self.query.probes[*probe].within(self.reader, among),
            Kind::Keys(keys) => self.inspect(&self.all(among)?, 0, |document| {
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

    /// Keeps the documents in which the operands of an intersection stand as it requires.
    fn keep_near(&self, intersection: &Node, ids: Vec<u32>) -> Fallible<Vec<u32>> {
        if self.query.nearness_of(intersection) == Nearness::default() || intersection.children().len() < 2 {
            return Ok(ids);
        }
        let before = self.reader.account.bytes();
        let mut kept = Vec::new();
        for id in ids {
            if Tracer::for_matching(self.reader, self.query, id)?.words(intersection)?.is_some() {
                kept.push(id);
            }
            self.hold(before, kept.capacity())?;
        }
        Ok(kept)
    }

    fn intersect(&self, conditions: &[Node], among: Candidates<'_>) -> Fallible<Vec<u32>> {
        if let [only] = conditions {
            return self.find(only, among);
        }
        let mut ordered: Vec<_> = conditions
            .iter()
            .map(|condition| Ok((self.size(condition)?, condition)))
            .collect::<Fallible<_>>()?;
        ordered.compact_sort_by_key(|(size, _)| *size);
        let mut ids: Option<Vec<u32>> = None;
        let before = self.reader.account.bytes();
        for (_, condition) in ordered {
            let found = self.find(condition, ids.as_deref().or(among))?;
            self.hold(before, found.capacity())?;
            ids = Some(found);
        }
        ids.map_or_else(|| self.all(among), Ok)
    }

    /// The documents that match any of the leaves.
    fn find_terms(&self, leaves: &[&Terms], among: Candidates<'_>) -> Fallible<Vec<u32>> {
        let contents = self.reader.contents;
        if let Some(ids) = among {
            let test_ns: usize = leaves.iter().map(|leaf| leaf.pattern.test_ns()).sum();
            let each_ns = DOCUMENT_NS + test_ns * contents.posting_count() / contents.len().max(1);
            let postings = leaves.iter().map(|leaf| self.posting_count(leaf)).sum::<Fallible<usize>>()?;
            if ids.len() * each_ns < postings * POSTING_NS {
                return self.inspect(ids, test_ns, |document| {
                    Ok(document.terms().any(|term| leaves.iter().any(|leaf| leaf.accepts(&term))))
                });
            }
        }
        let mut found = Vec::new();
        for leaf in leaves {
            for list in leaf.lists.iter() {
                leaf.pattern.scan(self.reader, *list, |posting| {
                    if found.len() == found.capacity() {
                        self.bound(&mut found);
                    }
                    found.push(posting.id);
                })?;
            }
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
pub(super) fn into_set(mut ids: Vec<u32>) -> Vec<u32> {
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
