//! `keypact sim`: the node's own code in a simulator that breaks networks, disks and clocks.

mod report;

use std::ops::{ControlFlow, Range};
use std::path::PathBuf;
use std::process;
use std::time::{Duration, Instant};

use clap::Args;
use keypact_lab::{Options, PLANTS_BUILT_IN, Progress, SimReport};

use crate::failure::Failure;
use crate::output::{counted, note, say, say_json, table};
use crate::random;

const AFTER: &str = "\
Examples:
  keypact sim                                   whole nodes, 100 seeds from a random one
  keypact sim --scenario raft --seeds 1000
  keypact sim --scenario node --seeds 500..600 --json
  keypact sim --scenario raft --seed 42 --trace   one seed, every event
  keypact sim --plant quorum-off-by-one         find an injected bug (after `cargo xtask plant`)
  keypact sim --scenario list
  keypact sim --plant list

A seed determines the whole run. A failure prints the command that reproduces it on the same commit.
Exit codes: 0 all properties held; 1 a violation, or a coverage counter stayed at 0 over 100 seeds or more (swarm: 1,000); 2 invalid arguments.";

/// Seeds unless told otherwise.
const SEEDS: u64 = 100;
/// Random first seeds are below this, so that they stay short enough to type.
const SEED_SPACE: u64 = 1 << 32;
/// How often progress is shown.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// Run whole clusters in a simulator that breaks networks, disks and clocks
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Sim {
    /// The scenario; `list` shows all [default: node, or the one that detects the injected bug]
    #[arg(long, value_name = "raft|node|..|list")]
    scenario: Option<String>,
    /// A number of seeds from a random start, or a range with an exclusive end [default: 100]
    #[arg(long, value_name = "N|A..B", value_parser = parse_seeds, conflicts_with = "seed")]
    seeds: Option<Seeds>,
    /// One seed
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Inject a known bug; `list` shows all
    #[arg(long, value_name = "BUG|list")]
    plant: Option<String>,
    /// Print every event; needs --seed
    #[arg(long, requires = "seed", conflicts_with = "json")]
    trace: bool,
    /// Also print the counts of faults, coverage and exemptions
    #[arg(long)]
    counters: bool,
    /// Threads [default: one per core]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    threads: Option<u16>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Seeds as given.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Seeds {
    Count(u64),
    Range(Range<u64>),
}

fn parse_seeds(text: &str) -> Result<Seeds, String> {
    let number = |text: &str| text.parse::<u64>().map_err(|_| format!("{text:?} is not a number"));
    let Some((first, end)) = text.split_once("..") else {
        return match number(text)? {
            0 => Err(String::from("at least 1")),
            count => Ok(Seeds::Count(count)),
        };
    };
    let range = number(first)?..number(end)?;
    if range.is_empty() {
        return Err(format!("no seed is in {text}"));
    }
    Ok(Seeds::Range(range))
}

impl Sim {
    pub(crate) fn run(self) -> Result<(), Failure> {
        if self.plant.as_deref() == Some("list") {
            let rows = keypact_lab::plants().map(|info| (info.name, info.scenario, info.about));
            return self.list("plants", &rows.collect::<Vec<_>>());
        }
        if self.scenario.as_deref() == Some("list") {
            let rows = keypact_lab::scenarios().map(|info| (info.name, "", info.about));
            return self.list("scenarios", &rows.collect::<Vec<_>>());
        }
        if let Some(plant) = &self.plant {
            known_plant(plant)?;
            if !PLANTS_BUILT_IN {
                return run_planted();
            }
        }
        let seeds = self.seeds()?;
        let report = self.simulate(seeds)?;
        let verdict = if self.json {
            say_json(&report)?;
            report::verdict(&report, None)
        } else {
            if self.counters {
                report::say_counters(&report);
            }
            report::say_summary(&report);
            let verdict = report::verdict(&report, run_control(&report)?.as_ref());
            let (Ok(line) | Err(line)) = &verdict;
            say(line);
            verdict
        };
        verdict.map(drop).map_err(|_| Failure { code: 1, text: String::new() })
    }

    fn list(&self, field: &str, rows: &[(&str, &str, &str)]) -> Result<(), Failure> {
        if self.json {
            let entry = |(name, scenario, about): &(&str, &str, &str)| match scenario.is_empty() {
                true => serde_json::json!({ "name": name, "about": about }),
                false => serde_json::json!({ "name": name, "scenario": scenario, "about": about }),
            };
            let entries: Vec<_> = rows.iter().map(entry).collect();
            return say_json(&serde_json::json!({ field: entries }));
        }
        let cells = rows.iter().map(|row| [row.0, row.1, row.2].map(ToOwned::to_owned).to_vec());
        let scenario = if field == "plants" { "scenario" } else { "" };
        say(table(&["name", scenario, "description"], &[], &cells.collect::<Vec<_>>()));
        Ok(())
    }

    fn seeds(&self) -> Result<Range<u64>, Failure> {
        let count = match (self.seed, &self.seeds) {
            (Some(seed), _) => return Ok(seed..seed.saturating_add(1)),
            (None, Some(Seeds::Range(range))) => return Ok(range.clone()),
            (None, Some(Seeds::Count(count))) => *count,
            (None, None) => SEEDS,
        };
        let random =
            random::number().map_err(|error| Failure::cannot(format!("no random number: {error}")))?;
        let first = random % SEED_SPACE;
        note(format!("seeds from {first}"));
        Ok(first..first.saturating_add(count))
    }

    fn simulate(&self, seeds: Range<u64>) -> Result<SimReport, Failure> {
        let threads = match self.threads {
            Some(threads) => usize::from(threads),
            None => std::thread::available_parallelism().map_or(1, usize::from),
        };
        let people = !self.json && !self.trace;
        let mut shown = Instant::now();
        let mut progress = |progress: Progress<'_>| {
            if people {
                for violation in progress.violations {
                    note(format!("seed {}: {}: {}", violation.seed, violation.property, violation.detail));
                }
                if shown.elapsed() >= PROGRESS_EVERY && progress.done < progress.seeds {
                    shown = Instant::now();
                    let simulated = progress.simulated_ns / 1_000_000_000;
                    note(format!(
                        "{} of {}, {}",
                        progress.done,
                        counted(progress.seeds, "seed"),
                        counted(simulated, "simulated second")
                    ));
                }
            }
            ControlFlow::Continue(())
        };
        let options = Options {
            plant: self.plant.as_deref(),
            trace: self.trace.then(printer),
            threads,
            // A plant is found once; of a real failure every seed is worth knowing.
            stop_at_violation: self.plant.is_some(),
            progress: &mut progress,
        };
        keypact_lab::run(self.scenario.as_deref(), seeds, options).map_err(Failure::cannot)
    }
}

/// Runs the first seed that failed with an injected bug again, without the bug.
fn run_control(report: &SimReport) -> Result<Option<SimReport>, Failure> {
    let (Some(_), Some(violation)) = (&report.plant, report.violations.first()) else { return Ok(None) };
    let options = Options {
        plant: None,
        trace: None,
        threads: 1,
        stop_at_violation: false,
        progress: &mut |_| ControlFlow::Continue(()),
    };
    let seeds = violation.seed..violation.seed + 1;
    keypact_lab::run(Some(report.scenario), seeds, options).map(Some).map_err(Failure::cannot)
}

pub(super) fn known_plant(name: &str) -> Result<keypact_lab::PlantInfo, Failure> {
    keypact_lab::plants().find(|info| info.name == name).ok_or_else(|| {
        Failure::cannot(format!("no injected bug {name:?}: `keypact sim --plant list` shows all"))
    })
}

/// Passes the command line to the binary that was built with the injected bugs.
pub(super) fn run_planted() -> Result<(), Failure> {
    let exe = std::env::current_exe().ok();
    let beside = exe.as_deref().and_then(|exe| exe.parent()?.parent()).map(|target| target.join("plant"));
    let places: Vec<PathBuf> = beside.into_iter().chain([PathBuf::from("target/plant")]).collect();
    let name = format!("release/keypact{}", std::env::consts::EXE_SUFFIX);
    let Some(binary) = places.iter().map(|place| place.join(&name)).find(|binary| binary.is_file()) else {
        return Err(Failure::cannot(format!(
            "this binary has no injected bugs in it, and there is none with them at {}: build it with `cargo xtask plant`",
            places[0].join(&name).display()
        )));
    };
    let status = process::Command::new(&binary).args(std::env::args_os().skip(1)).status();
    let status =
        status.map_err(|error| Failure::cannot(format!("cannot run {}: {error}", binary.display())))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Failure { code: u8::try_from(code).unwrap_or(2).max(1), text: String::new() }),
        None => Err(Failure::cannot(format!("{} ended: {status}", binary.display()))),
    }
}

/// Writes each event of a trace.
fn printer() -> Box<dyn FnMut(std::fmt::Arguments<'_>)> {
    Box::new(|event| say(event.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_a_count_or_a_range() {
        assert_eq!(parse_seeds("7"), Ok(Seeds::Count(7)));
        assert_eq!(parse_seeds("5..8"), Ok(Seeds::Range(5..8)));
        for text in ["0", "", "x", "5..5", "8..5", "..5", "5..", "-1", "1..x"] {
            assert!(parse_seeds(text).is_err(), "{text}");
        }
    }
}
