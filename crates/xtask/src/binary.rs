//! Which binary the tests run.

use std::path::PathBuf;

use clap::Args;

use crate::process::Failure;
use crate::repository::{Build, Repository};

/// The options that replace a task's default binary.
#[derive(Args, Clone, Default)]
pub(crate) struct Choice {
    /// Tests this binary instead of building an optimized one.
    #[arg(long, value_name = "PATH", value_parser = existing_file)]
    pub(crate) binary: Option<PathBuf>,
    /// Serves with the test binary, which saves the release build.
    #[arg(long, conflicts_with = "binary")]
    pub(crate) test_binary: bool,
}

impl Choice {
    /// Returns the chosen binary, or else builds `default`.
    pub(crate) fn or_build(&self, repository: &Repository, default: Build) -> Result<PathBuf, Failure> {
        match &self.binary {
            Some(binary) => Ok(binary.clone()),
            None => repository.keypact(if self.test_binary { Build::Test } else { default }),
        }
    }
}

/// The absolute path, because tests change their directory.
pub(crate) fn existing_file(text: &str) -> Result<PathBuf, String> {
    let path = std::path::absolute(text).map_err(|error| error.to_string())?;
    if path.is_file() { Ok(path) } else { Err("no such file".to_string()) }
}
