//! The step `sharing`: `cargo run` and `cargo test -p CRATE` use the very libraries that `cargo test` builds.
//!
//! The name of a library's file has a hash of its features, its profile and its dependencies. So comparing the names finds a second
//! build even when an earlier run has left both in the target directory. `keypact-workspace-hack` explains the cure.

use std::collections::BTreeSet;

use serde::Deserialize;

use super::Context;
use crate::process::{Failure, Task, none_found};
use crate::repository::Repository;

/// A line of `--message-format=json` about a compiled target.
#[derive(Deserialize)]
struct Artifact {
    package_id: String,
    target: Target,
    features: BTreeSet<String>,
    filenames: Vec<String>,
    /// Whether Cargo found it up to date.
    fresh: bool,
    executable: Option<String>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

impl Artifact {
    /// One file is enough, because `cargo build` names the others of a selected package by links without the hash.
    fn shares_file_with(&self, other: &Artifact) -> bool {
        self.filenames.iter().any(|name| other.filenames.contains(name))
    }
}

pub(super) fn check(context: &Context) -> Result<String, Failure> {
    let repository = context.repository;
    let tested = libraries(repository, &["test", "--no-run"])?;
    // `cargo build` selects the same packages as `cargo run`.
    let mut commands = vec![vec!["build"]];
    commands.extend(repository.published().map(|package| vec!["test", "--no-run", "-p", &package.name]));
    for command in &commands {
        // The first failure ends the step, because each further one may compile for minutes.
        let found = differences(&libraries(repository, command)?, &tested);
        none_found(found.iter().map(|what| format!("`cargo {}` {what}", command.join(" "))).collect())?;
    }
    Ok(format!("{} commands share {} libraries", commands.len() + 1, tested.len()))
}

/// Runs cargo, and returns the libraries that the command needs.
fn libraries(repository: &Repository, command: &[&str]) -> Result<Vec<Artifact>, Failure> {
    let task = Task::cargo(repository, command.iter().copied());
    let output = task.arguments(["--quiet", "--message-format=json-render-diagnostics"]).output()?;
    let libraries = parse(&output);
    if libraries.is_empty() {
        return Err(Failure::found(format!("`cargo {}` reported no library", command.join(" "))));
    }
    Ok(libraries)
}

fn parse(output: &str) -> Vec<Artifact> {
    let is_library = |artifact: &Artifact| {
        artifact.executable.is_none() && artifact.target.kind.iter().all(|kind| kind != "custom-build")
    };
    output.lines().filter_map(|line| serde_json::from_str(line).ok()).filter(is_library).collect()
}

/// Why some of `used` are not the libraries in `tested`. Missing features are the usual cause, and the other differences follow from them.
fn differences(used: &[Artifact], tested: &[Artifact]) -> Vec<String> {
    let is_shared =
        |library: &&Artifact| library.fresh && tested.iter().any(|it| it.shares_file_with(library));
    let rebuilt: Vec<&Artifact> = used.iter().filter(|library| !is_shared(library)).collect();
    let causes: Vec<String> =
        rebuilt.iter().filter_map(|library| missing_features(library, tested)).collect();
    if causes.is_empty() && !rebuilt.is_empty() {
        let names: Vec<&str> = rebuilt.iter().map(|library| library.target.name.as_str()).collect();
        return vec![format!("compiles these again, with the same features: {}", names.join(", "))];
    }
    causes
}

fn missing_features(library: &Artifact, tested: &[Artifact]) -> Option<String> {
    // A package has a second variant if build scripts or macros use it too.
    let variants = tested.iter().filter(|variant| variant.package_id == library.package_id);
    let missing = variants.map(|variant| Vec::from_iter(variant.features.difference(&library.features)));
    let fewest = missing.min_by_key(Vec::len).filter(|features| !features.is_empty())?;
    Some(format!(
        "compiles {} again, without the features {fewest:?}; add them to crates/workspace-hack-core or crates/workspace-hack",
        library.target.name
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn library(name: &str, hash: u8, features: &[&str], fresh: bool) -> Artifact {
        let line = serde_json::json!({
            "package_id": name, "target": { "name": name, "kind": ["lib"] }, "features": features,
            "filenames": [format!("{name}-{hash}")], "fresh": fresh, "executable": null,
        });
        parse(&format!("{{\"reason\":\"build-finished\"}}\n{line}")).remove(0)
    }

    #[test]
    fn a_second_build_is_found_even_if_it_is_cached() {
        let tested = [library("bytes", 1, &["std"], false), library("log", 1, &[], false)];
        let found = |used: &[Artifact]| differences(used, &tested).join("\n");
        assert_eq!(found(&[library("bytes", 1, &["std"], true), library("log", 1, &[], true)]), "");
        let cause = found(&[library("bytes", 2, &[], true), library("log", 2, &[], true)]);
        assert!(cause.starts_with("compiles bytes again, without the features [\"std\"]"), "{cause}");
        assert!(!cause.contains("log"), "{cause}");
        for other in [library("log", 2, &[], true), library("log", 1, &[], false)] {
            assert_eq!(found(&[other]), "compiles these again, with the same features: log");
        }
    }
}
