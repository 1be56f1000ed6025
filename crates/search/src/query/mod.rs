//! A parsed query, whose fields and words are resolved against a definition.

mod evaluate;
mod filters;
pub(crate) mod options;
pub(crate) mod parse;
pub(crate) mod score;
mod shapes;

use core::ops::Range;

use bytes::Bytes;
use keypact_data::containment::injected;
use keypact_data::internal::containers::{Tree, join};
use keypact_data::internal::handlers::error;
use keypact_data::internal::values::Point;

use crate::index::document::{List, Term, number_in, number_term};
use crate::words::Fallible;
use crate::{Account, text};

pub(crate) struct Query {
    root: Node,
    scorer: score::Scorer,
    /// The vectors that its conditions and its `KNN` measure distances from.
    pub(crate) probes: Vec<Probe>,
    /// With `KNN`, the number of matches to keep: those nearest to the last probe.
    pub(crate) nearest: Option<usize>,
    /// It is 0 without a limit.
    pub(crate) timeout_ms: u64,
}

pub(crate) struct Probe {
    field: usize,
    vector: Vec<f32>,
    /// The name of the distance in replies.
    pub(crate) alias: Option<Bytes>,
}

enum Node {
    /// Without children, it matches every document.
    And(Vec<Node>),
    Or(Vec<Node>),
    Not(Box<Node>),
    /// It matches every document, and only adds to scores.
    Optional(Box<Node>),
    Terms(Terms),
    /// The words occur in one field, with at most `slop` others among them.
    Near {
        words: Vec<Terms>,
        slop: u64,
        is_ordered: bool,
    },
    Within {
        probe: usize,
        radius: f64,
    },
    /// The keys of `INKEYS`, in ascending order.
    Keys(Vec<Vec<u8>>),
}

/// Matches the documents that have any of some terms, such as a word and its stem in all text fields.
#[derive(Clone)]
struct Terms {
    alternatives: Vec<(List, Pattern)>,
    /// It is 0 for terms that do not add to scores.
    weight: f64,
}

impl Terms {
    fn memory_bytes(&self) -> usize {
        2 * size_of::<Node>() + self.alternatives.capacity() * size_of::<(List, Pattern)>()
    }

    fn accepts(&self, term: &Term<'_>) -> bool {
        self.alternatives.iter().any(|(list, pattern)| *list == term.list && pattern.accepts(term.text))
    }

    fn test_ns(&self) -> usize {
        self.alternatives.iter().map(|(_, pattern)| pattern.test_ns()).sum()
    }
}

#[derive(Clone)]
enum Pattern {
    Exact(Bytes),
    Prefix(Bytes),
    Glob(Bytes),
    Similar(Bytes, usize),
    /// Both ends are included.
    Between(f64, f64),
    Circle {
        longitude: f64,
        latitude: f64,
        meters: f64,
    },
}

impl Pattern {
    #[inline]
    fn accepts(&self, term: &[u8]) -> bool {
        match self {
            Pattern::Exact(own) => own == term,
            Pattern::Prefix(prefix) => term.starts_with(prefix),
            Pattern::Glob(pattern) => keypact_data::glob::matches(pattern, term),
            Pattern::Similar(word, distance) => text::is_similar(word, term, *distance),
            Pattern::Between(low, high) => (*low..=*high).contains(&number_in(term, 0)),
            &Pattern::Circle { longitude, latitude, meters } => {
                Point { longitude, latitude }
                    .meters_to(Point { longitude: number_in(term, 1), latitude: number_in(term, 0) })
                    <= meters
            }
        }
    }

    /// The estimated time of [`Pattern::accepts`], for each eight bytes of the term.
    fn test_ns(&self) -> usize {
        match self {
            Pattern::Exact(_) | Pattern::Prefix(_) | Pattern::Between(..) => 4,
            Pattern::Glob(pattern) => 20 + 4 * pattern.len(),
            Pattern::Similar(word, distance) => (50 << distance) + word.len(),
            Pattern::Circle { .. } => 40,
        }
    }

    /// The postings among which all accepted ones are.
    fn ranks(&self, postings: &Tree) -> Range<usize> {
        const METERS_PER_DEGREE_MIN: f64 = 111_000.0;
        let between =
            |low, high| postings.search(&number_term(low)).0..postings.prefix_end(&number_term(high));
        match self {
            Pattern::Exact(term) => {
                injected::panic_on(term);
                postings.with_prefix(&join(&[term, &[0]]))
            }
            Pattern::Prefix(prefix) => postings.with_prefix(prefix),
            Pattern::Glob(pattern) => {
                postings.with_prefix(pattern.split(|byte| b"*?\\".contains(byte)).next().unwrap_or_default())
            }
            Pattern::Similar(..) => 0..postings.len(),
            Pattern::Between(low, high) => between(*low, *high),
            Pattern::Circle { latitude, meters, .. } => {
                between(latitude - meters / METERS_PER_DEGREE_MIN, latitude + meters / METERS_PER_DEGREE_MIN)
            }
        }
    }
}

impl Node {
    const ALL: Node = Node::And(Vec::new());
    const NONE: Node = Node::Or(Vec::new());

    /// A condition that adds nothing to scores.
    fn filter(list: List, patterns: impl IntoIterator<Item = Pattern>) -> Node {
        Node::Terms(Terms {
            alternatives: patterns.into_iter().map(|pattern| (list, pattern)).collect(),
            weight: 0.0,
        })
    }

    fn scale(&mut self, factor: f64) {
        match self {
            Node::And(nodes) | Node::Or(nodes) => nodes.iter_mut().for_each(|node| node.scale(factor)),
            Node::Optional(node) => node.scale(factor),
            Node::Terms(terms) => terms.weight *= factor,
            Node::Near { words, .. } => words.iter_mut().for_each(|terms| terms.weight *= factor),
            Node::Not(_) | Node::Within { .. } | Node::Keys(_) => {}
        }
    }

    /// Adds the words that count for scores.
    fn scored<'a>(&'a self, out: &mut Vec<&'a Terms>) {
        match self {
            Node::And(nodes) | Node::Or(nodes) => nodes.iter().for_each(|node| node.scored(out)),
            Node::Optional(node) => node.scored(out),
            Node::Terms(terms) => out.extend((terms.weight > 0.0).then_some(terms)),
            Node::Near { words, .. } => out.extend(words.iter().filter(|terms| terms.weight > 0.0)),
            Node::Not(_) | Node::Within { .. } | Node::Keys(_) => {}
        }
    }

    /// Requires the words of each intersection to be near each other. It fails if one has words in a form that this cannot place.
    fn require_nearness(&mut self, slop: u64, is_ordered: bool, account: &Account) -> Fallible<()> {
        match self {
            Node::And(nodes) => {
                let has_words = |node: &&Node| {
                    let mut words = Vec::new();
                    node.scored(&mut words);
                    !words.is_empty() && !matches!(node, Node::Optional(_))
                };
                let words: Vec<Option<Terms>> =
                    nodes.iter().filter(has_words).map(Node::as_one_word).collect();
                if words.len() < 2 {
                    return nodes
                        .iter_mut()
                        .try_for_each(|node| node.require_nearness(slop, is_ordered, account));
                }
                let Some(words) = words.into_iter().collect::<Option<Vec<Terms>>>() else {
                    return Err(error(
                        "SLOP and INORDER are not supported around phrases and nested intersections",
                    ));
                };
                account.add(words.iter().map(Terms::memory_bytes).sum())?;
                nodes.push(Node::Near { words, slop, is_ordered });
                Ok(())
            }
            Node::Or(nodes) => {
                nodes.iter_mut().try_for_each(|node| node.require_nearness(slop, is_ordered, account))
            }
            Node::Not(node) | Node::Optional(node) => node.require_nearness(slop, is_ordered, account),
            Node::Terms(_) | Node::Near { .. } | Node::Within { .. } | Node::Keys(_) => Ok(()),
        }
    }

    fn as_one_word(&self) -> Option<Terms> {
        let alternatives = match self {
            Node::Terms(terms) if terms.weight > 0.0 => terms.alternatives.clone(),
            Node::Or(nodes) => nodes
                .iter()
                .map(|node| Some(node.as_one_word()?.alternatives))
                .collect::<Option<Vec<_>>>()?
                .concat(),
            _ => return None,
        };
        Some(Terms { alternatives, weight: 0.0 })
    }
}
