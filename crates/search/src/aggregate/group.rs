//! `GROUPBY` and its reducers.
//!
//! The *state* of a group is a row with its keys and one list for each reducer. A single input row has a state too, and two states of a
//! group combine into one. So the partitions and the client's node use the same code.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use keypact_data::internal::handlers::*;
use keypact_resp::binary;

use crate::Account;
use crate::rows::{self, CELL_BYTES, Row, as_number, cell_bytes, memory_bytes};
use crate::words::{Fallible, count, lookup, real};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Function {
    Count,
    Sum,
    Average,
    Min,
    Max,
    First,
    Deviation,
    Quantile,
    CountDistinct,
    List,
    Sample,
}

#[rustfmt::skip]
const FUNCTIONS: &[(&str, Function)] = &[
    ("COUNT", Function::Count), ("SUM", Function::Sum), ("AVG", Function::Average), ("MIN", Function::Min), ("MAX", Function::Max),
    ("FIRST_VALUE", Function::First), ("STDDEV", Function::Deviation), ("QUANTILE", Function::Quantile), ("TOLIST", Function::List),
    ("COUNT_DISTINCT", Function::CountDistinct), ("COUNT_DISTINCTISH", Function::CountDistinct), ("RANDOM_SAMPLE", Function::Sample),
];

pub(super) struct Reducer {
    function: Function,
    column: usize,
    /// The quantile, or the size of the sample.
    parameter: f64,
    /// The column that decides which value is the first, and whether it descends.
    order: (usize, bool),
}

impl Reducer {
    pub(super) fn parse(
        name: &[u8],
        arguments: &[&[u8]],
        resolve: &mut dyn FnMut(&[u8]) -> Fallible<usize>,
    ) -> Fallible<Reducer> {
        let (name, function) = lookup("reducer", name, FUNCTIONS)?;
        let column = arguments.first().map_or(Ok(0), |name| resolve(name))?;
        let mut reducer = Reducer { function, column, parameter: 0.0, order: (0, false) };
        match (function, arguments) {
            (Function::Count, []) => {}
            (Function::Quantile, [_, share]) if (0.0..=1.0).contains(&real(share)?) => {
                reducer.parameter = real(share)?
            }
            (Function::Sample, [_, size]) => reducer.parameter = count(size)? as f64,
            (Function::First, [_, by, other]) if is(by, "by") => reducer.order.0 = resolve(other)?,
            (Function::First, [_, by, other, direction]) if is(by, "by") => {
                reducer.order = (resolve(other)?, either(direction, ["asc", "desc"])?)
            }
            (_, [_]) if !matches!(function, Function::Count | Function::Quantile | Function::Sample) => {}
            _ => return Err(ErrorReply::err(format!("Bad arguments for {name}"))),
        }
        Ok(reducer)
    }

    /// The column whose values it returns unchanged, if it does not compute new ones.
    pub(super) fn copied_column(&self) -> Option<usize> {
        (!matches!(self.function, Function::Sum | Function::Average | Function::Deviation))
            .then_some(self.column)
    }

    /// The state is empty for a value that the reducer ignores.
    fn state_of(&self, row: &Row) -> Row {
        let cell = &row[self.column];
        let number = || as_number(cell).map(Value::Double);
        match self.function {
            Function::Count => vec![Value::Double(1.0)],
            Function::First => vec![row[0].clone(), row[self.order.0].clone(), cell.clone()],
            Function::Average => number().map_or_else(Vec::new, |number| vec![number, Value::Double(1.0)]),
            Function::Sum | Function::Min | Function::Max | Function::Deviation | Function::Quantile => {
                number().map_or_else(Vec::new, |number| vec![number])
            }
            Function::CountDistinct | Function::List | Function::Sample => match cell {
                Value::Null => Vec::new(),
                Value::Array(items) => items.clone(),
                _ => vec![cell.clone()],
            },
        }
    }

    /// `bytes` includes the memory of `state`, and follows its change.
    fn combine(&self, state: &mut Row, other: Row, bytes: &mut usize) {
        match self.function {
            Function::Count | Function::Sum | Function::Average if !state.is_empty() => {
                state.iter_mut().zip(&other).for_each(|(sum, more)| {
                    *sum = Value::Double([&*sum, more].into_iter().filter_map(as_number).sum())
                });
            }
            Function::Min | Function::Max | Function::First if !state.is_empty() => {
                let order = if self.function == Function::First {
                    (1, self.order.1)
                } else {
                    (0, self.function == Function::Max)
                };
                if other.len() == state.len() && rows::order_by(&[order], &other, state).is_lt() {
                    *bytes = *bytes + memory_bytes(&other) - memory_bytes(state);
                    *state = other;
                }
            }
            _ => {
                // Repeated values are dropped whenever the list would be reallocated.
                if matches!(self.function, Function::CountDistinct | Function::List)
                    && state.len() + other.len() > state.capacity().max(64)
                {
                    *bytes -= memory_bytes(state);
                    self.compact(state);
                    *bytes += memory_bytes(state);
                    state.reserve(state.len());
                }
                *bytes += memory_bytes(&other);
                state.extend(other);
            }
        }
    }

    fn compact(&self, state: &mut Row) {
        if matches!(
            self.function,
            Function::CountDistinct | Function::List | Function::Quantile | Function::Deviation
        ) {
            state.sort_by(|a, b| rows::order(a, b, false));
        }
        if matches!(self.function, Function::CountDistinct | Function::List) {
            state.dedup_by(|a, b| rows::order(a, b, false).is_eq());
        }
    }

    fn finish(&self, mut state: Row) -> Value {
        let count = state.len() as f64;
        let nth = |at: usize| state.get(at).and_then(as_number);
        Value::Double(match self.function {
            Function::First => return state.pop().unwrap_or(Value::Null),
            Function::List => return Value::Array(state),
            Function::Sample => {
                let mut drawn: Vec<_> =
                    (0u64..).map(|at| xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes())).zip(state).collect();
                drawn.sort_by_key(|(draw, _)| *draw);
                return array(drawn.into_iter().take(self.parameter as usize).map(|(_, value)| value));
            }
            Function::Count | Function::Sum => nth(0).unwrap_or(0.0),
            Function::Min => nth(0).unwrap_or(f64::INFINITY),
            Function::Max => nth(0).unwrap_or(f64::NEG_INFINITY),
            Function::Average => nth(0).zip(nth(1)).map_or(f64::NAN, |(sum, count)| sum / count),
            Function::CountDistinct => count,
            Function::Quantile => {
                nth(((self.parameter * count).ceil() as usize).saturating_sub(1)).unwrap_or(f64::NAN)
            }
            Function::Deviation => {
                let numbers = || state.iter().filter_map(as_number);
                let mean = numbers().sum::<f64>() / count;
                (numbers().map(|number| (number - mean) * (number - mean)).sum::<f64>()
                    / (count - 1.0).max(1.0))
                .sqrt()
            }
        })
    }
}

pub(super) struct Grouping {
    pub(super) keys: Vec<usize>,
    pub(super) reducers: Vec<Reducer>,
    /// The number of columns that later stages add.
    pub(super) spare_columns: usize,
}

impl Grouping {
    pub(super) fn state_width(&self) -> usize {
        self.keys.len() + self.reducers.len()
    }

    /// The state is added to the account.
    pub(super) fn state_of(&self, row: &Row, account: &Account) -> Fallible<Row> {
        let states = self.reducers.iter().map(|reducer| Value::Array(reducer.state_of(row)));
        let mut state = Vec::with_capacity(self.state_width());
        for cell in self.keys.iter().map(|key| row[*key].clone()).chain(states) {
            account.add(cell_bytes(&cell))?;
            state.push(cell);
        }
        Ok(state)
    }

    /// Combines states, and returns a row for each group: its rank by its keys, the keys, and the reducers' results.
    pub(super) fn finish(
        &self,
        states: impl Iterator<Item = Fallible<Row>>,
        account: &Account,
    ) -> Fallible<Vec<Row>> {
        let before = account.bytes();
        let mut groups = Groups::new(self);
        for state in states {
            account.set(before + groups.add(state?)?)?;
        }
        let mut states: Vec<Row> = groups.into_states().collect();
        account.add(states.len() * self.spare_columns * CELL_BYTES)?;
        let order: Vec<_> = (0..self.keys.len()).map(|key| (key, false)).collect();
        states.sort_by(|a, b| rows::order_by(&order, a, b));
        let row = |(rank, mut keys): (usize, Row)| {
            let results = self
                .reducers
                .iter()
                .zip(keys.split_off(self.keys.len()))
                .map(|(reducer, state)| reducer.finish(rows::items(state)));
            [Value::Double(rank as f64)]
                .into_iter()
                .chain(keys)
                .chain(results)
                .chain(vec![Value::Null; self.spare_columns])
                .collect()
        };
        Ok(states.into_iter().enumerate().map(row).collect())
    }
}

/// States by their encoded keys.
pub(super) struct Groups<'a> {
    grouping: &'a Grouping,
    states: BTreeMap<Vec<u8>, Row>,
    bytes: usize,
}

impl<'a> Groups<'a> {
    pub(super) fn new(grouping: &'a Grouping) -> Groups<'a> {
        Groups { grouping, states: BTreeMap::new(), bytes: 0 }
    }

    /// Returns the memory that all groups now take.
    pub(super) fn add(&mut self, state: Row) -> Fallible<usize> {
        let (Grouping { keys, reducers, .. }, mut encoded) = (self.grouping, Vec::new());
        state[..keys.len()].iter().for_each(|key| binary::encode(key, &mut encoded));
        let own = match self.states.entry(encoded) {
            Entry::Vacant(entry) => {
                self.bytes += 2 * size_of::<(Vec<u8>, Row)>() + entry.key().capacity() + memory_bytes(&state);
                entry.insert(state);
                return Ok(self.bytes);
            }
            Entry::Occupied(entry) => entry.into_mut(),
        };
        for (reducer, (own, other)) in reducers.iter().zip(own.iter_mut().zip(state).skip(keys.len())) {
            let Value::Array(own) = own else { return Err(MALFORMED) };
            reducer.combine(own, rows::items(other), &mut self.bytes);
        }
        Ok(self.bytes)
    }

    pub(super) fn into_states(self) -> impl Iterator<Item = Row> {
        self.states.into_values().map(|mut row| {
            for (reducer, state) in self.grouping.reducers.iter().zip(&mut row[self.grouping.keys.len()..]) {
                if let Value::Array(state) = state {
                    reducer.compact(state);
                }
            }
            row
        })
    }
}
