//! The counts that scores depend on. They are summed over all partitions, so a score does not depend on how the keys are divided.
//!
//! They travel as packed items in ascending order. Each value has two u64, which are added:
//! ```text
//! (empty)                            the number of documents, and their total length
//! leaf u32, is no stem u8, term      the documents with the term, and the partitions that have it in a searched field
//! ```
//! `BM25STD.NORM` needs a second round, whose result is appended: an item with the highest score.

use std::collections::{BTreeMap, BTreeSet};

use keypact_data::internal::containers::{join, packed, u64_at};
use keypact_data::internal::handlers::*;

use super::evaluate::into_set;
use super::terms::{Pattern, Role, SEARCH_NS, Terms, has_stems};
use super::{Query, version_4};
use crate::format::Format;
use crate::reader::{DOCUMENT_NS, Reader};
use crate::rows;
use crate::words::Fallible;

/// Only the first so many terms of a pattern add to scores. Redis does not even match the others.
const EXPANSIONS_MAX: usize = 200;
const HIGHEST_SCORE: &[u8] = &[0xff];

fn push(out: &mut Vec<u8>, key: &[u8], counts: [u64; 2]) {
    packed::push(out, (key, counts.map(u64::to_be_bytes).as_flattened()));
}

fn counts(value: &[u8]) -> [u64; 2] {
    [u64_at(value, 0), u64_at(value, 8)]
}

/// Sums the answers of the partitions.
pub(crate) fn merge(answers: Vec<Value>) -> Vec<u8> {
    let mut merged = Vec::new();
    match answers.first() {
        Some(Value::Array(_)) => return version_4::merge(answers),
        Some(Value::Double(_)) => {
            let highest = answers.iter().filter_map(rows::as_number).fold(0.0, f64::max);
            push(&mut merged, HIGHEST_SCORE, [highest.to_bits(), 0]);
        }
        _ => {
            let mut sums: BTreeMap<&[u8], [u64; 2]> = BTreeMap::new();
            for (key, value) in answers.iter().filter_map(Value::as_bytes).flat_map(packed::Reader) {
                sums.entry(key).or_default().iter_mut().zip(counts(value)).for_each(|(sum, own)| *sum += own);
            }
            sums.into_iter().for_each(|(key, sum)| push(&mut merged, key, sum));
        }
    }
    merged
}

impl Query {
    /// One partition's answer.
    pub(crate) fn statistics(&self, reader: &Reader<'_>) -> Reply {
        match self.format {
            Format::Version4 => Ok(array(version_4::statistics(self, reader)?.into_iter().map(unsigned))),
            Format::Version5 | Format::Version6 => collect(self, reader).map(Value::bulk),
        }
    }
}

/// The statistics of one partition.
pub(super) fn collect(query: &Query, reader: &Reader<'_>) -> Fallible<Vec<u8>> {
    let before = reader.account.bytes();
    let mut out = Vec::new();
    push(&mut out, &[], reader.totals()?);
    let mut leaves = Vec::new();
    query.root.leaves(&mut leaves);
    for leaf in leaves.into_iter().filter(|leaf| leaf.role != Role::Number) {
        // A term that is among the first of all partitions is also among the first of each.
        let mut searched = 0;
        for (is_value, text) in candidates(reader, leaf)? {
            let (documents, is_searched) = count(reader, leaf, !is_value, text)?;
            if documents > 0 {
                let key = join(&[&leaf.number.to_be_bytes(), &[is_value.into()], text]);
                reader.account.add(2 * key.len() + 48)?;
                push(&mut out, &key, [documents, is_searched.into()]);
            }
            searched += usize::from(is_searched);
            if searched == EXPANSIONS_MAX {
                break;
            }
        }
        reader.account.set(before + out.capacity())?;
    }
    Ok(out)
}

/// The terms that a leaf stands for, each with whether it is not a stem.
fn candidates<'a>(reader: &Reader<'a>, leaf: &'a Terms) -> Fallible<BTreeSet<(bool, &'a [u8])>> {
    const CANDIDATE_BYTES: usize = 48;
    if let Pattern::Exact(text) = &leaf.pattern {
        return Ok(BTreeSet::from([(leaf.role != Role::Stem, &text[..])]));
    }
    let mut found = BTreeSet::new();
    for &list in leaf.scope.iter() {
        let mut left = if leaf.looks_in(list) { EXPANSIONS_MAX } else { usize::MAX };
        let mut last = None;
        let mut charged = Ok(());
        leaf.pattern.scan(reader, list, |posting| {
            if left > 0 && last != Some(posting.term) && charged.is_ok() {
                charged = reader.charge(2 * DOCUMENT_NS);
                if charged.is_ok() && reader.is_visible(posting.id) {
                    charged = reader.account.add(CANDIDATE_BYTES);
                    found.insert((!has_stems(list), posting.term));
                    last = Some(posting.term);
                    left -= 1;
                }
            }
        })?;
        charged?;
    }
    Ok(found)
}

/// The number of visible documents with a term in any field, and whether one has it in a searched field.
fn count(reader: &Reader<'_>, leaf: &Terms, is_stem: bool, text: &[u8]) -> Fallible<(u64, bool)> {
    reader.charge(leaf.scope.len() * SEARCH_NS + text.len())?;
    let pattern = Pattern::Exact(text.to_vec().into());
    let lists = leaf.scope.iter().filter(|list| has_stems(**list) == is_stem);
    let sizes = lists.map(|list| (*list, pattern.ranks(reader.contents.postings(*list)).len()));
    let used: Vec<_> = sizes.filter(|(_, size)| *size > 0).collect();
    if let [(list, size)] = used[..]
        && !reader.hides_keys()
    {
        return Ok((size as u64, leaf.looks_in(list)));
    }
    let before = reader.account.bytes();
    let mut all = Vec::new();
    let mut is_searched = false;
    for (list, size) in used {
        reader.account.add(2 * size * size_of::<u32>())?;
        let mut ids = Vec::with_capacity(size);
        pattern.scan(reader, list, |posting| ids.push(posting.id))?;
        let ids = reader.visible(ids)?;
        is_searched |= !ids.is_empty() && leaf.looks_in(list);
        all.extend(ids);
    }
    reader.account.set(before)?;
    Ok((into_set(all).len() as u64, is_searched))
}

/// A term that some document has in a searched field.
pub(super) struct Counted<'a> {
    leaf: u32,
    pub(super) is_stem: bool,
    pub(super) text: &'a [u8],
    pub(super) documents: u64,
}

#[derive(Default)]
pub(super) struct Statistics<'a> {
    pub(super) documents: u64,
    pub(super) length: u64,
    pub(super) highest_score: Option<f64>,
    terms: Vec<Counted<'a>>,
}

impl<'a> Statistics<'a> {
    pub(super) fn decode(bytes: &'a [u8], reader: &Reader<'_>) -> Fallible<Statistics<'a>> {
        reader.charge(bytes.len())?;
        reader.account.add(4 * bytes.len())?;
        let mut statistics = Statistics::default();
        for (key, value) in packed::Reader(bytes) {
            match (key.split_first_chunk(), counts(value)) {
                (None, [bits, _]) if key == HIGHEST_SCORE => {
                    statistics.highest_score = Some(f64::from_bits(bits))
                }
                (None, totals) => [statistics.documents, statistics.length] = totals,
                (Some((leaf, [is_value, text @ ..])), [documents, searched]) if searched > 0 => {
                    let leaf = u32::from_be_bytes(*leaf);
                    statistics.terms.push(Counted { leaf, is_stem: *is_value == 0, text, documents });
                }
                (Some(_), _) => {}
            }
        }
        Ok(statistics)
    }

    pub(super) fn terms_of(&self, leaf: &Terms) -> impl Iterator<Item = &Counted<'a>> {
        let start = self.terms.partition_point(|term| term.leaf < leaf.number);
        self.terms[start..].iter().take_while(|term| term.leaf == leaf.number).take(EXPANSIONS_MAX)
    }
}
