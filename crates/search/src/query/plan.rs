//! The tree by which a query is scored.
//!
//! Redis drops the conditions that no document meets, and replaces an operator that is left with one operand by that operand. This loses the
//! operator's weight, so equal scores need the same steps. They depend only on the statistics of all partitions.

use keypact_data::internal::CompactSort;

use super::statistics::{Counted, Statistics};
use super::terms::{Role, Terms};
use super::{Kind, Node, Query};
use crate::Account;
use crate::words::Fallible;

pub(super) struct Plan<'a> {
    pub(super) form: Form<'a>,
    /// The condition that says which documents it applies to.
    pub(super) node: &'a Node,
    pub(super) weight: f64,
    /// An upper bound on its matches.
    size: u64,
}

pub(super) enum Form<'a> {
    Term(&'a Terms, &'a Counted<'a>),
    /// The terms of a pattern. Only the first one that a document has counts.
    First(Vec<Plan<'a>>),
    Union(Vec<Plan<'a>>),
    Intersection(Vec<Plan<'a>>),
    Optional(Box<Plan<'a>>),
    /// Every document meets it. It adds to scores only if it was written as `*`.
    Everything {
        is_star: bool,
    },
    Number,
    Unscored,
}

pub(super) struct Planner<'a> {
    pub(super) query: &'a Query,
    pub(super) statistics: &'a Statistics<'a>,
    pub(super) account: &'a Account,
}

impl<'a> Planner<'a> {
    /// Returns `None` if no document can meet the condition.
    pub(super) fn plan(&self, node: &'a Node) -> Fallible<Option<Plan<'a>>> {
        self.account.add(2 * size_of::<Plan<'_>>())?;
        let simple = |form, weight| Some(Plan { form, node, weight, size: self.statistics.documents });
        Ok(match &node.kind {
            Kind::Empty => None,
            Kind::All => simple(Form::Everything { is_star: true }, node.weight),
            Kind::And(children) | Kind::Phrase(children) => self.intersection(node, children)?,
            Kind::Or(children) | Kind::Forms(children) => {
                let mut plans = Vec::new();
                for child in children {
                    plans.extend(self.plan(child)?);
                }
                union(Form::Union, node, node.weight, plans)
            }
            // The weight applies to each tag, and again to their union.
            Kind::Tags(_, tags) => {
                let weight = if self.query.scoring.has_tags { node.weight } else { 0.0 };
                let plans = tags.iter().filter_map(|tag| self.leaf(tag, tag.terms()?, weight).transpose());
                union(Form::Union, node, node.weight, plans.collect::<Fallible<_>>()?)
            }
            Kind::Terms(terms) => match terms.role {
                Role::Number => simple(Form::Number, 1.0),
                Role::Missing => self.statistics.terms_of(terms).next().and(simple(Form::Unscored, 0.0)),
                _ => self.leaf(node, terms, node.weight)?,
            },
            Kind::Not(child) => match self.plan(child)?.map(|plan| plan.form) {
                None => simple(Form::Everything { is_star: false }, 0.0),
                Some(Form::Everything { .. }) => None,
                Some(_) => simple(Form::Unscored, 0.0),
            },
            Kind::Optional(child) => match self.plan(child)?.map(|plan| plan.with_weight(node.weight)) {
                None => simple(Form::Everything { is_star: false }, 0.0),
                Some(plan) if matches!(plan.form, Form::Everything { .. } | Form::Optional(_)) => Some(plan),
                Some(plan) => simple(Form::Optional(Box::new(plan)), 1.0),
            },
            _ => simple(Form::Unscored, 0.0),
        })
    }

    fn leaf(&self, node: &'a Node, terms: &'a Terms, weight: f64) -> Fallible<Option<Plan<'a>>> {
        let plan = |counted: &'a Counted<'a>| Plan {
            form: Form::Term(terms, counted),
            node,
            weight: if terms.is_exact() { weight } else { 1.0 },
            size: counted.documents,
        };
        let plans: Vec<_> = self.statistics.terms_of(terms).map(plan).collect();
        self.account.add(2 * size_of_val(&plans[..]))?;
        Ok(union(Form::First, node, weight, plans))
    }

    fn intersection(&self, node: &'a Node, children: &'a [Node]) -> Fallible<Option<Plan<'a>>> {
        let mut plans = Vec::new();
        let mut everything = None;
        for child in children {
            match self.plan(child)? {
                None => return Ok(None),
                Some(plan) if matches!(plan.form, Form::Everything { .. }) => everything = Some(plan),
                Some(plan) => plans.push(plan),
            }
        }
        if plans.len() < 2 {
            return Ok(plans.pop().or(everything));
        }
        // Some scorers measure the distances between neighbours in this order.
        if !self.query.nearness_of(node).is_ordered {
            plans.compact_sort_by(|a, b| a.cost().total_cmp(&b.cost()));
        }
        let size = plans.iter().fold(u64::MAX, |least, plan| least.min(plan.size));
        Ok(Some(Plan { form: Form::Intersection(plans), node, weight: node.weight, size }))
    }
}

fn union<'a>(
    form: fn(Vec<Plan<'a>>) -> Form<'a>,
    node: &'a Node,
    weight: f64,
    mut plans: Vec<Plan<'a>>,
) -> Option<Plan<'a>> {
    if plans.len() < 2 {
        return plans.pop();
    }
    let size = plans.iter().map(|plan| plan.size).sum();
    Some(Plan { form: form(plans), node, weight, size })
}

impl Plan<'_> {
    /// The weight of a `~` replaces that of its operand.
    fn with_weight(mut self, weight: f64) -> Self {
        match &mut self.form {
            Form::Optional(plan) => plan.weight = weight,
            _ => self.weight = weight,
        }
        self
    }

    fn cost(&self) -> f64 {
        match &self.form {
            Form::Intersection(plans) => self.size as f64 / plans.len() as f64,
            _ => self.size as f64,
        }
    }
}
