//! The lab's claims: each reaches a verdict, and a safety claim fails under its injected bug.

use serde::Deserialize;

use super::Context;
use crate::process::{Failure, Task, none_found};
use crate::repository::{Build, Repository};

const REFUTED: &str = "does not hold";
const RELEASED_FIGURES: &str = "crates/lab/src/claims/released_figures.txt";
const SAFETY: [(u32, &str); 14] = [
    (9, "chain-dirty-read"),
    (27, "decision-not-logged"),
    (31, "gate-always-open"),
    (35, "votes-for-older-log"),
    (36, "remove-without-context"),
    (37, "remove-without-context"),
    (39, "falsy-run-again"),
    (41, "fingerprint-ignored"),
    (44, "overflow-at-attempt-64"),
    (47, "probe-success-leaves-open"),
    (49, "gap-skipped"),
    (50, "causal-check-skipped"),
    (51, "topic-echoed-early"),
    (53, "serves-past-lease"),
];

#[derive(Deserialize)]
struct Report {
    claims: Vec<Claim>,
}

#[derive(Deserialize)]
struct Claim {
    number: u32,
    verdict: String,
    figures: Vec<Figure>,
    control: Control,
}

#[derive(Deserialize)]
struct Control {
    figures: Vec<Figure>,
}

#[derive(Deserialize)]
struct Figure {
    name: String,
}

/// The released figure names that the report lacks, because their current figure was renamed or removed.
fn missing_names(repository: &Repository, claims: &[Claim]) -> Result<Vec<String>, Failure> {
    let table = std::fs::read_to_string(repository.root.join(RELEASED_FIGURES))
        .map_err(|error| Failure::found(format!("{RELEASED_FIGURES}: {error}")))?;
    let is_reported = |row: &str| {
        let [number, list, name, ..] = row.split('|').map(str::trim).collect::<Vec<_>>()[..] else {
            return false;
        };
        claims.iter().filter(|claim| claim.number.to_string() == number).any(|claim| {
            let figures = if list == "control" { &claim.control.figures } else { &claim.figures };
            figures.iter().any(|figure| figure.name == name)
        })
    };
    let missing = table.lines().filter(|row| !row.starts_with('#') && !is_reported(row));
    Ok(missing.map(|row| format!("a released figure is missing: {row}")).collect())
}

/// An inconclusive claim makes the command fail.
fn run(repository: &Repository, arguments: &[&str]) -> Result<Vec<Claim>, Failure> {
    let task = Task::new(repository, repository.keypact(Build::Test)?)
        .arguments(["lab", "claims", "--seeds", "1", "--json"])
        .arguments(arguments.iter().copied());
    let command = task.shown();
    let report = serde_json::from_str::<Report>(&task.output()?);
    Ok(report.map_err(|error| Failure::Output { command, reason: error.to_string() })?.claims)
}

pub(super) fn check(context: &Context) -> Result<String, Failure> {
    let claims = run(context.repository, &[])?;
    let mut wrong = missing_names(context.repository, &claims)?;
    for (number, bug) in SAFETY {
        if !claims.iter().any(|claim| claim.number == number && claim.verdict != REFUTED) {
            wrong.push(format!("safety claim {number} {REFUTED}"));
        }
        if context.long {
            let injected = run(context.repository, &[&number.to_string(), "--plant", bug])?;
            if !injected.iter().any(|claim| claim.verdict == REFUTED) {
                wrong.push(format!("claim {number} still holds with {bug}"));
            }
        }
    }
    none_found(wrong)?;
    Ok(format!("{} claims", claims.len()))
}
