//! The Python tests in `tests/`, which drive real processes.

use std::path::{Path, PathBuf};

use crate::binary::Choice;
use crate::process::{Failure, Task};
use crate::release::{LATEST, RELEASES, Release};
use crate::repository::{Build, Repository};

/// A virtual environment with the packages of `tests/requirements.txt`.
pub(crate) struct Python(PathBuf);

impl Python {
    /// Creates the environment on first use, and installs what it lacks.
    pub(crate) fn install(repository: &Repository) -> Result<Python, Failure> {
        let python = Python(repository.target.join("venv"));
        if !python.0.join("bin/pip").exists() {
            Task::new(repository, "python3").arguments(["-m", "venv"]).argument(&python.0).run()?;
        }
        let install = ["install", "--quiet", "--disable-pip-version-check", "-r", "tests/requirements.txt"];
        python.tool(repository, "pip").arguments(install).run()?;
        Ok(python)
    }

    /// One of the environment's programs.
    pub(crate) fn tool(&self, repository: &Repository, name: &str) -> Task {
        Task::new(repository, self.0.join("bin").join(name))
    }

    /// Checks all Python files with ruff, and those that are not tests with mypy.
    pub(crate) fn lint(&self, repository: &Repository) -> Result<(), Failure> {
        let paths = ["tests", "benches", "examples", "docs/preprocessor.py", "deploy/python"];
        self.tool(repository, "ruff").argument("check").arguments(paths).run()?;
        self.tool(repository, "ruff").arguments(["format", "--check"]).arguments(paths).run()?;
        self.tool(repository, "mypy")
            .arguments(["--strict", "benches", "examples", "docs", "deploy/python"])
            .run()
    }
}

/// The programs that the end-to-end tests start besides the server, by the environment variables that name them.
pub(crate) struct Programs(Vec<(String, PathBuf)>);

impl Programs {
    /// Builds the examples and the latest release. Tests with the `long` mark also need the older releases.
    pub(crate) fn build(repository: &Repository, long: bool) -> Result<Programs, Failure> {
        // Without naming the package, so that what `cargo test` built is reused.
        let examples = ["build", "--quiet", "--example", "transfer", "--example", "client_workload"];
        Task::cargo(repository, examples).run()?;
        let mut variables = vec![
            ("KEYPACT_EXAMPLES".to_string(), repository.target.join("debug/examples")),
            ("KEYPACT_XTASK".to_string(), repository.xtask()),
        ];
        let releases: &[Release] = if long { &RELEASES } else { std::slice::from_ref(LATEST) };
        for release in releases {
            let name = format!("KEYPACT_RELEASE_{}", release.commit);
            if std::env::var_os(&name).is_none() {
                variables.push((name, release.binary(repository)?));
            }
        }
        Ok(Programs(variables))
    }

    /// pytest with these programs and this server. It fails if it finds no test.
    pub(crate) fn pytest(&self, repository: &Repository, python: &Python, server: &Path) -> Task {
        let pytest = python.tool(repository, "pytest").variable("KEYPACT_BIN", server);
        self.0.iter().fold(pytest, |pytest, (name, path)| pytest.variable(name, path))
    }
}

/// Runs pytest on the end-to-end tests, with further arguments.
pub(crate) fn test(repository: &Repository, choice: &Choice, arguments: &[String]) -> Result<(), Failure> {
    let python = Python::install(repository)?;
    // Only `-m` can select the long tests.
    let long = arguments.iter().any(|argument| argument.starts_with("-m"));
    let server = choice.or_build(repository, Build::Server)?;
    Programs::build(repository, long)?.pytest(repository, &python, &server).arguments(arguments).run()
}

/// Runs the chaos tests alone, showing each fault as it is injected.
pub(crate) fn chaos(repository: &Repository, choice: &Choice, rounds: u32, seed: u64) -> Result<(), Failure> {
    Python::install(repository)?
        .tool(repository, "pytest")
        .arguments(["tests/e2e", "-k", "test_chaos", "-m", "long or not long"])
        .arguments(["--capture=no", &format!("--timeout={}", 300 * rounds)])
        .variable("KEYPACT_BIN", choice.or_build(repository, Build::Server)?)
        .variable("KEYPACT_CHAOS_ROUNDS", rounds.to_string())
        .variable("KEYPACT_CHAOS_SEED", seed.to_string())
        .run()
}
