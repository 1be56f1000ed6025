//! The expressions of `APPLY` and `FILTER`: arithmetic, comparisons, logic and a few functions. An operation on null gives null.

use keypact_data::internal::handlers::*;

use crate::Account;
use crate::rows::{self, Row, as_number};
use crate::text::is_word_byte;
use crate::words::{Fallible, lookup, real};

pub(super) enum Expression {
    Constant(Value),
    Column(usize),
    Call(Function, Box<Expression>),
    /// The operators apply from left to right.
    Chain(Box<Expression>, Vec<(Operator, Expression)>),
}

#[derive(Clone, Copy)]
pub(super) enum Operator {
    Or,
    And,
    Compare(Comparison),
    Arithmetic(fn(f64, f64) -> f64),
    Strings(fn(&str, &str) -> usize),
}

#[derive(Clone, Copy)]
pub(super) enum Function {
    Test(fn(&Value) -> bool),
    Number(fn(f64) -> f64),
    String(fn(&str) -> Value),
}

/// The operators, from those that bind least. Comparisons come at the empty level.
const LEVELS: &[&[(&str, Operator)]] = &[
    &[("||", Operator::Or)],
    &[("&&", Operator::And)],
    &[],
    &[("+", Operator::Arithmetic(|a, b| a + b)), ("-", Operator::Arithmetic(|a, b| a - b))],
    &[
        ("*", Operator::Arithmetic(|a, b| a * b)),
        ("/", Operator::Arithmetic(|a, b| a / b)),
        ("%", Operator::Arithmetic(|a, b| a % b)),
    ],
    &[("^", Operator::Arithmetic(libm::pow))],
];

const UNARY: &[(&str, Function)] = &[
    ("exists", Function::Test(|value| !value.is_null())),
    ("abs", Function::Number(f64::abs)),
    ("ceil", Function::Number(f64::ceil)),
    ("floor", Function::Number(f64::floor)),
    ("sqrt", Function::Number(f64::sqrt)),
    ("log", Function::Number(libm::log)),
    ("log2", Function::Number(libm::log2)),
    ("exp", Function::Number(libm::exp)),
    ("to_number", Function::Number(|number| number)),
    ("to_str", Function::String(|text| copied(text.as_bytes()))),
    ("lower", Function::String(|text| Value::bulk(text.to_lowercase()))),
    ("upper", Function::String(|text| Value::bulk(text.to_uppercase()))),
    ("strlen", Function::String(|text| Value::Double(text.len() as f64))),
];

const BINARY: &[(&str, Operator)] = &[
    ("startswith", Operator::Strings(|text, start| text.starts_with(start).into())),
    ("contains", Operator::Strings(|text, part| text.matches(part).count())),
];

type Resolve<'a> = &'a mut dyn FnMut(&[u8]) -> Fallible<usize>;

pub(super) fn is_true(value: &Value) -> bool {
    match value {
        Value::Double(number) => *number != 0.0,
        _ => !value.is_null() && value.as_bytes() != Some(b""),
    }
}

fn truth(holds: bool) -> Value {
    Value::Double(holds.into())
}

fn number_of(value: &Value) -> Fallible<f64> {
    as_number(value).ok_or(error("an operand of the expression is not a number"))
}

fn text_of(value: Value) -> String {
    String::from_utf8_lossy(rows::show(value, true).as_bytes().unwrap_or_default()).into_owned()
}

impl Expression {
    pub(super) fn parse(text: &[u8], resolve: Resolve<'_>) -> Fallible<Expression> {
        let mut input = Scanner::new(text);
        chain(&mut input, LEVELS, resolve).and_then(|expression| input.finish().map(|()| expression))
    }

    /// The result is added to the account.
    pub(super) fn evaluate(&self, row: &Row, account: &Account) -> Reply {
        let before = account.bytes();
        let value = match self {
            Expression::Constant(value) => value.clone(),
            Expression::Column(column) => row[*column].clone(),
            Expression::Call(function, operand) => match (function, operand.evaluate(row, account)?) {
                (Function::Test(test), value) => truth(test(&value)),
                (_, Value::Null) => Value::Null,
                (Function::Number(function), value) => Value::Double(function(number_of(&value)?)),
                (Function::String(function), value) => function(&text_of(value)),
            },
            Expression::Chain(first, rest) => {
                rest.iter().try_fold(first.evaluate(row, account)?, |left, (operator, right)| {
                    account.set(before + rows::cell_bytes(&left))?;
                    operator.apply(left, right, row, account)
                })?
            }
        };
        account.set(before + rows::cell_bytes(&value)).map(|()| value)
    }
}

impl Operator {
    fn apply(self, left: Value, right: &Expression, row: &Row, account: &Account) -> Reply {
        if matches!((self, is_true(&left)), (Operator::Or, true) | (Operator::And, false)) {
            return Ok(truth(is_true(&left)));
        }
        Ok(match (self, left, right.evaluate(row, account)?) {
            (Operator::Or | Operator::And, _, right) => truth(is_true(&right)),
            (Operator::Compare(comparison), Value::Bulk(a), Value::Bulk(b)) => {
                truth(comparison.holds(Some(a.cmp(&b))))
            }
            (Operator::Compare(comparison), a, b) => {
                truth(comparison.holds(as_number(&a).zip(as_number(&b)).and_then(|(a, b)| a.partial_cmp(&b))))
            }
            (_, Value::Null, _) | (_, _, Value::Null) => Value::Null,
            (Operator::Arithmetic(function), a, b) => Value::Double(function(number_of(&a)?, number_of(&b)?)),
            (Operator::Strings(function), a, b) => Value::Double(function(&text_of(a), &text_of(b)) as f64),
        })
    }
}

fn chain(
    input: &mut Scanner<'_>,
    levels: &[&[(&str, Operator)]],
    resolve: Resolve<'_>,
) -> Fallible<Expression> {
    let Some((operators, tighter)) = levels.split_first() else {
        return input.enter().and_then(|()| operand(input, resolve)).inspect(|_| input.leave());
    };
    let next = |input: &mut Scanner<'_>| match operators {
        [] => input.take_any(Comparison::TOKENS).map(Operator::Compare),
        _ => input.take_any(operators),
    };
    let first = chain(input, tighter, resolve)?;
    let mut rest = Vec::new();
    while let Some(operator) = next(input) {
        require(!tighter.is_empty() || rest.is_empty(), "a power of a power needs parentheses")?;
        rest.push((operator, chain(input, tighter, resolve)?));
    }
    Ok(if rest.is_empty() { first } else { Expression::Chain(Box::new(first), rest) })
}

fn operand(input: &mut Scanner<'_>, resolve: Resolve<'_>) -> Fallible<Expression> {
    if let Some(function) = input.take_any(&[
        ("!", Function::Test(|value| !is_true(value))),
        ("-", Function::Number(|number| -number)),
    ]) {
        return Ok(Expression::Call(function, Box::new(chain(input, &[], resolve)?)));
    } else if input.take("@") {
        return resolve(&unescape(input.take_escaped(is_word_byte))).map(Expression::Column);
    } else if let Some(text) = input.take_quoted() {
        return Ok(Expression::Constant(Value::bulk(unescape(text))));
    }
    let mut word = input.take_while(|byte| is_word_byte(byte) || byte == b'.').to_vec();
    if !input.take("(") {
        if matches!(word.last(), Some(b'e' | b'E')) {
            word.extend(
                [input.take_while(|byte| b"+-".contains(&byte)), input.take_while(is_word_byte)].concat(),
            );
        }
        return real(&word)
            .map(|number| Expression::Constant(Value::Double(number)))
            .map_err(|_| input.fail("expected a value"));
    }
    let expression = match lookup("function", &word, BINARY) {
        _ if word.is_empty() => chain(input, LEVELS, resolve)?,
        Ok((_, operator)) => {
            let first = chain(input, LEVELS, resolve).and_then(|first| input.require(",").map(|()| first))?;
            Expression::Chain(Box::new(first), vec![(operator, chain(input, LEVELS, resolve)?)])
        }
        Err(_) => {
            Expression::Call(lookup("function", &word, UNARY)?.1, Box::new(chain(input, LEVELS, resolve)?))
        }
    };
    input.require(")").map(|()| expression)
}
