//! `keypact keyspace`.

use crate::failure::Failure;

/// Create, change and inspect keyspaces
#[derive(clap::Args)]
#[command(after_help = "Example:\n  keypact keyspace")]
pub(crate) struct Keyspace {}

impl Keyspace {
    pub(crate) fn run(self) -> Result<(), Failure> {
        Err(Failure::cannot("this command is not available in this build"))
    }
}
