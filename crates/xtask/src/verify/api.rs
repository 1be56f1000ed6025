//! The public Rust API against each release, by `cargo-semver-checks`.

use std::path::{Path, PathBuf};

use super::Context;
use crate::process::{Failure, Task, none_found};
use crate::release::{RELEASES, Release};
use crate::repository::Repository;

/// Pinned, because each version reads only a few versions of rustdoc's JSON format.
const CHECKER: &str = "cargo-semver-checks@0.51.0";
const DOCUMENT: &[&str] =
    &["doc", "--quiet", "--workspace", "--lib", "--no-deps", "--features=keypact-recovery/tower"];

/// Fails if any library has a change that would need a new major version.
pub(super) fn check(context: &Context) -> Result<String, Failure> {
    let repository = context.repository;
    let checker = install(repository)?;
    // One rustdoc run per workspace: left to itself, the checker builds each crate's dependencies again.
    as_json(repository, Task::cargo(repository, DOCUMENT.iter().copied())).run()?;
    let (mut broken, mut summaries) = (Vec::new(), Vec::new());
    // The checker keeps only one core busy.
    let comparisons = std::thread::scope(|scope| {
        let threads =
            RELEASES.each_ref().map(|release| scope.spawn(|| compare(repository, &checker, release)));
        threads.map(|thread| thread.join().expect("a comparison does not panic"))
    });
    for (release, comparison) in RELEASES.iter().zip(comparisons) {
        let (checked, mut breaks) = comparison?;
        broken.append(&mut breaks);
        summaries.push(format!("{checked} crates against {}", release.commit));
    }
    none_found(broken)?;
    Ok(summaries.join(", "))
}

/// Writes a release's rustdoc JSON, and returns the directory that holds its `doc`.
pub(super) fn document(repository: &Repository, release: &Release) -> Result<PathBuf, Failure> {
    let (task, target) = release.cargo(repository, DOCUMENT)?;
    as_json(repository, task).run()?;
    Ok(target)
}

/// Returns how many libraries were compared, and those that break the release's API.
fn compare(
    repository: &Repository,
    checker: &Path,
    release: &Release,
) -> Result<(usize, Vec<String>), Failure> {
    let (release_target, released) =
        (document(repository, release)?, release.sources(repository)?.join("crates"));
    let (mut checked, mut broken) = (0, Vec::new());
    let libraries = repository.packages.iter().filter(|package| package.is_library());
    for package in libraries.filter(|package| released.join(package.bare_name()).is_dir()) {
        let json = format!("doc/{}.json", package.name.replace('-', "_"));
        let task = Task::new(repository, checker)
            // Unoptimized code has large stack frames.
            .variable("RUST_MIN_STACK", "67108864")
            .arguments(["semver-checks", "--release-type", "minor", "--baseline-rustdoc"])
            .argument(release_target.join(&json))
            .argument("--current-rustdoc")
            .argument(repository.target.join(&json));
        broken.extend(
            task.run().err().map(|failure| format!("{} since {}: {failure}", package.name, release.commit)),
        );
        checked += 1;
    }
    Ok((checked, broken))
}

fn as_json(repository: &Repository, task: Task) -> Task {
    let flags = "-Z unstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow";
    task.variable("RUSTDOC", repository.root.join(".ci/unstable-rustdoc")).variable("RUSTDOCFLAGS", flags)
}

/// Unoptimized, because compiling the checker takes longer than running it.
pub(super) fn install(repository: &Repository) -> Result<PathBuf, Failure> {
    let root = repository.target.join("tools");
    Task::cargo(repository, ["install", "--quiet", "--debug", "--locked", CHECKER, "--root"])
        .argument(&root)
        .argument("--target-dir")
        .argument(root.join("build"))
        .arguments(["--config", r#"profile.dev.package."*".opt-level=0"#])
        .variable("CARGO_PROFILE_DEV_DEBUG", "false")
        .variable("CARGO_PROFILE_DEV_DEBUG_ASSERTIONS", "false")
        .run()?;
    Ok(root.join("bin/cargo-semver-checks"))
}
