//! Where the words of a query stand in one document. Phrases, `SLOP` and some scorers depend on that.

use keypact_data::internal::CompactSort;
use keypact_data::internal::containers::join;

use super::terms::{Role, SEARCH_NS, Terms, has_stems};
use super::{Kind, Nearness, Node, Query};
use crate::index::document::Term;
use crate::reader::{DOCUMENT_NS, Reader};
use crate::words::Fallible;

/// The terms by which a document meets a condition.
pub(super) type Words<'a> = Vec<Term<'a>>;

/// A word or a stem by which a document matches a query.
pub(crate) struct MatchedWord {
    pub(crate) text: Vec<u8>,
    /// About how many documents of the partition have it. It is 1 if some of them are hidden.
    pub(crate) documents: u64,
    /// In ascending order.
    pub(crate) positions: Vec<u32>,
}

impl Query {
    /// The words of the branches that a document meets, in the order of the query.
    pub(crate) fn matched_words(&self, reader: &Reader<'_>, id: u32) -> Fallible<Vec<MatchedWord>> {
        let terms = Tracer::for_scoring(reader, self, id)?.words(&self.root)?.unwrap_or_default();
        let mut words = Vec::new();
        for word in terms.chunk_by(|a, b| word_of(a) == word_of(b) && a.list < b.list) {
            let text = word[0].text;
            let mut positions: Vec<u32> =
                word.iter().flat_map(|term| term.positions()).map(|at| at as u32).collect();
            reader.charge(word.len() * SEARCH_NS + 4 * positions.len())?;
            reader.account.add(2 * size_of::<MatchedWord>() + text.len() + size_of_val(&positions[..]))?;
            positions.sort_unstable();
            let count =
                |term: &Term<'_>| reader.contents.postings(term.list).with_prefix(&join(&[text, &[0]])).len();
            let documents =
                if reader.hides_keys() { 1 } else { word.iter().map(count).fold(1, usize::max) as u64 };
            words.push(MatchedWord { text: text.to_vec(), documents, positions });
        }
        Ok(words)
    }

    /// The texts of those words, and of the tags among them. As in Redis, a stem begins with `+`.
    pub(crate) fn matched_terms(&self, reader: &Reader<'_>, id: u32) -> Fallible<Vec<Vec<u8>>> {
        let tracer = Tracer { notes_tags: true, ..Tracer::for_scoring(reader, self, id)? };
        let terms = tracer.words(&self.root)?.unwrap_or_default();
        let mut texts = Vec::new();
        for word in terms.chunk_by(|a, b| word_of(a) == word_of(b) && a.list < b.list) {
            let Term { list, text, .. } = word[0];
            reader.account.add(2 * size_of::<Vec<u8>>() + text.len())?;
            texts.push([if has_stems(list) { &b"+"[..] } else { b"" }, text].concat());
        }
        Ok(texts)
    }
}

/// Evaluates conditions on one document. What it finds is added to the reader's account.
pub(super) struct Tracer<'a> {
    reader: &'a Reader<'a>,
    query: &'a Query,
    id: u32,
    terms: Vec<Term<'a>>,
    /// Redis notes only one of the terms that a pattern finds in a document. A match must not depend on which, but a score does.
    takes_first_term: bool,
    notes_tags: bool,
}

impl<'a> Tracer<'a> {
    pub(super) fn for_matching(reader: &'a Reader<'a>, query: &'a Query, id: u32) -> Fallible<Tracer<'a>> {
        let document = reader.document(id);
        reader.charge(DOCUMENT_NS + document.packed_terms.len())?;
        let terms: Vec<_> = document.terms().collect();
        reader.account.add(terms.capacity() * size_of::<Term<'_>>())?;
        Ok(Tracer { reader, query, id, terms, takes_first_term: false, notes_tags: false })
    }

    pub(super) fn for_scoring(reader: &'a Reader<'a>, query: &'a Query, id: u32) -> Fallible<Tracer<'a>> {
        Ok(Tracer { takes_first_term: true, ..Tracer::for_matching(reader, query, id)? })
    }

    /// Returns `None` if the document does not meet the condition.
    pub(super) fn words(&self, node: &Node) -> Fallible<Option<Words<'a>>> {
        match &node.kind {
            Kind::Terms(terms) if terms.role.is_text() => self.of_leaf(terms),
            Kind::Terms(terms) if self.notes_tags && matches!(terms.role, Role::Tag) => self.of_leaf(terms),
            Kind::Optional(child) => Ok(Some(self.words(child)?.unwrap_or_default())),
            Kind::Tags(..) if !self.notes_tags => Ok(self.meets(node)?.then(Vec::new)),
            Kind::Or(children) | Kind::Forms(children) | Kind::Tags(_, children) => {
                let mut found: Option<Words<'a>> = None;
                for child in children {
                    if let Some(words) = self.words(child)? {
                        found.get_or_insert_default().extend(words);
                    }
                }
                Ok(found)
            }
            Kind::And(children) | Kind::Phrase(children) => {
                let mut operands = Vec::new();
                for child in children {
                    let Some(words) = self.words(child)? else { return Ok(None) };
                    operands.push(words);
                }
                let is_match = match self.query.nearness_of(node) {
                    nearness if nearness == Nearness::default() => true,
                    nearness if self.takes_first_term => {
                        self.are_near(&operands, nearness)? || self.meets(node)?
                    }
                    nearness => self.are_near(&operands, nearness)?,
                };
                Ok(is_match.then(|| operands.concat()))
            }
            Kind::Not(child) => Ok(self.words(child)?.is_none().then(Vec::new)),
            _ => Ok(self.meets(node)?.then(Vec::new)),
        }
    }

    fn meets(&self, node: &Node) -> Fallible<bool> {
        self.reader.charge(DOCUMENT_NS)?;
        Ok(!self.query.find_among(self.reader, node, &[self.id])?.is_empty())
    }

    fn of_leaf(&self, leaf: &Terms) -> Fallible<Option<Words<'a>>> {
        let bytes = self.reader.document(self.id).packed_terms.len();
        self.reader.charge(DOCUMENT_NS + leaf.pattern.test_ns() * bytes / 4)?;
        let is_counted = |term: &Term<'_>| {
            leaf.scope.binary_search(&term.list).is_ok() && leaf.pattern.accepts(term.list, term.text)
        };
        let mut counted: Words<'a> = self.terms.iter().copied().filter(is_counted).collect();
        let matching = by_word(&mut counted).filter(|word| word.iter().any(|term| leaf.looks_in(term.list)));
        let words: Words<'a> =
            matching.take(if self.takes_first_term { 1 } else { usize::MAX }).flatten().copied().collect();
        self.reader.account.add(2 * words.capacity() * size_of::<Term<'_>>())?;
        Ok(Some(words).filter(|words| !words.is_empty()))
    }

    /// Operands without words, such as tags, stand anywhere.
    fn are_near(&self, operands: &[Words<'a>], nearness: Nearness) -> Fallible<bool> {
        let mut cursors: Vec<_> = operands.iter().filter_map(|words| cursor(words)).collect();
        if cursors.len() < 2 {
            return Ok(true);
        }
        let step_ns = 4 * operands.iter().map(Vec::len).sum::<usize>();
        let width_max = nearness.slop.map_or(u64::MAX, |slop| slop.saturating_add(cursors.len() as u64 - 1));
        loop {
            self.reader.charge(step_ns)?;
            let moved = if nearness.is_ordered {
                match follow_first(&mut cursors, nearness.slop.unwrap_or(u64::MAX)) {
                    Some(false) => &mut cursors[0],
                    outcome => return Ok(outcome.is_some()),
                }
            } else {
                let last = cursors.iter().fold(0, |last, cursor| cursor.position.max(last));
                let first = cursors.iter_mut().min_by_key(|cursor| cursor.position).expect("there are two");
                if (1..=width_max).contains(&(last - first.position)) {
                    return Ok(true);
                }
                first
            };
            if moved.seek(moved.position + 1).is_none() {
                return Ok(false);
            }
        }
    }
}

/// Groups the terms that differ only in their field. Stems come first, as in Redis's dictionary.
pub(super) fn by_word<'a, 'b>(terms: &'b mut [Term<'a>]) -> impl Iterator<Item = &'b [Term<'a>]> {
    terms.compact_sort_by_key(word_of);
    terms.chunk_by(|a, b| word_of(a) == word_of(b))
}

fn word_of<'a>(term: &Term<'a>) -> (bool, &'a [u8]) {
    (!has_stems(term.list), term.text)
}

/// Walks through the positions of several terms in ascending order. It decodes them as it goes, so a repeated word needs little memory.
struct Cursor<I: Iterator> {
    position: u64,
    lists: Vec<core::iter::Peekable<I>>,
}

fn cursor(words: &[Term<'_>]) -> Option<Cursor<impl Iterator<Item = u64>>> {
    let mut cursor =
        Cursor { position: 0, lists: words.iter().map(|term| term.positions().peekable()).collect() };
    cursor.seek(0).map(|_| cursor)
}

impl<I: Iterator<Item = u64>> Cursor<I> {
    /// Moves forward to the first position that is at least `least`.
    fn seek(&mut self, least: u64) -> Option<u64> {
        let heads = self.lists.iter_mut().filter_map(|list| {
            while list.next_if(|position| *position < least).is_some() {}
            list.peek().copied()
        });
        heads.min().inspect(|position| self.position = *position)
    }
}

/// Moves each cursor up to the one before it, and returns whether they are within the slop, or `None` if one has ended. As in Redis, two
/// operands may share a position.
fn follow_first(cursors: &mut [Cursor<impl Iterator<Item = u64>>], slop: u64) -> Option<bool> {
    let start = cursors[0].position;
    let mut previous = start;
    for (steps, cursor) in (1..).zip(&mut cursors[1..]) {
        previous = cursor.seek(previous)?;
        if previous - start > slop.saturating_add(steps) {
            return Some(false);
        }
    }
    Some(true)
}

/// How close two operands come, up to the first place where they touch. Redis puts one without positions just before position 0.
pub(super) fn distance<'a>(first: &[Term<'a>], second: &[Term<'a>], reader: &Reader<'_>) -> Fallible<u64> {
    let (mut left, mut right) = match (cursor(first), cursor(second)) {
        (Some(left), Some(right)) => (left, right),
        (left, right) => return Ok(left.or(right).map_or(0, |only| only.position + 1)),
    };
    let mut least = u64::MAX;
    loop {
        reader.charge(4 * (first.len() + second.len()))?;
        least = least.min(left.position.abs_diff(right.position));
        let earlier = if left.position < right.position { &mut left } else { &mut right };
        if least <= 1 || earlier.seek(earlier.position + 1).is_none() {
            return Ok(least);
        }
    }
}
