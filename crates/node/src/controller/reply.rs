//! Building blocks of the controller's replies.

use bytes::Bytes;
use keypact_protocol::NodeId;
use keypact_resp::Value;

pub(super) fn text(text: impl AsRef<[u8]>) -> Value {
    Value::Bulk(Bytes::copy_from_slice(text.as_ref()))
}

pub(super) fn integer(number: impl TryInto<i64>) -> Value {
    Value::Integer(number.try_into().unwrap_or(i64::MAX))
}

pub(super) fn optional(number: Option<u64>) -> Value {
    number.map_or(Value::Null, integer)
}

pub(super) fn node_ids(nodes: impl IntoIterator<Item = NodeId>) -> Value {
    Value::Array(nodes.into_iter().map(|node| integer(node.0)).collect())
}

pub(super) fn map(fields: Vec<(&'static str, Value)>) -> Value {
    Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
}

pub(super) fn refusal(reason: String) -> Value {
    Value::error("ERR", reason)
}

pub(super) fn has_code(value: &Value, code: &str) -> bool {
    matches!(value, Value::Error(error) if error.code == code)
}
