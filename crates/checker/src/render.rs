//! Formats violations as text, with a timeline of the counterexample.

use std::fmt::Write as _;

use crate::history::{Answer, Call, Operation, Outcome};
use crate::linearizable::Violation;
use crate::witness::WitnessOperation;

/// The maximum width of the timeline, in columns.
const TIMELINE_WIDTH: usize = 60;
/// The maximum number of operations shown. Earlier ones are omitted.
const SHOWN: usize = 60;
/// The maximum length of an operation's label, in characters.
const LABEL_WIDTH: usize = 48;

/// Formats a call briefly, such as `write 2` or `cas 1 -> 2`.
pub fn call(call: &Call) -> String {
    match call {
        Call::Read => "read".to_owned(),
        Call::Write(value) => format!("write {value}"),
        Call::Append(suffix) => format!("append {suffix:?}"),
        Call::Delete => "del".to_owned(),
        Call::Add(amount) => format!("incr {amount}"),
        Call::GetSet(value) => format!("getset {value}"),
        Call::SetIfAbsent(value) => format!("setnx {value}"),
        Call::CompareAndSet { expected, new } => format!("cas {expected} -> {new}"),
    }
}

/// Formats an operation's outcome: the returned value, `ok`, `done` or `not done` for a conditional write,
/// `failed`, or `unknown`.
pub fn answer(operation: &Operation) -> String {
    match &operation.outcome {
        Outcome::Ok(Answer::Nothing) => "ok".to_owned(),
        Outcome::Ok(Answer::Value(value)) => value.to_string(),
        Outcome::Ok(Answer::Integer(number)) => number.to_string(),
        Outcome::Ok(Answer::Applied(true)) => "done".to_owned(),
        Outcome::Ok(Answer::Applied(false)) => "not done".to_owned(),
        Outcome::Failed => "failed".to_owned(),
        Outcome::Unknown => "unknown".to_owned(),
    }
}

/// Formats a violation as several lines: the offending operation, the end of the preceding linearization, and
/// a timeline of the counterexample.
pub fn violation(violation: &Violation) -> String {
    let mut text = String::new();
    let wrong = &violation.operation;
    let of_key =
        if violation.key.is_empty() { String::new() } else { format!(" of key {:?}", &*violation.key) };
    let line = if wrong.invoked.line > 0 { format!(" (line {})", wrong.invoked.line) } else { String::new() };
    let witness = &violation.witness;
    let number = witness.operations.len();
    let caveat =
        if violation.exact { "" } else { " The search hit its limit, so an earlier one may be the cause." };
    let before = if witness.past_left_out {
        "the earlier value is irrelevant".to_owned()
    } else {
        format!("the value before them is {}", violation.initial)
    };
    let exactly = if witness.minimal { "" } else { " (not minimal, because the search hit its limit)" };
    writeln!(
        text,
        "No linearization includes this operation{of_key}: process {} {} => {}{line}.{caveat}",
        wrong.process,
        shortened(&call(&wrong.call)),
        shortened(&answer(wrong)),
    )
    .and_then(|()| {
        // It is also empty if the search for an order hit its limit.
        if !violation.explained.is_empty() {
            let count = violation.explained.len();
            writeln!(
                text,
                "Before it returned, {count} operations are linearizable, in an order that ends with:"
            )?;
        }
        let from = violation.explained.len().saturating_sub(3);
        for operation in &violation.explained[from..] {
            writeln!(text, "  process {} {}", operation.process, label(operation, true))?;
        }
        writeln!(
            text,
            "Counterexample{exactly}: {number} operation{}; {before}:",
            if number == 1 { "" } else { "s" },
        )
    })
    .expect("writing to a String cannot fail");
    timeline(&mut text, &witness.operations, wrong);
    text
}

fn label(operation: &Operation, answered: bool) -> String {
    let outcome = if answered { answer(operation) } else { "no answer yet".to_owned() };
    shortened(&format!("{} => {outcome}", call(&operation.call)))
}

fn shortened(text: &str) -> String {
    let length = text.chars().count();
    if length <= LABEL_WIDTH {
        return text.to_owned();
    }
    // Keep both ends, because appends make values differ at the end.
    let half = (LABEL_WIDTH - 2) / 2;
    let head: String = text.chars().take(half).collect();
    let tail: String = text.chars().skip(length - half).collect();
    format!("{head}..{tail}")
}

fn timeline(text: &mut String, operations: &[WitnessOperation], wrong: &Operation) {
    let from = operations.len().saturating_sub(SHOWN);
    if from > 0 {
        writeln!(text, "  ({from} earlier ones are not shown)").expect("writing to a String cannot fail");
    }
    let shown = &operations[from..];
    let ends = shown.iter().filter(|entry| entry.answered).filter_map(|entry| entry.operation.returned);
    let mut moments: Vec<u64> = shown.iter().map(|entry| entry.operation.invoked.position).collect();
    moments.extend(ends.map(|moment| moment.position));
    moments.sort_unstable();
    let steps = moments.len().max(1);
    let width = (steps * 2).min(TIMELINE_WIDTH);
    let column = |position: u64| moments.partition_point(|&moment| moment < position) * width / steps;
    let labels: Vec<String> = shown.iter().map(|entry| label(&entry.operation, entry.answered)).collect();
    let widest = labels.iter().map(|label| label.chars().count()).max().unwrap_or(0);
    for (entry, label) in shown.iter().zip(&labels) {
        let operation = &entry.operation;
        let start = column(operation.invoked.position);
        let end = operation.returned.filter(|_| entry.answered).map(|moment| column(moment.position));
        let bar = match end {
            Some(end) => format!("|{}|", "-".repeat(end.saturating_sub(start + 1))),
            None => format!("|{}...", "-".repeat(width.saturating_sub(start + 1))),
        };
        let mark = if operation == wrong { "  <- violation" } else { "" };
        let gap = " ".repeat(start);
        let line =
            if operation.invoked.line > 0 { operation.invoked.line.to_string() } else { String::new() };
        writeln!(text, "  {:>4}  {label:<widest$}  {line:>7}  {gap}{bar}{mark}", operation.process)
            .expect("writing to a String cannot fail");
    }
}
