//! The lab's claims: each reaches a verdict, and a safety claim fails under its injected bug.

use serde::Deserialize;

use super::Context;
use super::sources::Inputs;
use super::unit::Unit;
use crate::process::{Failure, Task, none_found};
use crate::repository::Repository;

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
fn run(context: &Context, arguments: &[&str]) -> Result<Vec<Claim>, Failure> {
    let task = Task::new(context.repository, context.test_binary()?)
        .arguments(["lab", "claims", "--seeds", "1", "--json"])
        .arguments(arguments.iter().copied());
    let command = task.shown();
    let report = serde_json::from_str::<Report>(&task.output()?);
    Ok(report.map_err(|error| Failure::Output { command, reason: error.to_string() })?.claims)
}

pub(super) fn units(_: &Context) -> Result<Vec<Unit>, Failure> {
    let injected = SAFETY.map(|(number, bug)| {
        Unit::new(format!("claims/{number}/{bug}"), move |context| refute(context, number, bug))
            .long_only_if(true)
    });
    let units = std::iter::once(Unit::new("claims/verdicts", verdicts)).chain(injected);
    Ok(units.map(|unit| unit.depending_on(Inputs::Crates)).collect())
}

fn verdicts(context: &Context) -> Result<String, Failure> {
    let claims = run(context, &[])?;
    let mut wrong = missing_names(context.repository, &claims)?;
    for (number, _) in SAFETY {
        if !claims.iter().any(|claim| claim.number == number && claim.verdict != REFUTED) {
            wrong.push(format!("safety claim {number} {REFUTED}"));
        }
    }
    none_found(wrong)?;
    Ok(format!("{} claims", claims.len()))
}

fn refute(context: &Context, number: u32, bug: &str) -> Result<String, Failure> {
    if run(context, &[&number.to_string(), "--plant", bug])?.iter().any(|claim| claim.verdict == REFUTED) {
        return Ok("refuted".to_string());
    }
    Err(Failure::found(format!("claim {number} still holds with {bug}")))
}
