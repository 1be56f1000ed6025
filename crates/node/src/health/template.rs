//! Fills in the templates of the [table](super::table).
//!
//! `{name}` stands for a field, and `{name:unit}` for a number with its unit. A part in square brackets is left out unless all of its
//! fields are known, so a message stays a sentence when a viewer may not see a key.

use keypact_support::wording::counted;

const MIB: u64 = 1 << 20;

/// The value of a placeholder.
pub(super) enum Value {
    Text(String),
    Number(u64),
    /// Words of a command line that are already quoted.
    Words(String),
}

/// Gives the value of each placeholder that is known.
pub(super) type Lookup<'a> = &'a dyn Fn(&str) -> Option<Value>;

/// Returns `None` if a field outside brackets is unknown.
pub(super) fn sentence(template: &str, lookup: Lookup<'_>) -> Option<String> {
    fill(template, lookup, str::to_owned)
}

/// As [`sentence`], with each value as one word for the shell.
pub(super) fn command(template: &str, lookup: Lookup<'_>) -> Option<String> {
    fill(template, lookup, shell_word)
}

pub(super) fn shell_word(text: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "-_.:/@+=,".contains(character);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

fn fill(template: &str, lookup: Lookup<'_>, quote: fn(&str) -> String) -> Option<String> {
    let mut text = String::new();
    // Brackets do not nest, so every second part is optional.
    for (position, part) in template.split(['[', ']']).enumerate() {
        let is_optional = position % 2 == 1;
        match fill_part(part, lookup, quote) {
            Some(filled) => text += &filled,
            None if is_optional => {}
            None => return None,
        }
    }
    Some(text)
}

fn fill_part(part: &str, lookup: Lookup<'_>, quote: fn(&str) -> String) -> Option<String> {
    let mut text = String::new();
    let mut rest = part;
    while let Some((literal, tail)) = rest.split_once('{') {
        let (placeholder, tail) = tail.split_once('}')?;
        let (name, unit) = placeholder.split_once(':').unwrap_or((placeholder, ""));
        text += literal;
        text += &match lookup(name)? {
            Value::Text(value) => quote(&value),
            Value::Number(number) => with_unit(number, unit)?,
            Value::Words(words) => words,
        };
        rest = tail;
    }
    Some(text + rest)
}

fn with_unit(number: u64, unit: &str) -> Option<String> {
    match unit {
        "" => Some(number.to_string()),
        "bytes" => Some(size(number)),
        "mib" => Some(format!("{} MiB", number / MIB)),
        "duration" => Some(duration(number)),
        "replicas" => Some(counted(number, "replica")),
        _ => None,
    }
}

/// As in `31.5 MiB`.
pub fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let Some((shift, unit)) = units.into_iter().find(|(shift, _)| bytes >> shift > 0) else {
        return format!("{bytes} B");
    };
    let tenths = (u128::from(bytes) * 10) >> shift;
    format!("{}.{} {unit}", tenths / 10, tenths % 10)
}

/// In the largest unit of which it has at least two, rounded down.
pub fn duration(milliseconds: u64) -> String {
    let units = [(86_400_000, "days"), (3_600_000, "h"), (60_000, "min"), (1_000, "s")];
    match units.into_iter().find(|(length_ms, _)| milliseconds >= 2 * length_ms) {
        Some((length_ms, unit)) => format!("{} {unit}", milliseconds / length_ms),
        None => format!("{milliseconds} ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lookup(name: &str) -> Option<Value> {
        match name {
            "key" => Some(Value::Text("it's {limit} [$(id)]".to_owned())),
            "limit" => Some(Value::Number(3 * MIB / 2)),
            _ => None,
        }
    }

    #[test]
    fn an_unknown_field_removes_its_optional_part_or_else_the_whole_text() {
        let text = sentence("at {limit:bytes}[ by {client}][ after {limit:duration}]", &lookup);
        assert_eq!(text.as_deref(), Some("at 1.5 MiB after 26 min"));
        assert_eq!(sentence("by {client}", &lookup), None);
    }

    #[test]
    fn a_value_is_never_taken_for_a_template_or_for_shell_syntax() {
        assert_eq!(sentence("key {key}", &lookup).as_deref(), Some("key it's {limit} [$(id)]"));
        assert_eq!(command("del {key}", &lookup).as_deref(), Some(r"del 'it'\''s {limit} [$(id)]'"));
    }
}
