//! The Python tests in `tests/`, which drive real processes.

use crate::process::{Failure, Task};
use crate::release::RELEASES;
use crate::repository::{Build, Repository};

/// A program from a virtual environment with `tests/requirements.txt`, which is created on first use.
pub(crate) fn tool(repository: &Repository, name: &str) -> Result<Task, Failure> {
    let environment = repository.target.join("venv");
    let pip = environment.join("bin/pip");
    if !pip.exists() {
        Task::new(repository, "python3").arguments(["-m", "venv"]).argument(&environment).run()?;
    }
    let install = ["install", "--quiet", "--disable-pip-version-check", "-r", "tests/requirements.txt"];
    Task::new(repository, pip).arguments(install).run()?;
    Ok(Task::new(repository, environment.join("bin").join(name)))
}

fn pytest(repository: &Repository, build: Build) -> Result<Task, Failure> {
    Ok(tool(repository, "pytest")?.argument("tests/e2e").variable("KEYPACT_BIN", repository.keypact(build)?))
}

/// pytest on all end-to-end tests, with the binaries that they need.
pub(crate) fn suite(repository: &Repository, build: Build) -> Result<Task, Failure> {
    // Without naming the package, so that what `cargo test` built is reused.
    Task::cargo(repository, ["build", "--quiet", "--example", "transfer", "--example", "client_workload"])
        .run()?;
    let pytest =
        pytest(repository, build)?.variable("KEYPACT_EXAMPLES", repository.target.join("debug/examples"));
    RELEASES.iter().try_fold(pytest, |pytest, release| {
        Ok(pytest.variable(&format!("KEYPACT_RELEASE_{}", release.commit), release.binary(repository)?))
    })
}

/// Runs the suite, and calls `on_built` once its binaries exist. pytest fails if it finds no test.
/// A long run tests the plain release build, and repeats the short tests with I/O threads.
pub(crate) fn test(repository: &Repository, long: bool, on_built: impl FnOnce()) -> Result<String, Failure> {
    let (marks, build) = if long { ("long or not long", Build::Server) } else { ("not long", Build::Test) };
    let pytest = suite(repository, build)?;
    on_built();
    if long {
        let threaded = suite(repository, build)?.variable("KEYPACT_IO_THREADS", "2");
        threaded.arguments(["--quiet", "-n", "2", "--dist=loadfile", "-m", "not long"]).run()?;
    }
    // Most of a test's time is spent waiting for timeouts, so two files run at once.
    pytest.arguments(["--quiet", "--durations=10", "-n", "2", "--dist=loadfile", "-m", marks]).run()?;
    Ok(String::new())
}

/// Runs the chaos tests alone, showing each fault as it is injected.
pub(crate) fn chaos(repository: &Repository, rounds: u32, seed: u64) -> Result<(), Failure> {
    pytest(repository, Build::Server)?
        .arguments(["-k", "test_chaos", "-m", "long or not long"])
        .arguments(["--capture=no", &format!("--timeout={}", 300 * rounds)])
        .variable("KEYPACT_CHAOS_ROUNDS", rounds.to_string())
        .variable("KEYPACT_CHAOS_SEED", seed.to_string())
        .run()
}

/// Checks all Python files with ruff, and those that are not tests with mypy.
pub(crate) fn lint(repository: &Repository) -> Result<String, Failure> {
    tool(repository, "ruff")?.arguments(["check", "tests", "benches", "examples"]).run()?;
    tool(repository, "ruff")?.arguments(["format", "--check", "tests", "benches", "examples"]).run()?;
    tool(repository, "mypy")?.arguments(["--strict", "benches", "examples"]).run()?;
    Ok(String::new())
}
