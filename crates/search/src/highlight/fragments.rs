//! Marks the matches in a text, and cuts it down to the fragments around them. The measures are Redis's.

use core::ops::Range;
use std::collections::BTreeSet;

use bytes::Bytes;

use keypact_data::internal::CompactSort;

use crate::text::is_separator;

/// Matches that are more words apart belong to different fragments.
const GAP_WORDS_MAX: u32 = 8;
/// Lengths are given in words, but applied in bytes.
const WORD_BYTES: usize = 6;

/// An occurrence of one of the query's words.
pub(super) struct Match {
    pub(super) span: Range<usize>,
    pub(super) position: u32,
    /// Which of the words it is.
    pub(super) word: usize,
    pub(super) rarity: u32,
}

#[derive(Clone, Default)]
pub(super) struct Tags {
    pub(super) open: Bytes,
    pub(super) close: Bytes,
}

impl Tags {
    /// A part of the text, with these matches enclosed.
    pub(super) fn enclose(&self, text: &[u8], part: Range<usize>, matches: &[Match]) -> Vec<u8> {
        let mut out = Vec::with_capacity(part.len() + matches.len() * (self.open.len() + self.close.len()));
        let mut done = part.start;
        // Adjacent Chinese words get one mark, so that it does not show how the dictionary divides them.
        for run in matches.chunk_by(|a, b| a.span.end == b.span.start) {
            let span = run[0].span.start..run[run.len() - 1].span.end;
            for piece in [&text[done..span.start], &self.open, &text[span.clone()], &self.close] {
                out.extend_from_slice(piece);
            }
            done = span.end;
        }
        out.extend_from_slice(&text[done..part.end]);
        out
    }
}

#[derive(Clone)]
pub(super) struct Summary {
    pub(super) fragment_count: usize,
    pub(super) context_words: usize,
    pub(super) separator: Bytes,
}

impl Summary {
    /// The fragments with the rarest words, in the order of the text.
    pub(super) fn around(&self, text: &[u8], matches: &[Match], tags: &Tags) -> Vec<u8> {
        let mut fragments: Vec<&[Match]> =
            matches.chunk_by(|a, b| b.position - a.position <= GAP_WORDS_MAX).collect();
        fragments.sort_by_cached_key(|fragment| core::cmp::Reverse(rarity(fragment)));
        fragments.truncate(self.fragment_count);
        fragments.compact_sort_by_key(|fragment| fragment[0].position);
        let mut out = Vec::new();
        let mut earliest = 0;
        for (at, fragment) in fragments.iter().enumerate() {
            let latest = fragments.get(at + 1).map_or(text.len(), |next| next[0].span.start + 1);
            let part = self.with_context(text, fragment, earliest..latest);
            out.extend(with_single_spaces(tags.enclose(text, part, fragment)));
            out.extend_from_slice(&self.separator);
            earliest = fragment[fragment.len() - 1].span.end;
        }
        out
    }

    /// The bytes of a fragment and of the words around it. The outermost word on each side may be incomplete, and is left out.
    fn with_context(&self, text: &[u8], fragment: &[Match], limits: Range<usize>) -> Range<usize> {
        let first = &fragment[0];
        let last = &fragment[fragment.len() - 1];
        let inner_words = ((last.position - first.position) as usize + 1).saturating_sub(fragment.len());
        if self.context_words <= inner_words {
            return first.span.start..last.span.end;
        }
        let reach = ((self.context_words - inner_words) / 2).min(text.len()) * WORD_BYTES;
        let before = &text[first.span.start.saturating_sub(reach).max(limits.start)..first.span.start];
        let after = &text[last.span.end..(last.span.end + reach + 1).min(limits.end)];
        let after_bytes = bytes_after_first_word(after.iter().rev()).max(after.len().min(1));
        first.span.start - bytes_after_first_word(before.iter())
            ..character_end(text, last.span.end + after_bytes)
    }

    /// The beginning of a text without matches, up to a separator.
    pub(super) fn beginning(&self, text: &[u8]) -> Vec<u8> {
        let words = self.context_words.saturating_mul(self.fragment_count).min(text.len()) + 1;
        let mut head = with_single_spaces(text[..text.len().min(words * WORD_BYTES)].to_vec());
        let end = head.iter().rposition(|byte| is_separator(*byte)).unwrap_or(0) + 1;
        head.truncate(character_end(&head, end));
        head.pop_if(|byte| *byte == b' ');
        head
    }
}

/// Each distinct word counts once.
fn rarity(fragment: &[Match]) -> u64 {
    let mut seen = BTreeSet::new();
    fragment.iter().filter(|found| seen.insert(found.word)).map(|found| u64::from(found.rarity)).sum()
}

fn bytes_after_first_word<'a>(bytes: impl Iterator<Item = &'a u8>) -> usize {
    bytes.skip_while(|byte| !is_separator(**byte)).skip_while(|byte| is_separator(**byte)).count()
}

/// Redis can end a summary inside a character, which clients then fail to decode.
fn character_end(text: &[u8], end: usize) -> usize {
    end + text.iter().skip(end).take(3).take_while(|byte| **byte & 0xc0 == 0x80).count()
}

fn with_single_spaces(mut text: Vec<u8>) -> Vec<u8> {
    for byte in text.iter_mut().filter(|byte| crate::text::is_space(**byte)) {
        *byte = b' ';
    }
    text.dedup_by(|a, b| *a == b' ' && *b == b' ');
    text
}
