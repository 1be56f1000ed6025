//! What a tracking client is told.

use bytes::Bytes;
use keypact_resp::Value;

use crate::ids::SessionId;

/// The connection that gets another one's invalidations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Redirect {
    /// Its `CLIENT ID`.
    pub id: i64,
    /// The connection, unless it is at another node.
    pub session: Option<SessionId>,
}

/// Why keys are invalidated. Redis sends a null only for a flush, and some clients act only on named keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// The named keys may have changed, or a database was flushed.
    Change,
    /// Changes may have been missed. An invalidation of each key that the client has read follows.
    Loss,
    /// The same, but the node does not know all keys that the client may have cached.
    UnnamedLoss,
}

/// Keys that a client must drop from its cache.
#[derive(Clone, Debug)]
pub struct Invalidation {
    /// `None` stands for all keys.
    pub keys: Option<Vec<Bytes>>,
    /// Why it is sent.
    pub cause: Cause,
    /// Where the client wants it.
    pub redirect: Option<Redirect>,
    /// The keys matched a prefix, so the client's user may have no right to know of them.
    pub is_broadcast: bool,
}

impl Invalidation {
    /// A push message of `header` and the keys.
    pub fn into_push(self, header: &[&'static str]) -> Value {
        let keys =
            self.keys.map_or(Value::Null, |keys| Value::Array(keys.into_iter().map(Value::Bulk).collect()));
        Value::Push(
            header
                .iter()
                .map(|word| Value::Bulk(Bytes::from_static(word.as_bytes())))
                .chain([keys])
                .collect(),
        )
    }
}
