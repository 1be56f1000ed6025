//! Linearizability checks of files, and the serializable reports that `keypact check` prints.

use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::Serialize;

use crate::error::CheckError;
use crate::expected::{self, Expectation};
use crate::format::{FailedCas, Format, ReadOptions, read_file};
use crate::history::{Answer, Call, History, Operation, Outcome, Value};
use crate::linearizable::{Checked, LimitReached, Limits, Verdict, Violation, check, check_with};
use crate::model::ModelKind;
use crate::render;

/// The initial value of every key in a history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Initial {
    /// The conventional value: 0 for a counter, and otherwise nil. For the `kv` model in EDN it is the empty
    /// string, if the history has only reads, writes and appends, and no read returned nil.
    #[default]
    Usual,
    /// An explicit value.
    Given(Value),
}

impl Initial {
    /// Parses a command-line value: `nil`, an integer, or a string with optional double quotes.
    pub fn parse(text: &str) -> Initial {
        let text = text.trim();
        let quoted = text.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
        Initial::Given(match (quoted, text.parse()) {
            (Some(inside), _) => Value::text(inside),
            (None, _) if text == "nil" => Value::Nil,
            (None, Ok(number)) => Value::Integer(number),
            (None, Err(_)) => Value::text(text),
        })
    }

    fn value(&self, kind: &ModelKind, format: Format, history: &History) -> Value {
        match self {
            Initial::Given(value) => value.clone(),
            Initial::Usual if *kind == ModelKind::Kv && format == Format::Edn => {
                let nil = Outcome::Ok(Answer::Value(Value::Nil));
                let absent = |operation: &Operation| operation.call == Call::Read && operation.outcome == nil;
                // Other operations depend on whether the key exists or holds a number.
                let of_strings = |operation: &Operation| {
                    matches!(operation.call, Call::Read | Call::Write(_) | Call::Append(_))
                };
                let is_empty =
                    history.operations.iter().all(of_strings) && !history.operations.iter().any(absent);
                if is_empty { Value::text("") } else { Value::Nil }
            }
            Initial::Usual => kind.default_initial(),
        }
    }
}

/// Options for [`check_file`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The sequential specification to check against.
    pub model: ModelKind,
    /// The initial value of every key.
    pub initial: Initial,
    /// How to parse the file.
    pub read: ReadOptions,
    /// The resource limits of the search.
    pub limits: Limits,
}

impl Options {
    /// Returns options for `model` with the default initial value, format detection and limits.
    pub fn new(model: ModelKind) -> Options {
        Options { model, initial: Initial::Usual, read: ReadOptions::default(), limits: Limits::default() }
    }

    /// Parses the `check` column of a table of expected verdicts, such as
    /// `linearizable:cas-register(init 0)`. Text in the parentheses before `init` is ignored. The model
    /// `etcd-cas-register` is `cas-register` with [`FailedCas::Differed`].
    ///
    /// # Errors
    /// [`CheckError::BadOption`] for invalid syntax or an unknown model.
    pub fn parse(check: &str, limits: Limits) -> Result<Options, CheckError> {
        let bad = |what, wanted| CheckError::BadOption { what, found: check.to_owned(), wanted };
        let model = check.strip_prefix("linearizable:").ok_or_else(|| bad("check", "linearizable:MODEL"))?;
        let (name, details) = match model.split_once('(') {
            None => (model, None),
            Some((name, rest)) => {
                let inside = rest.strip_suffix(')').ok_or_else(|| bad("check", "a closing bracket"))?;
                (name, Some(inside))
            }
        };
        let (name, failed_cas) = match name.strip_prefix("etcd-") {
            Some(name) => (name, Some(FailedCas::Differed)),
            None => (name, None),
        };
        let wanted = "register, cas-register, etcd-cas-register, counter or kv";
        let model = ModelKind::from_name(name).ok_or_else(|| bad("model", wanted))?;
        let initial = details.and_then(|details| details.rsplit_once("init ")).map(|(_, initial)| initial);
        let initial = initial.map_or(Initial::Usual, Initial::parse);
        Ok(Options { model, initial, read: ReadOptions { format: None, failed_cas }, limits })
    }
}

/// A [`Verdict`] without its details, for serialization.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Judgement {
    /// The history is linearizable.
    Linearizable,
    /// The history is not linearizable.
    NotLinearizable,
    /// The search reached a limit before it could decide.
    Undecided,
}

/// The serializable form of an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct OperationReport {
    /// The client that issued the operation.
    pub process: u64,
    /// The key operated on. Empty in a history of a single register.
    pub key: String,
    /// The formatted request, such as `cas 1 -> 2`.
    pub call: String,
    /// The formatted outcome, such as `ok`, a value, or `unknown`.
    pub answer: String,
    /// The invocation's source line, or 0 if there is no file.
    pub line: u32,
    /// The return's source line, or `None` if the operation never returned.
    pub returned_line: Option<u32>,
    /// The invocation's timestamp in nanoseconds, if recorded.
    pub invoked_ns: Option<u64>,
    /// The return's timestamp in nanoseconds, if recorded.
    pub returned_ns: Option<u64>,
}

impl OperationReport {
    fn new(operation: &Operation) -> OperationReport {
        OperationReport {
            process: operation.process,
            key: operation.key.to_string(),
            call: render::call(&operation.call),
            answer: render::answer(operation),
            line: operation.invoked.line,
            returned_line: operation.returned.map(|moment| moment.line),
            invoked_ns: operation.invoked.time_ns,
            returned_ns: operation.returned.and_then(|moment| moment.time_ns),
        }
    }
}

/// The serializable form of a [`Violation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ViolationReport {
    /// The key whose history is not linearizable.
    pub key: String,
    /// The operation whose return ends the shortest non-linearizable prefix.
    pub operation: OperationReport,
    /// Whether `operation` is known to be the first that cannot be explained.
    pub exact: bool,
    /// The length of a linearization of the history just before that return; 0 if none was found within the
    /// limits.
    pub explained: usize,
    /// The last ten operations of that linearization, at most.
    pub explanation_end: Vec<OperationReport>,
    /// A small non-linearizable subset of the history.
    pub witness: Vec<OperationReport>,
    /// Whether shrinking the witness finished within its limits.
    pub witness_minimal: bool,
    /// The whole violation as readable text, with a timeline.
    pub text: String,
}

/// The maximum length of `explanation_end`.
const EXPLANATION_END: usize = 10;

impl ViolationReport {
    /// Converts `violation` to its serializable form.
    pub fn new(violation: &Violation) -> ViolationReport {
        let explained = &violation.explained;
        let end = explained.len().saturating_sub(EXPLANATION_END);
        let witness = violation.witness.operations.iter();
        ViolationReport {
            key: violation.key.to_string(),
            operation: OperationReport::new(&violation.operation),
            exact: violation.exact,
            explained: explained.len(),
            explanation_end: explained[end..].iter().map(OperationReport::new).collect(),
            witness: witness.map(|entry| OperationReport::new(&entry.operation)).collect(),
            witness_minimal: violation.witness.minimal,
            text: render::violation(violation),
        }
    }
}

/// The serializable result of a linearizability check.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// The file that was checked, or `None` for an in-memory history.
    pub path: Option<PathBuf>,
    /// The file's format, or `None` for an in-memory history.
    pub format: Option<Format>,
    /// The model's name.
    pub model: &'static str,
    /// The initial value of every key, formatted for display.
    pub initial: String,
    /// Whether the history is linearizable.
    pub verdict: Judgement,
    /// For an undecided verdict, which limit was reached and at which key.
    pub reason: Option<String>,
    /// The number of operations checked, which excludes failed ones.
    pub operations: usize,
    /// How many of the checked operations have an unknown outcome.
    pub unknown: usize,
    /// The number of distinct keys checked.
    pub keys: usize,
    /// The total number of search steps.
    pub steps: u64,
    /// The duration of the check in milliseconds, excluding parsing.
    pub elapsed_ms: f64,
    /// The evidence, if the history is not linearizable.
    pub violation: Option<ViolationReport>,
}

impl Report {
    fn new(model: &ModelKind, initial: &Value, checked: &Checked, elapsed_ms: f64) -> Report {
        let (verdict, reason, violation) = match &checked.verdict {
            Verdict::Linearizable => (Judgement::Linearizable, None, None),
            Verdict::NotLinearizable(violation) => {
                (Judgement::NotLinearizable, None, Some(ViolationReport::new(violation)))
            }
            Verdict::Undecided { key, why } => {
                let limit = match why {
                    LimitReached::Steps => "steps",
                    LimitReached::Time => "time",
                    LimitReached::Memory => "memory",
                };
                (Judgement::Undecided, Some(format!("the limit on {limit} was reached at key {key:?}")), None)
            }
        };
        Report {
            path: None,
            format: None,
            model: model.name(),
            initial: initial.to_string(),
            verdict,
            reason,
            operations: checked.operations,
            unknown: checked.unknown,
            keys: checked.keys,
            steps: checked.steps,
            elapsed_ms,
            violation,
        }
    }
}

/// Like [`check`], but returns a serializable [`Report`] that includes the elapsed time.
///
/// # Errors
/// The model does not support an operation of the history, or the initial value.
pub fn check_history(
    history: &History,
    model: &ModelKind,
    initial: &Value,
    limits: &Limits,
) -> Result<Report, CheckError> {
    let start = Instant::now();
    let checked = check(history, model, initial, limits)?;
    let elapsed_ms = start.elapsed().as_secs_f64() * 1e3;
    Ok(Report::new(model, initial, &checked, elapsed_ms))
}

/// Reads a history from a file and checks it for linearizability. A violation is returned in the report.
///
/// # Errors
/// The file is unreadable, malformed or empty, or has an operation that the model does not support.
pub fn check_file(path: &Path, options: &Options) -> Result<Report, CheckError> {
    check_file_with(path, options, &mut |_| {})
}

/// As [`check_file`]. Calls `on_violation` as soon as a key is known not to be linearizable, before the search for a witness.
///
/// # Errors
/// As [`check_file`].
pub fn check_file_with(
    path: &Path,
    options: &Options,
    on_violation: &mut dyn FnMut(&str),
) -> Result<Report, CheckError> {
    let (format, history) = read_file(path, &options.read)?;
    if history.operations.is_empty() {
        return Err(crate::text::whole_file_error(path, crate::Problem::Empty));
    }
    let initial = options.initial.value(&options.model, format, &history);
    let start = Instant::now();
    let checked = check_with(&history, &options.model, &initial, &options.limits, on_violation);
    let checked = checked.map_err(|error| CheckError::History(error.in_file(path)))?;
    let mut report = Report::new(&options.model, &initial, &checked, start.elapsed().as_secs_f64() * 1e3);
    report.path = Some(path.to_path_buf());
    report.format = Some(format);
    Ok(report)
}

/// The result for one row of a table of expected verdicts, from [`check_expected`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Row {
    /// The history's path, as written in the table.
    pub path: String,
    /// The row's `check` column, as in [`Options::parse`].
    pub check: String,
    /// Whether the table expects the history to be linearizable.
    pub valid: bool,
    /// Whether the verdict matches `valid`. `false` if it is undecided or the file could not be checked.
    pub right: bool,
    /// The check's report, or `None` if the file could not be checked.
    pub report: Option<Report>,
    /// The error message, if the file could not be checked.
    pub error: Option<String>,
}

/// Checks every history listed in a TSV or CSV `table`, and compares the verdicts with the expected ones.
///
/// The columns are `path` (relative to the table), `check` (see [`Options::parse`]) and `valid`. `limits`
/// apply to each file separately, and `done` is called as each row finishes.
///
/// # Errors
/// The table is unreadable or malformed. An error in a listed file is reported in its [`Row`].
pub fn check_expected(
    table: &Path,
    limits: &Limits,
    mut done: impl FnMut(&Row),
) -> Result<Vec<Row>, CheckError> {
    let folder = table.parent().unwrap_or(Path::new(""));
    let wanted = expected::read(table, limits)?;
    let mut rows = Vec::with_capacity(wanted.len());
    for Expectation { path, check, valid, options } in wanted {
        let (report, error) = match check_file(&folder.join(&path), &options) {
            Ok(report) => (Some(report), None),
            Err(error) => (None, Some(error.to_string())),
        };
        let expected = if valid { Judgement::Linearizable } else { Judgement::NotLinearizable };
        let right = report.as_ref().is_some_and(|report| report.verdict == expected);
        let row = Row { path, check, valid, right, report, error };
        done(&row);
        rows.push(row);
    }
    Ok(rows)
}
