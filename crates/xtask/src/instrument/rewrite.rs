//! Inserts probes into the text of a source file.

use std::ops::Range;

use super::sites::{PROBE, Site};

/// A file with its probes.
pub(super) struct Rewritten {
    pub(super) text: String,
    /// For each probe, the bytes of `text` from the start to the end of what it has inserted.
    pub(super) extents: Vec<(usize, Range<usize>)>,
}

/// Instruments `sites`, each with the number of its probe. A site must precede those that it encloses.
pub(super) fn rewrite(source: &str, sites: &[(usize, &Site)]) -> Rewritten {
    // Each insertion is a position in the source, an index into `sites`, and whether it ends that site.
    let mut insertions: Vec<(usize, usize, bool)> = Vec::new();
    let mut by_start: Vec<usize> = (0..sites.len()).collect();
    let range = |index: usize| &sites[index].1.range;
    by_start.sort_by_key(|&index| (range(index).start, std::cmp::Reverse(range(index).end)));
    let mut open: Vec<usize> = Vec::new();
    for index in by_start {
        while let Some(ended) = open.pop_if(|outer| range(*outer).end < range(index).end) {
            insertions.push((range(ended).end, ended, true));
        }
        insertions.push((range(index).start, index, false));
        open.push(index);
    }
    insertions.extend(open.into_iter().rev().map(|index| (range(index).end, index, true)));

    let mut text = String::new();
    let mut extents: Vec<_> = sites.iter().map(|(probe, _)| (*probe, 0..0)).collect();
    let mut copied = 0;
    for (position, index, is_end) in insertions {
        text += &source[copied..position];
        copied = position;
        let (probe, site) = sites[index];
        if !is_end {
            extents[index].1.start = text.len();
        }
        let inserted = if is_end { &site.after } else { &site.before };
        text += &inserted.replace(PROBE, &probe.to_string());
        if !is_end || !inserted.is_empty() {
            extents[index].1.end = text.len();
        }
    }
    text += &source[copied..];
    Rewritten { text, extents }
}
