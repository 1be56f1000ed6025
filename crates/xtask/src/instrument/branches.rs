//! `cargo xtask branches`: which branches of the server the seeds of `swarm` reach.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Mutex;

use clap::Args;
use serde::{Deserialize, Serialize};

use super::sites::Kind;
use super::trials::Trials;
use super::{DEFAULT_SAMPLE, Instrumented};
use crate::process::{Failure, none_found, read_file, write_file};
use crate::repository::Repository;

const RECORD_FILE: &str = "crates/xtask/branches.json";
const SEEDS: Range<u64> = 1_001..1_501;
/// A change to the code alters what the seeds do. So a crate's coverage may fall by this many percentage points by chance.
const TOLERANCE_POINTS: f64 = 1.0;

#[derive(Args, Default)]
#[command(
    after_help = "Examples:\n  cargo xtask branches\n  cargo xtask branches --with-tests\n  cargo xtask branches --record"
)]
pub(crate) struct Options {
    /// Also runs the Rust tests and the short end-to-end tests, and lists only the branches that they miss too.
    #[arg(long)]
    with_tests: bool,
    /// Rewrites the record instead of comparing with it.
    #[arg(long)]
    record: bool,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Coverage {
    pub(super) reached: usize,
    pub(super) branches: usize,
}

impl Coverage {
    fn percent(self) -> f64 {
        100.0 * self.reached as f64 / self.branches.max(1) as f64
    }
}

/// The coverage of each crate.
pub(super) type Table = BTreeMap<String, Coverage>;

/// Prints the coverage, and writes the list of unreached branches.
///
/// # Errors
///
/// If a seed or test fails, or the coverage of a crate has fallen below its record.
pub(crate) fn run(repository: &Repository, options: &Options) -> Result<String, Failure> {
    let build = Instrumented::build(repository, DEFAULT_SAMPLE)?;
    let mut reached = reach(&Trials::of_swarm(&build, SEEDS))?;
    let of_swarm = count(&build, &reached);
    let summary = print("swarm", &of_swarm);
    if options.with_tests {
        reached.extend(reach(&Trials::of_rust_tests(&build)?)?);
        reached.extend(reach(&Trials::of_end_to_end_tests(&build)?)?);
        print("with the tests", &count(&build, &reached));
    }
    let unreached = build.sources.of_kind(Kind::Branch).filter(|(number, _)| !reached.contains(number));
    let list = build.folder.join("unreached.txt");
    write_file(&list, &unreached.map(|(_, branch)| branch.name() + "\n").collect::<String>())?;
    println!("{} lists the unreached branches", repository.shown(&list));

    let path = repository.root.join(RECORD_FILE);
    if options.record {
        write_file(&path, &(serde_json::to_string_pretty(&of_swarm).expect("numbers are JSON") + "\n"))?;
    } else {
        let record = serde_json::from_str(&read_file(&path)?);
        let record = record.map_err(|error| Failure::found(format!("{RECORD_FILE}: {error}")))?;
        none_found(falls(&record, &of_swarm))?;
    }
    Ok(summary)
}

/// The probes that any of the trials reaches. All of them must pass.
fn reach(trials: &Trials) -> Result<BTreeSet<usize>, Failure> {
    let results = Mutex::new((BTreeSet::new(), Vec::new()));
    trials.for_each(|trial| {
        let outcome = trial.run(&[])?;
        let (reached, failures) = &mut *results.lock().expect("adding a result does not panic");
        reached.extend(outcome.reached);
        failures.extend(outcome.failure);
        Ok(())
    })?;
    let (reached, failures) = results.into_inner().expect("adding a result does not panic");
    none_found(failures).map(|()| reached)
}

fn count(build: &Instrumented, reached: &BTreeSet<usize>) -> Table {
    let mut table = Table::new();
    for (number, branch) in build.sources.of_kind(Kind::Branch) {
        let coverage = table.entry(branch.crate_name.to_string()).or_default();
        coverage.branches += 1;
        coverage.reached += usize::from(reached.contains(&number));
    }
    table
}

/// Prints a table, and returns its total as a sentence.
fn print(title: &str, table: &Table) -> String {
    let total = Coverage {
        reached: table.values().map(|row| row.reached).sum(),
        branches: table.values().map(|row| row.branches).sum(),
    };
    println!("\n{title:14} branches  reached");
    for (name, row) in table.iter().map(|(name, row)| (name.as_str(), *row)).chain([("all", total)]) {
        println!("{name:14} {:8} {:8} {:6.1} %", row.branches, row.reached, row.percent());
    }
    format!("{} of {} branches are reached", total.reached, total.branches)
}

/// Describes each crate whose coverage has fallen, or that has no record.
pub(super) fn falls(record: &Table, measured: &Table) -> Vec<String> {
    let fall = |(name, now): (&String, &Coverage)| match record.get(name) {
        Some(recorded) if now.percent() >= recorded.percent() - TOLERANCE_POINTS => None,
        Some(recorded) => Some(format!(
            "swarm reaches {:.1} % of the branches of `{name}`, but {RECORD_FILE} has {:.1} %",
            now.percent(),
            recorded.percent()
        )),
        None => Some(format!("{RECORD_FILE} lacks `{name}`: cargo xtask branches --record")),
    };
    measured.iter().filter_map(fall).collect()
}
