//! The rows that partitions return. A cell is a double, a string, a list, [`NULL`], [`several`] values, or `Value::Null` if it is missing.

use core::cmp::Ordering;

use keypact_data::internal::float;
use keypact_data::internal::handlers::*;

pub(crate) type Row = Vec<Value>;

pub(crate) const CELL_BYTES: usize = size_of::<Value>();

/// A null that is a value: that of JSON, of a function, or the key of a group. Unlike a missing cell, it exists and sorts as the least.
pub(crate) const NULL: Value = Value::NullArray;

/// The matches of a JSON path in dialect 3. The cell counts as its first value, and is shown as the text of all.
pub(crate) fn several(first: Value, text: Value) -> Value {
    Value::Set(vec![first, text])
}

/// The value that a cell counts as.
#[inline]
pub(crate) fn first(cell: &Value) -> &Value {
    if let Value::Set(parts) = cell { parts.first().unwrap_or(cell) } else { cell }
}

pub(crate) fn into_first(cell: Value) -> Value {
    if let Value::Set(_) = cell { first(&cell).clone() } else { cell }
}

pub(crate) fn items(value: Value) -> Vec<Value> {
    if let Value::Array(items) = value { items } else { Vec::new() }
}

pub(crate) fn as_number(cell: &Value) -> Option<f64> {
    match first(cell) {
        Value::Double(number) => Some(*number),
        Value::Integer(number) => Some(*number as f64),
        other => str::from_utf8(other.as_bytes()?).ok()?.parse().ok(),
    }
}

/// Turns text into a double if it is a number.
pub(crate) fn numeric(cell: Value) -> Value {
    cell.as_bytes().and_then(float::parse).map_or(cell, Value::Double)
}

/// A total order: null, numbers, lists and strings. A missing cell comes last in both directions, after NaN.
pub(crate) fn order(a: &Value, b: &Value, is_descending: bool) -> Ordering {
    const UNORDERED: u8 = 4;
    let class = |cell: &Value| match cell {
        Value::Null => UNORDERED + 1,
        Value::Double(number) if number.is_nan() => UNORDERED,
        Value::NullArray => 0,
        Value::Double(_) => 1,
        Value::Array(_) => 2,
        _ => 3,
    };
    let ascending = match (first(a), first(b)) {
        (Value::Double(a), Value::Double(b)) if let Some(order) = a.partial_cmp(b) => order,
        (Value::Bulk(a), Value::Bulk(b)) => a.cmp(b),
        (Value::Array(a), Value::Array(b)) => {
            let mut orders = a.iter().zip(b).map(|(a, b)| order(a, b, false));
            orders.find(|order| order.is_ne()).unwrap_or(a.len().cmp(&b.len()))
        }
        (a, b) if class(a).max(class(b)) >= UNORDERED => return class(a).cmp(&class(b)),
        (a, b) => class(a).cmp(&class(b)),
    };
    if is_descending { ascending.reverse() } else { ascending }
}

/// Compares rows by columns, each of which may be descending, and then by their first.
pub(crate) fn order_by(columns: &[(usize, bool)], a: &Row, b: &Row) -> Ordering {
    let mut orders =
        columns.iter().chain(&[(0, false)]).map(|&(at, is_descending)| order(&a[at], &b[at], is_descending));
    orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

/// A cell in a reply. Redis rounds most fractions to 12 digits.
pub(crate) fn show(cell: Value, is_rounded: bool) -> Value {
    let is_integer = |number: f64| number == number as i64 as f64 && number < i64::MAX as f64;
    Value::bulk(match cell {
        Value::Double(number) if number.is_nan() => "nan".to_owned(),
        Value::Double(number) if is_integer(number) => (number as i64).to_string(),
        Value::Double(number) if is_rounded => twelve_digits(number),
        Value::Double(number) => float::format_shortest(number),
        Value::Array(items) => return array(items.into_iter().map(|item| show(item, is_rounded))),
        Value::Set(mut parts) => return parts.pop().unwrap_or(Value::Null),
        Value::NullArray => return Value::Null,
        other => return other,
    })
}

/// C's `%.12g`.
fn twelve_digits(number: f64) -> String {
    let scientific = format!("{number:.11e}");
    let Some((digits, exponent)) = scientific.split_once('e') else { return scientific };
    match exponent.parse::<i32>().expect("an exponent is a number") {
        -4..12 => scientific.parse().unwrap_or(number).to_string(),
        exponent => format!("{}e{exponent:+03}", digits.trim_end_matches('0').trim_end_matches('.')),
    }
}

/// About the memory of a cell, with all that it refers to. A shared string counts each time, as it will in the reply.
pub(crate) fn cell_bytes(cell: &Value) -> usize {
    const ALLOCATION_BYTES: usize = 16;
    let content = match cell {
        Value::Array(items) | Value::Set(items) => memory_bytes(items),
        Value::Map(pairs) => pairs.iter().map(|(name, value)| cell_bytes(name) + cell_bytes(value)).sum(),
        _ => cell.as_bytes().map_or(0, |text| ALLOCATION_BYTES + text.len()),
    };
    CELL_BYTES + content
}

pub(crate) fn memory_bytes(cells: &[Value]) -> usize {
    cells.iter().map(cell_bytes).sum()
}

/// Pairs an answer with its size, so that the main thread of the client's node need not measure it.
pub(crate) fn with_size(answer: Value, bytes: usize) -> Value {
    Value::Map(vec![(number(bytes), answer)])
}

pub(crate) fn without_size(answer: Value) -> Value {
    let Value::Map(mut pairs) = answer else { return answer };
    pairs.pop().map_or(Value::Null, |(_, answer)| answer)
}

/// About the memory of a partition's answer. It takes constant time from cluster version 5 on.
pub fn answer_bytes(answer: &Value) -> usize {
    if let Value::Map(pairs) = answer
        && let [(Value::Integer(bytes), _)] = pairs[..]
    {
        return bytes as usize;
    }
    cell_bytes(answer)
}

/// A partition's answer: a count, and then rows.
pub(crate) fn encode(total: usize, rows: impl IntoIterator<Item = Row>) -> Value {
    array([number(total)].into_iter().chain(rows.into_iter().map(Value::Array)))
}

/// Joins the partitions' answers, whose rows have `width` cells.
pub(crate) fn decode(answers: Vec<Value>, width: usize) -> Result<(usize, Vec<Row>), ErrorReply> {
    let mut total = 0;
    let mut rows = Vec::new();
    for mut answer in answers.into_iter().map(|answer| items(answer).into_iter()) {
        total += answer.next().as_ref().and_then(as_number).ok_or(MALFORMED)? as usize;
        rows.extend(answer.map(items));
    }
    if rows.iter().all(|row| row.len() == width) { Ok((total, rows)) } else { Err(MALFORMED) }
}

/// The reply to a query in RESP3.
pub(crate) fn resp3_reply(total: usize, results: impl Iterator<Item = Vec<(&'static str, Value)>>) -> Value {
    named([
        ("attributes", array([])),
        ("format", Value::bulk("STRING")),
        ("results", array(results.map(|fields| named(fields.into_iter().chain([("values", array([]))]))))),
        ("total_results", number(total)),
        ("warning", array([])),
    ])
}

/// Keeps the least `limit` of many items, in linear time.
pub(crate) struct Best<T, F> {
    /// Each with the memory that it refers to.
    items: Vec<(T, usize)>,
    referenced_bytes: usize,
    limit: usize,
    /// Whether the item at `limit` is known to be beaten by all before it.
    has_bound: bool,
    compare: F,
}

impl<T, F: Fn(&T, &T) -> Ordering> Best<T, F> {
    pub(crate) fn new(limit: usize, compare: F) -> Best<T, F> {
        Best { items: Vec::new(), referenced_bytes: 0, limit, has_bound: false, compare }
    }

    #[inline]
    pub(crate) fn push(&mut self, item: T, referenced_bytes: usize) {
        if self.has_bound && (self.compare)(&item, &self.items[self.limit].0).is_ge() {
            return;
        }
        self.items.push((item, referenced_bytes));
        self.referenced_bytes += referenced_bytes;
        if self.items.len() / 2 > self.limit {
            self.items.select_nth_unstable_by(self.limit, |a, b| (self.compare)(&a.0, &b.0));
            self.referenced_bytes -=
                self.items.drain(self.limit + 1..).map(|(_, bytes)| bytes).sum::<usize>();
            self.has_bound = true;
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.items.capacity() * size_of::<(T, usize)>() + self.referenced_bytes
    }

    /// Returns them in ascending order.
    pub(crate) fn finish(mut self) -> Vec<T> {
        self.items.sort_unstable_by(|a, b| (self.compare)(&a.0, &b.0));
        self.items.into_iter().take(self.limit).map(|(item, _)| item).collect()
    }
}
