//! Matches the patterns on which backtracking repeats much work.
//!
//! The stars divide a pattern into *segments*, each of which matches a fixed number of bytes. The last one must end the text, and each
//! other one is taken where it first occurs. A segment without wildcards is found in linear time. One with wildcards takes at worst one
//! pass over the text for every 64 elements, and a [`Budget`] can limit that.

use super::{Outcome, backtrack, class, element};

const BLOCK_ELEMENTS: usize = u64::BITS as usize;
/// A search first tries at least this many positions, and then twice as many each time. So its cost follows the text that it consumes.
const FIRST_WINDOW: usize = 1024;
/// The steps that all matches of a budget share. A step reads one byte, in about a nanosecond.
const SHARED_STEPS: usize = 16 << 20;
/// What each match may take on its own. It is enough for every pattern with up to 1,024 bytes after its first star.
const OWN_STEPS: usize = 2 << 20;
const OWN_STEPS_PER_BYTE: usize = 32;

/// A match was abandoned, because it had used up its [`Budget`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TooCostly;

/// Limits the work of matches that run on a node's main thread to a multiple of their input.
#[derive(Debug)]
pub struct Budget {
    steps: usize,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget { steps: SHARED_STEPS }
    }
}

impl Budget {
    /// The same as [`matches`](super::matches).
    ///
    /// # Errors
    /// If both are long, and the text nearly matches many wildcards between two stars at many positions.
    #[inline]
    pub fn matches(&mut self, pattern: &[u8], text: &[u8]) -> Result<bool, TooCostly> {
        match backtrack(pattern, text) {
            Outcome::Decided(is_match) => Ok(is_match),
            Outcome::Repetitive { pattern, text } => {
                let shared = self.steps;
                self.steps += OWN_STEPS + OWN_STEPS_PER_BYTE * (pattern.len() + text.len());
                let result = matches_after_star(pattern, text, self);
                self.steps = self.steps.min(shared);
                result
            }
        }
    }

    pub(super) fn unlimited() -> Budget {
        Budget { steps: usize::MAX }
    }

    fn spend(&mut self, steps: usize) -> Result<(), TooCostly> {
        self.steps = self.steps.checked_sub(steps).ok_or(TooCostly)?;
        Ok(())
    }
}

/// Whether the text matches a star that is followed by `pattern`.
#[cold]
pub(super) fn matches_after_star(
    mut pattern: &[u8],
    mut text: &[u8],
    budget: &mut Budget,
) -> Result<bool, TooCostly> {
    loop {
        let Some(segment) = Segment::first_of(pattern, text.len()) else { return Ok(false) };
        let Some(rest) = pattern.get(segment.pattern.len() + 1..) else {
            return Ok(segment.first_mismatch(&text[text.len() - segment.len..]).is_none());
        };
        let Some(start) = segment.find(text, budget)? else { return Ok(false) };
        pattern = rest;
        text = &text[start + segment.len..];
    }
}

/// Where the element at `at` ends.
fn element_end(pattern: &[u8], at: usize) -> usize {
    match pattern[at] {
        b'[' => class(pattern, at + 1, 0).1,
        b'\\' if at + 1 < pattern.len() => at + 2,
        _ => at + 1,
    }
}

/// The byte of an element that is no wildcard.
fn literal(element: &[u8]) -> Option<u8> {
    match element {
        [b'?' | b'[', ..] => None,
        _ => element.last().copied(),
    }
}

/// The text of each element of a pattern.
fn elements(mut pattern: &[u8]) -> impl Iterator<Item = &[u8]> {
    core::iter::from_fn(move || {
        let end = (!pattern.is_empty()).then(|| element_end(pattern, 0))?;
        pattern.split_off(..end)
    })
}

/// A part of a pattern without stars.
struct Segment<'a> {
    pattern: &'a [u8],
    /// The number of its elements.
    len: usize,
}

impl<'a> Segment<'a> {
    /// What precedes the pattern's first star. Returns `None` if that has more than `len_max` elements.
    fn first_of(pattern: &'a [u8], len_max: usize) -> Option<Segment<'a>> {
        let mut end = 0;
        let mut len = 0;
        for element in elements(pattern).take_while(|element| *element != b"*").take(len_max + 1) {
            end += element.len();
            len += 1;
        }
        (len <= len_max).then(|| Segment { pattern: &pattern[..end], len })
    }

    /// The first position at which it matches. The text has at least its length.
    fn find(&self, text: &[u8], budget: &mut Budget) -> Result<Option<usize>, TooCostly> {
        if let Some(bytes) = elements(self.pattern).map(literal).collect::<Option<Vec<u8>>>() {
            return Ok(memchr::memmem::find(text, &bytes));
        }
        let position_count = text.len() - self.len + 1;
        let mut first = 0;
        let mut width = self.len.max(FIRST_WINDOW);
        while first < position_count {
            let end = position_count.min(first + width);
            if let Some(start) = self.find_in_window(&text[first..end + self.len - 1], budget)? {
                return Ok(Some(first + start));
            }
            first = end;
            width *= 2;
        }
        Ok(None)
    }

    /// Tries the positions in order. The block that fails at one is applied to all later ones at once, so no block fails twice.
    fn find_in_window(&self, text: &[u8], budget: &mut Budget) -> Result<Option<usize>, TooCostly> {
        let mut candidates = vec![true; text.len() - self.len + 1];
        for start in 0..candidates.len() {
            if !candidates[start] {
                continue;
            }
            budget.spend(self.pattern.len() + candidates.len() - start)?;
            let Some((offset, rest)) = self.first_mismatch(&text[start..]) else { return Ok(Some(start)) };
            Block::parse(rest, budget)?.filter(&text[start + offset..], &mut candidates[start..]);
        }
        Ok(None)
    }

    /// Compares it with the start of the text. Returns the offset in the text of the first block that differs, and the pattern from there on.
    fn first_mismatch(&self, text: &[u8]) -> Option<(usize, &'a [u8])> {
        let mut at = 0;
        for (number, bytes) in text[..self.len].chunks(BLOCK_ELEMENTS).enumerate() {
            match bytes.iter().try_fold(at, |at, byte| element(self.pattern, at, *byte)) {
                Some(end) => at = end,
                None => return Some((number * BLOCK_ELEMENTS, &self.pattern[at..])),
            }
        }
        None
    }
}

/// Up to 64 consecutive elements, for the shift-and algorithm (Baeza-Yates and Gonnet, 1992).
struct Block {
    len: usize,
    /// For each byte, bit `n` tells whether element `n` matches it.
    accepting: [u64; 256],
}

impl Block {
    /// Takes the first elements of a segment.
    fn parse(pattern: &[u8], budget: &mut Budget) -> Result<Block, TooCostly> {
        let mut block = Block { len: 0, accepting: [0; 256] };
        for text in elements(pattern).take(BLOCK_ELEMENTS) {
            let bit = 1 << block.len;
            block.len += 1;
            if let Some(byte) = literal(text) {
                block.accepting[usize::from(byte)] |= bit;
                continue;
            }
            budget.spend(block.accepting.len() * text.len())?;
            for byte in (0..=u8::MAX).filter(|byte| element(text, 0, *byte).is_some()) {
                block.accepting[usize::from(byte)] |= bit;
            }
        }
        Ok(block)
    }

    /// Clears the candidate of each position of the text at which the block does not match.
    fn filter(&self, text: &[u8], candidates: &mut [bool]) {
        let advance = |states: u64, byte: &u8| (states << 1 | 1) & self.accepting[usize::from(*byte)];
        let last = self.len - 1;
        let mut states = text[..last].iter().fold(0, advance);
        for (candidate, byte) in candidates.iter_mut().zip(&text[last..]) {
            states = advance(states, byte);
            *candidate &= states >> last != 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::glob::matches;

    fn words(alphabet: &'static [u8], len: u32) -> impl Iterator<Item = Vec<u8>> {
        let letter = move |number: usize, at| alphabet[number / alphabet.len().pow(at) % alphabet.len()];
        (0..alphabet.len().pow(len)).map(move |number| Vec::from_iter((0..len).map(|at| letter(number, at))))
    }

    #[test]
    fn segments_agree_with_backtracking() {
        // The prefix puts the end of a block among the elements that vary.
        for (prefix, alphabet) in [(&[][..], &br"a*?[]^\-"[..]), (&[b'a'; 62], b"ab*?")] {
            for word in words(alphabet, 4) {
                for ending in [&b""[..], b"*"] {
                    let pattern = [b"*", prefix, &word, ending].concat();
                    for text in (1..5).flat_map(|len| words(b"ab", len)) {
                        let text = [prefix, &text].concat();
                        let Outcome::Decided(expected) = backtrack(&pattern, &text) else {
                            panic!("short texts repeat little");
                        };
                        let found = matches_after_star(&pattern[1..], &text, &mut Budget::default());
                        assert_eq!(found, Ok(expected), "{pattern:?} {text:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn a_segment_is_found_on_both_sides_of_a_window_s_end() {
        for start in (FIRST_WINDOW - 3..FIRST_WINDOW + 3).chain(3 * FIRST_WINDOW - 3..3 * FIRST_WINDOW + 3) {
            let text = format!("{}a-bc", "a".repeat(start));
            for (pattern, expected) in [("a?b*c", true), ("a?b*bc", false), ("a?c*", false)] {
                let found = matches_after_star(pattern.as_bytes(), text.as_bytes(), &mut Budget::default());
                assert_eq!(found, Ok(expected), "{pattern} at {start}");
            }
        }
    }

    /// A text in which each `b` spoils a run of `a` shortly before it has `len` bytes.
    fn near_misses(len: usize, bytes: usize) -> String {
        format!("{}bb", "a".repeat(len - 3)).repeat(bytes / len)
    }

    #[test]
    fn long_patterns_stay_within_the_budget() {
        let plain = "a".repeat(1 << 20);
        let cases = [
            (format!("*{}b", "a".repeat(20_000)), plain.clone()),
            (format!("*{}b*", "a".repeat(20_000)), plain.clone()),
            (format!("*{}b*", "a?".repeat(10_000)), plain.clone()),
            (format!("*{}b*", "[a-c]".repeat(4_000)), plain),
            (format!("*{}*", "a".repeat(20_000)), near_misses(20_000, 1 << 20)),
            (format!("*{}*", "a?".repeat(511)), near_misses(1_022, 2 << 20)),
        ];
        for (number, (pattern, text)) in cases.iter().enumerate() {
            let mut budget = Budget { steps: 0 };
            assert_eq!(budget.matches(pattern.as_bytes(), text.as_bytes()), Ok(false), "case {number}");
        }
    }

    #[test]
    fn only_a_match_with_a_budget_is_abandoned() {
        let pattern = format!("*{}*", "a?".repeat(4_000));
        let text = near_misses(8_000, 100_000) + &"a".repeat(8_000);
        assert_eq!(Budget { steps: 0 }.matches(pattern.as_bytes(), text.as_bytes()), Err(TooCostly));
        assert!(matches(pattern.as_bytes(), text.as_bytes()));
    }
}
