//! Decodes replies as a client would.

use bytes::BytesMut;
use keypact_checker::internal::Text;
use keypact_resp::{Limits, Value, ValueParser, Version};

use crate::cluster::history::items;

/// The reply after its way over a connection, on which a list of strings is an ordinary array.
pub(in crate::cluster) fn received(reply: &Value) -> Value {
    let mut bytes = BytesMut::new();
    reply.encode(Version::Resp3, &mut bytes);
    ValueParser::new(Limits::default()).next(&mut bytes).ok().flatten().expect("a reply is valid RESP")
}

pub(in crate::cluster) fn text(value: &Value) -> Option<Text> {
    match value {
        Value::Integer(number) => Some(Text(number.to_string().into_bytes())),
        Value::Double(number) => Some(Text(number.to_string().into_bytes())),
        _ => Some(Text(value.as_bytes()?.to_vec())),
    }
}

pub(in crate::cluster) fn parse<T: std::str::FromStr>(value: &Value) -> Option<T> {
    text(value)?.parse()
}

/// Decodes each item of an array.
pub(in crate::cluster) fn each<T, C: FromIterator<T>>(
    array: &Value,
    decode: impl Fn(&Value) -> Option<T>,
) -> Option<C> {
    items(array)?.iter().map(decode).collect()
}

#[derive(Debug)]
pub(in crate::cluster) struct Change {
    pub(in crate::cluster) key: Option<String>,
    pub(in crate::cluster) operation: String,
    pub(in crate::cluster) values: Vec<Text>,
    pub(in crate::cluster) time_ms: u64,
    pub(in crate::cluster) transaction: Option<Text>,
    pub(in crate::cluster) keyspace: String,
    pub(in crate::cluster) database: u8,
    pub(in crate::cluster) cause: String,
}

impl Change {
    pub(in crate::cluster) fn decode(value: &Value) -> Option<Change> {
        let [key, operation, values, time, transaction, keyspace, database, cause, ..] = items(value)? else {
            return None;
        };
        Some(Change {
            key: if key.is_null() { None } else { Some(parse(key)?) },
            operation: parse(operation)?,
            values: each(values, text)?,
            time_ms: parse(time)?,
            transaction: text(transaction),
            keyspace: parse(keyspace)?,
            database: parse(database)?,
            cause: parse(cause)?,
        })
    }

    /// The number that it stores, if its key has this suffix.
    pub(in crate::cluster) fn number(&self, suffix: char) -> Option<u64> {
        self.key.as_ref().filter(|key| key.ends_with(suffix) && self.operation == "set")?;
        self.values.first()?.parse()
    }
}
