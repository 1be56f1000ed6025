//! `cargo xtask verify`: everything that must hold, as steps that consist of units.
//!
//! The `gate` runs the steps in order, on checked-in seeds. A `long` run has more units and fresh seeds, and records each result
//! in a `ledger`, so that it can be sharded and resumed.

mod api;
mod blocking;
mod claims;
mod context;
mod coverage;
mod end_to_end;
mod fuzz;
mod gate;
mod install;
mod ledger;
mod long;
mod patterns;
mod platforms;
mod programs;
mod purity;
mod schedule;
#[cfg(test)]
mod scratch;
mod seeds;
mod simulation;
mod simulator;
mod sources;
mod stray;
mod tools;
mod unit;

use std::process::ExitCode;

use clap::Args;

use self::Units::{LongOnly, One, Several};
use self::context::Context;
use self::schedule::Shard;
use self::simulator::Simulator;
use self::unit::Unit;
use crate::binary::Choice;
use crate::process::Failure;
use crate::release::LATEST;
use crate::repository::{Build, Repository};
use crate::{budget, ratchet};

const AFTER_HELP: &str = "\
Examples:
  cargo xtask verify
  cargo xtask verify --only clippy --only ratchet
  cargo xtask verify --long --budget 30 --test-binary
  cargo xtask verify --long --shard 2/4
  cargo xtask verify --long --only seeds --unit swarm

Exit codes: 0 everything chosen has passed; 1 a failure; 2 invalid arguments; 3 units of a long run remain.";

/// What to verify.
#[derive(Args, Default)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Options {
    /// Thousands of fresh seeds, all releases, and the long chaos, scale, installation and fuzz tests. Resumes an earlier run.
    #[arg(long)]
    long: bool,
    /// Starts no unit after this time. Those that ran least recently come first.
    #[arg(long, value_name = "MINUTES", requires = "long")]
    budget: Option<u32>,
    /// Runs only part I of N.
    #[arg(long, value_name = "I/N", requires = "long")]
    shard: Option<Shard>,
    /// Runs only the units whose name contains this; may be repeated.
    #[arg(long, value_name = "TEXT", requires = "long")]
    unit: Vec<String>,
    /// Runs this step only; may be repeated.
    #[arg(long, value_name = "STEP", value_parser = step_names())]
    only: Vec<String>,
    /// Leaves this step out; may be repeated.
    #[arg(long, value_name = "STEP", value_parser = step_names())]
    skip: Vec<String>,
    #[command(flatten)]
    choice: Choice,
    /// Prints the steps and runs none.
    #[arg(long)]
    pub(crate) list: bool,
    /// Writes improved style figures before they are compared.
    #[arg(long)]
    ratchet_update: bool,
}

impl Options {
    fn has_step(&self, name: &str) -> bool {
        (self.only.is_empty() || self.only.iter().any(|only| only == name))
            && !self.skip.iter().any(|skip| skip == name)
    }

    fn has_unit(&self, name: &str) -> bool {
        self.unit.is_empty() || self.unit.iter().any(|text| name.contains(text))
    }
}

/// One thing that must hold.
struct Step {
    name: &'static str,
    /// What holds, as a sentence's end.
    about: &'static str,
    units: Units,
}

/// How a step is divided.
enum Units {
    /// One check, which returns a short summary for the table.
    One(fn(&Context) -> Result<String, Failure>),
    /// One check that the gate skips.
    LongOnly(fn(&Context) -> Result<String, Failure>),
    /// A function that lists the units.
    Several(fn(&Context) -> Result<Vec<Unit>, Failure>),
}

impl Step {
    fn units(&self, context: &Context) -> Result<Vec<Unit>, Failure> {
        match self.units {
            One(check) => Ok(vec![Unit::new(self.name, check)]),
            LongOnly(check) => Ok(vec![Unit::new(self.name, check).long_only_if(true)]),
            Several(list) => list(context),
        }
    }
}

/// All steps, quick ones first.
const STEPS: &[Step] = &[
    Step { name: "format", about: "rustfmt has nothing to change", units: One(tools::format) },
    Step {
        name: "ratchet",
        about: "style figures did not get worse",
        units: One(|c| ratchet::check(c.repository)),
    },
    Step {
        name: "stray",
        about: "no path or address of one machine, in files or messages",
        units: One(stray::check),
    },
    Step {
        name: "features",
        about: "pure crates get no hasher or randomness of its own choosing",
        units: One(purity::features),
    },
    Step {
        name: "clippy",
        about: "no warning from compiler or clippy, tests and benches included",
        units: One(tools::clippy),
    },
    Step {
        name: "alone",
        about: "each no_std crate builds with what its own manifest asks for; each pattern alone, with few packages; the blocking client without Tokio",
        units: One(purity::alone),
    },
    Step { name: "edges", about: "crates use only what the layout allows", units: One(tools::edges) },
    Step {
        name: "tasks",
        about: "the tests of these tasks pass; the node keeps to its layers",
        units: One(tools::tasks),
    },
    Step {
        name: "peers",
        about: "with --long, the comparisons with other systems compile, by their own lockfile",
        units: LongOnly(tools::peers),
    },
    Step { name: "docs", about: "documentation builds without a warning", units: One(tools::docs) },
    Step {
        name: "examples",
        about: "each pattern's example is short, and runs over sockets and files to its end",
        units: One(patterns::examples),
    },
    Step {
        name: "programs",
        about: "tests that need redis, etcd and Python pass",
        units: One(programs::check),
    },
    Step {
        name: "properties",
        about: "with --long, the Rust tests pass with a fresh seed for the property tests",
        units: Several(|_| Ok(vec![Unit::seeded("properties", tools::properties).long_only_if(true)])),
    },
    Step { name: "python", about: "Python files pass ruff and mypy", units: One(tools::python) },
    Step {
        name: "console",
        about: "the console and the editor example pass oxlint and tsc",
        units: One(tools::console),
    },
    Step {
        name: "e2e",
        about: "real processes serve real clients through faults, upgrades and a short chaos run",
        units: Several(end_to_end::units),
    },
    Step {
        name: "api",
        about: "the public Rust API of the latest release still compiles; with --long, of each release",
        units: Several(api::units),
    },
    Step {
        name: "install",
        about: "the crates can be packaged; with --long, installed binaries and the packages of a release serve",
        units: Several(install::units),
    },
    Step {
        name: "platforms",
        about: "with --long, an ARM64 build serves beside native nodes under qemu, and the workspace compiles for macOS",
        units: Several(platforms::units),
    },
    Step {
        name: "fuzz",
        about: "with --long, fuzzing finds no crash and no wrong estimate",
        units: Several(fuzz::units),
    },
    Step {
        name: "budget",
        about: "instructions and allocations per command are within 2 % of their record",
        units: One(|c| budget::check(c.repository, c.test_binary()?)),
    },
    Step {
        name: "claims",
        about: "each claim of the lab has a verdict; with --long, injected bugs refute the safety claims",
        units: Several(claims::units),
    },
    Step { name: "plants", about: "each injected bug is caught", units: Several(simulation::plants) },
    Step {
        name: "seeds",
        about: "no violation on the checked-in seeds; with --long, on fresh ones",
        units: Several(simulation::seeds),
    },
    Step {
        name: "determinism",
        about: "the same seeds leave the same traces",
        units: Several(simulation::determinism),
    },
];

fn step_names() -> Vec<&'static str> {
    STEPS.iter().map(|step| step.name).collect()
}

/// Prints all steps.
pub(crate) fn list() {
    for step in STEPS {
        println!("{:12} {}", step.name, step.about);
    }
}

/// Runs the chosen steps, whatever fails on the way.
///
/// # Errors
///
/// If any step failed; the table says which.
pub(crate) fn verify(repository: &Repository, options: &Options) -> Result<ExitCode, Failure> {
    if options.ratchet_update {
        println!("{}", ratchet::write_improved(repository)?);
    }
    let context = Context::new(repository, options.long, options.choice.clone())?;
    if options.long {
        return long::run(&context, options);
    }
    gate::run(&context, options).map(|()| ExitCode::SUCCESS)
}

/// Compiles what the gate's `e2e` and `api` steps need, in that order.
pub(crate) fn prepare(repository: &Repository) -> Result<(), Failure> {
    LATEST.binary(repository)?;
    api::install(repository)?;
    api::document(repository, LATEST).map(drop)
}

/// Rewrites the gate's seeds for the injected bugs that `names` selects.
pub(crate) fn rewrite_seeds(
    repository: &Repository,
    choice: &Choice,
    names: &[String],
) -> Result<(), Failure> {
    let binary = choice.or_build(repository, Build::Test)?;
    seeds::rewrite(repository, &Simulator::optimized(repository, &binary), names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_chosen_by_name() {
        let options = |only: &[&str], skip: &[&str]| Options {
            only: only.iter().map(ToString::to_string).collect(),
            skip: skip.iter().map(ToString::to_string).collect(),
            ..Options::default()
        };
        let rows = [
            (options(&[], &[]), true),
            (options(&["docs"], &[]), true),
            (options(&["edges"], &[]), false),
            (options(&[], &["docs"]), false),
            (options(&["docs"], &["docs"]), false),
        ];
        for (options, chosen) in rows {
            assert_eq!(options.has_step("docs"), chosen);
        }
    }
}
