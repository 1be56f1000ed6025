//! The releases, against which later changes are checked.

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
pub(crate) static RELEASES: [Release; 5] = [
    Release { commit: "84f8814", extra_targets: &[] },
    Release { commit: "9c97376", extra_targets: &["--example", "transfer"] },
    Release { commit: "93ef05c", extra_targets: &["--example", "transfer"] },
    Release { commit: "cb0a1e9", extra_targets: &["--example", "transfer"] },
    Release { commit: "5076ae5", extra_targets: &["--example", "transfer", "--example", "client_workload"] },
];

/// The baseline of the version number, the API listing and the released requests.
pub(crate) static LATEST: &Release = &RELEASES[RELEASES.len() - 1];

impl Release {
    /// Checks out the sources below the target directory, unless they are there, and returns their root.
    ///
    /// The checkout is a Git repository, because some of the release's tests list its files with Git.
    pub(crate) fn sources(&self, repository: &Repository) -> Result<PathBuf, Failure> {
        let root = repository.target.join("releases").join(self.commit);
        // It is made last, so a checkout without it was interrupted.
        let wrapper = root.join("env");
        if wrapper.is_symlink() && root.join(".git").is_dir() {
            return Ok(root);
        }
        let git = |arguments: &[&str]| Task::new(repository, "git").arguments(arguments);
        let commit = git(&["rev-parse", "--verify", self.commit]).output()?;
        git(&["init", "--quiet"]).argument(&root).run()?;
        let fetch =
            git(&["fetch", "--quiet", "--depth=1"]).argument(&repository.root).argument(commit.trim());
        fetch.directory(&root).run()?;
        git(&["checkout", "--quiet", "--force", "--detach", "FETCH_HEAD"]).directory(&root).run()?;
        Task::new(repository, "ln").arguments(["-sf", "/usr/bin/env"]).argument(wrapper).run()?;
        Ok(root)
    }

    /// The contents of one of the release's files.
    pub(crate) fn file(&self, repository: &Repository, path: &str) -> Result<String, Failure> {
        Task::new(repository, "git").arguments(["show", &format!("{}:{path}", self.commit)]).output()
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

    /// Builds the released binary and examples, and returns the directory that has `keypact` and `examples`.
    pub(crate) fn build(&self, repository: &Repository) -> Result<PathBuf, Failure> {
        let (task, target) = self.cargo(repository, &["build", "--quiet", "--bin", "keypact"])?;
        task.arguments(self.extra_targets).run()?;
        Ok(target.join("debug"))
    }

    /// The environment variable that names the released binary to the end-to-end tests.
    pub(crate) fn variable(&self) -> String {
        format!("KEYPACT_RELEASE_{}", self.commit)
    }

    /// Returns the binary that the environment names, or else builds one.
    pub(crate) fn binary(&self, repository: &Repository) -> Result<PathBuf, Failure> {
        match std::env::var_os(self.variable()) {
            Some(binary) => Ok(binary.into()),
            None => Ok(self.build(repository)?.join("keypact")),
        }
    }
}
