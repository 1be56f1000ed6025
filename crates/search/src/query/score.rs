//! Scores matches by Okapi BM25, with the parameters of Redis's `BM25STD`, or by TF-IDF.
//!
//! A word counts together with all terms that it stands for, and each occurrence with its field's weight. The statistics are summed over all
//! partitions, so a score does not depend on how the keys are divided.

use super::{Query, Terms};
use crate::definition::FieldKind;
use crate::reader::{DOCUMENT_NS, Reader};
use crate::words::Fallible;

const K1: f64 = 1.2;
const B: f64 = 0.75;

#[derive(Clone, Copy)]
pub(crate) enum Scorer {
    Bm25,
    /// Divides by the frequency of the document's most frequent word.
    TfIdf,
    /// Divides by the document's length.
    TfIdfByLength,
}

pub(crate) const SCORERS: &[(&str, Scorer)] = &[
    ("BM25STD", Scorer::Bm25),
    ("BM25", Scorer::Bm25),
    ("TFIDF", Scorer::TfIdf),
    ("TFIDF.DOCNORM", Scorer::TfIdfByLength),
];

impl Query {
    fn scored(&self) -> Vec<&Terms> {
        let mut words = Vec::new();
        self.root.scored(&mut words);
        words
    }

    pub(crate) fn has_words(&self) -> bool {
        !self.scored().is_empty()
    }

    /// The number of documents, their total length, and for each word the number of documents that have it.
    pub(crate) fn statistics(&self, reader: &Reader<'_>) -> Fallible<Vec<u64>> {
        let before = reader.account.bytes();
        let words = self.scored().into_iter().map(|word| {
            let count = frequencies(reader, word)?.len() as u64;
            reader.account.set(before).map(|()| count)
        });
        reader.totals()?.into_iter().map(Ok).chain(words).collect()
    }

    /// The scores of these ascending ids. Without the `statistics` of all partitions, this one's are used.
    pub(crate) fn scores(&self, reader: &Reader<'_>, ids: &[u32], statistics: &[u64]) -> Fallible<Vec<f64>> {
        reader.charge(ids.len() * DOCUMENT_NS)?;
        let [documents, length] = statistics
            .first_chunk()
            .map_or_else(|| reader.totals(), |totals| Ok(*totals))?
            .map(|total| total.max(1) as f64);
        let words = self.scored();
        reader.account.add(ids.len() * size_of::<f64>())?;
        let before = reader.account.bytes();
        let mut scores = vec![if words.is_empty() { 1.0 } else { 0.0 }; ids.len()];
        for (number, word) in words.into_iter().enumerate() {
            let found = frequencies(reader, word)?;
            let having = statistics.get(2 + number).map_or(found.len() as f64, |count| *count as f64);
            let rarity = match self.scorer {
                Scorer::Bm25 => libm::log(1.0 + (documents - having + 0.5) / (having + 0.5)),
                Scorer::TfIdf | Scorer::TfIdfByLength => {
                    libm::log2(1.0 + (documents + 1.0) / having.max(1.0)).floor()
                }
            };
            for (at, frequency) in found
                .into_iter()
                .filter_map(|(id, frequency)| Some((ids.binary_search(&id).ok()?, frequency)))
            {
                let document = reader.document(ids[at]);
                let own_length = f64::from(document.length);
                let divisor = match self.scorer {
                    Scorer::Bm25 => {
                        (frequency + K1 * (1.0 - B + B * own_length * documents / length)) / (K1 + 1.0)
                    }
                    Scorer::TfIdfByLength => own_length.max(1.0),
                    Scorer::TfIdf => {
                        reader.charge(2 * document.packed_terms.len())?;
                        document.terms().map(|term| term.positions().count()).fold(1, usize::max) as f64
                    }
                };
                scores[at] += word.weight * rarity * frequency / divisor;
            }
            reader.account.set(before)?;
        }
        Ok(scores
            .into_iter()
            .zip(ids)
            .map(|(score, id)| score * f64::from(reader.document(*id).score))
            .collect())
    }
}

/// How often each visible document has the word.
fn frequencies(reader: &Reader<'_>, word: &Terms) -> Fallible<Vec<(u32, f64)>> {
    let bound = 2 * reader.contents.len();
    let mut postings = 0;
    let mut found = Vec::new();
    for (list, pattern) in &word.alternatives {
        let FieldKind::Text { weight } = reader.definition.fields[list.field()].kind else { continue };
        pattern.scan(reader, reader.contents.postings(*list), |posting| {
            // A short prefix has many postings for each document.
            if found.len() > bound {
                sum_by_id(&mut found);
            }
            found.push((posting.id, weight * f64::from(posting.frequency)));
            postings += 1;
        })?;
    }
    reader.charge(postings * DOCUMENT_NS)?;
    reader.account.add(postings.min(bound) * size_of::<(u32, f64)>())?;
    sum_by_id(&mut found);
    found.retain(|(id, _)| reader.is_visible(*id));
    Ok(found)
}

fn sum_by_id(found: &mut Vec<(u32, f64)>) {
    found.sort_by_key(|(id, _)| *id);
    found.dedup_by(|(id, frequency), (kept_id, sum)| {
        if id == kept_id {
            *sum += *frequency;
        }
        id == kept_id
    });
}
