//! The targets in `fuzz/`, optimized and with libFuzzer.

use super::Context;
use super::unit::Unit;
use crate::process::{Failure, Task};

/// Coverage counters need only the stable toolchain. Tracing comparisons too would distort the times that `commands` checks.
const COVERAGE: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=3 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table";
const TARGETS: [&str; 7] =
    ["commands", "rdb_file", "payload", "append_only", "json_document", "json_path", "query"];
const SECONDS: u32 = 30;

pub(super) fn units(_: &Context) -> Result<Vec<Unit>, Failure> {
    let unit = |target| Unit::new(format!("fuzz/{target}"), move |context| fuzz(context, target));
    Ok(TARGETS.map(unit).into())
}

/// Runs a target, from its seeds and from what earlier runs have found. A failing input is left in `target/fuzz`.
fn fuzz(context: &Context, target: &str) -> Result<String, Failure> {
    let repository = context.repository;
    let directory = repository.target.join("fuzz");
    let corpus = directory.join("corpus").join(target);
    std::fs::create_dir_all(&corpus).map_err(|source| Failure::File { path: corpus.clone(), source })?;
    let seeds = Some(repository.root.join("fuzz/seeds").join(target)).filter(|seeds| seeds.exists());
    // With an explicit target, build scripts are not instrumented.
    Task::cargo(
        repository,
        ["run", "--quiet", "--profile", "fuzz", "--target", "host-tuple", "--bin", target],
    )
    .variable("RUSTFLAGS", COVERAGE)
    .arguments(["-p", "keypact-fuzz", "--target-dir"])
    .argument(&directory)
    .arguments(["--", &format!("-max_total_time={SECONDS}"), "-timeout=60", "-verbosity=0"])
    .argument(format!("-artifact_prefix={}/{target}-", directory.display()))
    .argument(corpus)
    .arguments(seeds)
    .run()?;
    Ok(format!("{SECONDS} s"))
}
