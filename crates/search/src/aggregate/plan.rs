//! Resolves the names in the steps to columns. A field of the schema is read when a step first names it.
//!
//! Such a field has its `SORTABLE` value, whose case may be folded, until a `LOAD` replaces that with the stored one.

use bytes::Bytes;
use keypact_data::internal::handlers::*;

use super::group::Grouping;
use super::pipeline::{Column, Input, Origin, Pipeline, Stage};
use super::reducer::Reducer;
use super::steps::{Arrange, Reduce, Step, Steps};
use crate::definition::Definition;
use crate::expression::{Expression, MATCHED_TERMS};
use crate::format::Format;
use crate::index::sortable;
use crate::query::Query;
use crate::query::options::Options;
use crate::request::{Property, aliased, unknown_property, without_at};
use crate::words::Fallible;

const COLUMNS_MAX: usize = 8_192;

pub(super) struct Planner<'a> {
    definition: &'a Definition,
    query: &'a Query,
    options: &'a Options<'a>,
    pipeline: Pipeline,
    /// The position of the last grouping among the stages.
    grouping: Option<usize>,
    loads_all: bool,
    expression_bytes: usize,
}

impl<'a> Planner<'a> {
    pub(super) fn new(definition: &'a Definition, query: &'a Query, options: &'a Options<'a>) -> Planner<'a> {
        let mut planner = Planner {
            definition,
            query,
            options,
            pipeline: Pipeline::new(options),
            grouping: None,
            loads_all: false,
            expression_bytes: 0,
        };
        let key = planner.push_unnamed(Input::Loaded(Property::Key));
        planner.mark_used(key);
        planner
    }

    /// Adds the distances that the query names. The nearest matches of all partitions are chosen before any step.
    pub(super) fn add_distances(&mut self) {
        for (at, probe) in self.query.probes.iter().enumerate() {
            if let Some(alias) = &probe.alias {
                self.push(alias, Origin::Query, Input::Loaded(Property::Distance(at)));
            }
        }
        if let Some(count) = self.query.nearest {
            let distance = self.mark_used(self.pipeline.columns.len() - 1);
            self.pipeline.stages =
                vec![Stage::Sort(vec![(distance, false)]), Stage::Limit { offset: 0, count }];
        }
    }

    pub(super) fn finish(mut self, steps: Steps<'_>) -> Fallible<Pipeline> {
        steps.list.into_iter().try_for_each(|step| self.add(step))?;
        for column in self.pipeline.columns.iter_mut().filter(|column| self.definition.hides(&column.name)) {
            column.origin = Origin::Hidden;
        }
        Ok(self.pipeline)
    }

    /// Adds a column that the pipeline's caller fills.
    pub(super) fn push_given(&mut self, name: &[u8], origin: Origin) {
        let column = self.push(name, origin, Input::Nothing);
        self.pipeline.given.push(column);
    }

    /// Adds a column to the rows that the partitions or the last grouping make.
    fn push(&mut self, name: &[u8], origin: Origin, input: Input) -> usize {
        let column = self.push_unnamed(input);
        let name = Bytes::copy_from_slice(name);
        self.pipeline.names.insert(name.clone(), column);
        self.pipeline.columns[column] = Column { name, origin };
        column
    }

    fn push_unnamed(&mut self, input: Input) -> usize {
        let Pipeline { inputs, stages, columns, .. } = &mut self.pipeline;
        match self.grouping.map(|at| &mut stages[at]) {
            Some(Stage::Group(grouping)) => grouping.spare_columns += 1,
            _ => inputs.push((input, usize::MAX)),
        }
        columns.push(Column::UNNAMED);
        columns.len() - 1
    }

    /// Notes that the next stage reads or writes a column.
    fn mark_used(&mut self, column: usize) -> usize {
        if self.grouping.is_none() {
            let (_, first_use) = &mut self.pipeline.inputs[column];
            *first_use = self.pipeline.stages.len().min(*first_use);
            self.pipeline.uses.push((self.pipeline.stages.len(), column));
        }
        column
    }

    fn property(&self, name: &[u8]) -> Fallible<Property> {
        Property::named(name, self.definition, self.query, self.options.account)
    }

    /// Whether `LOAD *` has this field under its name in the schema.
    fn is_in_whole(&self, field: usize) -> bool {
        let field = &self.definition.fields[field];
        self.loads_all && self.definition.is_on_hashes() && field.name == field.locator.text
    }

    fn column(&mut self, name: &[u8]) -> Fallible<usize> {
        let name = without_at(name);
        if let Some(&column) = self.pipeline.names.get(name) {
            return Ok(self.mark_used(column));
        }
        require(self.pipeline.columns.len() < COLUMNS_MAX, "FT.AGGREGATE can use 8192 properties")?;
        let (origin, input) = match self.property(name)? {
            _ if name == MATCHED_TERMS => (Origin::Hidden, Input::Terms),
            _ if self.grouping.is_some() => return Err(unknown_property(name)),
            Property::Unindexed(_) if !self.loads_all => return Err(unknown_property(name)),
            Property::Field(field) if !self.is_in_whole(field) => (Origin::Implied, Input::Implied(field)),
            property => (Origin::Whole, Input::Loaded(property)),
        };
        let column = self.push(name, origin, input);
        Ok(self.mark_used(column))
    }

    fn expression(&mut self, text: &[u8]) -> Fallible<Expression> {
        self.expression_bytes += text.len();
        require(self.expression_bytes <= 1 << 20, "the expressions of a query can have 1 MiB")?;
        self.options.account.add(2 * size_of::<Expression>() * text.len())?;
        Expression::parse(text, &mut |name| self.column(name))
    }

    fn add(&mut self, step: Step<'_>) -> Fallible<()> {
        match step {
            Step::Load(_) | Step::LoadAll if self.grouping.is_some() => {
                return Err(error("LOAD cannot be applied after projectors or reducers"));
            }
            Step::Load(words) => self.load(&words)?,
            Step::LoadAll => self.load_all(),
            Step::Apply(text, alias) => {
                let expression = self.expression(text)?;
                let name = alias.unwrap_or(text);
                let known = self.pipeline.names.get(name).copied();
                let column = known.unwrap_or_else(|| self.push(name, Origin::Computed, Input::Nothing));
                self.assign(column, Origin::Computed, expression);
            }
            Step::Filter(text) => {
                let expression = self.expression(text)?;
                self.pipeline.stages.push(Stage::Filter(expression));
            }
            Step::Group(names, reducers) => self.group(&names, &reducers)?,
            Step::Arrange(step) => self.arrange(&step)?,
        }
        Ok(())
    }

    fn assign(&mut self, column: usize, origin: Origin, expression: Expression) {
        self.mark_used(column);
        self.pipeline.columns[column].origin = origin;
        self.pipeline.stages.push(Stage::Apply(column, expression));
    }

    fn arrange(&mut self, step: &Arrange<'_>) -> Fallible<()> {
        if let Some(words) = &step.order {
            let mut order: Vec<(usize, bool)> = Vec::new();
            for word in words {
                match (either(word, ["asc", "desc"]), order.last_mut()) {
                    (Ok(is_descending), Some(last)) => last.1 = is_descending,
                    _ => order.push((self.column(word)?, false)),
                }
            }
            self.pipeline.stages.push(Stage::Sort(order));
        }
        self.pipeline.stages.extend(step.count().map(|count| Stage::Limit { offset: step.offset, count }));
        Ok(())
    }

    fn load(&mut self, words: &[&[u8]]) -> Fallible<()> {
        for (name, alias) in aliased(words)? {
            let property = self.property(name)?;
            let Some(&column) = self.pipeline.names.get(&alias) else {
                self.push(&alias, Origin::Loaded, Input::Loaded(property));
                continue;
            };
            match &mut self.pipeline.columns[column].origin {
                Origin::Implied => self.reload(column, property),
                origin @ Origin::Hidden => *origin = Origin::Query,
                _ => {}
            }
        }
        Ok(())
    }

    fn load_all(&mut self) {
        // A repeated step still has a column, as in the rows of version 4.
        if core::mem::replace(&mut self.loads_all, true) {
            self.push_unnamed(Input::Nothing);
            return;
        }
        for column in 0..self.push_unnamed(Input::Whole) {
            if let (Input::Implied(field), _) = self.pipeline.inputs[column]
                && self.pipeline.columns[column].origin == Origin::Implied
                && self.is_in_whole(field)
                && sortable::is_normalized(self.definition, &self.definition.fields[field])
            {
                self.reload(column, Property::Field(field));
            }
            if let origin @ (Origin::Implied | Origin::Loaded) = &mut self.pipeline.columns[column].origin {
                *origin = Origin::Whole;
            }
        }
    }

    /// From here on, the column has the stored value. In version 4, it has had no other.
    fn reload(&mut self, column: usize, property: Property) {
        if self.options.format >= Format::Version5 {
            let stored = self.push_unnamed(Input::Loaded(property));
            self.mark_used(stored);
            self.assign(column, Origin::Loaded, Expression::column(stored));
        }
    }

    fn group(&mut self, keys: &[&[u8]], steps: &[Reduce<'_>]) -> Fallible<()> {
        let keys: Vec<usize> = keys.iter().map(|name| self.column(name)).collect::<Fallible<_>>()?;
        let mut names: Vec<Bytes> = keys.iter().map(|key| self.pipeline.columns[*key].name.clone()).collect();
        let mut reducers = Vec::new();
        for Reduce { function, arguments, alias } in steps {
            reducers.push(Reducer::parse(function, arguments, self.options.format, &mut |name| {
                self.column(name)
            })?);
            let arguments = arguments.iter().map(|word| without_at(word)).collect::<Vec<_>>().join(&b',');
            let generated = || [b"__generated_alias", *function, &arguments].concat().to_ascii_lowercase();
            names.push(alias.map_or_else(generated, <[u8]>::to_vec).into());
        }
        self.pipeline.names = names.iter().cloned().zip(1..).collect();
        self.pipeline.columns = vec![Column::UNNAMED];
        self.pipeline.columns.extend(names.into_iter().map(|name| Column { name, origin: Origin::Computed }));
        self.pipeline.is_grouped = true;
        self.grouping = Some(self.pipeline.stages.len());
        self.pipeline.stages.push(Stage::Group(Grouping { keys, reducers, spare_columns: 0 }));
        Ok(())
    }
}
