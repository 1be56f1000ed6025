//! The step `programs`: the other programs that tests need are installed, and the Rust tests that need them pass.
//!
//! Those tests are `#[ignore]`d, so that `cargo test` needs no set-up. The clients and `etcd` are for the end-to-end tests.

use std::path::PathBuf;

use super::Context;
use super::tools::passed_tests;
use crate::process::{Failure, Task, none_found};

/// Names the system's Python, whose older redis-py `tests/e2e/test_clients.py` runs. That file has the same default.
const PYTHON_VARIABLE: &str = "KEYPACT_TEST_PYTHON";
const DEFAULT_PYTHON: &str = "/usr/bin/python3";

/// Names the `redis-server` of Redis 8.8; the one in the path is 7.0.
const REDIS_8_VARIABLE: &str = "KEYPACT_REDIS_8";

/// A program that some test needs: how to ask for its version, and what brings it on Debian.
struct Program {
    name: &'static str,
    version: &'static str,
    package: &'static str,
}

const PROGRAMS: [Program; 4] = [
    Program { name: "redis-cli", version: "--version", package: "redis-tools" },
    Program { name: "redis-benchmark", version: "--version", package: "redis-tools" },
    Program { name: "redis-server", version: "--version", package: "redis-server" },
    Program { name: "etcd", version: "--version", package: "etcd-server" },
];

/// Looks for the programs, then runs the tests that are marked as needing them.
pub(super) fn check(context: &Context) -> Result<String, Failure> {
    let repository = context.repository;
    let mut missing = Vec::new();
    for program in &PROGRAMS {
        match Task::new(repository, program.name).argument(program.version).output() {
            Ok(version) => println!("  {}: {}", program.name, version.lines().next().unwrap_or_default()),
            Err(_) => {
                missing.push(format!("{} is missing: apt-get install {}", program.name, program.package))
            }
        }
    }
    let redis_8 = std::env::var_os(REDIS_8_VARIABLE).map(PathBuf::from);
    for (name, program, remedy) in [
        ("Valkey", Some("valkey-server".into()), "put valkey-server 9.1 in the path".to_owned()),
        ("Redis 8", redis_8, format!("name a redis-server 8.8 in {REDIS_8_VARIABLE}")),
    ] {
        match program.and_then(|program| Task::new(repository, &program).argument("--version").output().ok())
        {
            Some(version) => println!("  {name}: {}", version.trim()),
            None => missing.push(format!("{name} is missing: {remedy}; conda-forge has it")),
        }
    }
    let python = PathBuf::from(std::env::var_os(PYTHON_VARIABLE).unwrap_or_else(|| DEFAULT_PYTHON.into()));
    match Task::new(repository, &python).arguments(["-c", "import redis; print(redis.__version__)"]).output() {
        Ok(version) => println!("  redis-py: {} in {}", version.trim(), python.display()),
        Err(_) => missing.push(format!(
            "{} has no `redis` module: apt-get install python3-redis, or name another Python in {PYTHON_VARIABLE}",
            python.display()
        )),
    }
    none_found(missing)?;
    // Without naming packages, so that what `cargo test` built is reused. `one_seed` is a debugging aid that checks nothing.
    let tests = Task::cargo(
        repository,
        ["test", "--quiet", "--tests", "--", "--ignored", "--skip", "world::one_seed"],
    );
    let passed = passed_tests(tests)?;
    Ok(format!("{passed} tests"))
}
