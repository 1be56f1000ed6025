//! The lab's claims: each reaches a verdict, and a safety claim fails under its injected bug.

use serde::Deserialize;

use super::Context;
use crate::process::{Failure, Task, none_found};
use crate::repository::{Build, Repository};

const REFUTED: &str = "does not hold";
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
}

/// An inconclusive claim makes the command fail.
fn run(repository: &Repository, arguments: &[&str]) -> Result<Vec<Claim>, Failure> {
    let task = Task::new(repository, repository.keypact(Build::Plant)?)
        .arguments(["lab", "claims", "--seeds", "1", "--json"])
        .arguments(arguments.iter().copied());
    let command = task.shown();
    let report = serde_json::from_str::<Report>(&task.output()?);
    Ok(report.map_err(|error| Failure::Output { command, reason: error.to_string() })?.claims)
}

pub(super) fn check(context: &Context) -> Result<String, Failure> {
    let (claims, mut wrong) = (run(context.repository, &[])?, Vec::new());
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
