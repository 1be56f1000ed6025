//! Divides Chinese text, which has no spaces, into the words of a dictionary.
//!
//! The process builds the dictionary at the first use of an index that can have Chinese text, and keeps it. Until then, all work on such
//! an index has an estimate that sends it to a worker.

use core::ops::Range;
use std::sync::OnceLock;

use jieba_rs::Jieba;

use crate::words::Fallible;

static DICTIONARY: OnceLock<Jieba> = OnceLock::new();

/// The library's tables, and the text that it builds them from.
const DICTIONARY_BYTES: u64 = 24 << 20;
const LOAD_NS: u64 = 200_000_000;
/// A longer run of characters is divided in pieces, which bounds the library's memory.
const RUN_BYTES_MAX: usize = 16 << 10;

/// The memory that the dictionary takes, or will take if an index needs it.
pub fn dictionary_bytes(is_needed: bool) -> u64 {
    if is_needed || DICTIONARY.get().is_some() { DICTIONARY_BYTES } else { 0 }
}

pub(crate) fn load() -> &'static Jieba {
    DICTIONARY.get_or_init(Jieba::new)
}

/// The estimated time until the dictionary is ready for use.
pub(crate) fn load_ns() -> u64 {
    DICTIONARY.get().map_or(LOAD_NS, |_| 0)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Han,
    Separator,
    Other,
}

impl Class {
    fn of(character: char) -> Class {
        match character {
            '\u{3400}'..='\u{9fff}' | '\u{f900}'..='\u{faff}' | '\u{20000}'..='\u{323af}' => Class::Han,
            // Any ASCII punctuation that is left was escaped.
            ' '..='~' => Class::Other,
            _ if character.is_alphanumeric() => Class::Other,
            _ => Class::Separator,
        }
    }
}

/// Visits the bytes of each word with `false`, and after it those of the shorter words inside it with `true`.
pub(crate) fn divide(text: &str, mut visit: impl FnMut(Range<usize>, bool) -> Fallible<()>) -> Fallible<()> {
    let mut start = 0;
    while let Some(class) = text[start..].chars().next().map(Class::of) {
        let rest = &text[start..];
        let next = rest.char_indices().find(|&(at, other)| Class::of(other) != class || at > RUN_BYTES_MAX);
        let run = next.map_or(rest, |(at, _)| &rest[..at]);
        match class {
            Class::Han => divide_run(run, start, &mut visit)?,
            Class::Other => visit(start..start + run.len(), false)?,
            Class::Separator => {}
        }
        start += run.len();
    }
    Ok(())
}

fn divide_run(
    run: &str,
    offset: usize,
    visit: &mut impl FnMut(Range<usize>, bool) -> Fallible<()>,
) -> Fallible<()> {
    let dictionary = load();
    // Guesses at unknown words depend on their neighbours, and so would differ between a document and a query.
    let guesses_words = false;
    for token in dictionary.cut(run, guesses_words) {
        let word = token.word;
        let start = offset + token.byte_start;
        visit(start..start + word.len(), false)?;
        for (first, _) in word.char_indices() {
            for (last, character) in word[first..].char_indices().skip(1) {
                let end = first + last + character.len_utf8();
                if end - first < word.len() && dictionary.has_word(&word[first..end]) {
                    visit(start + first..start + end, true)?;
                }
            }
        }
    }
    Ok(())
}

/// Turns a full-width letter or digit into its ASCII form.
pub(crate) fn narrow(character: char) -> char {
    match character {
        '\u{ff01}'..='\u{ff5e}' => char::from((u32::from(character) - 0xfee0) as u8),
        _ => character,
    }
}
