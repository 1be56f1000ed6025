//! Forwarded replies from cluster version 2 on.

use bytes::Bytes;
use keypact_protocol::DecodeError;
pub(crate) use keypact_resp::binary::{encode, size};
use keypact_resp::{Value, binary};

pub(crate) fn decode(bytes: Bytes) -> Result<Value, DecodeError> {
    binary::decode(bytes).ok_or(DecodeError::new("a forwarded reply"))
}
