//! The scores of cluster version 4, which must be comparable with those of that release's nodes.
//!
//! A word counts together with all terms that it stands for, and tags do not count. The statistics are the number of documents, their
//! total length, and for each word of the query's text the number of documents that have it.

use keypact_data::internal::CompactSort;
use keypact_data::internal::containers::u64_at;
use keypact_data::internal::handlers::Value;

use super::score::{Rated, Scorer, combine_by_id};
use super::terms::Terms;
use super::{Kind, Node, Query};
use crate::definition::FieldKind;
use crate::reader::{DOCUMENT_NS, Reader};
use crate::rows;
use crate::words::Fallible;

const K1: f64 = 1.2;
const B: f64 = 0.75;
const STEMMED_BYTES_MIN: usize = 4;

struct Word<'a> {
    /// The typed word comes first.
    forms: Vec<&'a Terms>,
    weight: f64,
}

fn words(query: &Query) -> Vec<Word<'_>> {
    fn add<'a>(node: &'a Node, outer_weight: f64, out: &mut Vec<Word<'a>>) {
        let weight = outer_weight * node.weight;
        match &node.kind {
            Kind::Not(_) => {}
            Kind::Terms(terms) if terms.role.is_text() => out.push(Word { forms: vec![terms], weight }),
            Kind::Forms(forms) => out.push(Word {
                forms: forms.iter().filter_map(Node::terms).collect(),
                weight: weight * forms[0].weight,
            }),
            _ => node.children().iter().for_each(|child| add(child, weight, out)),
        }
    }
    let mut words = Vec::new();
    add(&query.root, 1.0, &mut words);
    words.retain(|word| word.weight > 0.0);
    words.compact_sort_by_key(|word| word.forms[0].offset);
    words
}

pub(super) fn has_words(query: &Query) -> bool {
    !words(query).is_empty()
}

pub(super) fn statistics(query: &Query, reader: &Reader<'_>) -> Fallible<Vec<u64>> {
    let before = reader.account.bytes();
    let counts = words(query).into_iter().map(|word| {
        let count = frequencies(reader, &word)?.len() as u64;
        reader.account.set(before).map(|()| count)
    });
    reader.totals()?.into_iter().map(Ok).chain(counts).collect()
}

pub(super) fn merge(answers: Vec<Value>) -> Vec<u8> {
    let mut sums: Vec<u64> = Vec::new();
    for figures in answers.into_iter().map(rows::items) {
        sums.resize(figures.len().max(sums.len()), 0);
        for (sum, figure) in sums.iter_mut().zip(figures.iter().filter_map(rows::as_number)) {
            *sum += figure as u64;
        }
    }
    sums.into_iter().flat_map(u64::to_be_bytes).collect()
}

pub(super) fn scores(query: &Query, reader: &Reader<'_>, ids: &[u32], merged: &[u8]) -> Fallible<Vec<f64>> {
    let statistics: Vec<u64> = merged.chunks(8).map(|number| u64_at(number, 0)).collect();
    let [documents, length] =
        statistics.first_chunk().map_or_else(|| reader.totals(), |totals| Ok(*totals))?;
    let scorer = if query.scoring.scorer == Scorer::LegacyBm25 { Scorer::Bm25 } else { query.scoring.scorer };
    let words = words(query);
    let before = reader.account.bytes();
    let mut scores = vec![if words.is_empty() { 1.0 } else { 0.0 }; ids.len()];
    let mut counts = statistics.iter().skip(2).copied();
    for word in words {
        let found = frequencies(reader, &word)?;
        let rarity = scorer.rarity(documents, counts.next().unwrap_or(found.len() as u64));
        for (id, frequency) in found {
            let Ok(at) = ids.binary_search(&id) else { continue };
            let document = reader.document(id);
            let own_length = f64::from(document.length);
            let divisor = match scorer {
                Scorer::TfIdfByLength => own_length.max(1.0),
                Scorer::TfIdf => {
                    reader.charge(2 * document.packed_terms.len())?;
                    document.terms().map(|term| term.positions().count()).fold(1, usize::max) as f64
                }
                _ => {
                    let relative_length = B * own_length * documents as f64 / length.max(1) as f64;
                    (frequency + K1 * (1.0 - B + relative_length)) / (K1 + 1.0)
                }
            };
            scores[at] += word.weight * rarity * frequency / divisor;
        }
        reader.account.set(before)?;
    }
    Ok(scores.into_iter().zip(ids).map(|(score, id)| score * f64::from(reader.document(*id).score)).collect())
}

/// How often each visible document has the word.
fn frequencies(reader: &Reader<'_>, word: &Word<'_>) -> Fallible<Rated> {
    // The list of stems then has each occurrence of the typed word too, which must count only once.
    let has_other_stem = matches!(word.forms[..], [typed, _, _] if typed.label.len() >= STEMMED_BYTES_MIN);
    let bound = 2 * reader.contents.len();
    let mut postings = 0;
    let mut found = Vec::new();
    for (number, form) in word.forms.iter().enumerate() {
        for &list in form.lists.iter() {
            let field = &reader.definition.fields[list.field()];
            let FieldKind::Text { weight } = field.kind else { continue };
            let is_skipped = if field.has("NOSTEM") { number > 0 } else { number == 0 && has_other_stem };
            if is_skipped {
                continue;
            }
            form.pattern.scan(reader, list, |posting| {
                // A short prefix has many postings for each document.
                if found.len() > bound {
                    combine_by_id(&mut found, |a, b| a + b);
                }
                found.push((posting.id, weight * f64::from(posting.frequency)));
                postings += 1;
            })?;
        }
    }
    reader.charge(postings * DOCUMENT_NS)?;
    reader.account.add(postings.min(bound) * size_of::<(u32, f64)>())?;
    combine_by_id(&mut found, |a, b| a + b);
    found.retain(|(id, _)| reader.is_visible(*id));
    Ok(found)
}
