//! `keypact workloads`: what `cargo xtask budget` runs under callgrind. Hidden, and not a stable format.

use std::path::PathBuf;

use clap::Args;
use clap::builder::PossibleValuesParser;
use keypact_server::internal::Workload;

use crate::failure::Failure;
use crate::output;

/// Run the workloads of the instruction budget, and print the number of counted operations of each
///
/// A workload of rounds adds their number, and their syncs, frames and flushes.
#[derive(Args)]
#[command(
    hide = true,
    after_help = "Example:\n  KEYPACT_PORTABLE=1 keypact workloads --dir scratch --only set"
)]
pub(crate) struct Workloads {
    /// A directory for the nodes' data, which must not exist. It is removed afterwards
    #[arg(long)]
    dir: PathBuf,
    /// Run only this workload
    #[arg(long, value_parser = PossibleValuesParser::new(Workload::ALL.iter().map(Workload::name)))]
    only: Option<String>,
}

impl Workloads {
    pub(crate) fn run(self) -> Result<(), Failure> {
        for workload in Workload::ALL {
            let name = workload.name();
            if self.only.as_ref().is_none_or(|only| only == name) {
                let failure = |error| Failure::wrong(format!("{name} in {}: {error}", self.dir.display()));
                let rounds = workload.run(&self.dir).map_err(failure)?.map_or_else(String::new, |it| {
                    format!(" {} {} {} {}", Workload::ROUNDS, it.syncs, it.frames, it.flushes)
                });
                output::say(format!("{name} {}{rounds}", Workload::OPERATIONS));
            }
        }
        Ok(())
    }
}
