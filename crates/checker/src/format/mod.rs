//! Readers and writers for history files. [`read_file`] and [`read_text`] detect the format.

pub mod edn;
pub mod edn_history;
pub mod jepsen_log;
pub(crate) mod json_events;
pub mod jsonl;
#[cfg(test)]
mod tests;

use std::path::Path;

use crate::error::{CheckError, HistoryError, Problem};
use crate::history::{Call, History};

pub use edn_history::{read_edn, write_edn};
pub use jepsen_log::read_jepsen_log;
pub use jsonl::{read_jsonl, write_jsonl};

/// The maximum size of a history, in bytes: 1 GiB.
pub const MAX_HISTORY_BYTES: usize = 1 << 30;

/// A file format for histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Format {
    /// Keypact's native format, with one JSON event per line. See [`jsonl`].
    Jsonl,
    /// EDN maps, in a vector or in sequence, as written by Jepsen and Knossos. See [`edn_history`].
    Edn,
    /// Lines of a Jepsen log. See [`jepsen_log`].
    JepsenLog,
}

impl Format {
    /// Returns the command-line name: `jsonl`, `edn` or `jepsen-log`.
    pub fn name(self) -> &'static str {
        match self {
            Format::Jsonl => "jsonl",
            Format::Edn => "edn",
            Format::JepsenLog => "jepsen-log",
        }
    }

    /// Returns the format with this [`name`](Self::name), if any.
    pub fn from_name(name: &str) -> Option<Format> {
        [Format::Jsonl, Format::Edn, Format::JepsenLog].into_iter().find(|format| format.name() == name)
    }

    /// Guesses the format from the first characters of `text`. An object with a quoted key is JSON Lines; a
    /// vector, list, map, tag or comment is EDN; anything else is a Jepsen log.
    pub fn detect(text: &str) -> Format {
        let text = text.trim_start_matches(|c: char| c.is_whitespace() || c == ',' || c == '\u{feff}');
        match text.chars().next() {
            None => Format::Jsonl,
            Some(_) if json_events::is_json(text) => Format::Jsonl,
            Some('{' | '[' | '(' | ';' | '#') => Format::Edn,
            Some(_) => Format::JepsenLog,
        }
    }
}

/// How to interpret a failed compare-and-set in formats that do not distinguish an error from a mismatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FailedCas {
    /// The operation had no effect and reveals nothing about the value. The default for EDN.
    SaysNothing,
    /// The register held a value other than the expected one. The default for Jepsen logs, as in the etcd
    /// tests.
    Differed,
}

/// Options for parsing a history. The default detects everything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// The format, or `None` to detect it from the content.
    pub format: Option<Format>,
    /// The meaning of a failed compare-and-set, or `None` for the format's default. JSON Lines distinguishes
    /// the two cases and ignores this.
    pub failed_cas: Option<FailedCas>,
}

/// Parses a history from `text`, and returns it with the format that was used.
///
/// # Errors
/// The first defect in the text, or [`Problem::TooLarge`].
pub fn read_text(text: &str, options: &ReadOptions) -> Result<(Format, History), HistoryError> {
    if text.len() > MAX_HISTORY_BYTES {
        return Err(HistoryError::at(1, 1, Problem::TooLarge { limit_bytes: MAX_HISTORY_BYTES }));
    }
    let format = options.format.unwrap_or_else(|| Format::detect(text));
    let history = match format {
        Format::Jsonl => read_jsonl(text)?,
        Format::Edn => read_edn(text, options.failed_cas.unwrap_or(FailedCas::SaysNothing))?,
        Format::JepsenLog => read_jepsen_log(text, options.failed_cas.unwrap_or(FailedCas::Differed))?,
    };
    Ok((format, history))
}

/// Reads a history from a file, as [`read_text`] does from a string.
///
/// # Errors
/// The file is unreadable or malformed.
pub fn read_file(path: &Path, options: &ReadOptions) -> Result<(Format, History), CheckError> {
    Ok(read_text(&crate::text::read(path)?, options).map_err(|error| error.in_file(path))?)
}

/// Each operation's canonical name, and the aliases that all formats accept.
const NAMES: [(&str, &[&str]); 9] = [
    ("read", &["read", "get"]),
    ("write", &["write", "set", "put"]),
    ("append", &["append"]),
    ("del", &["del", "delete"]),
    ("incr", &["incr", "incrby", "increment", "inc", "add"]),
    ("decr", &["decr", "decrby", "decrement", "dec"]),
    ("getset", &["getset"]),
    ("setnx", &["setnx"]),
    ("cas", &["cas", "compare-and-set"]),
];

/// Returns the canonical name for an operation's alias.
fn canonical(name: &str) -> Option<&'static str> {
    NAMES.iter().find(|(_, names)| names.contains(&name)).map(|(first, _)| *first)
}

/// Returns whether `canonical` is a valid name for `call`.
fn is_named(call: &Call, canonical: &str) -> bool {
    let name = crate::model::call_name(call);
    name == canonical || (name == "incr" && canonical == "decr")
}

/// Builds the error for a return that does not match its invocation.
fn other_operation(process: u64, invoked: &Call, returned: &str) -> Problem {
    let invoked = crate::model::call_name(invoked).to_owned();
    Problem::OtherOperation { process, invoked, returned: returned.to_owned() }
}
