//! Building blocks of the controller's replies.

use bytes::Bytes;
use keypact_protocol::NodeId;
use keypact_resp::Value;

pub(crate) fn text(text: impl AsRef<[u8]>) -> Value {
    Value::Bulk(Bytes::copy_from_slice(text.as_ref()))
}

pub(crate) fn integer(number: impl TryInto<i64>) -> Value {
    Value::Integer(number.try_into().unwrap_or(i64::MAX))
}

pub(crate) fn optional(number: Option<u64>) -> Value {
    number.map_or(Value::Null, integer)
}

pub(crate) fn node_ids(nodes: impl IntoIterator<Item = NodeId>) -> Value {
    Value::Array(nodes.into_iter().map(|node| integer(node.0)).collect())
}

pub(crate) fn map(fields: Vec<(&'static str, Value)>) -> Value {
    Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
}

pub(crate) fn refusal(reason: String) -> Value {
    Value::error("ERR", reason)
}

pub(crate) fn has_code(value: &Value, code: &str) -> bool {
    matches!(value, Value::Error(error) if error.code == code)
}
