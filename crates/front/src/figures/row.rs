//! The rows of the table, and their values.

use std::fmt::{Display, Write};

use prometheus_client::metrics::MetricType;

use super::readings::Readings;
use crate::cores::ledger::HostFigures;
use crate::cores::sheet::{Merge, Sheet};
use crate::statistics::histogram::Log2;

pub(super) struct Metric {
    pub(super) kind: MetricType,
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) info_field: Option<&'static str>,
    /// For that field. A counter is a [`Merge::Total`], and a gauge a [`Merge::Sum`] unless its row says otherwise.
    pub(super) merge: Merge,
    pub(super) read: &'static dyn Read,
}

impl Metric {
    pub(super) const fn info(self, field: &'static str) -> Metric {
        Metric { info_field: Some(field), ..self }
    }

    pub(super) const fn merged(self, merge: Merge) -> Metric {
        Metric { merge, ..self }
    }
}

/// A part of a section of `INFO`.
pub(super) enum Row {
    Field {
        name: &'static str,
        merge: Merge,
        read: &'static dyn Read,
    },
    /// Fields whose names or number vary, such as one for each database.
    Listing(fn(&Readings<'_>, &mut InfoText<'_>)),
    /// A listing that passes its numbers through [`InfoText::merge`].
    MergedListing(fn(&Readings<'_>, &mut InfoText<'_>)),
}

/// Lets each row's closure return its own type.
pub(super) trait Read {
    fn value(&self, readings: &Readings<'_>) -> Value;
}

impl<T: Into<Value>, F: Fn(&Readings<'_>) -> T> Read for F {
    fn value(&self, readings: &Readings<'_>) -> Value {
        self(readings).into()
    }
}

pub(super) const fn counter<T: Into<Value>>(
    name: &'static str,
    help: &'static str,
    read: &'static impl Fn(&Readings<'_>) -> T,
) -> Metric {
    Metric { kind: MetricType::Counter, name, help, info_field: None, merge: Merge::Total, read }
}

pub(super) const fn gauge<T: Into<Value>>(
    name: &'static str,
    help: &'static str,
    read: &'static impl Fn(&Readings<'_>) -> T,
) -> Metric {
    Metric { kind: MetricType::Gauge, name, help, info_field: None, merge: Merge::Sum, read }
}

pub(super) const fn histogram<T: Into<Value>>(
    name: &'static str,
    help: &'static str,
    read: &'static impl Fn(&Readings<'_>) -> T,
) -> Metric {
    Metric { kind: MetricType::Histogram, name, help, info_field: None, merge: Merge::Total, read }
}

pub(super) const fn field<T: Into<Value>>(
    name: &'static str,
    merge: Merge,
    read: &'static impl Fn(&Readings<'_>) -> T,
) -> Row {
    Row::Field { name, merge, read }
}

/// The name and value of each label of a series.
pub(super) type Labels = Vec<(&'static str, String)>;

#[derive(Clone, Debug)]
pub(super) enum Value {
    /// Not measured here, so neither the field nor the metric appears.
    Absent,
    Count(u64),
    /// `INFO` adds a field with the suffix `_human`.
    Bytes(u64),
    /// Seconds in a metric, and microseconds in `INFO`.
    Nanoseconds(u64),
    Real(f64),
    /// Only for `INFO`.
    Text(String),
    /// `INFO` shows their sum.
    Counts(Vec<(Labels, u64)>),
    /// Only for metrics.
    Reals(Vec<(Labels, f64)>),
    /// A bucket is its upper bound and its count. `INFO` shows the total count.
    Histogram {
        sum: f64,
        count: u64,
        buckets: Vec<(f64, u64)>,
    },
}

impl Value {
    pub(super) fn histogram(values: &Log2, unit: f64) -> Value {
        let (sum, count, buckets) = values.buckets(unit);
        Value::Histogram { sum, count, buckets }
    }

    /// Replaces the number that `INFO` shows, and keeps its unit.
    fn map_number(self, replace: impl FnOnce(u64) -> u64) -> Value {
        match self {
            Value::Count(count) | Value::Histogram { count, .. } => Value::Count(replace(count)),
            Value::Counts(series) => Value::Count(replace(series.iter().map(|(_, count)| count).sum())),
            Value::Bytes(bytes) => Value::Bytes(replace(bytes)),
            Value::Nanoseconds(ns) => Value::Nanoseconds(replace(ns)),
            Value::Absent => Value::Absent,
            Value::Real(_) | Value::Text(_) | Value::Reals(_) => {
                unreachable!("only whole numbers are merged")
            }
        }
    }
}

macro_rules! convert {
    ($($source:ty),* => $convert:expr) => {$(
        impl From<$source> for Value {
            fn from(value: $source) -> Value {
                let convert: fn($source) -> Value = $convert;
                convert(value)
            }
        }
    )*};
}

convert!(bool, u16, u32, usize => |count| Value::Count(count as u64));
convert!(u64 => Value::Count);
convert!(f64 => Value::Real);
convert!(String => Value::Text);
convert!(&str => |text| Value::Text(text.to_owned()));

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Value {
        value.map_or(Value::Absent, T::into)
    }
}

/// Whose figures a pass over the table is about.
pub(super) enum Scope<'a> {
    Node,
    /// This node's, which are recorded for its siblings.
    Recorded(&'a mut Sheet),
    Host(&'a HostFigures),
}

/// A reply to `INFO` that is being written.
pub(super) struct InfoText<'a> {
    pub(super) text: String,
    pub(super) scope: Scope<'a>,
}

impl InfoText<'_> {
    /// Takes this node's number for a figure, and returns the number to show.
    pub(super) fn merge(&mut self, name: &str, merge: Merge, own: u64) -> u64 {
        match &mut self.scope {
            Scope::Node => own,
            Scope::Recorded(sheet) => {
                sheet.record(name, merge, own);
                own
            }
            Scope::Host(figures) => figures.get(name, merge),
        }
    }

    pub(super) fn put_merged(&mut self, name: &str, merge: Merge, own: Value) {
        let value = match merge {
            Merge::Same => own,
            _ => own.map_number(|number| self.merge(name, merge, number)),
        };
        self.put_value(name, value);
    }

    pub(super) fn put(&mut self, name: &str, value: &dyn Display) {
        write!(self.text, "{name}:{value}\r\n").expect("a string grows");
    }

    /// Writes `name` and `name_human`.
    fn put_bytes(&mut self, name: &str, bytes: u64) {
        const UNITS: [&str; 4] = ["K", "M", "G", "T"];
        self.put(name, &bytes);
        // The exponent of the largest power of 1,024 that has a unit and does not exceed `bytes`.
        let power = (bytes.max(1).ilog2() as usize / 10).min(UNITS.len());
        let human = if power == 0 {
            format!("{bytes}B")
        } else {
            let scaled = bytes as f64 / (1u64 << (10 * power)) as f64;
            format!("{scaled:.2}{}", UNITS[power - 1])
        };
        self.put(&format!("{name}_human"), &human);
    }

    fn put_value(&mut self, name: &str, value: Value) {
        match value {
            Value::Absent | Value::Reals(_) => {}
            Value::Count(count) | Value::Histogram { count, .. } => self.put(name, &count),
            Value::Bytes(bytes) => self.put_bytes(name, bytes),
            Value::Nanoseconds(ns) => self.put(name, &(ns / 1_000)),
            Value::Real(number) => self.put(name, &number),
            Value::Text(text) => self.put(name, &text),
            Value::Counts(series) => self.put(name, &series.iter().map(|(_, count)| count).sum::<u64>()),
        }
    }
}
