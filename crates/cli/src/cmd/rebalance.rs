//! `keypact rebalance`.

use crate::failure::Failure;

/// Spread replicas evenly over the nodes
#[derive(clap::Args)]
#[command(after_help = "Example:\n  keypact rebalance")]
pub(crate) struct Rebalance {}

impl Rebalance {
    pub(crate) fn run(self) -> Result<(), Failure> {
        Err(Failure::cannot("this command is not available in this build"))
    }
}
