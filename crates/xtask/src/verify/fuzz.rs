//! The targets in `fuzz/`, by `cargo fuzz`.

use super::Context;
use super::unit::Unit;
use crate::process::{Failure, Task};

const FUZZER: &str = "cargo-fuzz@0.13.2";
const TARGETS: [&str; 6] = ["rdb_file", "payload", "append_only", "json_document", "json_path", "query"];
const SECONDS: u32 = 30;

pub(super) fn units(_: &Context) -> Result<Vec<Unit>, Failure> {
    let unit = |target| Unit::new(format!("fuzz/{target}"), move |context| fuzz(context, target));
    Ok(TARGETS.map(|target| unit(target).long_only_if(true)).into())
}

/// Runs a target briefly, from its seeds and from what earlier runs have found. A failing input is left in `fuzz/artifacts`.
fn fuzz(context: &Context, target: &str) -> Result<String, Failure> {
    let (repository, tools) = (context.repository, context.repository.target.join("tools"));
    Task::cargo(repository, ["install", "--quiet", "--debug", "--locked", FUZZER, "--root"])
        .argument(&tools)
        .run()?;
    let corpus = repository.target.join("fuzz/corpus").join(target);
    std::fs::create_dir_all(&corpus).map_err(|source| Failure::File { path: corpus.clone(), source })?;
    // The decoders are safe Rust, and without a sanitizer the stable toolchain suffices.
    Task::new(repository, tools.join("bin/cargo-fuzz"))
        .arguments(["run", "--sanitizer", "none", "--target-dir"])
        .argument(repository.target.join("fuzz"))
        .argument(target)
        .argument(corpus)
        .argument(repository.root.join("fuzz/seeds").join(target))
        .arguments(["--", &format!("-max_total_time={SECONDS}"), "-timeout=60", "-verbosity=0"])
        .run()?;
    Ok(format!("{SECONDS} s"))
}
