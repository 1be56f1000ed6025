//! The checks that run on an instrumented build. A *trial* is one process that passes or fails: a seed of `swarm`, a program of Rust
//! tests, or a file of end-to-end tests.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, thread};

use super::{CRATES, Instrumented, build_failure, cargo_messages};
use crate::e2e::{Python, Suite};
use crate::process::{Failure, Finished, Task, read_file, write_file};

/// The slowest seeds take a few seconds.
const SEED_LIMIT: Duration = Duration::from_secs(60);
const TESTS_LIMIT: Duration = Duration::from_secs(600);
/// End-to-end tests mostly wait, so this many files run at once, as in the gate.
const END_TO_END_LANES: usize = 6;

pub(super) struct Trial<'a> {
    pub(super) name: String,
    task: Box<dyn Fn() -> Task + Sync + 'a>,
    logs: PathBuf,
}

pub(super) struct Outcome {
    /// How it has failed, unless it has passed. A crash or a hang is a failure too.
    pub(super) failure: Option<String>,
    pub(super) reached: BTreeSet<usize>,
}

impl Trial<'_> {
    /// Runs with these mutants enabled.
    pub(super) fn run(&self, mutants: &[usize]) -> Result<Outcome, Failure> {
        static RUNS: AtomicU64 = AtomicU64::new(0);
        let log = self.logs.join(RUNS.fetch_add(1, Ordering::Relaxed).to_string());
        write_file(&log, "")?;
        let mutants: Vec<String> = mutants.iter().map(usize::to_string).collect();
        let task = (self.task)().variable("PROBES_LOG", &log).variable("PROBES_MUTANTS", mutants.join(" "));
        let command = task.shown();
        let failure = match task.discard_stderr().keep() {
            Ok(Finished { status, .. }) => {
                (!status.success()).then(|| Failure::Exit { command, status }.to_string())
            }
            Err(hang @ Failure::TooLong { .. }) => Some(hang.to_string()),
            Err(failure) => return Err(failure),
        };
        let reached = read_file(&log)?.lines().filter_map(|line| line.parse().ok()).collect();
        fs::remove_file(&log).map_err(|source| Failure::File { path: log, source })?;
        Ok(Outcome { failure, reached })
    }
}

/// Trials of one kind.
pub(super) struct Trials<'a> {
    pub(super) name: &'static str,
    trials: Vec<Trial<'a>>,
    /// How many run at once.
    lanes: usize,
}

impl<'a> Trials<'a> {
    /// One trial for each seed.
    pub(super) fn of_swarm(build: &'a Instrumented, seeds: Range<u64>) -> Trials<'a> {
        let trial = |seed: u64| {
            trial(build, format!("seed {seed}"), move || {
                Task::new(build.repository, &build.binary)
                    .arguments(["sim", "--scenario", "swarm", "--json", "--seed", &seed.to_string()])
                    .within(SEED_LIMIT)
            })
        };
        Trials { name: "swarm", trials: seeds.map(trial).collect(), lanes: cores() }
    }

    /// Compiles the tests of the instrumented crates.
    pub(super) fn of_rust_tests(build: &'a Instrumented) -> Result<Trials<'a>, Failure> {
        println!("compiling the Rust tests with probes");
        let task = Task::cargo(build.repository, ["test", "--quiet", "--no-run", "--lib", "--tests"])
            .arguments(CRATES.map(|name| format!("--package=keypact-{name}")))
            .arguments([Path::new("--target-dir"), &build.folder])
            .variable("CARGO_BUILD_BUILD_DIR", &build.repository.target)
            .directory(&build.folder.join("tree"));
        let (has_passed, lines) = cargo_messages(task)?;
        if !has_passed {
            return Err(build_failure(&lines));
        }
        let programs = lines.iter().filter(|line| line["profile"]["test"] == true).filter_map(|line| {
            let program = PathBuf::from(line["executable"].as_str()?);
            let folder = Path::new(line["manifest_path"].as_str()?).parent()?.to_path_buf();
            let name = format!("the tests `{}`", line["target"]["name"].as_str()?);
            Some(trial(build, name, move || {
                Task::new(build.repository, &program).directory(&folder).within(TESTS_LIMIT)
            }))
        });
        Ok(Trials { name: "Rust tests", trials: programs.collect(), lanes: 1 })
    }

    /// One trial for each file with short tests.
    pub(super) fn of_end_to_end_tests(build: &'a Instrumented) -> Result<Trials<'a>, Failure> {
        let suite = Suite::current(build.repository, Python::install(build.repository)?)?;
        let pytest = move || {
            let binaries = ["KEYPACT_BIN", "KEYPACT_TEST_BIN", "KEYPACT_UNOPTIMIZED_BIN"];
            let pytest =
                suite.pytest(build.repository).arguments(["--quiet", "--exitfirst", "-m", "not long"]);
            binaries.into_iter().fold(pytest, |task, name| task.variable(name, &build.binary))
        };
        let ids = pytest().arguments(["--collect-only", "tests/e2e"]).output()?;
        let files: BTreeSet<&str> = ids.lines().filter_map(|id| Some(id.split_once("::")?.0)).collect();
        let trials = files.into_iter().map(|file| {
            let (pytest, path) = (pytest.clone(), file.to_string());
            trial(build, path.clone(), move || pytest().argument(&path).within(TESTS_LIMIT))
        });
        Ok(Trials { name: "end-to-end tests", trials: trials.collect(), lanes: END_TO_END_LANES })
    }

    /// Passes each trial to `work`, on several threads.
    pub(super) fn for_each(
        &self,
        work: impl Fn(&Trial) -> Result<(), Failure> + Sync,
    ) -> Result<(), Failure> {
        let waiting = Mutex::new(self.trials.iter().enumerate());
        let next = || waiting.lock().expect("taking a trial does not panic").next();
        let lane = || {
            while let Some((index, trial)) = next() {
                if index.is_multiple_of(self.trials.len().div_ceil(10)) {
                    println!("{}: {index} of {}", self.name, self.trials.len());
                }
                work(trial)?;
            }
            Ok(())
        };
        thread::scope(|scope| {
            let lanes: Vec<_> = (0..self.lanes).map(|_| scope.spawn(lane)).collect();
            lanes.into_iter().try_for_each(|lane| lane.join().expect("a trial does not panic"))
        })
    }
}

fn trial<'a>(build: &Instrumented, name: String, task: impl Fn() -> Task + Sync + 'a) -> Trial<'a> {
    let logs = build.folder.join("logs").join(std::process::id().to_string());
    Trial { name, task: Box::new(task), logs }
}

fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}
