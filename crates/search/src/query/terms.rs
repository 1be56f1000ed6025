//! The leaves of a query: a pattern, and the lists of terms in which it is looked up.

use core::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use keypact_data::containment::injected;
use keypact_data::internal::containers::{Tree, join};
use keypact_data::internal::values::Point;

use super::lexer::Affix;
use super::{Kind, Node};
use crate::format::Format;
use crate::index::Posting;
use crate::index::document::{List, Term, number_in, number_term};
use crate::reader::Reader;
use crate::text;
use crate::words::Fallible;

pub(super) const POSTING_NS: usize = 12;
pub(super) const SEARCH_NS: usize = 1_000;
/// After so many postings of a rejected term, a search for the next term is quicker.
const SKIPPED_POSTINGS: usize = 32;
/// As in Redis, a shorter prefix, suffix or infix matches nothing.
const AFFIX_BYTES_MIN: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// A word that also finds its other forms.
    Word,
    /// A word or a pattern that is looked up as it is.
    Verbatim,
    Stem,
    Tag,
    /// A number or a place.
    Number,
    Missing,
}

impl Role {
    pub(super) fn is_text(self) -> bool {
        matches!(self, Role::Word | Role::Verbatim | Role::Stem)
    }
}

/// Matches the documents that have a term which the pattern accepts.
pub(super) struct Terms {
    pub(super) role: Role,
    pub(super) pattern: Pattern,
    /// The lists in which a term makes a match, in ascending order. Text gets them when the query is [expanded](super::expand).
    pub(super) lists: Arc<[List]>,
    /// The lists in which the occurrences of a matching term count. As in Redis, a word counts in all text fields.
    pub(super) scope: Arc<[List]>,
    /// It identifies the leaf in statistics.
    pub(super) number: u32,
    /// Where a word ends in the text of the query.
    pub(super) offset: usize,
    /// What `FT.EXPLAIN` prints for it.
    pub(super) label: Bytes,
}

impl From<Terms> for Node {
    fn from(terms: Terms) -> Node {
        Node::new(Kind::Terms(Box::new(terms)))
    }
}

impl Terms {
    pub(super) fn new(role: Role, pattern: Pattern, label: impl Into<Bytes>) -> Terms {
        let label = label.into();
        Terms { role, pattern, lists: Arc::default(), scope: Arc::default(), number: 0, offset: 0, label }
    }

    pub(super) fn exact(role: Role, term: impl Into<Bytes>) -> Terms {
        let term = term.into();
        Terms::new(role, Pattern::Exact(term.clone()), term)
    }

    /// The text is shown as it was `written`.
    pub(super) fn affixed(role: Role, term: Vec<u8>, affix: Affix, written: &[u8], format: Format) -> Terms {
        let glob = |end: &[u8]| Pattern::Glob([&b"*"[..], &escaped(&term, b"*?[\\"), end].concat().into());
        let is_too_short = term.len() < AFFIX_BYTES_MIN && format >= Format::Version5;
        let (before, pattern, after) = match affix {
            Affix::Suffix => ("SUFFIX{*", glob(b""), "}"),
            Affix::Infix => ("INFIX{*", glob(b"*"), "*}"),
            Affix::Prefix => ("PREFIX{", Pattern::Prefix(term.into()), "*}"),
        };
        let label = [before.as_bytes(), written, after.as_bytes()].concat();
        Terms::new(role, if is_too_short { Pattern::Nothing } else { pattern }, label)
    }

    pub(super) fn in_list(self, list: List) -> Terms {
        let lists: Arc<[List]> = Arc::new([list]);
        Terms { scope: Arc::clone(&lists), lists, ..self }
    }

    pub(super) fn is_exact(&self) -> bool {
        matches!(self.pattern, Pattern::Exact(_))
    }

    pub(super) fn looks_in(&self, list: List) -> bool {
        self.lists.binary_search(&list).is_ok()
    }

    pub(super) fn accepts(&self, term: &Term<'_>) -> bool {
        self.looks_in(term.list) && self.pattern.accepts(term.list, term.text)
    }
}

pub(super) fn has_stems(list: List) -> bool {
    list == List::stems(list.field())
}

/// Escapes the given characters for a glob pattern.
pub(super) fn escaped(text: &[u8], special: &[u8]) -> Vec<u8> {
    text.iter().flat_map(|byte| special.contains(byte).then_some(b'\\').into_iter().chain([*byte])).collect()
}

/// The pattern of a `w'...'`. As in Redis, a backslash does not take away the meaning of `*` and `?`.
pub(super) fn without_backslashes(mut text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    while let Some(byte) = text.split_off_first() {
        out.extend(if *byte == b'\\' { text.split_off_first() } else { Some(byte) });
    }
    out
}

pub(super) enum Pattern {
    Nothing,
    Exact(Bytes),
    Prefix(Bytes),
    /// A `?` stands for one byte.
    Glob(Bytes),
    /// A `?` stands for one character, and nothing is escaped.
    Wildcard(Bytes),
    Similar(Bytes, usize),
    /// Both ends are included.
    Between(f64, f64),
    Circle {
        longitude: f64,
        latitude: f64,
        meters: f64,
    },
}

impl Pattern {
    /// Redis keeps stems among the words, with a `+` before them. So a pattern with an open beginning finds stems too.
    #[inline]
    pub(super) fn accepts(&self, list: List, term: &[u8]) -> bool {
        if !matches!(self, Pattern::Exact(_)) && has_stems(list) {
            return self.accepts_text(&join(&[b"+", term]));
        }
        self.accepts_text(term)
    }

    #[inline]
    fn accepts_text(&self, term: &[u8]) -> bool {
        match self {
            Pattern::Nothing => false,
            Pattern::Exact(own) => own == term,
            Pattern::Prefix(prefix) => term.starts_with(prefix),
            Pattern::Glob(pattern) => keypact_data::glob::matches(pattern, term),
            Pattern::Wildcard(pattern) => !term.is_empty() && matches_wildcard(pattern, term),
            Pattern::Similar(word, distance) => is_fuzzy_match(word, term, *distance),
            Pattern::Between(low, high) => (*low..=*high).contains(&number_in(term, 0)),
            &Pattern::Circle { longitude, latitude, meters } => {
                Point { longitude, latitude }
                    .meters_to(Point { longitude: number_in(term, 1), latitude: number_in(term, 0) })
                    <= meters
            }
        }
    }

    /// The estimated time of [`Pattern::accepts`], for each eight bytes of the term.
    pub(super) fn test_ns(&self) -> usize {
        match self {
            Pattern::Nothing | Pattern::Exact(_) | Pattern::Prefix(_) | Pattern::Between(..) => 4,
            Pattern::Glob(pattern) | Pattern::Wildcard(pattern) => 20 + 4 * pattern.len(),
            Pattern::Similar(word, distance) => (100 << distance) + 2 * word.len(),
            Pattern::Circle { .. } => 40,
        }
    }

    /// The postings among which all accepted ones are.
    pub(super) fn ranks(&self, postings: &Tree) -> Range<usize> {
        const METERS_PER_DEGREE_MIN: f64 = 111_000.0;
        let between =
            |low, high| postings.search(&number_term(low)).0..postings.prefix_end(&number_term(high));
        match self {
            Pattern::Nothing => 0..0,
            Pattern::Exact(term) => {
                injected::panic_on(term);
                postings.with_prefix(&join(&[term, &[0]]))
            }
            Pattern::Prefix(prefix) => postings.with_prefix(prefix),
            Pattern::Glob(pattern) | Pattern::Wildcard(pattern) => {
                postings.with_prefix(pattern.split(|byte| b"*?\\".contains(byte)).next().unwrap_or_default())
            }
            Pattern::Similar(..) => 0..postings.len(),
            Pattern::Between(low, high) => between(*low, *high),
            Pattern::Circle { latitude, meters, .. } => {
                between(latitude - meters / METERS_PER_DEGREE_MIN, latitude + meters / METERS_PER_DEGREE_MIN)
            }
        }
    }

    /// Visits the accepted postings of a list, in order.
    pub(super) fn scan<'a>(
        &self,
        reader: &Reader<'a>,
        list: List,
        mut visit: impl FnMut(Posting<'a>),
    ) -> Fallible<()> {
        reader.charge(SEARCH_NS)?;
        let postings = reader.contents.postings(list);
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
                (is_accepted, run) = (self.accepts(list, posting.term), 0);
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

fn begins_character(byte: &u8) -> bool {
    byte & 0xc0 != 0x80
}

fn without_first_character(text: &[u8]) -> &[u8] {
    text.iter().skip(1).position(begins_character).map_or(&[], |at| &text[at + 1..])
}

fn without_last_character(text: &[u8]) -> Option<&[u8]> {
    text.iter().rposition(begins_character).map(|at| &text[..at])
}

fn matches_wildcard(mut pattern: &[u8], mut text: &[u8]) -> bool {
    // After a mismatch, only the last star needs to take one more character.
    let mut last_star = None;
    while let Some(byte) = text.first() {
        (pattern, text) = match (pattern, last_star) {
            ([b'*', rest @ ..], _) => *last_star.insert((rest, text)),
            ([b'?', rest @ ..], _) => (rest, without_first_character(text)),
            ([own, rest @ ..], _) if own == byte => (rest, &text[1..]),
            (_, Some((rest, tried))) => *last_star.insert((rest, without_first_character(tried))),
            (_, None) => return false,
        };
    }
    pattern.iter().all(|byte| *byte == b'*')
}

/// Besides the terms within the distance, Redis accepts one more character after such a term, if a longer term could still match.
/// So `%form%` finds `fomr`.
fn is_fuzzy_match(word: &[u8], term: &[u8], distance: usize) -> bool {
    let is_close = |word: &[u8], term: &[u8]| text::is_similar(word, term, distance);
    let beginnings =
        core::iter::successors(without_last_character(word), |text| without_last_character(text));
    is_close(word, term)
        || (without_last_character(term).is_some_and(|shorter| is_close(word, shorter))
            && beginnings.take(2 * distance).any(|beginning| is_close(beginning, term)))
}
