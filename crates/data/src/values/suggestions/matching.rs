//! Finds the texts that complete a prefix, regardless of case, and optionally with one edit.
//!
//! The sorted texts are walked like a trie. The first characters of one text decide about all texts that begin with them, and the walk then
//! seeks past those.

use core::ops::Range;

use crate::case::fold_case;
use crate::containers::join;
use crate::containers::tree::Tree;

pub(super) struct Prefix {
    /// Fewer than [`Prefix::CHARACTERS_MAX`].
    pub(super) folded: Vec<char>,
    /// Its length as it was given.
    pub(super) bytes: usize,
    is_fuzzy: bool,
}

/// Consecutive texts, with the number of edits by which they match, if they do.
pub(super) type Run = (Range<usize>, Option<u8>);

/// A Levenshtein automaton. Bit `n` says that the text so far matches the first `n` characters of the prefix.
#[derive(Clone, Copy)]
struct MatchedPrefixes {
    exactly: u128,
    /// With at most the edits that are allowed.
    nearly: u128,
}

/// As in Redis, a character that folds to several counts as the first of them.
fn fold(character: char) -> char {
    match character.is_ascii() {
        true => character.to_ascii_lowercase(),
        false => fold_case(character).next().unwrap_or(character),
    }
}

impl Prefix {
    pub(super) const CHARACTERS_MAX: usize = 100;

    /// Returns `None` if it is too long.
    pub(super) fn new(text: &str, is_fuzzy: bool) -> Option<Prefix> {
        let folded: Vec<char> = text.chars().map(fold).collect();
        (folded.len() < Prefix::CHARACTERS_MAX).then_some(Prefix { folded, bytes: text.len(), is_fuzzy })
    }

    /// Divides all texts into runs. Each takes two searches of the tree.
    pub(super) fn runs(&self, texts: &Tree) -> impl Iterator<Item = Run> {
        let mut rank = 0;
        core::iter::from_fn(move || {
            let start = rank;
            let (end, edits) = self.decide(str::from_utf8(texts.at(start)?.0).unwrap_or_default(), texts);
            rank = end.unwrap_or(0).max(start + 1);
            Some((start..rank, edits))
        })
    }

    /// Returns the end of the text's run, unless it is alone in that, and its edits.
    fn decide(&self, text: &str, texts: &Tree) -> (Option<usize>, Option<u8>) {
        if self.folded.is_empty() {
            return (Some(texts.len()), Some(self.is_fuzzy.into()));
        }
        let whole = 1 << self.folded.len();
        let mut state = MatchedPrefixes { exactly: 1, nearly: if self.is_fuzzy { 0b11 } else { 1 } };
        let mut is_match = false;
        for (position, (offset, character)) in text.char_indices().enumerate() {
            let next = self.step(state, position, fold(character));
            let end = || Some(texts.prefix_end(&text.as_bytes()[..offset + character.len_utf8()]));
            is_match = (state.nearly | next.nearly) & whole != 0;
            if next.exactly & whole != 0 {
                return (end(), Some(0));
            } else if next.nearly == 0 && !self.is_fuzzy && character.is_ascii() {
                let candidate = [self.next_candidate(position, character)];
                return (Some(texts.search(&join(&[&text.as_bytes()[..offset], &candidate])).0), None);
            } else if next.nearly == 0 {
                return (end(), is_match.then_some(1));
            }
            state = next;
        }
        (None, is_match.then_some(1))
    }

    /// The least byte above an ASCII character with which a match can continue at this position.
    fn next_candidate(&self, position: usize, after: char) -> u8 {
        let forms = [self.folded[position].to_ascii_uppercase(), self.folded[position]];
        forms.into_iter().find(|form| form.is_ascii() && *form > after).map_or(0x80, |form| form as u8)
    }

    fn step(&self, state: MatchedPrefixes, position: usize, character: char) -> MatchedPrefixes {
        // One edit shifts the text by at most one character.
        let nearby = position.saturating_sub(1)..self.folded.len().min(position + 2);
        let equal = nearby.filter(|at| self.folded[*at] == character).fold(0, |bits, at| bits | 1 << at);
        let exactly = (state.exactly & equal) << 1;
        let edited = if self.is_fuzzy { state.exactly | state.exactly << 1 | exactly << 1 } else { 0 };
        MatchedPrefixes { exactly, nearly: (state.nearly & equal) << 1 | edited }
    }
}
