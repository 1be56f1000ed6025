//! The step `licenses`: the packages can have every notice, and the dependencies keep to `deny.toml`.

use super::Context;
use crate::dist::notices::{Graph, Notices};
use crate::process::{Failure, Task, write_file};

const MISSING: &str = "cargo-deny is missing: install version 0.19 from conda-forge, or with `cargo install`";

pub(super) fn check(context: &Context) -> Result<String, Failure> {
    let repository = context.repository;
    let graph = Graph::read(repository)?;
    Notices::collect(repository, &graph)?;

    // Given the graph, cargo-deny judges the same crates as the notices, even if it cannot fetch those of other platforms.
    let metadata = repository.target.join("verify/metadata.json");
    write_file(&metadata, graph.json())?;
    let task = Task::new(repository, "cargo-deny")
        .arguments(["--locked", "check", "--metadata-path"])
        .argument(metadata)
        .arguments(["licenses", "sources"]);
    match task.run() {
        Ok(()) => Ok("advisories need the internet, so only a release checks them".to_owned()),
        Err(Failure::Start { .. }) => Err(Failure::found(MISSING)),
        Err(failure) => Err(failure),
    }
}
