//! Redis's scorers. A score is a weighted sum over the [plan](super::plan), in which each word, stem and tag has its own rarity.
//!
//! The sums are made one term at a time, from the postings. The constants have single precision, so that the digits are Redis's.

use core::f64::consts::{LN_2, SQRT_2};

use keypact_data::internal::containers::join;
use keypact_data::internal::handlers::*;

use super::options::Options;
use super::plan::{Form, Plan, Planner};
use super::positions::{self, Tracer, Words};
use super::statistics::{self, Counted, Statistics};
use super::terms::{POSTING_NS, Role, SEARCH_NS, Terms, has_stems};
use super::{Kind, Node, Query, version_4};
use crate::definition::{Definition, FieldKind};
use crate::format::Format;
use crate::index::Posting;
use crate::index::document::{List, Term};
use crate::reader::{DOCUMENT_NS, Reader};
use crate::words::Fallible;

const K1: f32 = 1.2;
const B: f32 = 0.75;
/// The part of a field's weight that a stem gets.
const STEM_FACTOR: f64 = 0.2;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scorer {
    Bm25,
    /// Maps the score to the range from 0 to 1.
    Bm25Tanh,
    /// Divides by the highest score.
    Bm25Normalized,
    /// Ignores the document's length.
    LegacyBm25,
    /// Divides by the frequency of the document's most frequent word.
    TfIdf,
    /// Divides by the document's length.
    TfIdfByLength,
    /// Adds frequencies, but takes the highest of a union.
    DisMax,
    DocumentScore,
}

pub(crate) const SCORERS: &[(&str, Scorer)] = &[
    ("BM25STD", Scorer::Bm25),
    ("BM25STD.TANH", Scorer::Bm25Tanh),
    ("BM25STD.NORM", Scorer::Bm25Normalized),
    ("BM25", Scorer::LegacyBm25),
    ("TFIDF", Scorer::TfIdf),
    ("TFIDF.DOCNORM", Scorer::TfIdfByLength),
    ("DISMAX", Scorer::DisMax),
    ("DOCSCORE", Scorer::DocumentScore),
];

impl Scorer {
    fn is_standard_bm25(self) -> bool {
        matches!(self, Scorer::Bm25 | Scorer::Bm25Tanh | Scorer::Bm25Normalized)
    }

    /// The inverse document frequency of a term that `having` of the documents have.
    pub(super) fn rarity(self, documents: u64, having: u64) -> f64 {
        match self {
            _ if self.is_standard_bm25() => {
                logarithm(1.0 + (documents.saturating_sub(having) as f64 + 0.5) / (having as f64 + 0.5))
            }
            Scorer::DisMax => 1.0,
            _ => (1 + (documents + 1) / having.max(1)).ilog2().into(),
        }
    }
}

/// The natural logarithm of a number of at least 1. Like that of Redis's C library, it is almost always rounded correctly, whereas the last
/// digit of `libm::log` is often off. Unlike `f64::ln`, it is the same on every platform.
fn logarithm(number: f64) -> f64 {
    const LN_2_HIGH: f64 = LN_2 as f32 as f64;
    const LN_2_LOW: f64 = (LN_2 - LN_2_HIGH) + 2.319_046_813_846_3e-17;
    // number = 2^exponent (1 + fraction), and ln(1 + fraction) = 2 (ratio + ratio^3 / 3 + ratio^5 / 5 + ...).
    let exponent = libm::ilogb(number * SQRT_2);
    let fraction = libm::scalbn(number, -exponent) - 1.0;
    let ratio = fraction / (2.0 + fraction);
    let ratio_error = libm::fma(-ratio, fraction, fraction - 2.0 * ratio) / (2.0 + fraction);
    let tail = (1..14).rfold(0.0, |sum, power| (sum + 1.0 / f64::from(2 * power + 1)) * ratio * ratio);
    let whole = f64::from(exponent) * LN_2_HIGH;
    let sum = whole + 2.0 * ratio;
    let sum_error = whole - sum + 2.0 * ratio;
    sum + (sum_error + f64::from(exponent) * LN_2_LOW + 2.0 * (ratio_error + ratio * tail))
}

/// How a query's matches are scored.
pub(super) struct Scoring {
    pub(super) scorer: Scorer,
    pub(super) has_tags: bool,
    tanh_factor: f64,
    /// Most scorers divide by a length or a frequency. Without a text field, all their scores are 0.
    is_void: bool,
}

impl Scoring {
    pub(super) fn new(definition: &Definition, options: &Options<'_>) -> Fallible<Scoring> {
        let scorer = options.scorer;
        if !matches!(scorer, Scorer::Bm25 | Scorer::LegacyBm25 | Scorer::TfIdf | Scorer::TfIdfByLength) {
            options.format.require_version_5("this scorer")?;
        }
        let has_text = definition.fields.iter().any(|field| matches!(field.kind, FieldKind::Text { .. }));
        Ok(Scoring {
            scorer,
            has_tags: options.scores_tags,
            tanh_factor: options.tanh_factor as f64,
            is_void: !has_text
                && !matches!(scorer, Scorer::LegacyBm25 | Scorer::DisMax | Scorer::DocumentScore),
        })
    }

    fn can_score(&self, node: &Node) -> bool {
        match &node.kind {
            Kind::All => true,
            Kind::Not(_) => false,
            Kind::Terms(terms) if terms.role == Role::Number => !self.scorer.is_standard_bm25(),
            Kind::Terms(terms) => terms.role != Role::Missing,
            _ => node.children().iter().any(|child| self.can_score(child)),
        }
    }
}

impl Query {
    /// Whether its conditions add to the scores of its matches.
    pub(crate) fn is_ranked(&self) -> bool {
        if self.format == Format::Version4 {
            return version_4::has_words(self);
        }
        let is_only_knn = self.nearest.is_some() && matches!(self.root.kind, Kind::All);
        let is_constant = is_only_knn || self.scoring.is_void || self.scoring.scorer == Scorer::DocumentScore;
        !is_constant && self.scoring.can_score(&self.root)
    }

    /// Whether the statistics must be followed by a round for [`Query::highest_score`].
    pub(crate) fn needs_highest_score(&self) -> bool {
        self.scoring.scorer == Scorer::Bm25Normalized
    }

    /// One partition's answer in that round.
    pub(crate) fn highest_score(&self, reader: &Reader<'_>, statistics: &[u8]) -> Reply {
        require(self.nearest.is_none(), "BM25STD.NORM is not supported with KNN over several partitions")?;
        let scores =
            self.raw_scores(reader, &self.matches(reader)?, &Statistics::decode(statistics, reader)?)?;
        Ok(Value::Double(scores.into_iter().fold(0.0, f64::max)))
    }

    /// The scores of these ascending matches. Without the `merged` statistics of all partitions, this one's are used.
    pub(crate) fn scores(&self, reader: &Reader<'_>, ids: &[u32], merged: &[u8]) -> Fallible<Vec<f64>> {
        reader.charge(ids.len() * DOCUMENT_NS)?;
        reader.account.add(ids.len() * size_of::<f64>())?;
        if self.format == Format::Version4 {
            return version_4::scores(self, reader, ids, merged);
        } else if self.scoring.scorer == Scorer::DocumentScore {
            return Ok(ids.iter().map(|id| reader.document(*id).score.into()).collect());
        } else if ids.is_empty() || !self.is_ranked() {
            return Ok(vec![0.0; ids.len()]);
        }
        let before = reader.account.bytes();
        let own = merged.is_empty().then(|| statistics::collect(self, reader)).transpose()?;
        let statistics = Statistics::decode(own.as_deref().unwrap_or(merged), reader)?;
        let mut scores = self.raw_scores(reader, ids, &statistics)?;
        if self.needs_highest_score() {
            let is_known = own.is_some() || statistics.highest_score.is_some();
            require(is_known, "BM25STD.NORM is not supported in this command over several partitions")?;
            let highest = scores.iter().copied().fold(statistics.highest_score.unwrap_or(0.0), f64::max);
            scores.iter_mut().filter(|_| highest > 0.0).for_each(|score| *score /= highest);
        }
        reader.account.set(before).map(|()| scores)
    }

    fn raw_scores(
        &self,
        reader: &Reader<'_>,
        ids: &[u32],
        statistics: &Statistics<'_>,
    ) -> Fallible<Vec<f64>> {
        let planner = Planner { query: self, statistics, account: reader.account };
        // There can be matches all the same, which were written after the statistics were taken.
        let Some(plan) = planner.plan(&self.root)? else { return Ok(vec![0.0; ids.len()]) };
        let rater = Rater {
            reader,
            query: self,
            scorer: self.scoring.scorer,
            documents: statistics.documents,
            mean_length: statistics.length as f64 / statistics.documents.max(1) as f64,
        };
        let mut sums = rater.rate(&plan, ids, true)?.into_iter().peekable();
        let before = reader.account.bytes();
        let score = |id: &u32| {
            let Some((_, sum)) = sums.next_if(|(rated, _)| rated == id) else { return Ok(0.0) };
            let score = rater.finish(&plan, *id, sum)?;
            // Redis has no number for a division by a length of 0.
            reader.account.set(before).map(|()| if score.is_finite() { score } else { 0.0 })
        };
        ids.iter().map(score).collect()
    }
}

/// Documents in ascending order, each with a number.
pub(super) type Rated = Vec<(u32, f64)>;

/// Sorts them, and combines the numbers of each document in their given order.
pub(super) fn combine_by_id<T: Copy>(rated: &mut Vec<(u32, T)>, combine: impl Fn(T, T) -> T) {
    rated.sort_by_key(|(id, _)| *id);
    rated.dedup_by(|(id, value), (kept_id, kept)| {
        if id == kept_id {
            *kept = combine(*kept, *value);
        }
        id == kept_id
    });
}

struct Rater<'a> {
    reader: &'a Reader<'a>,
    query: &'a Query,
    scorer: Scorer,
    documents: u64,
    mean_length: f64,
}

impl<'a> Rater<'a> {
    /// What the plan adds to the scores of these documents. With `are_matches`, they are known to meet its condition.
    fn rate(&self, plan: &Plan<'_>, ids: &[u32], are_matches: bool) -> Fallible<Rated> {
        let sum: fn(f64, f64) -> f64 = |a, b| a + b;
        let once = |rarity| self.rate_terms(plan.weight, rarity, ids.iter().map(|id| (*id, 1.0)).collect());
        match &plan.form {
            Form::Unscored | Form::Everything { is_star: false } => Ok(Vec::new()),
            Form::Number if self.scorer.is_standard_bm25() => Ok(Vec::new()),
            Form::Number | Form::Intersection(_) if !are_matches => {
                self.rate(plan, &self.query.find_among(self.reader, plan.node, ids)?, true)
            }
            Form::Number | Form::Everything { is_star: true } => once(1.0),
            Form::Term(leaf, term) => {
                let rarity = self.scorer.rarity(self.documents, term.documents);
                if are_matches && leaf.role == Role::Tag {
                    return once(rarity);
                }
                self.rate_terms(plan.weight, rarity, self.frequencies(leaf, term, ids)?)
            }
            Form::Optional(operand) => self.rate(operand, ids, false),
            Form::First(operands) => self.combine(plan, operands, ids, |first, _| first),
            Form::Union(operands) if self.scorer == Scorer::DisMax => {
                self.combine(plan, operands, ids, f64::max)
            }
            Form::Union(operands) | Form::Intersection(operands) => self.combine(plan, operands, ids, sum),
        }
    }

    fn combine(
        &self,
        plan: &Plan<'_>,
        operands: &[Plan<'_>],
        ids: &[u32],
        combine: fn(f64, f64) -> f64,
    ) -> Fallible<Rated> {
        let before = self.reader.account.bytes();
        let mut rated = Rated::new();
        for operand in operands {
            let own = self.rate(operand, ids, matches!(plan.form, Form::Intersection(_)))?;
            self.reader.charge(own.len() * POSTING_NS)?;
            rated.extend(own);
            if rated.len() >= 2 * ids.len() {
                combine_by_id(&mut rated, combine);
            }
            self.reader.account.set(before + rated.capacity() * size_of::<(u32, f64)>())?;
        }
        combine_by_id(&mut rated, combine);
        rated.iter_mut().for_each(|(_, score)| *score *= plan.weight);
        Ok(rated)
    }

    /// Replaces each frequency by its part of the score.
    fn rate_terms(&self, weight: f64, rarity: f64, mut rated: Rated) -> Fallible<Rated> {
        self.reader.charge(rated.len() * DOCUMENT_NS)?;
        self.reader.account.add(size_of_val(&rated[..]))?;
        for (id, value) in &mut rated {
            let frequency = *value;
            *value = match self.scorer {
                scorer if scorer.is_standard_bm25() => {
                    let length = f64::from(B * self.reader.document(*id).length as f32) / self.mean_length;
                    let saturation = f64::from(K1) * (f64::from(1.0 - B) + length);
                    weight * rarity * frequency * f64::from(K1 + 1.0) / (frequency + saturation)
                }
                Scorer::LegacyBm25 => {
                    weight * rarity * frequency / (frequency + f64::from(K1) * (0.5 + 0.5 * self.mean_length))
                }
                _ => weight * frequency * rarity,
            };
        }
        Ok(rated)
    }

    /// What one occurrence adds to a frequency: its field's weight as an integer, and at least 1.
    fn occurrence(&self, list: List) -> f64 {
        let FieldKind::Text { weight } = self.reader.definition.fields[list.field()].kind else { return 1.0 };
        let weight = if has_stems(list) { weight * STEM_FACTOR } else { weight };
        (weight as f32 as u32).max(1).into()
    }

    /// How often the term is in those of the documents that have it in a searched field.
    fn frequencies(&self, leaf: &Terms, term: &Counted<'_>, ids: &[u32]) -> Fallible<Rated> {
        let before = self.reader.account.bytes();
        let mut found = Vec::new();
        for &list in leaf.scope.iter().filter(|list| has_stems(**list) == term.is_stem) {
            let occurrence = self.occurrence(list);
            let is_searched = leaf.looks_in(list);
            self.postings_among(list, term.text, ids, |posting| {
                found.push((posting.id, (occurrence * f64::from(posting.frequency), is_searched)));
            })?;
            self.reader.account.set(before + size_of_val(&found[..]))?;
        }
        combine_by_id(&mut found, |a, b| (a.0 + b.0, a.1 || b.1));
        self.reader.account.set(before)?;
        let is_counted = !self.reader.definition.hints.contains(&"NOFREQS");
        let searched = found.into_iter().filter(|(_, (_, is_searched))| *is_searched);
        Ok(searched.map(|(id, (frequency, _))| (id, if is_counted { frequency } else { 1.0 })).collect())
    }

    /// It either looks each document up or reads all postings of the term, whichever is less work.
    fn postings_among(
        &self,
        list: List,
        text: &[u8],
        mut ids: &[u32],
        mut visit: impl FnMut(Posting<'_>),
    ) -> Fallible<()> {
        let postings = self.reader.contents.postings(list);
        let ranks = postings.with_prefix(&join(&[text, &[0]]));
        let lookups_ns = ids.len() * SEARCH_NS;
        let scan_ns = 2 * ranks.len() * POSTING_NS;
        self.reader.charge(SEARCH_NS + lookups_ns.min(scan_ns))?;
        if lookups_ns < scan_ns {
            for key in ids.iter().map(|id| join(&[text, &[0], &id.to_be_bytes()])) {
                postings.get(&key).inspect(|value| visit(Posting::of((&key, value))));
            }
            return Ok(());
        }
        for posting in postings.range(ranks).map(Posting::of) {
            if ids.first().is_some_and(|id| *id < posting.id) {
                ids = &ids[ids.partition_point(|id| *id < posting.id)..];
            }
            if let Some(rest) = ids.strip_prefix(&[posting.id]) {
                ids = rest;
                visit(posting);
            }
        }
        Ok(())
    }

    /// Applies what depends on the whole document.
    fn finish(&self, plan: &Plan<'_>, id: u32, sum: f64) -> Fallible<f64> {
        let document = self.reader.document(id);
        let score = f64::from(document.score) * sum;
        Ok(match self.scorer {
            Scorer::DisMax => sum,
            Scorer::Bm25Tanh => libm::tanh(self.query.scoring.tanh_factor.recip() * score),
            Scorer::LegacyBm25 => score / self.spread(plan, id)?,
            Scorer::TfIdf => score / self.highest_frequency(id)? / self.spread(plan, id)?,
            Scorer::TfIdfByLength => score / f64::from(document.length) / self.spread(plan, id)?,
            Scorer::Bm25 | Scorer::Bm25Normalized | Scorer::DocumentScore => score,
        })
    }

    fn highest_frequency(&self, id: u32) -> Fallible<f64> {
        let document = self.reader.document(id);
        self.reader.charge(DOCUMENT_NS + 4 * document.packed_terms.len())?;
        let mut terms: Vec<_> = document.terms().collect();
        self.reader.account.add(2 * size_of_val(&terms[..]))?;
        let frequency = |term: &Term<'_>| self.occurrence(term.list) * term.positions().count() as f64;
        Ok(positions::by_word(&mut terms).map(|word| word.iter().map(frequency).sum()).fold(0.0, f64::max))
    }

    /// How far apart the operands of the outermost operator stand: the Euclidean norm of the distances between neighbours, rounded down.
    fn spread(&self, plan: &Plan<'_>, id: u32) -> Fallible<f64> {
        let operands = match &plan.form {
            Form::Optional(operand) => return self.spread(operand, id),
            Form::Union(operands) | Form::Intersection(operands) if self.query.nearest.is_none() => operands,
            _ => return Ok(1.0),
        };
        let tracer = Tracer::for_scoring(self.reader, self.query, id)?;
        let mut met: usize = 0;
        let mut squares: u64 = 0;
        let mut previous: Option<Words<'a>> = None;
        for operand in operands {
            let Some(words) = tracer.words(operand.node)? else { continue };
            met += 1;
            if words.is_empty() && !is_placed(operand, &tracer)? {
                continue;
            }
            if let Some(previous) = &previous {
                squares = squares
                    .saturating_add(positions::distance(previous, &words, self.reader)?.saturating_pow(2));
            }
            previous = Some(words);
        }
        Ok(if squares > 0 { squares.isqrt() as f64 } else { met.saturating_sub(1).max(1) as f64 })
    }
}

/// Whether Redis measures distances to an operand although it has no words. It does so for an operator over tags or numbers.
fn is_placed(plan: &Plan<'_>, tracer: &Tracer<'_>) -> Fallible<bool> {
    let is_met = |plan: &Plan<'_>| -> Fallible<bool> {
        match &plan.form {
            Form::Unscored | Form::Everything { .. } => Ok(false),
            Form::Optional(operand) => Ok(tracer.words(operand.node)?.is_some()),
            _ => Ok(tracer.words(plan.node)?.is_some()),
        }
    };
    match &plan.form {
        Form::First(_) => Ok(true),
        Form::Optional(operand) => Ok(is_met(operand)? && is_placed(operand, tracer)?),
        Form::Union(operands) | Form::Intersection(operands) => {
            operands.iter().try_fold(false, |is_found, operand| Ok(is_found || is_met(operand)?))
        }
        _ => Ok(false),
    }
}
