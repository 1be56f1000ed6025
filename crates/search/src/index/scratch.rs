//! What the documents of one update share while their terms are extracted: buffers, and the stems of recent words.

use core::ops::Range;

use keypact_data::internal::containers::packed;

use super::document::List;
use crate::text::Analyzer;

/// Each user clears a buffer first, since a failed document leaves it in any state.
#[derive(Default)]
pub(super) struct Scratch {
    pub(super) word: Vec<u8>,
    pub(super) texts: Vec<u8>,
    pub(super) terms: Vec<(List, Range<u32>, u32)>,
    pub(super) packed: Vec<u8>,
    pub(super) stems: Stems,
}

/// A direct-mapped cache. Stemming is the slowest step for a word, and a few words make up most of any text.
#[derive(Default)]
pub(super) struct Stems {
    language: &'static str,
    /// Packed words with their stems. A word that has none is repeated.
    items: Vec<u8>,
    /// By the hash of a word, the offset of the item that may have it.
    offsets: Vec<usize>,
}

impl Stems {
    const BYTES_MAX: usize = 128 << 10;
    /// The table grows with the items, so that a small update clears little memory.
    const BYTES_PER_OFFSET: usize = 8;

    /// See [`Analyzer::stem`].
    pub(super) fn of(&mut self, word: &[u8], analyzer: &Analyzer) -> Option<&[u8]> {
        if !Analyzer::may_have_stem(word) {
            return None;
        }
        if self.language != analyzer.language.0 || self.items.len() > Stems::BYTES_MAX {
            *self = Stems { language: analyzer.language.0, offsets: vec![0; 16], items: Vec::new() };
        }
        if self.items.len() > Stems::BYTES_PER_OFFSET * self.offsets.len() {
            // Each word's place is the old one or its copy.
            self.offsets.extend_from_within(..);
        }
        let place = xxhash_rust::xxh3::xxh3_64(word) as usize & (self.offsets.len() - 1);
        if self.item(place).is_none_or(|(known, _)| known != word) {
            let stem = analyzer.stem(word);
            self.offsets[place] = self.items.len();
            packed::push(&mut self.items, (word, stem.as_deref().unwrap_or(word)));
        }
        self.item(place).map(|(_, stem)| stem).filter(|stem| *stem != word)
    }

    fn item(&self, place: usize) -> Option<(&[u8], &[u8])> {
        packed::Reader(&self.items[self.offsets[place]..]).next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cached_stem_is_that_of_its_word_and_language() {
        let mut stems = Stems::default();
        let mut analyzer = Analyzer::default();
        for language in ["english", "german", "chinese"] {
            analyzer.set_language(language.as_bytes()).unwrap();
            for number in 0..2_000 {
                for word in ["walking".to_owned(), "katzen".to_owned(), format!("{number:040}talking")] {
                    assert_eq!(
                        stems.of(word.as_bytes(), &analyzer),
                        analyzer.stem(word.as_bytes()).as_deref()
                    );
                }
            }
        }
    }
}
