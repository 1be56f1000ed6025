//! Hash tags, which put related keys in the same slot.

use keypact_protocol::{Plant, planted};

/// Returns the part of `key` that is hashed: the bytes between the first `{` and the next `}`. If there is no
/// such pair, or it is empty, returns the whole key.
#[must_use]
#[inline]
pub fn tag(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|byte| *byte == b'{') else { return key };
    let after = &key[open + 1..];
    let close = if planted(Plant::TagToLastBrace) {
        after.iter().rposition(|byte| *byte == b'}')
    } else {
        after.iter().position(|byte| *byte == b'}')
    };
    match close {
        // An empty tag is ignored, as in Redis Cluster.
        None | Some(0) => key,
        Some(close) => {
            debug_assert!(close < after.len(), "the brace is in the key");
            &after[..close]
        }
    }
}
