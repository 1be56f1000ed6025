//! Replies in their RESP3 form, patterns for those that Redis leaves open, and their conversion to RESP2 and through Lua.

use bytes::Bytes;
use keypact_resp::Value;

/// How a reply reaches the client.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Dialect {
    pub(super) is_resp3: bool,
    pub(super) is_lua: bool,
}

impl Dialect {
    /// In RESP3, a script gets null as `nil`, which ends an array and removes an entry of a map.
    fn keeps(self, reply: &Reply) -> bool {
        !(self.is_lua && self.is_resp3 && *reply == Reply::Null)
    }
}

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Reply {
    Null,
    Integer(i64),
    Double(f64),
    Boolean(bool),
    Text(Bytes),
    Status(Bytes),
    /// The code of an error.
    Error(String),
    Array(Vec<Reply>),
    Set(Vec<Reply>),
    /// Each entry is an array of two.
    Map(Vec<Reply>),
    /// Anything but an error. This and the following variants are patterns.
    Any,
    /// An integer within inclusive bounds.
    Between(i64, i64),
    /// A decimal number, and its greatest error.
    Near(f64, f64),
    OneOf(Vec<Reply>),
    /// An array in any order.
    Unordered(Vec<Reply>),
    /// A map that has at least these fields.
    Fields(Vec<(&'static str, Reply)>),
    /// An array of pairs, which RESP2 flattens.
    Pairs(Box<Reply>),
    /// Up to so many distinct items. With a negative count, there are exactly so many, and they may repeat.
    Sample(Vec<Reply>, i64),
}

pub(super) const OK: Reply = status("OK");

pub(super) const fn status(name: &'static str) -> Reply {
    Reply::Status(Bytes::from_static(name.as_bytes()))
}

pub(super) fn text(bytes: impl AsRef<[u8]>) -> Reply {
    Reply::Text(Bytes::copy_from_slice(bytes.as_ref()))
}

pub(super) fn text_or_null(bytes: Option<impl AsRef<[u8]>>) -> Reply {
    bytes.map_or(Reply::Null, text)
}

pub(super) fn number(value: impl Into<usize>) -> Reply {
    Reply::Integer(value.into() as i64)
}

pub(super) fn array(items: impl IntoIterator<Item = Reply>) -> Reply {
    Reply::Array(items.into_iter().collect())
}

impl From<&Value> for Reply {
    fn from(value: &Value) -> Reply {
        match value {
            Value::Null | Value::NullArray => Reply::Null,
            Value::Integer(value) => Reply::Integer(*value),
            Value::Double(value) => Reply::Double(*value),
            Value::Boolean(value) => Reply::Boolean(*value),
            Value::Bulk(bytes) => Reply::Text(bytes.clone()),
            Value::Simple(name) => status(name),
            Value::Status(name) => Reply::Status(name.clone()),
            Value::Error(error) => Reply::Error(error.code.to_string()),
            Value::Array(items) => array(items.iter().map(Reply::from)),
            Value::Set(items) => Reply::Set(items.iter().map(Reply::from).collect()),
            Value::Map(entries) => {
                Reply::Map(entries.iter().map(|(name, value)| array([name.into(), value.into()])).collect())
            }
            other => Reply::Error(format!("no modelled command returns {other:?}")),
        }
    }
}

impl Reply {
    pub(super) fn items(&self) -> &[Reply] {
        match self {
            Reply::Array(items) | Reply::Set(items) | Reply::Map(items) => items,
            _ => &[],
        }
    }

    /// Its text, or that of its first item.
    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Reply::Text(bytes) | Reply::Status(bytes) => bytes,
            _ => self.items().first().map_or(&[], Reply::bytes),
        }
    }

    pub(super) fn string(&self) -> String {
        String::from_utf8_lossy(self.bytes()).into_owned()
    }

    /// The items of a flat array, two by two.
    pub(super) fn paired(&self) -> Vec<Reply> {
        self.items().chunks(2).map(|pair| Reply::Array(pair.to_vec())).collect()
    }

    /// Whether `actual` is this reply in the given dialect.
    pub(super) fn accepts(&self, actual: &Reply, dialect: Dialect) -> bool {
        let is_resp3 = dialect.is_resp3;
        match (self, actual) {
            (Reply::Any, _) => !matches!(actual, Reply::Error(_)),
            (Reply::Integer(value), _) if dialect.is_lua => *actual == Reply::Integer(*value as f64 as i64),
            (Reply::Boolean(value), _) if !is_resp3 => *actual == number(*value),
            (Reply::Double(value), Reply::Text(_)) if !is_resp3 => actual.string().parse() == Ok(*value),
            (Reply::Between(low, high), Reply::Integer(value)) => (low..=high).contains(&value),
            (Reply::Near(value, error), Reply::Double(found)) => (found - value).abs() <= *error,
            (Reply::Near(..), Reply::Text(_)) => {
                actual.string().parse().is_ok_and(|found| self.accepts(&Reply::Double(found), dialect))
            }
            (Reply::OneOf(choices), _) => choices.iter().any(|choice| choice.accepts(actual, dialect)),
            (Reply::Array(items), Reply::Array(found)) => {
                items.iter().take_while(|item| dialect.keeps(item)).count() == found.len()
                    && items.iter().zip(found).all(|(item, found)| item.accepts(found, dialect))
            }
            (Reply::Unordered(items), Reply::Array(found)) => is_permutation(items, found, dialect),
            (Reply::Set(items), Reply::Set(found)) | (Reply::Map(items), Reply::Map(found)) => {
                is_resp3 && is_permutation(items, found, dialect)
            }
            (Reply::Set(items), Reply::Array(found)) => !is_resp3 && is_permutation(items, found, dialect),
            (Reply::Map(items), Reply::Array(_)) => {
                !is_resp3 && is_permutation(items, &actual.paired(), dialect)
            }
            (Reply::Fields(fields), _) => {
                let entries = if is_resp3 { actual.items().to_vec() } else { actual.paired() };
                fields.iter().all(|(name, value)| {
                    match entries.iter().find(|entry| entry.bytes() == name.as_bytes()).map(Reply::items) {
                        Some([_, found]) => value.accepts(found, dialect),
                        _ => !dialect.keeps(value),
                    }
                })
            }
            (Reply::Pairs(pairs), _) if is_resp3 => pairs.accepts(actual, dialect),
            (Reply::Pairs(pairs), Reply::Array(_)) => pairs.accepts(&Reply::Array(actual.paired()), dialect),
            (Reply::Sample(items, count), Reply::Array(found) | Reply::Set(found)) => {
                let may_repeat = *count < 0 && !items.is_empty();
                let available = if may_repeat { usize::MAX } else { items.len() };
                let has_right_count = found.len() == available.min(count.unsigned_abs() as usize);
                let is_known = |found: &Reply| items.iter().any(|item| item.accepts(found, dialect));
                let are_distinct = || sorted(found).windows(2).all(|pair| pair[0] != pair[1]);
                has_right_count && found.iter().all(is_known) && (may_repeat || are_distinct())
            }
            _ => self == actual,
        }
    }
}

fn sorted(items: &[Reply]) -> Vec<&Reply> {
    let mut items: Vec<&Reply> = items.iter().collect();
    items.sort_by_key(|item| item.bytes());
    items
}

fn is_permutation(items: &[Reply], found: &[Reply], dialect: Dialect) -> bool {
    items.len() == found.len()
        && sorted(items).into_iter().zip(sorted(found)).all(|(item, found)| item.accepts(found, dialect))
}
