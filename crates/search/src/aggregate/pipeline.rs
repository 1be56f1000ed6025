//! The planned steps of an aggregate: how a row is loaded, the stages that it passes, and how it is shown.

use core::ops::RangeBounds;
use std::collections::BTreeMap;

use bytes::Bytes;
use keypact_data::containment::injected;
use keypact_data::internal::CompactSort;
use keypact_data::internal::handlers::*;

use super::deferral::Merged;
use super::group::{Grouping, Groups};
use super::plan::Planner;
use super::steps::Steps;
use crate::Account;
use crate::definition::Definition;
use crate::expression::{self, Expression, Meter};
use crate::format::Format;
use crate::query::Query;
use crate::query::options::Options;
use crate::request::{Hit, Property};
use crate::rows::{self, CELL_BYTES, Row};
use crate::words::Fallible;

/// The estimated time that the stages may take at the client's node.
const STAGES_NS_MAX: usize = 60_000_000_000;

pub(crate) struct Pipeline {
    /// What each cell of a new row has, with the first stage that uses it. The first cell is the key, which breaks ties.
    pub(super) inputs: Vec<(Input, usize)>,
    /// Each stage before the first grouping with each column that it reads or writes.
    pub(super) uses: Vec<(usize, usize)>,
    /// The columns that the caller fills.
    pub(super) given: Vec<usize>,
    /// Whether a stage groups the rows, so that the reply uses none of their cells.
    pub(super) is_grouped: bool,
    pub(super) stages: Vec<Stage>,
    /// The columns after the last stage.
    pub(super) columns: Vec<Column>,
    pub(super) names: BTreeMap<Bytes, usize>,
    pub(super) format: Format,
    as_lists: bool,
}

pub(super) enum Input {
    Loaded(Property),
    /// This field of the schema, which no `LOAD` has named.
    Implied(usize),
    /// All fields, as a map.
    Whole,
    /// The words by which the document matches.
    Terms,
    /// The caller or a stage fills it.
    Nothing,
}

pub(super) struct Column {
    pub(super) name: Bytes,
    pub(super) origin: Origin,
}

impl Column {
    pub(super) const UNNAMED: Column = Column { name: Bytes::new(), origin: Origin::Hidden };
}

/// What has last set a column. That decides how it is shown, and whether a `LOAD` replaces it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Hidden,
    /// It is a score or a distance.
    Query,
    Implied,
    Loaded,
    /// It is shown as `LOAD *` has found it.
    Whole,
    /// It is shown even without a value.
    Computed,
}

pub(super) enum Stage {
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
    pub(super) fn takes_single_rows(&self) -> bool {
        matches!(self, Stage::Apply(..) | Stage::Filter(_))
    }
}

/// Takes a row through those of the stages that look at single rows. Returns whether it stays.
pub(super) fn process(stages: &[Stage], row: &mut Row, meter: Meter<'_>) -> Fallible<bool> {
    for stage in stages {
        let before = meter.account.bytes();
        match stage {
            Stage::Apply(column, expression) => {
                let value = expression.evaluate(row, meter)?;
                let growth = rows::cell_bytes(&value).saturating_sub(rows::cell_bytes(&row[*column]));
                meter.account.set(before + growth)?;
                row[*column] = value;
            }
            Stage::Filter(expression) => {
                let stays = expression::is_true(&expression.evaluate(row, meter)?);
                meter.account.set(before)?;
                if !stays {
                    return Ok(false);
                }
            }
            Stage::Group(_) | Stage::Sort(_) | Stage::Limit { .. } => {}
        }
    }
    Ok(true)
}

impl Pipeline {
    pub(super) fn new(options: &Options<'_>) -> Pipeline {
        Pipeline {
            inputs: Vec::new(),
            uses: Vec::new(),
            given: Vec::new(),
            is_grouped: false,
            stages: Vec::new(),
            columns: Vec::new(),
            names: BTreeMap::new(),
            format: options.format,
            as_lists: options.dialect >= 3,
        }
    }

    /// Plans steps over rows whose cells after the key are filled by the caller. Each has a name, and says whether it is shown unless loaded.
    pub(crate) fn plan(
        steps: Steps<'_>,
        given: &[(&[u8], bool)],
        definition: &Definition,
        query: &Query,
        options: &Options<'_>,
    ) -> Fallible<Pipeline> {
        let mut planner = Planner::new(definition, query, options);
        for (name, is_shown) in given {
            planner.push_given(name, if *is_shown { Origin::Query } else { Origin::Hidden });
        }
        planner.finish(steps)
    }

    /// Whether its stages only sort and limit, so that their time follows from the size of the rows.
    pub(crate) fn only_arranges(&self) -> bool {
        self.stages.iter().all(|stage| matches!(stage, Stage::Sort(_) | Stage::Limit { .. }))
            && self.has_few_passes()
    }

    /// Each limit passes over the rows, and so does each column of each sort.
    pub(super) fn has_few_passes(&self) -> bool {
        const PASSES_MAX: usize = 16;
        let passes = |stage: &Stage| match stage {
            Stage::Sort(order) => order.len().max(1),
            other => usize::from(!other.takes_single_rows()),
        };
        self.stages.iter().map(passes).sum::<usize>() <= PASSES_MAX
    }

    /// The number of cells in a new row.
    pub(crate) fn width(&self) -> usize {
        self.inputs.len()
    }

    /// A row that has only the cells which the caller fills.
    pub(crate) fn new_row(&self, given: &[Value]) -> Row {
        let mut row = vec![Value::Null; self.width()];
        for (column, cell) in self.given.iter().zip(given) {
            row[*column] = cell.clone();
        }
        row
    }

    /// Loads the cells that are first used by these stages. The reply counts as the last stage.
    pub(crate) fn fill(
        &self,
        row: &mut Row,
        hit: &mut Hit<'_>,
        stages: impl RangeBounds<usize>,
    ) -> Fallible<()> {
        for (cell, (input, first_use)) in row.iter_mut().zip(&self.inputs) {
            *cell = match (input, self.format) {
                _ if !stages.contains(first_use) => continue,
                _ if self.is_grouped && *first_use == usize::MAX => continue,
                (Input::Nothing, _) => continue,
                (Input::Loaded(property), Format::Version4) => hit.cell(property)?,
                (Input::Implied(field), Format::Version4) => hit.cell(&Property::Field(*field))?,
                (Input::Loaded(property), _) => hit.loaded(property, self.as_lists)?,
                (Input::Implied(field), _) => hit.implied(*field, self.as_lists)?,
                (Input::Whole, _) => Value::Map(hit.whole(self.as_lists)?),
                (Input::Terms, _) => hit.matched_terms()?,
            };
        }
        Ok(())
    }

    /// Runs all stages over rows, whose order breaks ties.
    pub(crate) fn run(&self, mut rows: Vec<Row>, account: &Account) -> Fallible<Merged> {
        number_rows(&mut rows);
        self.results(&self.stages, rows.len(), rows, account)
    }

    /// Runs the last stages, and shows the rows that remain.
    pub(super) fn results(
        &self,
        stages: &[Stage],
        total: usize,
        rows: Vec<Row>,
        account: &Account,
    ) -> Fallible<Merged> {
        let (total, rows) = run_stages(stages, total, rows, account)?;
        // The reply repeats the names in each row.
        let names_bytes: usize = self.columns.iter().map(|column| CELL_BYTES + column.name.len()).sum();
        account.add(rows.len() * names_bytes)?;
        Ok(Merged::Results(total, rows.into_iter().map(|row| self.fields(row)).collect()))
    }

    /// A row that has passed all stages, as a map. As in Redis, the fields that only `LOAD *` has named come last.
    pub(super) fn fields(&self, mut row: Row) -> Value {
        let whole = row.iter_mut().find_map(|cell| match cell {
            Value::Map(whole) => Some(core::mem::take(whole)),
            _ => None,
        });
        let mut others = Vec::new();
        for (name, value) in whole.unwrap_or_default() {
            match self.names.get(name.as_bytes().unwrap_or_default()) {
                Some(&column) if self.columns[column].origin == Origin::Whole => row[column] = value,
                Some(_) => {}
                None => others.push((name, value)),
            }
        }
        let mut fields = Vec::new();
        for (Column { name, origin }, cell) in self.columns.iter().zip(row) {
            if *origin == Origin::Computed || !(*origin == Origin::Hidden || matches!(cell, Value::Null)) {
                injected::panic_on(name);
                fields.push((Value::Bulk(name.clone()), rows::show(cell, true)));
            }
        }
        fields.append(&mut others);
        fields.shrink_to_fit();
        Value::Map(fields)
    }
}

/// Returns the new total and rows. The caller accounts for the rows, so only what is added to them is charged.
pub(super) fn run_stages(
    stages: &[Stage],
    mut total: usize,
    mut rows: Vec<Row>,
    account: &Account,
) -> Fallible<(usize, Vec<Row>)> {
    let meter = Meter { account, spend: &expression::time_limit(STAGES_NS_MAX) };
    for stage in stages {
        account.check()?;
        match stage {
            Stage::Sort(order) => rows.compact_sort_by(|a, b| rows::order_by(order, a, b)),
            Stage::Limit { offset, count } => rows = rows.into_iter().skip(*offset).take(*count).collect(),
            Stage::Group(grouping) => {
                number_rows(&mut rows);
                let mut groups = Groups::new(grouping);
                rows.into_iter().try_for_each(|row| groups.add_row(&row, meter))?;
                rows = groups.finish(account)?;
                total = rows.len();
            }
            Stage::Apply(..) | Stage::Filter(_) => {
                let count = rows.len();
                let stage = core::slice::from_ref(stage);
                let kept =
                    rows.into_iter().map(|mut row| Ok(process(stage, &mut row, meter)?.then_some(row)));
                rows = kept.filter_map(Result::transpose).collect::<Fallible<_>>()?;
                total = total.saturating_sub(count - rows.len());
            }
        }
    }
    Ok((total, rows))
}

/// From here on, the first cell keeps the order that the rows have now.
fn number_rows(rows: &mut [Row]) {
    for (rank, row) in rows.iter_mut().enumerate() {
        row[0] = Value::Double(rank as f64);
    }
}
