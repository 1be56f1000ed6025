//! Turns text into terms, in the same way for documents and for queries.
//!
//! As in Redis, words end at white space and at ASCII punctuation other than `_`, unless a backslash comes before that.

use std::collections::BTreeSet;
use std::sync::Arc;

use frostem::{Algorithm, Stemmer};
use keypact_data::containment::injected;
use keypact_data::internal::handlers::{Scanner, unescape};

use crate::words::{Fallible, lookup};

/// Redis's default, in ascending order.
const STOP_WORDS: [&str; 33] = [
    "a", "an", "and", "are", "as", "at", "be", "but", "by", "for", "if", "in", "into", "is", "it", "no",
    "not", "of", "on", "or", "such", "that", "the", "their", "then", "there", "these", "they", "this", "to",
    "was", "will", "with",
];
const STEMMED_BYTES: core::ops::RangeInclusive<usize> = 4..=128;

#[rustfmt::skip]
const LANGUAGES: &[(&str, Algorithm)] = &[
    ("english", Algorithm::English), ("arabic", Algorithm::Arabic), ("danish", Algorithm::Danish), ("dutch", Algorithm::DutchPorter),
    ("finnish", Algorithm::Finnish), ("french", Algorithm::French), ("german", Algorithm::German), ("greek", Algorithm::Greek),
    ("hungarian", Algorithm::Hungarian), ("italian", Algorithm::Italian), ("norwegian", Algorithm::Norwegian),
    ("portuguese", Algorithm::Portuguese), ("romanian", Algorithm::Romanian), ("russian", Algorithm::Russian),
    ("spanish", Algorithm::Spanish), ("swedish", Algorithm::Swedish), ("tamil", Algorithm::Tamil), ("turkish", Algorithm::Turkish),
];

#[derive(Clone)]
pub(crate) struct Analyzer {
    pub(crate) language: (&'static str, Algorithm),
    /// `None` stands for the default.
    pub(crate) stop_words: Option<Arc<BTreeSet<Vec<u8>>>>,
}

impl Default for Analyzer {
    fn default() -> Analyzer {
        Analyzer { language: LANGUAGES[0], stop_words: None }
    }
}

impl Analyzer {
    pub(crate) fn set_language(&mut self, name: &[u8]) -> Fallible<()> {
        lookup("language", name, LANGUAGES).map(|language| self.language = language)
    }

    pub(crate) fn set_stop_words(&mut self, words: &[&[u8]]) {
        self.stop_words = Some(Arc::new(words.iter().map(|word| term(word.to_vec(), false)).collect()));
    }

    pub(crate) fn is_stop_word(&self, word: &[u8]) -> bool {
        match &self.stop_words {
            Some(words) => words.contains(word),
            None => {
                word.len() <= 5 && STOP_WORDS.binary_search_by(|known| known.as_bytes().cmp(word)).is_ok()
            }
        }
    }

    /// The words in lower case, without the stop words.
    pub(crate) fn words<'a>(&'a self, text: &'a [u8]) -> impl Iterator<Item = Vec<u8>> + 'a {
        let mut input = Scanner::new(text);
        let all = core::iter::from_fn(move || {
            input.take_while(|byte| !is_word_byte(byte) && byte != b'\\');
            Some(input.take_escaped(is_word_byte)).filter(|word| !word.is_empty())
        });
        all.map(|word| term(unescape(word), false)).filter(|word| !self.is_stop_word(word))
    }

    /// The stem, if it differs from the word.
    pub(crate) fn stem(&self, word: &[u8]) -> Option<Vec<u8>> {
        injected::panic_on(word);
        // Numbers and identifiers are common, and have no suffix to remove.
        word.last().filter(|last| !last.is_ascii_digit())?;
        let text = str::from_utf8(word).ok().filter(|text| STEMMED_BYTES.contains(&text.len()))?;
        Some(Stemmer::new(self.language.1).stem(text))
            .filter(|stem| stem != text)
            .map(|stem| stem.into_owned().into_bytes())
    }
}

pub(crate) fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// The indexed form of a word or a tag. A zero byte ends a term in the index, so it gets the two bytes of modified UTF-8.
pub(crate) fn term(mut text: Vec<u8>, keeps_case: bool) -> Vec<u8> {
    if !keeps_case {
        text.make_ascii_lowercase();
        if !text.is_ascii()
            && let Ok(unicode) = str::from_utf8(&text)
        {
            text = unicode.chars().flat_map(char::to_lowercase).collect::<String>().into_bytes();
        }
    }
    if text.contains(&0) {
        text.split(|byte| *byte == 0).collect::<Vec<_>>().join(&[0xc0, 0x80][..])
    } else {
        text
    }
}

/// Whether the Levenshtein distance between two words is at most `limit`.
pub(crate) fn is_similar(a: &[u8], b: &[u8], limit: usize) -> bool {
    fn within(a: &str, b: &str, limit: usize) -> bool {
        let common: usize =
            a.chars().zip(b.chars()).take_while(|(a, b)| a == b).map(|(a, _)| a.len_utf8()).sum();
        let a = &a[common..];
        let b = &b[common..];
        let [after_a, after_b] = [a, b].map(|text| &text[text.chars().next().map_or(0, char::len_utf8)..]);
        a == b
            || (limit > 0
                && [(after_a, after_b), (after_a, b), (a, after_b)]
                    .iter()
                    .any(|(a, b)| within(a, b, limit - 1)))
    }
    within(&String::from_utf8_lossy(a), &String::from_utf8_lossy(b), limit)
}
