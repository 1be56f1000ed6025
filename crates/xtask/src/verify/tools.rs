//! The steps that only run a standard tool, such as rustfmt, clippy or `cargo test`.

use super::Context;
use super::unit::Unit;
use crate::process::{Failure, Task};
use crate::repository::Package;

/// Enables the adapters of `keypact-recovery` and their tests, which no other crate needs.
pub(super) const ALL_ADAPTERS: &str = "--features=keypact-recovery/adapter-tests";

pub(super) fn format(context: &Context) -> Result<String, Failure> {
    Task::cargo(context.repository, ["fmt", "--check"]).run()?;
    Ok(String::new())
}

/// One pass, with the injected bugs, sees all code but the few stubs that replace them. A long run checks those too.
///
/// The workspace includes the benchmarks and the fuzz targets, so this also shows that they compile.
pub(super) fn clippy(_: &Context) -> Result<Vec<Unit>, Failure> {
    let pass = |name, features: &'static [&'static str]| {
        Unit::new(name, move |context: &Context| {
            let task = Task::cargo(context.repository, ["clippy", "--quiet", "--workspace", "--all-targets"]);
            task.arguments(features).arguments(["--", "-D", "warnings"]).run().map(|()| String::new())
        })
    };
    Ok(vec![
        pass("clippy/with-bugs", &[ALL_ADAPTERS, "--features=keypact-cli/plant"]),
        pass("clippy/without-bugs", &[ALL_ADAPTERS]).long_only_if(true),
    ])
}

pub(super) fn console(context: &Context) -> Result<String, Failure> {
    let editor = "examples/editor";
    // tsc needs the types of the editor's dependencies.
    Task::new(context.repository, "npm").arguments(["ci", "--include=dev", "--prefix", editor]).run()?;
    for tool in [["oxlint@1.101.0", "oxlint", "--deny-warnings"], ["typescript@7.1.2", "tsc", "--project"]] {
        for directory in ["crates/console/pages", editor] {
            Task::new(context.repository, "npx")
                .arguments(["--yes", "--package"])
                .arguments(tool)
                .argument(directory)
                .run()?;
        }
    }
    Ok(String::new())
}

pub(super) fn adapters(context: &Context) -> Result<String, Failure> {
    let task = Task::cargo(context.repository, ["test", "--quiet", "-p", "keypact-recovery", ALL_ADAPTERS]);
    passed_tests(task).map(|passed| format!("{passed} tests"))
}

pub(super) fn tasks(context: &Context) -> Result<String, Failure> {
    let task = Task::cargo(context.repository, ["test", "--quiet", "-p", "keypact-xtask"]);
    passed_tests(task).map(|passed| format!("{passed} tests"))
}

pub(super) fn peers(context: &Context) -> Result<String, Failure> {
    let repository = context.repository;
    let task = Task::cargo(repository, ["clippy", "--quiet", "--locked", "--workspace", "--manifest-path"])
        .argument(repository.root.join("benches/peers/Cargo.toml"))
        .argument("--target-dir")
        .argument(repository.target.join("peers"))
        .arguments(["--", "-D", "warnings"]);
    task.run()?;
    Ok(String::new())
}

pub(super) fn docs(context: &Context) -> Result<String, Failure> {
    let task = Task::cargo(
        context.repository,
        ["doc", "--quiet", "--workspace", "--no-deps", "--features=keypact-recovery/tower"],
    );
    task.variable("RUSTDOCFLAGS", "-D warnings").run()?;
    Ok(String::new())
}

/// Each crate's tests at their full size. The gate's seed for the property tests is in `.cargo/config.toml`.
pub(super) fn full_tests(context: &Context) -> Result<Vec<Unit>, Failure> {
    let unit = |package: &Package| {
        let name = package.name.clone();
        let check = move |context: &Context, seed: u64| {
            let task = Task::cargo(context.repository, ["test", "--quiet", "--tests", "-p", &name]);
            let task =
                task.variable("KEYPACT_FULL_TESTS", "1").variable("PROPTEST_RNG_SEED", seed.to_string());
            let result = task.run().map(|()| String::new());
            result.map_err(|failure| {
                Failure::found(format!("KEYPACT_FULL_TESTS=1 PROPTEST_RNG_SEED={seed} {failure}"))
            })
        };
        Unit::seeded(format!("properties/{}", package.bare_name()), check)
    };
    Ok(context.repository.published().map(unit).collect())
}

pub(super) fn python(context: &Context) -> Result<String, Failure> {
    context.python()?.lint(context.repository)?;
    Ok(String::new())
}

/// Runs `cargo test` and counts what passed; that nothing ran is a failure too, since it would look the same.
pub(super) fn passed_tests(task: Task) -> Result<usize, Failure> {
    let command = task.shown();
    let finished = task.show_and_keep()?;
    if !finished.status.success() {
        return Err(Failure::Exit { command, status: finished.status });
    }
    match passed_in(&finished.stdout) {
        0 => Err(Failure::Output { command, reason: "no test ran".to_string() }),
        passed => Ok(passed),
    }
}

/// The sum over all lines `test result: ok. 7 passed; ..`.
fn passed_in(output: &str) -> usize {
    let results = output.lines().filter_map(|line| line.trim().strip_prefix("test result: ok. "));
    results.filter_map(|rest| rest.split_once(" passed")?.0.parse::<usize>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passed_tests_are_summed() {
        let output = "\
running 2 tests
test result: ok. 2 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.02s
test result: ok. 0 passed; 0 failed; 3 ignored; 0 measured; 0 filtered out; finished in 0.00s
test result: ok. 11 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s
";
        assert_eq!(passed_in(output), 13);
        assert_eq!(passed_in("test result: FAILED. 2 passed; 1 failed"), 0);
    }
}
