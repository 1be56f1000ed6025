//! Checks list-append transactions for strict serializability: one serial order, consistent with real time,
//! must explain every read.
//!
//! Each element is appended only once, so a list that was read reveals the order of its writers. This yields
//! a dependency graph, in which a cycle proves that no such order exists. The method is Elle's (Kingsbury and
//! Alvaro 2020), and the anomaly names are Adya's (1999) where he has them.
//!
//! | Edge from A to B | Meaning |
//! |---|---|
//! | `ww` | B appended after A's element |
//! | `wr` | B read a list that ends with A's element |
//! | `rw` | A read a list that B's append then extended |
//! | `rt` | A returned before B was invoked |
//!
//! | Anomaly | Meaning |
//! |---|---|
//! | `unwritten-read` | a read contains an element that was never appended |
//! | `duplicate-elements` | a read contains an element twice |
//! | `incompatible-order` | neither of two reads of a key is a prefix of the other |
//! | `internal` | a read contradicts its transaction's own reads or appends |
//! | `G1a` | a read contains an element of an aborted transaction |
//! | `dirty-update` | such an element is followed by a committed one |
//! | `G1b` | a read ends with an intermediate append of another transaction |
//! | `G0` | a cycle of `ww` edges |
//! | `G1c` | a cycle of `ww` and `wr` edges |
//! | `G-single` | a cycle with exactly one `rw` edge |
//! | `G-nonadjacent` | a cycle with several `rw` edges, no two adjacent |
//! | `G2-item` | any other cycle with several `rw` edges |
//! | suffix `-realtime` | the same cycle, but it needs `rt` edges |

mod cycles;
mod graph;
mod parse;
mod report;
#[cfg(test)]
mod tests;
mod versions;

use std::sync::Arc;

use crate::history::{Moment, Value};

pub use graph::{Edge, EdgeKind};
pub use parse::{read_list_file, read_list_text, write_list_jsonl};
pub use report::{ListReport, check_list_file};

/// An append or a read within a list transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MicroOperation {
    /// Appends an element to a key's list.
    Append {
        /// The key of the list.
        key: Arc<str>,
        /// The element, which must be unique among all appends to this key.
        element: Value,
    },
    /// Reads a key's whole list.
    Read {
        /// The key of the list.
        key: Arc<str>,
        /// The list that was read, or `None` if the result is unknown.
        list: Option<Vec<Value>>,
    },
}

/// The outcome of a list transaction, as its client observed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListOutcome {
    /// The transaction took effect.
    Committed,
    /// The transaction did not take effect and never will.
    Aborted,
    /// The transaction may or may not have taken effect.
    Unknown,
}

/// A transaction of appends and reads on lists, with its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListTransaction {
    /// The client that issued the transaction.
    pub process: u64,
    /// The operations in program order. Read results are used only if the transaction committed.
    pub operations: Vec<MicroOperation>,
    /// Whether the transaction committed.
    pub outcome: ListOutcome,
    /// The invocation event.
    pub invoked: Moment,
    /// The return event, if there was one.
    pub returned: Option<Moment>,
}

/// A violation of strict serializability, with its evidence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Anomaly {
    /// The anomaly's name, such as `G1c`. See [`crate::list_append`] for all names.
    pub name: &'static str,
    /// The transactions involved, as indexes into the history. For a cycle, in the cycle's order.
    pub transactions: Vec<usize>,
    /// The edge from each of `transactions` to the next, and from the last to the first. Empty if the anomaly
    /// is not a cycle.
    pub cycle: Vec<Edge>,
    /// A readable explanation.
    pub text: String,
}

/// The result of [`check_list`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListChecked {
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
    /// The anomalies found; empty if the history is strictly serializable. The list is not exhaustive: it has
    /// at most eight cycles, and reports most other anomalies once per key.
    pub anomalies: Vec<Anomaly>,
}

/// Checks `transactions`, given in invocation order, for strict serializability. For a valid history this
/// takes O(n log n) in the operations and elements read.
///
/// # Errors
/// [`ListProblem`] if an element was appended to the same key twice.
pub fn check_list(transactions: &[ListTransaction]) -> Result<ListChecked, ListProblem> {
    let mut anomalies = Vec::new();
    let versions = versions::Versions::new(transactions, &mut anomalies)?;
    let graph = graph::Graph::new(transactions, &versions);
    cycles::find(transactions, &graph, &mut anomalies);
    let count = |outcome| transactions.iter().filter(|t| t.outcome == outcome).count();
    Ok(ListChecked {
        committed: count(ListOutcome::Committed),
        unknown: count(ListOutcome::Unknown),
        aborted: count(ListOutcome::Aborted),
        keys: versions.keys(),
        edges: graph.len(),
        anomalies,
    })
}

/// The error for a history that cannot be checked, because it appends the same element to a key twice.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{element} is appended to {key:?} twice (lines {} and {}): elements must be unique", lines.0, lines.1)]
pub struct ListProblem {
    /// The key with the duplicate append.
    pub key: String,
    /// The duplicate element, formatted for display.
    pub element: String,
    /// The source lines of the two transactions, or 0 if they did not come from a file.
    pub lines: (u32, u32),
}

/// Formats a transaction on one line: `T3 (process 1, line 7): append x 3, r x [1 2]`.
pub(crate) fn described(index: usize, transaction: &ListTransaction) -> String {
    let operations: Vec<String> = transaction
        .operations
        .iter()
        .map(|operation| match operation {
            MicroOperation::Append { key, element } => format!("append {key} {element}"),
            MicroOperation::Read { key, list: None } => format!("r {key} ?"),
            MicroOperation::Read { key, list: Some(list) } => format!("r {key} {}", shown(list)),
        })
        .collect();
    let line = match transaction.invoked.line {
        0 => String::new(),
        line => format!(", line {line}"),
    };
    format!("T{index} (process {}{line}): {}", transaction.process, operations.join(", "))
}

/// Formats a list, eliding the middle of a long one.
fn shown(list: &[Value]) -> String {
    const ENDS: usize = 6;
    let text = |part: &[Value]| part.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
    if list.len() <= 2 * ENDS + 1 {
        return format!("[{}]", text(list));
    }
    format!("[{} .. {}]", text(&list[..ENDS]), text(&list[list.len() - ENDS..]))
}
