//! The report that `keypact check --model list-append` prints.

use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::Serialize;

use super::{Edge, check_list, read_list_file};
use crate::error::{CheckError, HistoryError, Problem};
use crate::format::Format;

/// The result of [`check_list_file`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ListReport {
    /// The file that was checked.
    pub path: PathBuf,
    /// The file's detected format.
    pub format: Format,
    /// Always `list-append`.
    pub model: &'static str,
    /// `strictly-serializable`, or `not-strictly-serializable`.
    pub verdict: &'static str,
    /// The distinct names of the anomalies found, sorted.
    pub anomalies: Vec<&'static str>,
    /// The number of committed transactions.
    pub committed: usize,
    /// The number of transactions of unknown outcome.
    pub unknown: usize,
    /// The number of aborted transactions.
    pub aborted: usize,
    /// The number of distinct keys.
    pub keys: usize,
    /// The number of edges in the dependency graph.
    pub edges: usize,
    /// The duration of the check in milliseconds, excluding parsing.
    pub elapsed_ms: f64,
    /// The anomalies found, each with its evidence.
    pub witnesses: Vec<ListWitness>,
}

/// The serializable form of an [`Anomaly`](super::Anomaly).
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ListWitness {
    /// The anomaly's name, such as `G1c`.
    pub name: &'static str,
    /// The invocation lines of the transactions involved. For a cycle, in the cycle's order.
    pub lines: Vec<u32>,
    /// The kinds of the cycle's edges, such as `["wr", "rw"]`. Empty if the anomaly is not a cycle.
    pub edges: Vec<&'static str>,
    /// A readable explanation.
    pub text: String,
}

impl ListReport {
    /// Returns whether no anomaly was found.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.witnesses.is_empty()
    }
}

/// Reads list transactions from a file and checks them for strict serializability. Anomalies are returned in
/// the report.
///
/// # Errors
/// The file is unreadable, malformed or empty, or appends an element to a key twice.
pub fn check_list_file(path: &Path) -> Result<ListReport, CheckError> {
    let (format, transactions) = read_list_file(path)?;
    if transactions.is_empty() {
        return Err(crate::text::whole_file_error(path, crate::Problem::Empty));
    }
    let start = Instant::now();
    let checked = check_list(&transactions).map_err(|problem| {
        let found = problem.to_string();
        let problem = Problem::BadField { field: "value", found, wanted: "a history of unique elements" };
        CheckError::History(HistoryError::at(1, 1, problem).in_file(path))
    })?;
    let elapsed_ms = start.elapsed().as_secs_f64() * 1e3;
    let witnesses: Vec<ListWitness> = checked
        .anomalies
        .iter()
        .map(|anomaly| ListWitness {
            name: anomaly.name,
            lines: anomaly.transactions.iter().map(|index| transactions[*index].invoked.line).collect(),
            edges: anomaly.cycle.iter().map(edge_name).collect(),
            text: anomaly.text.clone(),
        })
        .collect();
    let mut names: Vec<&'static str> = witnesses.iter().map(|witness| witness.name).collect();
    names.sort_unstable();
    names.dedup();
    Ok(ListReport {
        path: path.to_path_buf(),
        format,
        model: "list-append",
        verdict: if names.is_empty() { "strictly-serializable" } else { "not-strictly-serializable" },
        anomalies: names,
        committed: checked.committed,
        unknown: checked.unknown,
        aborted: checked.aborted,
        keys: checked.keys,
        edges: checked.edges,
        elapsed_ms,
        witnesses,
    })
}

fn edge_name(edge: &Edge) -> &'static str {
    match edge.kind {
        super::EdgeKind::Ww => "ww",
        super::EdgeKind::Wr => "wr",
        super::EdgeKind::Rw => "rw",
        super::EdgeKind::Rt => "rt",
    }
}
