//! Reads the steps of an `FT.AGGREGATE`, and resolves their names to columns. A field of the schema is loaded when a step first names it.

use bytes::Bytes;
use keypact_data::Command;
use keypact_data::internal::handlers::*;

use super::expression::Expression;
use super::group::{Grouping, Reducer};
use super::{Aggregation, Column, Input, Stage};
use crate::Account;
use crate::definition::Definition;
use crate::part::Format;
use crate::query::options::Options;
use crate::query::{Query, parse};
use crate::request::{Property, aliased, unknown_property, without_at};
use crate::words::{Fallible, count, counted};

const ARGUMENTS_MAX: usize = 8_192;

/// A step as it was given. Names are resolved later, because the query's parameters can come last.
enum Step<'a> {
    Load(Vec<&'a [u8]>),
    LoadAll,
    Apply(&'a [u8], Option<&'a [u8]>),
    Filter(&'a [u8]),
    Group(Vec<&'a [u8]>, Vec<Reduce<'a>>),
    Sort(Vec<&'a [u8]>),
    Limit(usize, usize),
}

struct Reduce<'a> {
    function: &'a [u8],
    arguments: Vec<&'a [u8]>,
    alias: Option<&'a [u8]>,
}

impl Aggregation {
    pub(crate) fn parse(
        command: &Command,
        definition: &Definition,
        format: Format,
        account: &Account,
    ) -> Fallible<Aggregation> {
        require(command.arguments().len() <= ARGUMENTS_MAX, "FT.AGGREGATE can have 8192 arguments")?;
        let words = &mut Words::new(command.arguments(), 3);
        let mut options = Options::new(definition, format, account);
        let mut steps = Vec::new();
        let mut has_cursor = false;
        let mut has_scores = false;
        while let Some(word) = words.next() {
            match (&word.to_ascii_lowercase()[..], steps.last_mut()) {
                (b"load", _) => {
                    steps.push(if words.flag("*") { Step::LoadAll } else { Step::Load(counted(words)?) })
                }
                (b"apply", _) => steps.push(Step::Apply(words.value()?, words.option("as"))),
                (b"filter", _) => steps.push(Step::Filter(words.value()?)),
                (b"groupby", _) => steps.push(Step::Group(counted(words)?, Vec::new())),
                (b"reduce", Some(Step::Group(_, reducers))) => {
                    reducers.push(Reduce {
                        function: words.value()?,
                        arguments: counted(words)?,
                        alias: words.option("as"),
                    });
                }
                (b"sortby", _) => {
                    steps.push(Step::Sort(counted(words)?));
                    steps.extend(
                        words
                            .option("max")
                            .map(count)
                            .transpose()?
                            .filter(|most| *most > 0)
                            .map(|most| Step::Limit(0, most)),
                    );
                }
                (b"limit", _) => steps.push(Step::Limit(count(words.value()?)?, count(words.value()?)?)),
                (b"addscores", _) => has_scores = true,
                (b"withcursor", _) => has_cursor = true,
                (b"count" | b"maxidle", _) if has_cursor => _ = count(words.value()?)?,
                _ => options.parse(word, words)?,
            }
        }
        let query = parse::parse(argument(command.arguments(), 2), definition, &options)?;
        let mut planner = Planner::new(definition, &query, has_scores, account);
        steps.into_iter().try_for_each(|step| planner.add(step))?;
        let Planner { inputs, stages, columns, expression_bytes, .. } = planner;
        let row_ns = 30 * command.arguments().len() + 10 * expression_bytes;
        Ok(Aggregation { query, inputs, stages, columns, has_cursor, as_lists: options.dialect >= 3, row_ns })
    }
}

struct Planner<'a> {
    definition: &'a Definition,
    query: &'a Query,
    account: &'a Account,
    inputs: Vec<Input>,
    stages: Vec<Stage>,
    columns: Vec<Column>,
    expression_bytes: usize,
}

impl<'a> Planner<'a> {
    fn new(
        definition: &'a Definition,
        query: &'a Query,
        has_scores: bool,
        account: &'a Account,
    ) -> Planner<'a> {
        let mut planner = Planner {
            definition,
            query,
            account,
            inputs: Vec::new(),
            stages: Vec::new(),
            columns: Vec::new(),
            expression_bytes: 0,
        };
        planner.push(None, Input::Property(Property::Key));
        for (at, probe) in query.probes.iter().enumerate().filter(|(_, probe)| probe.alias.is_some()) {
            planner.push(probe.alias.as_deref(), Input::Property(Property::Distance(at)));
        }
        // The nearest matches of all partitions must be chosen before any other step.
        if let Some(count) = query.nearest {
            planner.stages = vec![
                Stage::Sort(vec![(planner.columns.len() - 1, false)]),
                Stage::Limit { offset: 0, count },
            ];
        }
        if has_scores {
            planner.push(Some(b"__score"), Input::Score);
        }
        planner
    }

    fn last_grouping(&mut self) -> Option<&mut Grouping> {
        self.stages
            .iter_mut()
            .rev()
            .find_map(|stage| if let Stage::Group(grouping) = stage { Some(grouping) } else { None })
    }

    /// Adds a column to the rows that the partitions or the last grouping make.
    fn push(&mut self, name: Option<&[u8]>, input: Input) -> usize {
        let is_computed = matches!(input, Input::Score | Input::Property(Property::Distance(_)));
        self.columns.push(Column { name: name.map(Bytes::copy_from_slice), is_computed });
        match self.last_grouping() {
            Some(grouping) => grouping.spare_columns += 1,
            None => self.inputs.push(input),
        }
        self.columns.len() - 1
    }

    fn find(&self, name: &[u8]) -> Option<usize> {
        self.columns.iter().rposition(|column| column.name.as_deref() == Some(name))
    }

    fn column(&mut self, name: &[u8]) -> Fallible<usize> {
        let name = without_at(name);
        if let Some(column) = self.find(name) {
            return Ok(column);
        }
        require(self.columns.len() < ARGUMENTS_MAX, "FT.AGGREGATE can use 8192 properties")?;
        let loads_all = self.inputs.iter().any(|input| matches!(input, Input::Whole));
        match Property::named(name, self.definition, self.query, self.account)? {
            Property::Unindexed(_) if !loads_all => Err(unknown_property(name)),
            _ if self.last_grouping().is_some() => Err(unknown_property(name)),
            property => Ok(self.push(Some(name), Input::Property(property))),
        }
    }

    fn expression(&mut self, text: &[u8]) -> Fallible<Expression> {
        self.expression_bytes += text.len();
        require(self.expression_bytes <= 1 << 20, "the expressions of a query can have 1 MiB")?;
        self.account.add(2 * size_of::<Expression>() * text.len())?;
        Expression::parse(text, &mut |name| self.column(name))
    }

    fn add(&mut self, step: Step<'_>) -> Fallible<()> {
        let stage = match step {
            Step::Load(_) | Step::LoadAll if self.last_grouping().is_some() => {
                return Err(error("LOAD must come before GROUPBY"));
            }
            Step::Load(words) => return self.load(&words),
            Step::LoadAll => {
                self.push(None, Input::Whole);
                return Ok(());
            }
            Step::Apply(text, alias) => {
                let expression = self.expression(text)?;
                let name = alias.unwrap_or(text);
                let column = self.find(name).unwrap_or_else(|| self.push(Some(name), Input::Nothing));
                self.columns[column].is_computed = true;
                Stage::Apply(column, expression)
            }
            Step::Filter(text) => Stage::Filter(self.expression(text)?),
            Step::Group(names, reducers) => Stage::Group(self.grouping(&names, &reducers)?),
            Step::Sort(words) => {
                let mut order: Vec<(usize, bool)> = Vec::new();
                for word in words {
                    match (either(word, ["asc", "desc"]), order.last_mut()) {
                        (Ok(is_descending), Some(last)) => last.1 = is_descending,
                        _ => order.push((self.column(word)?, false)),
                    }
                }
                Stage::Sort(order)
            }
            Step::Limit(offset, count) => Stage::Limit { offset, count },
        };
        self.stages.push(stage);
        Ok(())
    }

    fn load(&mut self, words: &[&[u8]]) -> Fallible<()> {
        for (name, alias) in aliased(words)? {
            if self.find(&alias).is_none() {
                self.push(
                    Some(&alias),
                    Input::Property(Property::named(name, self.definition, self.query, self.account)?),
                );
            }
        }
        Ok(())
    }

    fn grouping(&mut self, names: &[&[u8]], steps: &[Reduce<'_>]) -> Fallible<Grouping> {
        let keys: Vec<usize> = names.iter().map(|name| self.column(name)).collect::<Fallible<_>>()?;
        let mut columns = vec![Column::default()];
        let mut reducers = Vec::new();
        columns.extend(keys.iter().map(|key| self.columns[*key].clone()));
        for Reduce { function, arguments, alias } in steps {
            let reducer = Reducer::parse(function, arguments, &mut |name| self.column(name))?;
            let arguments = arguments.iter().map(|word| without_at(word)).collect::<Vec<_>>().join(&b',');
            let name = alias.map_or_else(
                || [b"__generated_alias", *function, &arguments].concat().to_ascii_lowercase(),
                <[u8]>::to_vec,
            );
            let is_computed = reducer.copied_column().is_none_or(|column| self.columns[column].is_computed);
            columns.push(Column { name: Some(name.into()), is_computed });
            reducers.push(reducer);
        }
        self.columns = columns;
        Ok(Grouping { keys, reducers, spare_columns: 0 })
    }
}
