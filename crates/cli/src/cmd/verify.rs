//! `keypact verify`.

use crate::failure::Failure;

/// Compare the state of all replicas
#[derive(clap::Args)]
#[command(after_help = "Example:\n  keypact verify")]
pub(crate) struct Verify {}

impl Verify {
    pub(crate) fn run(self) -> Result<(), Failure> {
        Err(Failure::cannot("this command is not available in this build"))
    }
}
