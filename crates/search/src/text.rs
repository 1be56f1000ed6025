//! Turns text into terms, in the same way for documents and for queries.
//!
//! Words end at white space and ASCII punctuation other than `_`, unless a backslash comes before that. Other control
//! characters are dropped. Redis drops line breaks too, but decision 0133 says why they end a word here.

use core::ops::Range;
use std::collections::BTreeSet;
use std::sync::Arc;

use frostem::{Algorithm, Stemmer};
use keypact_data::containment::injected;

use crate::chinese;
use crate::words::{Fallible, lookup};

/// Redis's default, in ascending order.
const STOP_WORDS: [&str; 33] = [
    "a", "an", "and", "are", "as", "at", "be", "but", "by", "for", "if", "in", "into", "is", "it", "no",
    "not", "of", "on", "or", "such", "that", "the", "their", "then", "there", "these", "they", "this", "to",
    "was", "will", "with",
];
const STEMMED_BYTES_MAX: usize = 128;
/// A zero byte ends a term in the index, so one in a tag gets the two bytes of modified UTF-8.
pub(crate) const ZERO: &[u8] = &[0xc0, 0x80];

/// A name, and the stemmer if it has one.
type Language = (&'static str, Option<Algorithm>);

const CHINESE: Language = ("chinese", None);
/// Cluster version 4 knows the first so many.
const VERSION_4_LANGUAGES: usize = 18;
const LANGUAGES: &[Language] = &[
    ("english", Some(Algorithm::English)),
    ("arabic", Some(Algorithm::Arabic)),
    ("danish", Some(Algorithm::Danish)),
    ("dutch", Some(Algorithm::DutchPorter)),
    ("finnish", Some(Algorithm::Finnish)),
    ("french", Some(Algorithm::French)),
    ("german", Some(Algorithm::German)),
    ("greek", Some(Algorithm::Greek)),
    ("hungarian", Some(Algorithm::Hungarian)),
    ("italian", Some(Algorithm::Italian)),
    ("norwegian", Some(Algorithm::Norwegian)),
    ("portuguese", Some(Algorithm::Portuguese)),
    ("romanian", Some(Algorithm::Romanian)),
    ("russian", Some(Algorithm::Russian)),
    ("spanish", Some(Algorithm::Spanish)),
    ("swedish", Some(Algorithm::Swedish)),
    ("tamil", Some(Algorithm::Tamil)),
    ("turkish", Some(Algorithm::Turkish)),
    ("armenian", Some(Algorithm::Armenian)),
    ("basque", Some(Algorithm::Basque)),
    ("catalan", Some(Algorithm::Catalan)),
    ("hindi", Some(Algorithm::Hindi)),
    ("indonesian", Some(Algorithm::Indonesian)),
    ("irish", Some(Algorithm::Irish)),
    ("lithuanian", Some(Algorithm::Lithuanian)),
    ("nepali", Some(Algorithm::Nepali)),
    ("serbian", Some(Algorithm::Serbian)),
    ("yiddish", Some(Algorithm::Yiddish)),
    CHINESE,
];

/// A word of a text.
pub(crate) struct Token<'a> {
    /// Its indexed form.
    pub(crate) word: &'a [u8],
    pub(crate) span: Range<usize>,
    /// Whether it lies inside the last whole word, and shares its position. Only Chinese has such words.
    pub(crate) is_part: bool,
}

#[derive(Clone)]
pub(crate) struct Analyzer {
    pub(crate) language: Language,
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

    pub(crate) fn is_chinese(&self) -> bool {
        self.language.0 == CHINESE.0
    }

    pub(crate) fn needs_version_5(&self) -> bool {
        LANGUAGES[VERSION_4_LANGUAGES..].contains(&self.language)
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

    /// Visits the words other than stop words. Each is built in `word`, so a caller that keeps it allocates nothing.
    pub(crate) fn scan(
        &self,
        text: &[u8],
        word: &mut Vec<u8>,
        mut visit: impl FnMut(Token<'_>) -> Fallible<()>,
    ) -> Fallible<()> {
        let is_chinese = self.is_chinese();
        let mut emit = |raw: &[u8], span, is_part| {
            normalize(raw, word);
            if word.is_empty() || self.is_stop_word(word) {
                Ok(())
            } else {
                visit(Token { word, span, is_part })
            }
        };
        let mut narrowed = String::new();
        for span in spans(text) {
            let raw = &text[span.clone()];
            if is_chinese && let Ok(run) = str::from_utf8(raw) {
                chinese::divide(run, |own, is_part| {
                    narrowed.clear();
                    narrowed.extend(run[own.clone()].chars().map(chinese::narrow));
                    emit(narrowed.as_bytes(), span.start + own.start..span.start + own.end, is_part)
                })?;
            } else {
                emit(raw, span, false)?;
            }
        }
        Ok(())
    }

    /// Numbers and identifiers are common, and have no suffix to remove.
    pub(crate) fn may_have_stem(word: &[u8]) -> bool {
        word.len() <= STEMMED_BYTES_MAX && word.last().is_some_and(|last| !last.is_ascii_digit())
    }

    /// The stem, if it differs from the word.
    pub(crate) fn stem(&self, word: &[u8]) -> Option<Vec<u8>> {
        injected::panic_on(word);
        let text = str::from_utf8(word).ok().filter(|_| Analyzer::may_have_stem(word))?;
        Some(Stemmer::new(self.language.1?).stem(text))
            .filter(|stem| stem != text)
            .map(|stem| stem.into_owned().into_bytes())
    }
}

pub(crate) fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

#[inline]
pub(crate) fn is_separator(byte: u8) -> bool {
    matches!(byte, b'\t'..=b'\r' | b' '..=b'/' | b':'..=b'@' | b'[' | b']' | b'^' | b'`' | b'{'..=b'~')
}

/// White space as C defines it, which includes the vertical tab.
pub(crate) fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}

pub(crate) fn trim(text: &[u8]) -> &[u8] {
    let text = &text[text.iter().take_while(|byte| is_space(**byte)).count()..];
    &text[..text.iter().rposition(|byte| !is_space(*byte)).map_or(0, |last| last + 1)]
}

/// The runs of bytes between separators. As in Redis, a zero byte ends the text.
fn spans(text: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let mut at = 0;
    core::iter::from_fn(move || {
        let start = at + text[at..].iter().position(|byte| !is_separator(*byte))?;
        let mut is_escaped = false;
        at = start;
        while let Some(&byte) = text.get(at)
            && byte != 0
            && (is_escaped || !is_separator(byte))
        {
            is_escaped = !is_escaped && byte == b'\\';
            at += 1;
        }
        (at > start).then_some(start..at)
    })
}

fn normalize(raw: &[u8], word: &mut Vec<u8>) {
    word.clear();
    push_lowercase(raw, word);
    let mut is_escape = false;
    word.retain(|byte| {
        is_escape = !is_escape && *byte == b'\\';
        !is_escape && !byte.is_ascii_control()
    });
}

/// Each letter is mapped without regard to its neighbours. In binary data, only ASCII letters are.
fn push_lowercase(text: &[u8], out: &mut Vec<u8>) {
    if !text.is_ascii()
        && let Ok(unicode) = str::from_utf8(text)
    {
        for letter in unicode.chars().flat_map(char::to_lowercase) {
            out.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
        }
    } else {
        out.extend(text.iter().map(u8::to_ascii_lowercase));
    }
}

/// The indexed form of a word or a tag.
pub(crate) fn term(text: Vec<u8>, keeps_case: bool) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    push_term(&text, keeps_case, &mut out);
    out
}

pub(crate) fn push_term(text: &[u8], keeps_case: bool, out: &mut Vec<u8>) {
    for (at, piece) in text.split(|byte| *byte == 0).enumerate() {
        if at > 0 {
            out.extend_from_slice(ZERO);
        }
        if keeps_case { out.extend_from_slice(piece) } else { push_lowercase(piece, out) }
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
