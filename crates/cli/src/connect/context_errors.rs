//! Errors in a file of contexts. Each names its place and its key, and none quotes a value, which may be a password.

use std::path::Path;

use crate::config;
use crate::failure::Failure;

/// Each key, with an example of its value.
const EXAMPLES: [(&str, &str); 13] = [
    ("current", "\"NAME\""),
    ("config", "\"~/node-1/keypact.toml\""),
    ("endpoints", "\"db1:7001, db2:7001\""),
    ("user", "\"NAME\""),
    ("password", "\"...\""),
    ("password_file", "\"password\""),
    ("tls", "true"),
    ("cacert", "\"ca.crt\""),
    ("cert", "\"client.crt\""),
    ("key", "\"client.key\""),
    ("tls_ca", "\"ca.crt\""),
    ("tls_cert", "\"client.crt\""),
    ("tls_key", "\"client.key\""),
];
const LAYOUT: &str = "the file has `current`, and then a table [contexts.NAME] for each context";
/// From this Jaro-Winkler similarity on, a key is worth suggesting.
const SIMILARITY_MIN: f64 = 0.85;

/// For a file that is no TOML, or whose keys or types are wrong.
pub(super) fn malformed(path: &Path, text: &str, error: &toml::de::Error) -> Failure {
    let (line, column) = config::place(text, error.span().map_or(0, |span| span.start));
    let written = text.lines().nth(line - 1).unwrap_or_default();
    let message = error.message().lines().collect::<Vec<_>>().join(" ");
    let reason = if toml::from_str::<toml::Table>(text).is_err() {
        syntax_error(written, &message)
    } else if let Some(key) = config::unknown_key(&message) {
        unknown_key(key)
    } else if message.starts_with("duplicate field") {
        format!("{message}: remove it, or its other name that begins with tls_")
    } else {
        wrong_type(&written.chars().take(column - 1).collect::<String>())
    };
    Failure::cannot(format!("{}:{line}:{column}: {reason}", path.display()))
}

/// How to write this key, if there is such a key.
pub(super) fn example(key: &str) -> Option<String> {
    let (key, value) = EXAMPLES.iter().find(|(known, _)| *known == key)?;
    Some(format!("write `{key} = {value}`"))
}

/// The parser's message quotes nothing in this case.
fn syntax_error(line: &str, message: &str) -> String {
    let key = line.trim_start().split(|c: char| !is_of_a_key(c)).next().unwrap_or_default();
    let hint = config::character_hint(line);
    match example(key) {
        Some(_) if message.starts_with("duplicate key") => format!("`{key}` is set twice: remove one"),
        Some(example) => format!("`{key}`: {message}; {example}{hint}"),
        None => format!("{message}; {LAYOUT}{hint}"),
    }
}

fn unknown_key(key: &str) -> String {
    let respelled = key.to_ascii_lowercase().replace('-', "_");
    let similarities = EXAMPLES.iter().map(|(known, _)| (strsim::jaro_winkler(&respelled, known), *known));
    let nearest = similarities.filter(|(it, _)| *it >= SIMILARITY_MIN).max_by(|a, b| a.0.total_cmp(&b.0));
    let nearest = match respelled.as_str() {
        "host" | "port" | "url" | "address" => Some("endpoints"),
        _ => nearest.map(|(_, known)| known),
    };
    let advice = match nearest {
        Some("current") if key == "current" => "it belongs above the first [table]".to_owned(),
        Some(known) if key == known => "it belongs below a line [contexts.NAME]".to_owned(),
        _ => {
            nearest.and_then(example).unwrap_or_else(|| format!("{LAYOUT}; put a NAME with a dot in quotes"))
        }
    };
    format!("unknown key `{}`; {advice}", key.escape_debug())
}

/// `before` is the line up to the value, which may be in an inline table.
fn wrong_type(before: &str) -> String {
    let key = before.trim_end_matches([' ', '\t', '=', '"', '\'']).rsplit(|c| !is_of_a_key(c)).next();
    match key.filter(|key| !key.is_empty()).map(|key| (key, example(key))) {
        Some((key, Some(example))) => format!("`{key}` has the wrong kind of value; {example}"),
        Some((key, None)) => format!("`{key}` is out of place; {LAYOUT}"),
        None => LAYOUT.to_owned(),
    }
}

fn is_of_a_key(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || c == '-'
}
