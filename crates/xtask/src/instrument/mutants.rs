//! `cargo xtask mutants`: how many random mutants of the server the checks catch.
//!
//! Each trial runs once, with all mutants that are still uncaught. If it fails, the mutants that it has reached are halved until single
//! ones remain. A mutant counts as caught only if the trial fails with it alone, and passes without it.

use std::collections::BTreeMap;
use std::sync::Mutex;

use clap::Args;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::trials::{Outcome, Trials};
use super::{DEFAULT_SAMPLE, Instrumented};
use crate::process::{Failure, write_file};
use crate::repository::Repository;

const FIRST_SEED: u64 = 2_001;
/// A mutant can make a loop allocate without end. Each process is limited to this, so that only its trial fails.
const MEMORY_LIMIT_BYTES: u64 = 8 << 30;

#[derive(Args)]
#[command(after_help = "Examples:\n  cargo xtask mutants\n  cargo xtask mutants --sample 2 --with-tests")]
pub(crate) struct Options {
    /// Chooses the mutants. Another sample needs another build.
    #[arg(long, value_name = "NUMBER", default_value_t = DEFAULT_SAMPLE)]
    sample: u64,
    /// The number of seeds of `swarm`.
    #[arg(long, default_value_t = 400)]
    seeds: u64,
    /// Tries the survivors with the Rust tests, and then with the short end-to-end tests.
    #[arg(long)]
    with_tests: bool,
}

/// What is known about one mutant.
#[derive(Default)]
struct Fate {
    /// The kind of trial that has caught it, and the trial's name.
    catch: Option<(&'static str, String)>,
    /// For each kind of trial, how many have reached it.
    reaches: BTreeMap<&'static str, u64>,
}

/// Prints the fate of each mutant, and the totals. Survivors are no failure, because some mutants change nothing.
pub(crate) fn run(repository: &Repository, options: &Options) -> Result<(), Failure> {
    let build = Instrumented::build(repository, options.sample)?;
    let rust_tests = options.with_tests.then(|| Trials::of_rust_tests(&build)).transpose()?;
    let end_to_end_tests = options.with_tests.then(|| Trials::of_end_to_end_tests(&build)).transpose()?;
    let swarm = Trials::of_swarm(&build, FIRST_SEED..FIRST_SEED + options.seeds);
    let limit = Rlimit { current: Some(MEMORY_LIMIT_BYTES), ..getrlimit(Resource::Data) };
    setrlimit(Resource::Data, limit).map_err(|error| Failure::found(format!("no memory limit: {error}")))?;

    let mut fates: BTreeMap<usize, Fate> =
        build.sample().into_iter().map(|it| (it, Fate::default())).collect();
    let mut totals = format!("{} of {} possible mutants\n", fates.len(), build.sources.possible_mutants);
    let report_file = build.folder.join("mutants.txt");
    let mut report = String::new();
    for trials in [Some(swarm), rust_tests, end_to_end_tests].iter().flatten() {
        for failure in hunt(&build, trials, &mut fates)? {
            totals += &format!("left out, because without a mutant {failure}\n");
        }
        let catches = fates.values().filter_map(|fate| fate.catch.as_ref());
        totals +=
            &format!("caught by {}: {}\n", trials.name, catches.filter(|it| it.0 == trials.name).count());
        let lines = fates.iter().map(|(number, fate)| describe(&build, *number, fate));
        report = lines.collect::<String>() + &totals;
        write_file(&report_file, &report)?;
    }
    print!("\n{report}");
    Ok(())
}

/// Runs the trials with the uncaught mutants. Returns the failures of those that show nothing, because they fail without a mutant too.
fn hunt(
    build: &Instrumented,
    trials: &Trials,
    fates: &mut BTreeMap<usize, Fate>,
) -> Result<Vec<String>, Failure> {
    let fates = Mutex::new(fates);
    let lock = || fates.lock().expect("noting a fate does not panic");
    let useless = Mutex::new(Vec::new());
    trials.for_each(|trial| {
        let uncaught: Vec<usize> =
            lock().iter().filter(|(_, fate)| fate.catch.is_none()).map(|(number, _)| *number).collect();
        let outcome = trial.run(&uncaught)?;
        if outcome.failure.is_some()
            && let Some(failure) = trial.run(&[])?.failure
        {
            useless.lock().expect("noting a failure does not panic").push(failure);
            return Ok(());
        }
        for (_, fate) in lock().iter_mut().filter(|(number, _)| outcome.reached.contains(number)) {
            *fate.reaches.entry(trials.name).or_default() += 1;
        }
        for number in culprits(&uncaught, &outcome, &|mutants| trial.run(mutants))? {
            println!("{} catches {}", trial.name, build.sources.probes[number].name());
            lock().entry(number).or_default().catch.get_or_insert((trials.name, trial.name.clone()));
        }
        Ok(())
    })?;
    Ok(useless.into_inner().expect("noting a failure does not panic"))
}

/// Those of `enabled` with each of which a trial fails, given its `outcome` with all of them.
pub(super) fn culprits(
    enabled: &[usize],
    outcome: &Outcome,
    run: &impl Fn(&[usize]) -> Result<Outcome, Failure>,
) -> Result<Vec<usize>, Failure> {
    if outcome.failure.is_none() {
        return Ok(Vec::new());
    }
    let (mut reached, mut rest): (Vec<usize>, Vec<usize>) =
        enabled.iter().partition(|number| outcome.reached.contains(number));
    if enabled.len() == 1 || reached.is_empty() {
        return Ok(reached);
    }
    // The failure may have ended the trial before it reached the rest. A single suspect runs alone, to confirm it.
    rest.extend(reached.drain(reached.len().div_ceil(2)..));
    let mut found = culprits(&reached, &run(&reached)?, run)?;
    found.extend(culprits(&rest, &run(&rest)?, run)?);
    Ok(found)
}

fn describe(build: &Instrumented, number: usize, fate: &Fate) -> String {
    let reaches: Vec<String> =
        fate.reaches.iter().map(|(kind, count)| format!("{count} of {kind}")).collect();
    let verdict = match &fate.catch {
        Some((_, trial)) => format!("caught by {trial}"),
        None if reaches.is_empty() => "never reached".to_string(),
        None => format!("survived, although trials reached it: {}", reaches.join(", ")),
    };
    format!("{number:3} {}\n      {verdict}\n", build.sources.probes[number].name())
}
