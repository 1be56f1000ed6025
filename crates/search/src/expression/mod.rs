//! The expressions of `APPLY`, `FILTER` and an index's `FILTER`: arithmetic, comparisons, logic and functions.
//!
//! Redis fails a query that computes with a missing value. Here the result is missing too, and a comparison with it does not hold. The
//! filter of an index follows Redis exactly, because there a failure decides which documents are indexed.

mod dates;
mod functions;
mod parse;

use core::cell::Cell;
use core::cmp::Ordering;

use keypact_data::internal::handlers::*;

use self::functions::{Body, Function};
use crate::account::Account;
use crate::rows::{self, as_number};
use crate::words::Fallible;

/// The property that `matched_terms()` reads. No expression can spell it.
pub(crate) const MATCHED_TERMS: &[u8] = b"\0matched terms";
const NOT_A_NUMBER: ErrorReply = error("Invalid numeric value: an operand of the expression is not a number");

pub(crate) struct Expression(Node);

enum Node {
    Constant(Value),
    Column(usize),
    Not(Box<Node>),
    Call(&'static Function, Vec<Node>),
    /// The operators apply from left to right.
    Chain(Box<Node>, Vec<(Operator, Node)>),
}

#[derive(Clone, Copy)]
enum Operator {
    Or,
    And,
    Compare(Comparison),
    Arithmetic(fn(f64, f64) -> f64),
}

/// The limits of some work on rows.
#[derive(Clone, Copy)]
pub(crate) struct Meter<'a> {
    pub(crate) account: &'a Account,
    /// It is called with the estimated nanoseconds before each piece of work.
    pub(crate) spend: &'a dyn Fn(usize) -> Fallible<()>,
}

/// A [`Meter::spend`] for work that has no reader.
pub(crate) fn time_limit(ns: usize) -> impl Fn(usize) -> Fallible<()> {
    let left_ns = Cell::new(ns);
    move |ns| {
        let left =
            left_ns.get().checked_sub(ns).ok_or(error("the steps of the query would take too long"))?;
        left_ns.set(left);
        Ok(())
    }
}

pub(crate) fn is_true(value: &Value) -> bool {
    match rows::first(value) {
        Value::Double(number) => *number != 0.0,
        Value::Array(items) => !items.is_empty(),
        other => other.as_bytes().is_some_and(|text| !text.is_empty()),
    }
}

fn truth(holds: bool) -> Value {
    Value::Double(holds.into())
}

impl Expression {
    /// `resolve` returns the column of a property.
    pub(crate) fn parse(
        text: &[u8],
        resolve: &mut dyn FnMut(&[u8]) -> Fallible<usize>,
    ) -> Fallible<Expression> {
        parse::parse(text, resolve).map(Expression)
    }

    pub(crate) fn column(column: usize) -> Expression {
        Expression(Node::Column(column))
    }

    /// The result is added to the account.
    pub(crate) fn evaluate(&self, row: &[Value], meter: Meter<'_>) -> Reply {
        Evaluator { row, meter, is_strict: false }.evaluate(&self.0)
    }

    /// Whether a document passes the filter of an index. The limits depend only on the row, so all replicas agree.
    pub(crate) fn admits(&self, row: &[Value]) -> bool {
        let bytes = rows::memory_bytes(row) + (1 << 20);
        let meter = Meter { account: &Account::private(8 * bytes), spend: &time_limit(64 * bytes) };
        Evaluator { row, meter, is_strict: true }.evaluate(&self.0).is_ok_and(|value| is_true(&value))
    }
}

struct Evaluator<'a> {
    row: &'a [Value],
    meter: Meter<'a>,
    /// Whether all that Redis refuses is an error.
    is_strict: bool,
}

impl Evaluator<'_> {
    fn evaluate(&self, node: &Node) -> Reply {
        let account = self.meter.account;
        let before = account.bytes();
        let value = match node {
            Node::Constant(value) => value.clone(),
            Node::Column(column) => self.row[*column].clone(),
            Node::Not(operand) => truth(!self.condition(operand)?),
            Node::Call(function, arguments) => self.call(function, arguments)?,
            Node::Chain(first, rest) => {
                rest.iter().try_fold(self.evaluate(first)?, |left, (operator, right)| {
                    account.set(before + rows::cell_bytes(&left))?;
                    self.operate(*operator, &left, right)
                })?
            }
        };
        let bytes = rows::cell_bytes(&value);
        // This pays for one pass of whatever uses the value.
        (self.meter.spend)(bytes / 2)?;
        account.set(before + bytes).map(|()| value)
    }

    /// The result of an operation that lacks an operand.
    fn missing(&self) -> Reply {
        require(!self.is_strict, "a property has no value").map(|()| Value::Null)
    }

    fn condition(&self, node: &Node) -> Fallible<bool> {
        match self.evaluate(node)? {
            Value::Null => self.missing().map(|_| false),
            value => Ok(is_true(&value)),
        }
    }

    fn operate(&self, operator: Operator, left: &Value, right: &Node) -> Reply {
        if matches!((operator, is_true(left)), (Operator::Or, true) | (Operator::And, false)) {
            return Ok(truth(is_true(left)));
        }
        let right = self.evaluate(right)?;
        match (operator, rows::first(left), rows::first(&right)) {
            (Operator::Or | Operator::And, _, right) => Ok(truth(is_true(right))),
            (Operator::Compare(comparison), Value::Null, _)
            | (Operator::Compare(comparison), _, Value::Null) => {
                Ok(truth(!self.is_strict && comparison.holds(None)))
            }
            (Operator::Compare(comparison), a, b) => match (compare(a, b), comparison) {
                (order @ Some(_), _) | (order, Comparison::Equal | Comparison::Unequal) => {
                    Ok(truth(comparison.holds(order)))
                }
                (None, _) if !self.is_strict => Ok(truth(false)),
                (None, _) => Err(error("Error converting string: it is compared with a number")),
            },
            (Operator::Arithmetic(_), a, b) if a.is_null() || b.is_null() => self.missing(),
            (Operator::Arithmetic(function), a, b) => {
                let (a, b) = as_number(a).zip(as_number(b)).ok_or(NOT_A_NUMBER)?;
                Ok(Value::Double(function(a, b)))
            }
        }
    }

    fn call(&self, function: &Function, arguments: &[Node]) -> Reply {
        let evaluated = if matches!(function.body, Body::Case) { &[] } else { arguments };
        let values: Vec<Value> = evaluated
            .iter()
            .map(|node| self.evaluate(node).map(rows::into_first))
            .collect::<Fallible<_>>()?;
        let lacks_value = values.iter().any(|value| matches!(value, Value::Null));
        let result = match function.body {
            Body::Case => {
                return self.evaluate(&arguments[if self.condition(&arguments[0])? { 1 } else { 2 }]);
            }
            Body::Exists => Ok(truth(!lacks_value)),
            _ if lacks_value => self.missing(),
            Body::Number(body) => Ok(Value::Double(as_number(&values[0]).map_or(f64::NAN, body))),
            Body::Date(body) => {
                Ok(dates::Moment::of(&values[0]).map_or(rows::NULL, |at| Value::Double(body(at))))
            }
            Body::Measure(_) if values.iter().any(Value::is_null) => self.missing(),
            Body::Measure(body) if !self.is_strict => {
                body(&values.into_iter().map(|value| rows::show(value, true)).collect::<Vec<_>>(), self.meter)
            }
            Body::Measure(body) | Body::General(body) => body(&values, self.meter),
        };
        result.map_err(|error| match error == functions::WRONG_TYPE {
            true => ErrorReply::err(format!("Invalid type for an argument of function '{}'", function.name)),
            false => error,
        })
    }
}

/// Redis's comparison, in which null is least and NaN equals every number. It fails for a number and a text that is none.
fn compare(a: &Value, b: &Value) -> Option<Ordering> {
    match (rows::first(a), rows::first(b)) {
        (a, b) if a.is_null() || b.is_null() => Some(b.is_null().cmp(&a.is_null())),
        (Value::Double(_), Value::Double(_) | Value::Bulk(_)) | (Value::Bulk(_), Value::Double(_)) => {
            Some(as_number(a)?.partial_cmp(&as_number(b)?).unwrap_or(Ordering::Equal))
        }
        (Value::Array(a), Value::Array(b)) => {
            let mut orders = a.iter().zip(b).map(|(a, b)| compare(a, b));
            orders.find(|order| *order != Some(Ordering::Equal)).unwrap_or(Some(a.len().cmp(&b.len())))
        }
        (a, b) => Some(a.as_bytes().unwrap_or_default().cmp(b.as_bytes().unwrap_or_default())),
    }
}
