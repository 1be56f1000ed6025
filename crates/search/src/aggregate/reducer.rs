//! The reducers of `GROUPBY`. The state of each is a list, and two states combine into one.
//!
//! Combining may just append. [`Reducer::compact`] then drops what the result does not need.

use keypact_data::internal::CompactSort;
use keypact_data::internal::handlers::*;

use super::{distinct, packing};
use crate::format::Format;
use crate::rows::{self, NULL, Row, as_number, memory_bytes};
use crate::words::{Fallible, count, lookup, real};

/// Redis's sketch for quantiles keeps all values while it has fewer than this.
const SKETCH_VALUES: usize = 500;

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
    EstimateDistinct,
    List,
    Sample,
}

#[rustfmt::skip]
const FUNCTIONS: &[(&str, Function)] = &[
    ("COUNT", Function::Count), ("SUM", Function::Sum), ("AVG", Function::Average), ("MIN", Function::Min), ("MAX", Function::Max),
    ("FIRST_VALUE", Function::First), ("STDDEV", Function::Deviation), ("QUANTILE", Function::Quantile), ("TOLIST", Function::List),
    ("COUNT_DISTINCT", Function::CountDistinct), ("COUNT_DISTINCTISH", Function::EstimateDistinct), ("RANDOM_SAMPLE", Function::Sample),
];

pub(super) struct Reducer {
    function: Function,
    column: usize,
    /// The quantile, or the size of the sample.
    parameter: f64,
    /// The column that decides which value is the first, and whether it descends.
    order: (usize, bool),
    /// Before version 6, nodes exchange the values themselves for samples, deviations, quantiles and counts of distinct values.
    is_compact: bool,
}

impl Reducer {
    pub(super) fn parse(
        name: &[u8],
        arguments: &[&[u8]],
        format: Format,
        resolve: &mut dyn FnMut(&[u8]) -> Fallible<usize>,
    ) -> Fallible<Reducer> {
        let (name, function) = match (lookup("reducer", name, FUNCTIONS)?, format) {
            // The nodes of version 4 send the values themselves.
            ((name, Function::EstimateDistinct), Format::Version4) => (name, Function::CountDistinct),
            (found, _) => found,
        };
        let column = arguments.first().map_or(Ok(0), |name| resolve(name))?;
        let is_compact = format >= Format::Version6;
        let mut reducer = Reducer { function, column, parameter: 0.0, order: (0, false), is_compact };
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

    /// The state of one row. It is empty for a value that the reducer ignores.
    pub(super) fn state_of(&self, row: &Row) -> Fallible<Row> {
        let cell = &row[self.column];
        let number = || as_number(cell).map(Value::Double);
        let elements = if let Value::Array(items) = cell { items } else { core::slice::from_ref(cell) };
        let numbers = || elements.iter().filter_map(as_number);
        Ok(match self.function {
            Function::Count => vec![Value::Double(1.0)],
            Function::First => {
                let rank = Some(rows::first(&row[self.order.0])).filter(|rank| !rank.is_null());
                vec![row[0].clone(), rank.cloned().unwrap_or(Value::Null), cell.clone()]
            }
            _ if matches!(cell, Value::Null) => Vec::new(),
            Function::Average => number().map_or_else(Vec::new, |number| vec![number, Value::Double(1.0)]),
            Function::Sum | Function::Min | Function::Max => {
                number().map_or_else(Vec::new, |number| vec![number])
            }
            Function::Deviation if self.is_compact => {
                numbers().map(Moments::of).fold(Moments::default(), Moments::join).into_state()
            }
            Function::Quantile if self.is_compact => packing::pack_numbers(numbers()),
            Function::Deviation | Function::Quantile => numbers().map(Value::Double).collect(),
            Function::CountDistinct | Function::EstimateDistinct if cell.is_null() => Vec::new(),
            Function::CountDistinct if self.is_compact => packing::pack_digest(cell),
            Function::CountDistinct => vec![rows::first(cell).clone()],
            Function::EstimateDistinct => vec![distinct::observe(cell)],
            Function::List => elements.to_vec(),
            // Only this reducer nests lists, so the check bounds the depth of all cells.
            Function::Sample if elements.iter().any(|element| matches!(element, Value::Array(_))) => {
                return Err(error("RANDOM_SAMPLE cannot take lists of lists"));
            }
            Function::Sample if self.is_compact => vec![array([draw(&row[0]), cell.clone()])],
            Function::Sample => vec![cell.clone()],
        })
    }

    /// `bytes` includes the memory of `state`, and follows its change.
    pub(super) fn combine(&self, state: &mut Row, other: Row, bytes: &mut usize) {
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
            Function::Deviation if self.is_compact && !state.is_empty() => {
                *state = Moments::in_state(state).join(Moments::in_state(&other)).into_state();
            }
            _ => {
                *bytes += memory_bytes(&other);
                state.extend(other);
            }
        }
    }

    pub(super) fn compact(&self, state: &mut Row) {
        let sort = |state: &mut Row| state.compact_sort_by(|a, b| rows::order(a, b, false));
        match self.function {
            Function::Sample if self.is_compact => {
                sort(state);
                state.truncate(self.parameter as usize);
            }
            Function::Quantile | Function::CountDistinct if self.is_compact && state.len() < 2 => {}
            Function::Quantile if self.is_compact => *state = packing::pack_numbers(packing::numbers(state)),
            Function::CountDistinct if self.is_compact => *state = packing::distinct_digests(state),
            Function::Deviation if !self.is_compact => sort(state),
            Function::CountDistinct | Function::EstimateDistinct | Function::List => {
                sort(state);
                state.dedup_by(|a, b| rows::order(a, b, false).is_eq());
            }
            _ => {}
        }
        state.shrink_to_fit();
    }

    /// The state must have been compacted.
    pub(super) fn finish(&self, mut state: Row) -> Value {
        let count = state.len() as f64;
        let nth = |at: usize| state.get(at).and_then(as_number);
        Value::Double(match self.function {
            Function::First => return state.pop().filter(|value| !value.is_null()).unwrap_or(NULL),
            Function::List => return Value::Array(state),
            Function::Sample if self.is_compact => {
                return array(state.into_iter().filter_map(|pair| rows::items(pair).pop()));
            }
            Function::Sample => {
                let mut drawn: Vec<_> =
                    (0u64..).map(|at| xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes())).zip(state).collect();
                drawn.compact_sort_by_key(|(draw, _)| *draw);
                return array(drawn.into_iter().take(self.parameter as usize).map(|(_, value)| value));
            }
            Function::Count | Function::Sum => nth(0).unwrap_or(f64::NAN),
            Function::Min => nth(0).unwrap_or(f64::INFINITY),
            Function::Max => nth(0).unwrap_or(f64::NEG_INFINITY),
            Function::Average => nth(0).zip(nth(1)).map_or(f64::NAN, |(sum, count)| sum / count),
            Function::CountDistinct if self.is_compact => packing::digest_count(&state) as f64,
            Function::CountDistinct => count,
            Function::EstimateDistinct => distinct::estimate(&state),
            Function::Quantile if self.is_compact => {
                quantile(packing::numbers(&state).collect(), self.parameter)
            }
            Function::Quantile => quantile(state.iter().filter_map(as_number).collect(), self.parameter),
            Function::Deviation if self.is_compact => Moments::in_state(&state).deviation(),
            Function::Deviation if state.len() < 2 => 0.0,
            Function::Deviation => {
                let numbers = || state.iter().filter_map(as_number);
                let mean = numbers().sum::<f64>() / count;
                (numbers().map(|number| (number - mean) * (number - mean)).sum::<f64>() / (count - 1.0))
                    .sqrt()
            }
        })
    }
}

/// A sample has the rows with the least draws, so it is uniform however they are partitioned. `identity` is a row's key or rank.
fn draw(identity: &Value) -> Value {
    let rank = as_number(identity).unwrap_or_default().to_le_bytes();
    let hash = xxhash_rust::xxh3::xxh3_64(identity.as_bytes().unwrap_or(&rank));
    Value::Double((hash >> (u64::BITS - f64::MANTISSA_DIGITS)) as f64)
}

fn quantile(mut numbers: Vec<f64>, share: f64) -> f64 {
    let rank = (share * numbers.len() as f64).ceil() as usize;
    // Redis adds its tolerance to the rank. With more values its answer depends on their order, so this one is exact.
    let tolerance = if numbers.len() < SKETCH_VALUES { rank / 100 } else { 0 };
    let at = (rank + tolerance).min(numbers.len()).saturating_sub(1);
    // NaN comes last, whatever its sign.
    numbers.retain(|number| !number.is_nan());
    if at < numbers.len() { *numbers.select_nth_unstable_by(at, f64::total_cmp).1 } else { f64::NAN }
}

/// What a standard deviation needs of a set of numbers (Chan, Golub and LeVeque, 1979).
#[derive(Clone, Copy, Default)]
struct Moments {
    count: f64,
    /// One of the numbers. The mean is relative to it, so that large numbers which lie close together lose no digits.
    origin: f64,
    mean: f64,
    /// The sum of the squared distances from the mean.
    squares: f64,
}

impl Moments {
    fn of(number: f64) -> Moments {
        Moments { count: 1.0, origin: number, mean: 0.0, squares: 0.0 }
    }

    fn in_state(state: &[Value]) -> Moments {
        let nth = |at: usize| state.get(at).and_then(as_number).unwrap_or_default();
        Moments { count: nth(0), origin: nth(1), mean: nth(2), squares: nth(3) }
    }

    fn into_state(self) -> Row {
        [self.count, self.origin, self.mean, self.squares].map(Value::Double).into()
    }

    fn join(self, other: Moments) -> Moments {
        if self.count == 0.0 {
            return other;
        } else if other.count == 0.0 {
            return self;
        }
        let count = self.count + other.count;
        let distance = (other.origin - self.origin) + (other.mean - self.mean);
        let mean = self.mean + distance * other.count / count;
        let squares = self.squares + other.squares + distance * distance * self.count * other.count / count;
        Moments { count, origin: self.origin, mean, squares }
    }

    fn deviation(self) -> f64 {
        if self.count < 2.0 {
            0.0
        } else if self.mean.is_finite() {
            (self.squares / (self.count - 1.0)).sqrt()
        } else {
            f64::NAN
        }
    }
}
