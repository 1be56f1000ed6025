//! What `keypact sim` prints after a run, and its verdict.

use std::process;

use keypact_lab::SimReport;
use keypact_lab::internal::{PAIR_PREFIX, exemptions};

use crate::output::{counted, grouped, say, table};

/// Fewer seeds may well miss what should happen sometimes.
const SEEDS_FOR_COVERAGE: u64 = 100;
/// A seed of `swarm` has only some of the features, and so reaches few of its counters.
const SEEDS_FOR_SWARM_COVERAGE: u64 = 1_000;
/// Fewer seeds may well miss a pair of rare features.
const SEEDS_FOR_PAIRS: u64 = 5_000;

/// The last line of a run, which is an error if the command must exit with 1. `control` is the run of the first failed seed without the
/// injected bug.
pub(super) fn verdict(report: &SimReport, control: Option<&SimReport>) -> Result<String, String> {
    let seeds = counted(report.seeds, "seed");
    let missing = missing_counters(report);
    match (&report.plant, control) {
        (Some(bug), Some(control)) if control.violations.is_empty() => {
            Err(format!("caught: seed {} fails with {bug}, and passes without it", control.first_seed))
        }
        (Some(bug), Some(control)) => {
            Err(format!("failed: seed {} also fails without {bug}", control.first_seed))
        }
        _ if !report.violations.is_empty() => {
            Err(format!("failed: {} in {seeds}", counted(report.violations.len(), "violation")))
        }
        (Some(bug), None) => Ok(format!("not caught: {bug} caused no violation in {seeds}")),
        _ if missing.is_empty() => Ok(format!("passed: no violation in {seeds}")),
        _ => Err(format!("failed: coverage counters still at 0 after {seeds}: {}", missing.join(", "))),
    }
}

/// The coverage counters that stayed at 0, although the run was long enough to reach them.
fn missing_counters(report: &SimReport) -> Vec<&str> {
    let seeds_for = |name: &str| match report.scenario {
        _ if name.starts_with(PAIR_PREFIX) => SEEDS_FOR_PAIRS,
        "swarm" => SEEDS_FOR_SWARM_COVERAGE,
        _ => SEEDS_FOR_COVERAGE,
    };
    let unreached = report.sometimes.iter().filter(|(_, count)| **count == 0).map(|(name, _)| *name);
    unreached.filter(|name| report.seeds >= seeds_for(name)).collect()
}

/// Prints the totals, and how to repeat each violation.
pub(super) fn say_summary(report: &SimReport) {
    let last = report.first_seed + report.seeds.saturating_sub(1);
    let mut rows = vec![
        ("scenario", report.scenario.to_owned()),
        ("seeds", format!("{} ({}..={last})", grouped(report.seeds), report.first_seed)),
        ("simulated time", format!("{:.1} s", report.simulated_seconds)),
        ("speed", format!("{:.1} simulated seconds per second", report.speed)),
        (
            "messages per second",
            format!(
                "{} (the simulator's own speed, not a cluster's)",
                grouped(report.messages_per_second as u64)
            ),
        ),
        ("operations", grouped(report.operations)),
        (
            "  ok, failed, unknown",
            [report.outcomes.ok, report.outcomes.failed, report.outcomes.unknown].map(grouped).join(", "),
        ),
        ("faults", grouped(report.faults.values().sum::<u64>())),
        ("histories checked", grouped(report.histories_checked)),
        ("violations", report.violations.len().to_string()),
        ("trace hash", report.trace_hash.clone()),
    ];
    if report.histories_undecided > 0 {
        rows.push(("histories undecided", grouped(report.histories_undecided)));
    }
    let rows: Vec<_> = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect();
    say(table(&["result", "value"], &[], &rows));
    for violation in &report.violations {
        say(format!("\nseed {}, commit {}: {}", violation.seed, commit(), violation.property));
        say(format!("  {}", violation.detail));
        say(format!("  repeat: {}", violation.command));
    }
    say("");
}

/// Prints the faults that struck, the situations that were reached, and what the checkers excused.
pub(super) fn say_counters(report: &SimReport) {
    for (title, counts) in [("fault", &report.faults), ("coverage", &report.sometimes)] {
        let rows: Vec<Vec<String>> = counts
            .iter()
            .filter(|(name, _)| !name.starts_with(PAIR_PREFIX))
            .map(|(name, count)| vec![(*name).to_owned(), grouped(*count)])
            .collect();
        say(table(&[title, "count"], &["count"], &rows));
        say("");
    }
    say_exemptions(report);
    say_pairs(report);
}

fn say_exemptions(report: &SimReport) {
    let used = exemptions().filter_map(|exemption| {
        let count = report.counters.get(exemption.counter)?;
        Some(vec![exemption.name.to_owned(), grouped(*count), exemption.page.to_owned()])
    });
    let rows: Vec<Vec<String>> = used.collect();
    if !rows.is_empty() {
        say(table(&["exemption", "count", "granted by"], &["count"], &rows));
        say("");
    }
}

/// Sums up the pairs of features, which are too many for a table. `--json` has the count of each.
fn say_pairs(report: &SimReport) {
    const NAMED_MAX: usize = 20;
    let pairs =
        report.sometimes.iter().filter_map(|(name, count)| Some((*count, name.strip_prefix(PAIR_PREFIX)?)));
    let (missing, occurred): (Vec<_>, Vec<_>) = pairs.partition(|(count, _)| *count == 0);
    let Some((seeds, rarest)) = occurred.iter().min() else { return };
    let possible = occurred.len() + missing.len();
    say(format!("pairs of features that occurred: {} of {possible}", occurred.len()));
    say(format!("  the rarest, {rarest}, occurred in {seeds} of the seeds"));
    if !missing.is_empty() {
        let names: Vec<&str> = missing.iter().take(NAMED_MAX).map(|(_, name)| *name).collect();
        let rest = if missing.len() > NAMED_MAX { ", and more that --json lists" } else { "" };
        say(format!("  never: {}{rest}", names.join(", ")));
    }
    say("");
}

/// The commit that a seed is valid for, where git can tell.
fn commit() -> String {
    let output = process::Command::new("git").args(["describe", "--always", "--dirty"]).output();
    let told = output.ok().filter(|output| output.status.success());
    told.map_or_else(
        || "unknown".to_owned(),
        |output| String::from_utf8_lossy(&output.stdout).trim().to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use keypact_lab::{Options, SimViolation};

    use super::*;

    #[test]
    fn the_verdict_depends_on_violations_coverage_and_the_control_run() {
        let options = Options {
            plant: None,
            trace: None,
            threads: 1,
            stop_at_violation: false,
            progress: &mut |_| ControlFlow::Continue(()),
        };
        let passed = keypact_lab::run(Some("raft"), 7..8, options).unwrap();
        let violation =
            SimViolation { seed: 7, property: "p".into(), command: "c".into(), detail: "d".into() };
        let failed = SimReport { violations: vec![violation], ..passed.clone() };
        assert_eq!(verdict(&failed, None).unwrap_err(), "failed: 1 violation in 1 seed");

        let with_bug = |report: &SimReport| SimReport { plant: Some("bug".into()), ..report.clone() };
        assert!(verdict(&with_bug(&passed), None).unwrap().starts_with("not caught"));
        assert!(verdict(&with_bug(&failed), Some(&passed)).unwrap_err().starts_with("caught"));
        assert!(verdict(&with_bug(&failed), Some(&failed)).unwrap_err().ends_with("also fails without bug"));

        let without_get = |seeds| SimReport {
            scenario: "swarm",
            seeds,
            sometimes: [("command:get", 0)].into(),
            ..passed.clone()
        };
        assert!(verdict(&without_get(999), None).is_ok());
        assert!(verdict(&without_get(1_000), None).unwrap_err().ends_with("command:get"));
    }
}
