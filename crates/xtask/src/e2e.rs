//! The Python tests in `tests/`, which drive real processes.

use std::path::{Path, PathBuf};

use crate::binary::Choice;
use crate::process::{Failure, Task, read_file};
use crate::release::{RELEASES, Release};
use crate::repository::{Build, Repository};

/// A virtual environment with the packages of `tests/requirements.txt`.
#[derive(Clone)]
pub(crate) struct Python(PathBuf);

impl Python {
    /// Creates the environment on first use, and installs what it lacks.
    pub(crate) fn install(repository: &Repository) -> Result<Python, Failure> {
        Python::install_for(repository, &repository.root, &repository.target)
    }

    /// The same for the checkout at `root`, with the environment below `target`.
    fn install_for(repository: &Repository, root: &Path, target: &Path) -> Result<Python, Failure> {
        let python = Python(target.join("venv"));
        if !python.0.join("bin/pip").exists() {
            Task::new(repository, "python3").arguments(["-m", "venv"]).argument(&python.0).run()?;
        }
        let install = ["install", "--quiet", "--disable-pip-version-check", "-r", "tests/requirements.txt"];
        python.tool(repository, "pip").arguments(install).directory(root).run()?;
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
            .arguments(["--strict", "benches", "examples", "docs", "deploy/python", "tests/released"])
            .run()
    }
}

/// The end-to-end tests of one checkout, with its Python packages and its Rust clients.
#[derive(Clone)]
pub(crate) struct Suite {
    root: PathBuf,
    python: Python,
    examples: PathBuf,
}

impl Suite {
    /// The tests of the working tree.
    pub(crate) fn current(repository: &Repository, python: Python) -> Result<Suite, Failure> {
        let examples = ["build", "--quiet", "--example", "transfer", "--example", "client_workload"];
        Task::cargo(repository, examples).run()?;
        Ok(Suite {
            root: repository.root.clone(),
            python,
            examples: repository.target.join("debug/examples"),
        })
    }

    /// The tests that a release came with.
    pub(crate) fn released(repository: &Repository, release: &Release) -> Result<Suite, Failure> {
        let root = release.sources(repository)?;
        let python = Python::install_for(repository, &root, &root.join("target"))?;
        Ok(Suite { root, python, examples: release.build(repository)?.join("examples") })
    }

    /// pytest in this checkout, without a server. It fails if it finds no test.
    pub(crate) fn pytest(&self, repository: &Repository) -> Task {
        let pytest = self.python.tool(repository, "pytest").directory(&self.root);
        pytest.variable("KEYPACT_EXAMPLES", &self.examples).variable("KEYPACT_XTASK", repository.xtask())
    }

    /// The releases whose binaries a test may run. Each takes minutes to build, so only those count that its id names, or else its file.
    pub(crate) fn releases_of(&self, id: &str) -> Result<Vec<&'static Release>, Failure> {
        let named_in =
            |text: &str| Vec::from_iter(RELEASES.iter().filter(|release| text.contains(release.commit)));
        let own = named_in(id);
        if !own.is_empty() {
            return Ok(own);
        }
        let file = id.split("::").next().unwrap_or_default();
        Ok(named_in(&read_file(&self.root.join(file))?))
    }
}

/// Runs pytest on the end-to-end tests, with further arguments.
pub(crate) fn test(repository: &Repository, choice: &Choice, arguments: &[String]) -> Result<(), Failure> {
    let suite = Suite::current(repository, Python::install(repository)?)?;
    let mut pytest =
        suite.pytest(repository).variable("KEYPACT_BIN", choice.or_build(repository, Build::Server)?);
    // Only the long tests run releases, and only `-m` can select them.
    if arguments.iter().any(|argument| argument.starts_with("-m")) {
        for release in &RELEASES {
            pytest = pytest.variable(&release.variable(), release.binary(repository)?);
        }
    }
    let unoptimized = repository.keypact(Build::Debug)?;
    pytest.variable("KEYPACT_UNOPTIMIZED_BIN", unoptimized).arguments(arguments).run()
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
