//! A parsed query, whose fields and words are resolved against a definition.
//!
//! The tree has the same shape as Redis's, because weights, slop and scores depend on that shape.
//!
//! ```text
//! lexer ─▶ parse ─▶ expand ─▶ Query ─┬─▶ evaluate, positions      the matches
//!                                    ├─▶ statistics, plan, score  their scores
//!                                    └─▶ explain                  FT.EXPLAIN
//! ```

mod evaluate;
mod expand;
pub(crate) mod explain;
mod filters;
mod lexer;
pub(crate) mod options;
pub(crate) mod parse;
mod plan;
mod positions;
mod probe;
pub(crate) mod probes;
pub(crate) mod score;
mod shapes;
pub(crate) mod statistics;
mod tags;
mod terms;
mod version_4;

use std::sync::Arc;

use self::probe::Probe;
use self::terms::Terms;
use crate::format::Format;

pub(crate) struct Query {
    root: Node,
    format: Format,
    scoring: score::Scoring,
    /// What `SLOP` and `INORDER` require of every intersection.
    nearness: Nearness,
    /// The vectors that its conditions and its `KNN` measure distances from.
    pub(crate) probes: Vec<Probe>,
    /// With `KNN`, the number of matches to keep: those nearest to the last probe.
    pub(crate) nearest: Option<usize>,
    /// It is 0 without a limit.
    pub(crate) timeout_ms: u64,
}

/// Where the words of an intersection must stand. The default requires nothing.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Nearness {
    /// How many other words may be among them.
    slop: Option<u64>,
    is_ordered: bool,
}

struct Node {
    kind: Kind,
    /// The text fields that an `@field:` has limited it to, in ascending order.
    fields: Option<Arc<[usize]>>,
    weight: f64,
    nearness: Nearness,
}

enum Kind {
    All,
    Empty,
    And(Vec<Node>),
    Phrase(Vec<Node>),
    Or(Vec<Node>),
    /// A word that was typed, followed by the other forms that it finds.
    Forms(Vec<Node>),
    /// Any of some tags of a field.
    Tags(usize, Vec<Node>),
    Not(Box<Node>),
    /// It matches every document, and only adds to scores.
    Optional(Box<Node>),
    Terms(Box<Terms>),
    Within {
        probe: usize,
    },
    Shape(Box<shapes::Condition>),
    /// The keys of `INKEYS`, in ascending order.
    Keys(Vec<Vec<u8>>),
}

impl Node {
    /// What a node is charged with. It includes the spare capacity of its parent's list.
    const BYTES: usize = 2 * size_of::<Node>() + size_of::<Terms>();

    fn new(kind: Kind) -> Node {
        Node { kind, fields: None, weight: 1.0, nearness: Nearness::default() }
    }

    fn negated(self) -> Node {
        match self.kind {
            Kind::Not(mut node) => {
                node.fields = expand::common_fields(node.fields.take(), self.fields.as_ref());
                *node
            }
            _ => Node::new(Kind::Not(Box::new(self))),
        }
    }

    fn children(&self) -> &[Node] {
        match &self.kind {
            Kind::And(nodes) | Kind::Phrase(nodes) => nodes,
            Kind::Or(nodes) | Kind::Forms(nodes) | Kind::Tags(_, nodes) => nodes,
            Kind::Not(node) | Kind::Optional(node) => core::slice::from_ref(node),
            _ => &[],
        }
    }

    fn children_mut(&mut self) -> &mut [Node] {
        match &mut self.kind {
            Kind::And(nodes) | Kind::Phrase(nodes) => nodes,
            Kind::Or(nodes) | Kind::Forms(nodes) | Kind::Tags(_, nodes) => nodes,
            Kind::Not(node) | Kind::Optional(node) => core::slice::from_mut(node),
            _ => &mut [],
        }
    }

    fn terms(&self) -> Option<&Terms> {
        if let Kind::Terms(terms) = &self.kind { Some(terms) } else { None }
    }

    /// Adds the conditions on terms that are in it.
    fn leaves<'a>(&'a self, out: &mut Vec<&'a Terms>) {
        out.extend(self.terms());
        self.children().iter().for_each(|child| child.leaves(out));
    }
}

impl Query {
    fn nearness_of(&self, intersection: &Node) -> Nearness {
        match intersection.kind {
            Kind::Phrase(_) => Nearness { slop: Some(0), is_ordered: true },
            _ => Nearness {
                slop: intersection.nearness.slop.or(self.nearness.slop),
                is_ordered: intersection.nearness.is_ordered || self.nearness.is_ordered,
            },
        }
    }
}
