//! `cargo xtask verify`: everything that must hold, as steps that consist of units.
//!
//! Every unit belongs to one of two runs. The `gate` runs its units in order, on checked-in seeds, for each submission. The `long` run
//! is divided into named parts, uses fresh seeds, and records each result in a `ledger`, so that it can be resumed.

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
mod licenses;
mod long;
mod patterns;
mod platforms;
mod programs;
mod purity;
mod rare_seeds;
mod requests;
#[cfg(test)]
mod scratch;
mod seeds;
mod sharing;
mod simulation;
mod simulator;
mod sources;
mod stray;
mod tools;
mod unit;
mod version;

use std::process::ExitCode;

use clap::Args;

use self::Units::{LongOnly, LongSeveral, One, Several};
pub(crate) use self::api::record as record_api;
use self::context::Context;
#[cfg(test)]
pub(crate) use self::scratch::Scratch;
use self::simulator::Simulator;
use self::unit::Unit;
use crate::binary::Choice;
use crate::instrument::branches;
use crate::process::Failure;
use crate::repository::{Build, Repository};
use crate::{budget, ratchet};

const AFTER_HELP: &str = "\
Examples:
  cargo xtask verify
  cargo xtask verify --only clippy --only ratchet
  cargo xtask verify --long                 the parts that your changes touch, and the one that has waited longest
  cargo xtask verify --long --list          all parts, and which of them that would run
  cargo xtask verify --long --part requests --test-binary
  cargo xtask verify --long --all           before a release
  cargo xtask verify --long --only seeds --unit swarm

Exit codes: 0 everything chosen has passed; 1 a failure; 2 invalid arguments; 3 units of a long run remain.";

/// What to verify.
#[derive(Args, Default)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Options {
    /// Runs parts of the long run instead of the gate: fresh seeds, releases, chaos, scale, installation and fuzzing. Resumes an earlier run.
    #[arg(long)]
    long: bool,
    #[command(flatten)]
    parts: long::Options,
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
    /// Prints the steps, or with --long the parts, and runs none.
    #[arg(long)]
    list: bool,
    /// Writes improved style figures before they are compared.
    #[arg(long)]
    ratchet_update: bool,
}

impl Options {
    fn has_step(&self, name: &str) -> bool {
        (self.only.is_empty() || self.only.iter().any(|only| only == name))
            && !self.skip.iter().any(|skip| skip == name)
    }

    /// Whether steps or units were chosen by name.
    fn is_filtered(&self) -> bool {
        !(self.only.is_empty() && self.skip.is_empty() && self.unit.is_empty())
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
    /// One check of the long run.
    LongOnly(fn(&Context) -> Result<String, Failure>),
    /// A function that lists the units.
    Several(fn(&Context) -> Result<Vec<Unit>, Failure>),
    /// The same for a step of the long run, which the gate does not even list.
    LongSeveral(fn(&Context) -> Result<Vec<Unit>, Failure>),
}

impl Step {
    /// The step's units in this kind of run.
    fn units(&self, context: &Context) -> Result<Vec<Unit>, Failure> {
        let mut units = match self.units {
            One(check) => vec![Unit::new(self.name, check)],
            Several(list) => list(context)?,
            LongOnly(_) | LongSeveral(_) if !context.long => Vec::new(),
            LongOnly(check) => vec![Unit::new(self.name, check).long_only_if(true)],
            LongSeveral(list) => list(context)?.into_iter().map(|unit| unit.long_only_if(true)).collect(),
        };
        units.retain(|unit| unit.is_long_only == context.long);
        Ok(units)
    }

    fn is_long_only(&self) -> bool {
        matches!(self.units, LongOnly(_) | LongSeveral(_))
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
        name: "version",
        about: "the version is a compatible successor of the latest release's, everywhere",
        units: One(version::check),
    },
    Step {
        name: "licenses",
        about: "every dependency has an allowed licence and source, and a notice for the packages",
        units: One(licenses::check),
    },
    Step {
        name: "sharing",
        about: "`cargo run`, `cargo test` and the tests of one crate compile no library twice",
        units: One(sharing::check),
    },
    Step {
        name: "clippy",
        about: "no warning from compiler or clippy, in tests, benchmarks and fuzz targets too",
        units: Several(tools::clippy),
    },
    Step {
        name: "alone",
        about: "with --long, each no_std crate builds with what its own manifest asks for; each pattern alone, with few packages; the blocking client without Tokio",
        units: LongOnly(purity::alone),
    },
    Step {
        name: "adapters",
        about: "the Tokio and Tower adapters pass their tests, on a paused clock",
        units: One(tools::adapters),
    },
    Step {
        name: "tasks",
        about: "the tests of these tasks pass; the modules of each crate keep to their layers",
        units: One(tools::tasks),
    },
    Step {
        name: "peers",
        about: "with --long, the comparisons with other systems compile, by their own lockfile",
        units: LongOnly(tools::peers),
    },
    Step {
        name: "docs",
        about: "with --long, the HTML documentation builds without a warning",
        units: LongOnly(tools::docs),
    },
    Step {
        name: "examples",
        about: "each pattern's example is short, and runs over sockets and files to its end",
        units: One(patterns::examples),
    },
    Step {
        name: "programs",
        about: "the programs that tests need are installed, and the Rust tests that need Redis or Valkey pass",
        units: One(programs::check),
    },
    Step {
        name: "properties",
        about: "with --long, the Rust tests pass at their full size, with a fresh seed for the property tests",
        units: LongSeveral(tools::full_tests),
    },
    Step { name: "python", about: "Python files pass ruff and mypy", units: One(tools::python) },
    Step {
        name: "console",
        about: "the console and the editor example pass oxlint and tsc",
        units: One(tools::console),
    },
    Step {
        name: "e2e",
        about: "real processes serve real clients through faults; with --long, through chaos and upgrades, and at scale",
        units: Several(end_to_end::units),
    },
    Step {
        name: "requests",
        about: "with --long, the latest release's own end-to-end tests pass on the new binary",
        units: LongSeveral(requests::units),
    },
    Step {
        name: "api",
        about: "the public Rust API is the listed one; with --long, it is compatible with each release",
        units: Several(api::units),
    },
    Step {
        name: "install",
        about: "with --long, the crates can be packaged, and installed binaries and the packages of a release serve",
        units: LongSeveral(install::units),
    },
    Step {
        name: "platforms",
        about: "with --long, an ARM64 build serves beside native nodes under qemu, and the workspace compiles for macOS",
        units: LongSeveral(platforms::units),
    },
    Step {
        name: "fuzz",
        about: "with --long, fuzzing finds no crash and no wrong estimate",
        units: LongSeveral(fuzz::units),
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
        name: "branches",
        about: "with --long, `swarm` reaches as many branches of the server as its record says",
        units: LongOnly(|c| branches::run(c.repository, &branches::Options::default())),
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

/// Runs the chosen steps, whatever fails on the way.
///
/// # Errors
///
/// If any step failed; the table says which.
pub(crate) fn verify(repository: &Repository, options: &Options) -> Result<ExitCode, Failure> {
    if options.list {
        match options.long {
            true => long::list(repository, options)?,
            false => STEPS.iter().for_each(|step| println!("{:12} {}", step.name, step.about)),
        }
        return Ok(ExitCode::SUCCESS);
    }
    if options.ratchet_update {
        println!("{}", ratchet::write_improved(repository)?);
    }
    let context = Context::new(repository, options.long, options.choice.clone())?;
    if options.long {
        return long::run(&context, options);
    }
    gate::run(&context, options).map(|()| ExitCode::SUCCESS)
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

/// Rewrites the gate's seeds for the rare situations of the scenarios that `names` selects.
pub(crate) fn rewrite_rare_seeds(
    repository: &Repository,
    choice: &Choice,
    names: &[String],
) -> Result<(), Failure> {
    let binary = choice.or_build(repository, Build::Test)?;
    rare_seeds::rewrite(repository, &Simulator::optimized(repository, &binary), names)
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
            (options(&["api"], &[]), false),
            (options(&[], &["docs"]), false),
            (options(&["docs"], &["docs"]), false),
        ];
        for (options, chosen) in rows {
            assert_eq!(options.has_step("docs"), chosen);
        }
    }
}
