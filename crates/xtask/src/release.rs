//! The releases: the baselines of the API check and of the upgrade tests.

use std::io::ErrorKind;
use std::path::PathBuf;

use crate::process::{Failure, Task};
use crate::repository::Repository;

/// A released commit.
pub(crate) struct Release {
    pub(crate) commit: &'static str,
    /// Targets built beside the binary. An example selects the dependencies' features as `cargo test` does, so its builds are reused.
    extra_targets: &'static [&'static str],
}

/// Oldest first.
pub(crate) static RELEASES: [Release; 4] = [
    Release { commit: "84f8814", extra_targets: &[] },
    Release { commit: "9c97376", extra_targets: &["--example", "transfer"] },
    Release { commit: "93ef05c", extra_targets: &["--example", "transfer"] },
    Release { commit: "cb0a1e9", extra_targets: &["--example", "transfer"] },
];

/// The only release that the gate builds.
pub(crate) static LATEST: &Release = &RELEASES[RELEASES.len() - 1];

impl Release {
    /// Extracts the sources below the target directory, unless they are there, and returns their root.
    pub(crate) fn sources(&self, repository: &Repository) -> Result<PathBuf, Failure> {
        let releases = repository.target.join("releases");
        let root = releases.join(self.commit);
        if root.is_dir() {
            return Ok(root);
        }
        let failed =
            |error: std::io::Error| Failure::found(format!("cannot extract {}: {error}", root.display()));
        // `prepare` may be doing the same, so the directory gets its name only when it is complete.
        let scratch = releases.join(format!("{}.{}", self.commit, std::process::id()));
        let archive = scratch.join("sources.tar");
        std::fs::create_dir_all(&scratch).map_err(failed)?;
        Task::new(repository, "git")
            .arguments(["archive", self.commit, "--output"])
            .argument(&archive)
            .run()?;
        Task::new(repository, "tar")
            .argument("-xf")
            .argument(&archive)
            .argument("-C")
            .argument(&scratch)
            .run()?;
        std::fs::remove_file(&archive).map_err(failed)?;
        Task::new(repository, "ln").arguments(["-s", "/usr/bin/env"]).argument(scratch.join("env")).run()?;
        match std::fs::rename(&scratch, &root) {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => std::fs::remove_dir_all(&scratch),
            result => result,
        }
        .map_err(failed)?;
        Ok(root)
    }

    /// Runs cargo on the sources, unoptimized. Returns the task and the directory of its final outputs.
    ///
    /// Compiled dependencies are shared with the current workspace. Cargo would take the crates of both workspaces for the same ones,
    /// because it identifies them by relative path. A workspace wrapper's path is part of that identity, and `env` wraps without effect.
    pub(crate) fn cargo(
        &self,
        repository: &Repository,
        arguments: &[&str],
    ) -> Result<(Task, PathBuf), Failure> {
        let root = self.sources(repository)?;
        let task = Task::cargo(repository, arguments.iter().copied())
            .arguments(["--locked", "--manifest-path"])
            .argument(root.join("Cargo.toml"))
            .variable("CARGO_TARGET_DIR", root.join("target"))
            .variable("CARGO_BUILD_BUILD_DIR", &repository.target)
            .variable("RUSTC_WORKSPACE_WRAPPER", root.join("env"))
            .variable("CARGO_PROFILE_DEV_OPT_LEVEL", "0")
            .variable("CARGO_PROFILE_DEV_DEBUG", "false");
        Ok((task, root.join("target")))
    }

    /// Builds the released binary and returns its path.
    pub(crate) fn binary(&self, repository: &Repository) -> Result<PathBuf, Failure> {
        let (task, target) = self.cargo(repository, &["build", "--quiet", "--bin", "keypact"])?;
        task.arguments(self.extra_targets).run()?;
        Ok(target.join("debug/keypact"))
    }
}
