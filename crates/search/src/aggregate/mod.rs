//! `FT.AGGREGATE`: a pipeline of stages over rows.
//!
//! Each partition loads its rows and runs the leading stages that look at one row at a time. If the next stage groups the rows or keeps only
//! some, the partition does that for its own rows. The client's node merges the results, and runs the rest.

mod expression;
mod group;
mod plan;

use bytes::Bytes;
use keypact_data::containment::injected;
use keypact_data::internal::handlers::*;

use self::expression::Expression;
use self::group::{Grouping, Groups};
use crate::Account;
use crate::query::Query;
use crate::reader::{DOCUMENT_NS, Reader};
use crate::request::{Hit, Property};
use crate::rows::{self, Best, CELL_BYTES, Row};
use crate::words::Fallible;

pub(crate) struct Aggregation {
    pub(crate) query: Query,
    /// What each cell of a new row has. The first is the key, which orders rows that are otherwise equal.
    inputs: Vec<Input>,
    stages: Vec<Stage>,
    /// The columns after the last stage.
    columns: Vec<Column>,
    has_cursor: bool,
    as_lists: bool,
    /// The estimated time to take one row through the stages.
    row_ns: usize,
}

enum Input {
    Property(Property),
    Score,
    /// All fields, as a map.
    Whole,
    /// A stage fills it.
    Nothing,
}

#[derive(Clone, Default)]
struct Column {
    /// A column without a name is not shown.
    name: Option<Bytes>,
    is_computed: bool,
}

enum Stage {
    Apply(usize, Expression),
    Filter(Expression),
    Group(Grouping),
    /// Each column with whether it descends.
    Sort(Vec<(usize, bool)>),
    Limit {
        offset: usize,
        count: usize,
    },
}

impl Stage {
    /// Runs a stage that looks at one row. Returns whether the row stays.
    fn process(&self, row: &mut Row, account: &Account) -> Fallible<bool> {
        let before = account.bytes();
        match self {
            Stage::Apply(column, expression) => {
                let value = expression.evaluate(row, account)?;
                account
                    .set(before + rows::cell_bytes(&value).saturating_sub(rows::cell_bytes(&row[*column])))?;
                row[*column] = value;
            }
            Stage::Filter(expression) => {
                let stays = expression::is_true(&expression.evaluate(row, account)?);
                return account.set(before).map(|()| stays);
            }
            Stage::Group(_) | Stage::Sort(_) | Stage::Limit { .. } => {
                unreachable!("the stage needs all rows")
            }
        }
        Ok(true)
    }
}

impl Aggregation {
    pub(crate) fn needs_scores(&self) -> bool {
        self.inputs.iter().any(|input| matches!(input, Input::Score))
    }

    /// The stages that look at one row in the partitions, and the others.
    fn split(&self) -> (&[Stage], &[Stage]) {
        self.stages.split_at(
            self.stages
                .iter()
                .take_while(|stage| matches!(stage, Stage::Apply(..) | Stage::Filter(_)))
                .count(),
        )
    }

    /// One partition's answer.
    pub(crate) fn answer(&self, reader: &Reader<'_>, statistics: &[u8]) -> Reply {
        let (order, wanted) = match self.split().1 {
            [Stage::Group(grouping), ..] => {
                let mut groups = Groups::new(grouping);
                self.each_row(reader, statistics, |row| {
                    groups.add(grouping.state_of(&row, reader.account)?)
                })?;
                return Ok(rows::encode(0, groups.into_states()));
            }
            [Stage::Sort(order), Stage::Limit { offset, count }, ..] => (&order[..], offset + count),
            [Stage::Limit { offset, count }, ..] => (&[][..], offset + count),
            _ => (&[][..], usize::MAX),
        };
        let mut best = Best::new(wanted, |a: &Row, b: &Row| rows::order_by(order, a, b));
        let mut total = 0;
        self.each_row(reader, statistics, |row| {
            total += 1;
            let bytes = rows::memory_bytes(&row);
            best.push(row, bytes);
            Ok(best.memory_bytes())
        })?;
        Ok(rows::encode(total, best.finish()))
    }

    /// `visit` returns the memory of all that it has kept so far.
    fn each_row(
        &self,
        reader: &Reader<'_>,
        statistics: &[u8],
        mut visit: impl FnMut(Row) -> Fallible<usize>,
    ) -> Fallible<()> {
        let ids = self.query.matches(reader)?;
        let stages = self.split().0;
        let scores =
            if self.needs_scores() { self.query.scores(reader, &ids, statistics)? } else { Vec::new() };
        reader.charge(ids.len() * (DOCUMENT_NS + self.row_ns))?;
        let before = reader.account.bytes();
        let mut kept_bytes = 0;
        for (at, id) in ids.into_iter().enumerate() {
            let mut hit = Hit::new(reader, &self.query, id);
            let mut row = Vec::with_capacity(self.inputs.len());
            for input in &self.inputs {
                row.push(match input {
                    Input::Property(property) => hit.cell(property)?,
                    Input::Score => Value::Double(scores[at]),
                    Input::Whole => Value::Map(hit.whole(self.as_lists)?),
                    Input::Nothing => Value::Null,
                });
            }
            let process =
                |stays, stage: &Stage| Fallible::Ok(stays && stage.process(&mut row, reader.account)?);
            if stages.iter().try_fold(true, process)? {
                kept_bytes = visit(row)?;
            }
            reader.account.set(before + kept_bytes)?;
        }
        Ok(())
    }

    /// The caller accounts for the answers, so only what is added to them is charged.
    pub(crate) fn merge(&self, answers: Vec<Value>, resp3: bool, account: &Account) -> Reply {
        let (mut total, mut rows, stages) = match self.split().1 {
            [Stage::Group(grouping), rest @ ..] => {
                let (_, states) = rows::decode(answers, grouping.state_width())?;
                let rows = grouping.finish(states.into_iter().map(Ok), account)?;
                (rows.len(), rows, rest)
            }
            stages => {
                let (total, mut rows) = rows::decode(answers, self.inputs.len())?;
                rows.sort_by(|a, b| rows::order_by(&[], a, b));
                (self.query.nearest.map_or(total, |k| total.min(k)), rows, stages)
            }
        };
        for stage in stages {
            account.check()?;
            match stage {
                Stage::Sort(order) => rows.sort_by(|a, b| rows::order_by(order, a, b)),
                Stage::Limit { offset, count } => {
                    rows = rows.into_iter().skip(*offset).take(*count).collect()
                }
                Stage::Group(grouping) => {
                    // From here on, the first cell keeps the order that the earlier stages have made.
                    rows.iter_mut().enumerate().for_each(|(rank, row)| row[0] = Value::Double(rank as f64));
                    rows = grouping
                        .finish(rows.into_iter().map(|row| grouping.state_of(&row, account)), account)?;
                }
                Stage::Apply(..) | Stage::Filter(_) => {
                    let processed =
                        rows.into_iter().map(|mut row| Ok(stage.process(&mut row, account)?.then_some(row)));
                    rows = processed.filter_map(Result::transpose).collect::<Fallible<_>>()?;
                }
            }
            if matches!(stage, Stage::Group(_) | Stage::Filter(_)) {
                total = rows.len();
            }
        }
        // The reply repeats the names in each row.
        let names = self.columns.iter().filter_map(|column| column.name.as_ref());
        let names_bytes: usize = names.map(|name| CELL_BYTES + name.len()).sum();
        account.add(rows.len() * (names_bytes + if resp3 { 4 * CELL_BYTES } else { 0 }))?;
        let results = rows.into_iter().map(|row| self.fields(row));
        let reply = match resp3 {
            true => rows::resp3_reply(total, results.map(|fields| vec![("extra_attributes", fields)])),
            false => array([number(total)].into_iter().chain(results)),
        };
        // The first page of a cursor has all rows.
        Ok(if self.has_cursor { array([reply, Value::Integer(0)]) } else { reply })
    }

    fn fields(&self, row: Row) -> Value {
        let is_new = |(name, _): &(Value, Value)| {
            self.columns.iter().all(|column| column.name.as_deref() != name.as_bytes())
        };
        let is_grouped = self.stages.iter().any(|stage| matches!(stage, Stage::Group(_)));
        let mut fields = Vec::new();
        for (column, cell) in self.columns.iter().zip(row) {
            match (&column.name, cell) {
                (_, Value::Map(whole)) => fields.extend(whole.into_iter().filter(is_new)),
                (Some(name), cell) if is_grouped || column.is_computed || !cell.is_null() => {
                    injected::panic_on(name);
                    fields.push((Value::Bulk(name.clone()), rows::show(cell, column.is_computed)));
                }
                _ => {}
            }
        }
        fields.shrink_to_fit();
        Value::Map(fields)
    }
}
