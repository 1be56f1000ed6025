//! What a dialogue expects of the values that a connection receives.
//!
//! | pattern | matches |
//! |---|---|
//! | `OK`, `user:*`, `"two words"` | a string, by a glob |
//! | `7`, `1..9`, `'7'` | an integer, one within these inclusive bounds, and a string of digits |
//! | `nil`, `nil-array`, `,1.5`, `#true` | a null, RESP2's null array, a double and a boolean |
//! | `-NOPERM`, `"-ERR *syntax*"` | an error, by its code or its whole text |
//! | `-CLOSED` | the end of the connection |
//! | `[a ... z]`, `{a b}` | an array in this order, where `...` is any number of items, and one in any order |
//! | `>[a]`, `%[a 1]`, `~{a}` | the same for RESP3's pushes, maps and sets |
//! | `*`, `!pattern` | any value but an error, and any such value that does not match |
//! | `?name` | a string or an integer, for which `${name}` then stands |

use std::collections::BTreeMap;

use keypact_data::glob;
use keypact_resp::Value;

pub(super) type Variables = BTreeMap<String, String>;

pub(super) enum Pattern {
    Word(String),
    Not(Box<Pattern>),
    List { marker: String, is_ordered: bool, items: Vec<Pattern> },
}

/// The marker and the items of an aggregate value.
fn aggregate(value: &Value) -> Option<(&'static str, Vec<&Value>)> {
    match value {
        Value::Array(items) => Some(("", items.iter().collect())),
        Value::Push(items) => Some((">", items.iter().collect())),
        Value::Set(items) => Some(("~", items.iter().collect())),
        Value::Map(pairs) => Some(("%", pairs.iter().flat_map(|(name, value)| [name, value]).collect())),
        _ => None,
    }
}

/// Writes a value in the notation of patterns.
pub(super) fn show(value: &Value) -> String {
    if let Some((marker, items)) = aggregate(value) {
        return format!("{marker}[{}]", items.into_iter().map(show).collect::<Vec<_>>().join(" "));
    }
    match value {
        Value::Integer(number) => number.to_string(),
        Value::Double(number) => format!(",{number}"),
        Value::Boolean(truth) => format!("#{truth}"),
        Value::Null => "nil".to_owned(),
        Value::NullArray => "nil-array".to_owned(),
        Value::Error(error) => format!("-{} {}", error.code, error.message),
        _ => {
            let text = String::from_utf8_lossy(value.as_bytes().unwrap_or_default()).replace("\r\n", " ");
            if text.parse::<i64>().is_ok() { format!("'{text}'") } else { text }
        }
    }
}

/// A string or an integer, as a command can repeat it within double quotes.
pub(super) fn quote(value: &Value) -> Option<String> {
    match value {
        Value::Integer(number) => Some(number.to_string()),
        _ => Some(value.as_bytes()?.escape_ascii().to_string().replace(' ', "\\x20")),
    }
}

fn matches_word(word: &str, value: &Value, variables: &mut Variables) -> bool {
    let fits_glob = || glob::matches(word.as_bytes(), show(value).as_bytes());
    let bounds = word.split_once("..").and_then(|(low, high)| Some(low.parse().ok()?..=high.parse().ok()?));
    match (value, word.strip_prefix('?'), bounds) {
        (Value::Error(error), ..) => {
            word.strip_prefix('-').is_some_and(|code| code == error.code || fits_glob())
        }
        (_, Some(name), _) => {
            let Some(text) = quote(value) else { return false };
            variables.insert(name.to_owned(), text);
            true
        }
        (Value::Integer(number), _, Some(bounds)) => bounds.contains(number),
        _ => word == "*" || fits_glob(),
    }
}

pub(super) fn matches_in_order(patterns: &[Pattern], values: &[&Value], variables: &mut Variables) -> bool {
    match (patterns, values) {
        ([Pattern::Word(word), rest @ ..], _) if word == "..." => {
            (0..=values.len()).any(|skipped| matches_in_order(rest, &values[skipped..], variables))
        }
        ([pattern, rest @ ..], [value, later @ ..]) => {
            pattern.matches(value, variables) && matches_in_order(rest, later, variables)
        }
        _ => patterns.is_empty() && values.is_empty(),
    }
}

impl Pattern {
    /// Consumes patterns up to a closing bracket or the end of the text.
    pub(super) fn parse_all(text: &mut &str) -> Vec<Pattern> {
        std::iter::from_fn(|| Pattern::parse(text)).collect()
    }

    fn parse(text: &mut &str) -> Option<Pattern> {
        *text = text.trim_start();
        if let Some(rest) = text.strip_prefix('!') {
            *text = rest;
            return Some(Pattern::Not(Box::new(Pattern::parse(text)?)));
        }
        if let Some((word, rest)) = text.strip_prefix('"').and_then(|rest| rest.split_once('"')) {
            *text = rest;
            return Some(Pattern::Word(word.to_owned()));
        }
        let (word, rest) = text.split_at(text.find([' ', '[', ']', '{', '}']).unwrap_or(text.len()));
        let Some(inner) = rest.strip_prefix(['[', '{']) else {
            *text = rest;
            return (!word.is_empty()).then(|| Pattern::Word(word.to_owned()));
        };
        *text = inner;
        let items = Pattern::parse_all(text);
        *text = text.strip_prefix([']', '}']).expect("a pattern's brackets are balanced");
        Some(Pattern::List { marker: word.to_owned(), is_ordered: rest.starts_with('['), items })
    }

    fn matches(&self, value: &Value, variables: &mut Variables) -> bool {
        match self {
            Pattern::Word(word) => matches_word(word, value, variables),
            Pattern::Not(pattern) => !matches!(value, Value::Error(_)) && !pattern.matches(value, variables),
            Pattern::List { marker, is_ordered, items } => {
                let Some((_, mut values)) = aggregate(value).filter(|(own, _)| own == marker) else {
                    return false;
                };
                if *is_ordered {
                    return matches_in_order(items, &values, variables);
                }
                for item in items {
                    let found = values.iter().position(|value| item.matches(value, variables));
                    let Some(at) = found else { return false };
                    values.remove(at);
                }
                values.is_empty()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_tell_types_order_and_length_apart() {
        let value = Value::Array(vec![Value::Integer(1), Value::bulk("2"), Value::error("ERR", "no")]);
        let matches = |mut text: &str| {
            matches_in_order(&Pattern::parse_all(&mut text), &[&value], &mut Variables::new())
        };
        for text in ["[1 '2' -ERR]", "{-ERR '2' 0..1}", "[... \"-ERR n*\"]", "![]"] {
            assert!(matches(text), "{text}");
        }
        for text in ["[1 2 -ERR]", "['2' 1 -ERR]", "{1 '2'}", "[* * *]", "[... !OK]", ">[...]", "[2..3 ...]"]
        {
            assert!(!matches(text), "{text}");
        }
    }
}
