//! One listed change, as text and as JSON.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use keypact_migrate::backup::time;
use serde_json::{Value, json};

/// How much of the values a line of text shows. Keys are shown whole.
const SHOWN_VALUES: usize = 4;
const SHOWN_VALUE_BYTES: usize = 60;

pub(super) struct Row {
    pub(super) time_ms: u64,
    pub(super) keyspace: String,
    pub(super) operation: String,
    /// `None` for a change of the whole keyspace.
    pub(super) key: Option<Vec<u8>>,
    pub(super) values: Vec<Vec<u8>>,
}

/// In quotes, with `\xNN` for each byte that is no printable character, as `redis-cli` reads it.
fn quoted(bytes: &[u8]) -> String {
    let mut text = String::from('"');
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c == '\'' || c.escape_debug().len() == 1 {
                text.push(c);
            } else {
                text.extend(c.encode_utf8(&mut [0; 4]).as_bytes().escape_ascii().map(char::from));
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text + "\""
}

fn json_bytes(bytes: &[u8]) -> Value {
    str::from_utf8(bytes).map_or_else(|_| json!({ "base64": STANDARD.encode(bytes) }), Value::from)
}

impl Row {
    pub(super) fn memory_bytes(&self) -> usize {
        let fields = self.key.iter().chain(&self.values);
        size_of::<Row>() + fields.map(|field| size_of_val(field) + field.len()).sum::<usize>()
    }

    pub(super) fn to_text(&self) -> String {
        let (keyspace, operation) = (self.keyspace.escape_debug(), self.operation.escape_debug());
        let mut words = vec![format!("{}  {keyspace}  {operation}", time::show(self.time_ms))];
        words.extend(self.key.as_deref().map(quoted));
        // The value of a row without a key is a policy, whose end matters as much as its start.
        let limit = if self.key.is_some() { SHOWN_VALUE_BYTES } else { usize::MAX };
        for value in self.values.iter().take(SHOWN_VALUES) {
            words.push(
                value
                    .get(..limit)
                    .filter(|_| value.len() > limit)
                    .map_or_else(|| quoted(value), |start| quoted(start) + "..."),
            );
        }
        if self.values.len() > SHOWN_VALUES {
            words.push(format!("and {} more", self.values.len() - SHOWN_VALUES));
        }
        words.join(" ")
    }

    pub(super) fn to_json(&self) -> String {
        let values: Vec<Value> = self.values.iter().map(|value| json_bytes(value)).collect();
        let row = json!({
            "time_ms": self.time_ms, "time": time::show(self.time_ms), "keyspace": self.keyspace,
            "operation": self.operation, "key": self.key.as_deref().map(json_bytes), "values": values,
        });
        row.to_string()
    }
}
