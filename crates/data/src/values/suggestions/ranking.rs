//! Scores the completions of a prefix as Redis does, and keeps the best.

use super::Suggestion;
use super::matching::Prefix;
use crate::containers::tree::Tree;

pub(super) type Scored<'a> = (f32, Suggestion<'a>);

/// The `limit` best completions, in descending order.
pub(super) fn best<'a>(texts: &'a Tree, prefix: &Prefix, limit: usize) -> Vec<Scored<'a>> {
    let mut heap = Heap(Vec::new());
    for (ranks, edits) in prefix.runs(texts) {
        let Some(edits) = edits else { continue };
        let penalty = libm::exp(-2.0 * f64::from(edits));
        for suggestion in texts.range(ranks).map(Suggestion::of) {
            let score = score(&suggestion, prefix, penalty);
            if heap.0.len() == limit && score > heap.0[0].0 {
                heap.pop();
            }
            if heap.0.len() < limit {
                heap.push((score, suggestion));
            }
        }
    }
    let mut best: Vec<_> = core::iter::from_fn(|| heap.pop()).collect();
    best.reverse();
    best
}

fn score(suggestion: &Suggestion<'_>, prefix: &Prefix, penalty: f64) -> f32 {
    let characters = suggestion.text.iter().filter(|byte| **byte & 0xc0 != 0x80).count();
    let is_whole = characters == prefix.folded.len() && begins_alike(suggestion.text, &prefix.folded);
    let weight = if is_whole { i32::MAX as f32 } else { suggestion.weight };
    let weight = (f64::from(weight) * penalty) as f32;
    (f64::from(weight) / libm::sqrt(1.0 + characters.abs_diff(prefix.bytes) as f64)) as f32
}

/// Redis takes a text of the prefix's length for the prefix itself if the first halves of their 16-bit characters are equal.
fn begins_alike(text: &[u8], folded: &[char]) -> bool {
    let bytes = |character: char| (character as u16).to_le_bytes();
    let own = str::from_utf8(text).unwrap_or_default().chars().flat_map(bytes);
    own.zip(folded.iter().copied().flat_map(bytes)).take(folded.len()).all(|(a, b)| a == b)
}

/// A binary heap with the lowest score on top. Equal scores are common, and the standard library's heap promises no order for them.
/// In this one, as in Redis, an entry rises past its equals but does not sink past them.
struct Heap<'a>(Vec<Scored<'a>>);

impl<'a> Heap<'a> {
    fn push(&mut self, entry: Scored<'a>) {
        let mut at = self.0.len();
        self.0.push(entry);
        while at > 0 && entry.0 <= self.0[(at - 1) / 2].0 {
            self.0.swap(at, (at - 1) / 2);
            at = (at - 1) / 2;
        }
    }

    fn pop(&mut self) -> Option<Scored<'a>> {
        let entries = &mut self.0;
        let lowest = (!entries.is_empty()).then(|| entries.swap_remove(0))?;
        let mut at = 0;
        loop {
            let children = 2 * at + 1..entries.len().min(2 * at + 3);
            let next =
                children.fold(at, |low, child| if entries[child].0 < entries[low].0 { child } else { low });
            if next == at {
                return Some(lowest);
            }
            entries.swap(at, next);
            at = next;
        }
    }
}
