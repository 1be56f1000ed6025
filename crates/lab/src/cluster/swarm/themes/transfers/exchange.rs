//! A command with the reply that it must get.

use keypact_resp::Value;

use crate::cluster::feeds::change::received;

pub(super) struct Exchange {
    pub(super) command: String,
    /// The reply as [`flatten`] returns it. With `None`, it may be any integer.
    expected: Option<Vec<String>>,
}

/// The strings and numbers in a reply. Those of sets and maps are sorted.
fn flatten(reply: &Value) -> Vec<String> {
    let sorted = |mut items: Vec<Vec<String>>| {
        items.sort();
        items.concat()
    };
    match reply {
        Value::Null => Vec::new(),
        Value::Integer(number) => vec![number.to_string()],
        Value::Double(number) => vec![number.to_string()],
        Value::Simple(status) => vec![(*status).to_owned()],
        Value::Bulk(bytes) | Value::Status(bytes) => vec![String::from_utf8_lossy(bytes).into_owned()],
        Value::Array(items) => items.iter().flat_map(flatten).collect(),
        Value::Set(items) => sorted(items.iter().map(flatten).collect()),
        Value::Map(entries) => {
            sorted(entries.iter().map(|(name, value)| [flatten(name), flatten(value)].concat()).collect())
        }
        other => vec![format!("{other:?}")],
    }
}

impl Exchange {
    pub(super) fn new(command: String, expected: impl IntoIterator<Item: ToString>) -> Exchange {
        Exchange { command, expected: Some(expected.into_iter().map(|word| word.to_string()).collect()) }
    }

    pub(super) fn with_any_integer(command: String) -> Exchange {
        Exchange { command, expected: None }
    }

    /// The same commands in a transaction. Each must have an exact reply.
    pub(super) fn in_transaction(exchanges: Vec<Exchange>) -> Vec<Exchange> {
        let mut transaction = vec![Exchange::new("MULTI".to_owned(), ["OK"])];
        let mut results = Vec::new();
        for Exchange { command, expected } in exchanges {
            transaction.push(Exchange::new(command, ["QUEUED"]));
            results.extend(expected.expect("a queued command has an exact reply"));
        }
        transaction.push(Exchange::new("EXEC".to_owned(), results));
        transaction
    }

    /// Describes how the reply differs from the expected one, if it does.
    pub(super) fn mismatch(&self, reply: &Value) -> Option<String> {
        let command = &self.command;
        let Some(expected) = &self.expected else {
            return (!matches!(reply, Value::Integer(_))).then(|| format!("{command} got {reply:?}"));
        };
        let actual = flatten(&received(reply));
        if actual == *expected {
            return None;
        }
        let [actual, expected] = [&actual, expected].map(|words| words.join(" "));
        let same = actual.chars().zip(expected.chars()).take_while(|(a, b)| a == b).count();
        let excerpt = |text: &str| text.chars().skip(same.saturating_sub(20)).take(200).collect::<String>();
        Some(format!(
            "{command:.80} got {} bytes instead of {}, and near byte {same} {:?} instead of {:?}",
            actual.len(),
            expected.len(),
            excerpt(&actual),
            excerpt(&expected)
        ))
    }
}
