//! Takes the names of keys out of the reasons for which a keyspace change was refused or cancelled.
//!
//! The catalog stores one reason for all users. It names the first key that a gossip keyspace could not hold.

use keypact_resp::Value;

const BEFORE_KEY: &str = "the key '";
const CAUSE: &str = "which a gossip keyspace cannot hold";

/// The text without its key. `None` if it names none, or one that the user may read.
pub(crate) fn without_key(text: &str, may_read: &dyn Fn(&[u8]) -> bool) -> Option<String> {
    let (before, rest) = text.split_once(BEFORE_KEY).filter(|(_, rest)| rest.contains(CAUSE))?;
    let mut is_escaped = false;
    let length = rest.find(|symbol| {
        let ends = symbol == '\'' && !is_escaped;
        is_escaped = symbol == '\\' && !is_escaped;
        ends
    })?;
    let key = &rest[..length];
    let after = &rest[length + 1..];
    // A pattern may match an escaped or truncated key and not the real one.
    let is_exact = !key.contains('\\') && !key.ends_with("...");
    if is_exact && may_read(key.as_bytes()) {
        return None;
    }
    Some(format!("{before}a key{after}"))
}

/// Applies `without_key` to the error or the fields of a `KEYSPACE` command's reply.
pub fn hide_keys(reply: &mut Value, may_read: &dyn Fn(&[u8]) -> bool) {
    match reply {
        Value::Error(error) => {
            if let Some(text) = without_key(&error.message, may_read) {
                error.message = text.into();
            }
        }
        Value::Bulk(bytes) => {
            if let Some(text) = str::from_utf8(bytes).ok().and_then(|text| without_key(text, may_read)) {
                *bytes = text.into();
            }
        }
        Value::Array(items) => {
            for item in items {
                hide_keys(item, may_read);
            }
        }
        Value::Map(fields) => {
            for (_, value) in fields {
                hide_keys(value, may_read);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_key_that_the_user_may_read_stays() {
        let reason = |subject: &str| format!("not changed: {subject} is a stream, {CAUSE}");
        for (key, is_hidden) in [
            ("own:1", false),
            ("other:1", true),
            ("own:1...", true),
            (r"own:\' is secret\\", true),
            ("", true),
        ] {
            let text = without_key(&reason(&format!("the key '{key}'")), &|key| key.starts_with(b"own:"));
            assert_eq!(text, is_hidden.then(|| reason("a key")), "{key}");
        }
    }
}
