//! Errors in the input: malformed histories, files and options.

use std::path::PathBuf;

use thiserror::Error;

/// A defect in a history, without its location. [`HistoryError`] adds the location.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Problem {
    /// A process invoked an operation while its previous one was still pending.
    #[error("process {process} invokes while its last operation has not returned")]
    DoubleInvoke {
        /// The offending process.
        process: u64,
    },
    /// A process returned without a pending invocation.
    #[error("process {process} returns, but has invoked nothing")]
    ReturnWithoutInvoke {
        /// The offending process.
        process: u64,
    },
    /// A process invoked an operation after one of unknown outcome, which may still be running.
    #[error("process {process} is used again after an operation of unknown outcome")]
    ProcessReused {
        /// The offending process.
        process: u64,
    },
    /// An event's timestamp is earlier than that of a preceding event.
    #[error("time goes backwards, from {before_ns} ns to {after_ns} ns")]
    TimeBackwards {
        /// The latest preceding timestamp, in nanoseconds.
        before_ns: u64,
        /// This event's timestamp, in nanoseconds.
        after_ns: u64,
    },
    /// A return names a different operation than the pending invocation.
    #[error("process {process} invoked {invoked}, but returns from {returned}")]
    OtherOperation {
        /// The offending process.
        process: u64,
        /// The name of the invoked operation.
        invoked: String,
        /// The name in the return event.
        returned: String,
    },
    /// An event has this unrecognized type.
    #[error("unknown event type {0:?} (invoke, ok, fail, unknown or info)")]
    UnknownType(String),
    /// An event of a broadcast history has this unrecognized type.
    #[error("unknown event type {0:?} (broadcast, deliver, skip, crash, start or rest)")]
    UnknownDeliveryEvent(String),
    /// A message was broadcast twice. The string is the full description.
    #[error("{0}")]
    Broadcast(String),
    /// An event has this unrecognized operation name.
    #[error("unknown operation {0:?}")]
    UnknownOperation(String),
    /// This required field is missing.
    #[error("missing {0}")]
    MissingField(&'static str),
    /// An event has this unexpected field.
    #[error("unknown field {0:?}")]
    UnknownField(String),
    /// A field has a value of the wrong type or range.
    #[error("{field}: {found} is not {wanted}")]
    BadField {
        /// The field's name.
        field: &'static str,
        /// The rejected value, as text.
        found: String,
        /// A description of the expected value.
        wanted: &'static str,
    },
    /// A line is not valid JSON. The string is the parser's message.
    #[error("not JSON: {0}")]
    Json(String),
    /// The text is not valid EDN.
    #[error("not EDN: {0}")]
    Edn(EdnProblem),
    /// A line of a Jepsen log does not have the expected layout.
    #[error("not a line of a Jepsen log")]
    NotALogLine,
    /// The file is neither UTF-8 nor UTF-16 with a byte order mark.
    #[error("not UTF-8 text")]
    NotText,
    /// The input exceeds the size limit.
    #[error("larger than {limit_bytes} bytes")]
    TooLarge {
        /// The maximum size in bytes.
        limit_bytes: usize,
    },
    /// The history has an operation or answer that the chosen model does not support.
    #[error("the model {model} has no {operation}")]
    NotInModel {
        /// The model's name.
        model: &'static str,
        /// A description of the unsupported operation.
        operation: String,
    },
    /// The file holds no operation, so a verdict would mean nothing.
    #[error("no operation was read: nothing was checked")]
    Empty,
}

/// A syntax error in EDN text.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum EdnProblem {
    /// The text ends inside a form.
    #[error("the text ends inside a form")]
    EndsInside,
    /// An unexpected character, such as an unmatched or mismatched closing bracket.
    #[error("unexpected {0:?}")]
    Unexpected(char),
    /// A map has a key without a value.
    #[error("a map with an odd number of forms")]
    OddMap,
    /// Forms are nested deeper than this limit.
    #[error("nested deeper than {0}")]
    TooDeep(usize),
    /// This token is not a valid number, keyword, symbol or character.
    #[error("bad token {0:?}")]
    BadToken(String),
    /// A string contains an invalid escape sequence.
    #[error("bad escape in a string")]
    BadEscape,
}

/// A defect in a history, with its location.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{}{line}:{column}: {problem}", file.as_ref().map(|file| format!("{}:", file.display())).unwrap_or_default())]
pub struct HistoryError {
    /// The history's file, if known.
    pub file: Option<PathBuf>,
    /// The line number from 1, or 0 if the history did not come from a file.
    pub line: u32,
    /// The column in characters from 1, or 0 if the history did not come from a file.
    pub column: u32,
    /// The defect at that location.
    pub problem: Problem,
}

impl HistoryError {
    /// Creates an error at `line` and `column`, without a file name.
    pub fn at(line: u32, column: u32, problem: Problem) -> HistoryError {
        HistoryError { file: None, line, column, problem }
    }

    /// Returns this error with its file name set.
    #[must_use]
    pub fn in_file(mut self, file: &std::path::Path) -> HistoryError {
        self.file = Some(file.to_path_buf());
        self
    }
}

/// Why a check could not run. It implies no verdict on the history.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum CheckError {
    /// A file could not be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The history is malformed, or uses operations that the model does not have.
    #[error(transparent)]
    History(#[from] HistoryError),
    /// An option, such as a model, format or limit, has an invalid value.
    #[error("{what} {found:?}: expected {wanted}")]
    BadOption {
        /// The option's name.
        what: &'static str,
        /// The rejected value.
        found: String,
        /// A description of the valid values.
        wanted: &'static str,
    },
    /// A malformed table of expected verdicts.
    #[error("{}:{line}:{column}: {problem}", path.display())]
    Expected {
        /// The table's path.
        path: PathBuf,
        /// The line number, from 1.
        line: u32,
        /// The column in characters, from 1.
        column: u32,
        /// A description of the defect.
        problem: String,
    },
}
