//! Calls the simulator as users do, by `keypact sim .. --json`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use serde::Deserialize;

use super::coverage::Coverage;
use crate::process::{Failure, Task, none_found};
use crate::repository::Repository;

/// A call hangs if it takes this long, plus the allowance for its seeds. No other result depends on time.
const HANG: Duration = Duration::from_secs(600);
const HANG_PER_SEED: Duration = Duration::from_secs(10);
const HANG_PER_UNOPTIMIZED_SEED: Duration = Duration::from_secs(150);
/// The search for an injected bug gives up after this many seeds.
const PLANT_SEEDS: u64 = 2_000;
/// The seeds of one call in that search, which keeps the hang limit short.
const PLANT_BATCH: u64 = 100;

/// What `keypact sim --json` prints, without the fields that are not judged here.
#[derive(Debug, Deserialize)]
struct Report {
    violations: Vec<Violation>,
    sometimes: BTreeMap<String, u64>,
    #[serde(default)]
    histories_undecided: u64,
    trace_hash: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct Violation {
    pub(super) seed: u64,
    property: String,
    command: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}: {}; {}", self.seed, self.property, self.command)
    }
}

/// A scenario or an injected bug.
#[derive(Debug, Deserialize)]
pub(super) struct Listed {
    pub(super) name: String,
    /// For a bug, the scenario that must catch it.
    #[serde(default)]
    pub(super) scenario: String,
}

/// The control runs that have passed: single seeds without an injected bug. Many bugs share a seed, which needs to run only once.
#[derive(Default)]
pub(super) struct Controls(Mutex<BTreeSet<(String, u64)>>);

impl Controls {
    fn check(&self, simulator: &Simulator, scenario: &str, seed: u64) -> Result<(), Failure> {
        let passed = || self.0.lock().expect("nothing panics with the lock");
        let control = (scenario.to_string(), seed);
        if !passed().contains(&control) {
            simulator.sweep(scenario, seed..seed + 1)?;
            passed().insert(control);
        }
        Ok(())
    }
}

/// One binary's simulator.
pub(super) struct Simulator<'a> {
    repository: &'a Repository,
    binary: &'a Path,
    hang: Duration,
    hang_per_seed: Duration,
}

impl<'a> Simulator<'a> {
    pub(super) fn optimized(repository: &'a Repository, binary: &'a Path) -> Simulator<'a> {
        Simulator { repository, binary, hang: HANG, hang_per_seed: HANG_PER_SEED }
    }

    pub(super) fn unoptimized(repository: &'a Repository, binary: &'a Path) -> Simulator<'a> {
        Simulator { repository, binary, hang: HANG, hang_per_seed: HANG_PER_UNOPTIMIZED_SEED }
    }

    pub(super) fn scenarios(&self) -> Result<Vec<Listed>, Failure> {
        self.list("--scenario", "scenarios")
    }

    pub(super) fn plants(&self) -> Result<Vec<Listed>, Failure> {
        self.list("--plant", "plants")
    }

    /// Runs a scenario's seeds, and fails on any violation.
    pub(super) fn sweep(&self, scenario: &str, seeds: Range<u64>) -> Result<Coverage, Failure> {
        let report = self.report("--scenario", scenario, &seeds)?;
        none_found(report.violations.iter().map(ToString::to_string).collect())?;
        let Report { histories_undecided: undecided, sometimes, .. } = report;
        Ok(Coverage { seeds: seeds.end - seeds.start, undecided, sometimes })
    }

    pub(super) fn trace_hash(&self, scenario: &str, seeds: &Range<u64>) -> Result<String, Failure> {
        Ok(self.report("--scenario", scenario, seeds)?.trace_hash)
    }

    /// Returns the violation of the lowest seed from `first` on that catches an injected bug. Fails if that seed also fails
    /// without the bug, because it has then found a real fault, and shows nothing about the injected one.
    pub(super) fn catch(
        &self,
        plant: &Listed,
        first: u64,
        controls: &Controls,
    ) -> Result<Violation, Failure> {
        // A recorded seed usually catches the bug. In a batch, the other threads would meanwhile run further seeds in vain.
        let further = batches(first + 1..first + PLANT_SEEDS, PLANT_BATCH);
        for seeds in std::iter::once(first..first + 1).chain(further) {
            let violations = self.report("--plant", &plant.name, &seeds)?.violations;
            if let Some(violation) = violations.into_iter().min_by_key(|violation| violation.seed) {
                let control = controls.check(self, &plant.scenario, violation.seed);
                control.map_err(|failure| Failure::found(format!("fails without the bug too: {failure}")))?;
                return Ok(violation);
            }
        }
        Err(Failure::found(format!("not caught in {PLANT_SEEDS} seeds from {first}")))
    }

    fn list(&self, option: &str, field: &str) -> Result<Vec<Listed>, Failure> {
        let task = self.task(option, "list").within(self.hang);
        let command = task.shown();
        let lists = serde_json::from_str::<BTreeMap<String, Vec<Listed>>>(&task.output()?);
        let list = lists.ok().and_then(|mut lists| lists.remove(field)).filter(|list| !list.is_empty());
        list.ok_or_else(|| Failure::Output { command, reason: format!("no list of {field}") })
    }

    fn task(&self, option: &str, name: &str) -> Task {
        Task::new(self.repository, self.binary).arguments(["sim", option, name, "--json"])
    }

    /// The report of a run that came to a verdict: JSON, and an exit code that fits it. Anything else, such as a crash, is a failure.
    fn report(&self, option: &str, name: &str, seeds: &Range<u64>) -> Result<Report, Failure> {
        let limit = self.hang + self.hang_per_seed.mul_f64((seeds.end - seeds.start) as f64);
        let task = self.task(option, name).arguments(["--seeds", &format!("{seeds:?}")]).within(limit);
        let command = task.shown();
        let finished = task.keep()?;
        if !matches!(finished.status.code(), Some(0 | 1)) {
            return Err(Failure::Exit { command, status: finished.status });
        }
        let wrong = |reason: &str| Failure::Output { command: command.clone(), reason: reason.to_string() };
        let report: Report =
            serde_json::from_str(&finished.stdout).map_err(|error| wrong(&error.to_string()))?;
        match (finished.status.success(), report.violations.is_empty()) {
            (true, false) => Err(wrong("exit 0 with violations")),
            // A counter at zero also exits with 1. The caller judges the counters of all its calls together.
            (false, true) if report.sometimes.values().all(|&count| count > 0) => {
                Err(wrong("exit 1 without a violation"))
            }
            _ if report.trace_hash.is_empty() => Err(wrong("no trace hash")),
            _ => Ok(report),
        }
    }
}

/// Divides `seeds` into consecutive ranges of at most `size`.
pub(super) fn batches(seeds: Range<u64>, size: u64) -> impl Iterator<Item = Range<u64>> {
    let end = seeds.end;
    seeds.step_by(size as usize).map(move |first| first..end.min(first + size))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verify::scratch::Scratch;

    fn bug() -> Listed {
        Listed { name: "bug".to_string(), scenario: "swarm".to_string() }
    }

    #[test]
    fn a_plant_is_caught_by_a_violation_and_by_nothing_else() {
        let print = |violations: &str, count: u8, code: u8| {
            format!(
                r#"echo '{{"violations":[{violations}],"sometimes":{{"a":{count}}},"trace_hash":"aa"}}'; exit {code}"#
            )
        };
        let two = r#"{"seed":108,"property":"p","command":"d"},{"seed":107,"property":"p","command":"c"}"#;
        let call = "sim --plant bug --json --seeds 106..206";
        let rows = [
            (
                format!("if [ \"$*\" = '{call}' ]; then {}; fi; {}", print(two, 1, 1), print("", 1, 0)),
                "seed 107: p; c",
            ),
            (print(two, 1, 1), "fails without the bug too"),
            (print("", 1, 0), "not caught in 2000 seeds from 5"),
            (print("", 0, 1), "not caught in 2000 seeds from 5"),
            (print("", 1, 1), "exit 1 without a violation"),
            (print(two, 1, 0), "exit 0 with violations"),
            (print("", 1, 0).replace("aa", ""), "no trace hash"),
            ("exit 2".to_string(), "ended with exit status: 2"),
            ("exit 101".to_string(), "ended with exit status: 101"),
            ("kill -9 $$".to_string(), "ended with signal: 9"),
            ("echo hello".to_string(), "printed something else"),
        ];
        let scratch = Scratch::new();
        for (body, expected) in rows {
            let binary = scratch.script(&body);
            let said = match Simulator::optimized(&scratch.repository, &binary).catch(
                &bug(),
                5,
                &Controls::default(),
            ) {
                Ok(violation) => violation.to_string(),
                Err(failure) => failure.to_string(),
            };
            assert!(said.contains(expected), "{body}: {said}");
        }
    }

    #[test]
    fn a_run_that_hangs_is_not_a_catch() {
        let scratch = Scratch::new();
        let (repository, binary) = (&scratch.repository, &scratch.script("exec sleep 1000"));
        let simulator =
            Simulator { repository, binary, hang: Duration::from_millis(200), hang_per_seed: Duration::ZERO };
        let failure = simulator.catch(&bug(), 1, &Controls::default()).unwrap_err();
        assert!(matches!(failure, Failure::TooLong { .. }), "{failure}");
    }

    #[test]
    fn a_list_must_have_entries() {
        let scratch = Scratch::new();
        for json in [r#"{"scenarios":[]}"#, r#"{"plants":[{"name":"x"}]}"#, "raft"] {
            let binary = scratch.script(&format!("echo '{json}'"));
            assert!(Simulator::optimized(&scratch.repository, &binary).scenarios().is_err(), "{json}");
        }
    }

    #[test]
    fn batches_cover_the_seeds_exactly() {
        assert_eq!(batches(5..30, 10).collect::<Vec<_>>(), [5..15, 15..25, 25..30]);
        assert_eq!(batches(0..20, 10).collect::<Vec<_>>(), [0..10, 10..20]);
    }
}
