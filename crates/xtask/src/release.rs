//! The last release: the baseline of the API check and of the upgrade tests.

use std::path::PathBuf;

use crate::process::{Failure, Task};
use crate::repository::Repository;

/// The released commit.
pub(crate) const COMMIT: &str = "84f8814";

/// Extracts the release's sources below the target directory, and returns their root.
pub(crate) fn sources(repository: &Repository) -> Result<PathBuf, Failure> {
    let archive = repository.target.join(format!("{COMMIT}.tar"));
    let prefix = format!("--prefix={COMMIT}/");
    Task::new(repository, "git")
        .arguments(["archive", &prefix, COMMIT, "--output"])
        .argument(&archive)
        .run()?;
    // The files carry the commit's time, so extracting them again causes no rebuild.
    Task::new(repository, "tar")
        .argument("-xf")
        .argument(&archive)
        .argument("-C")
        .argument(&repository.target)
        .run()?;
    Ok(repository.target.join(COMMIT))
}

/// Runs cargo on the release's sources, unoptimized, with its output in their own `target`.
pub(crate) fn cargo(repository: &Repository, arguments: &[&str]) -> Result<(Task, PathBuf), Failure> {
    let root = sources(repository)?;
    let task = Task::cargo(repository, arguments.iter().copied())
        .arguments(["--locked", "--manifest-path"])
        .argument(root.join("Cargo.toml"))
        .variable("CARGO_TARGET_DIR", root.join("target"))
        .variable("CARGO_PROFILE_DEV_OPT_LEVEL", "0")
        .variable("CARGO_PROFILE_DEV_DEBUG", "false");
    Ok((task, root.join("target")))
}

/// Builds the released binary and returns its path.
pub(crate) fn binary(repository: &Repository) -> Result<PathBuf, Failure> {
    let (task, target) = cargo(repository, &["build", "--quiet", "--bin", "keypact"])?;
    task.run()?;
    Ok(target.join("debug/keypact"))
}
