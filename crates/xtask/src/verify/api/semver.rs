//! The full check of the public API against a release, by `cargo-semver-checks`.

use std::path::PathBuf;

use super::{DOCUMENT, Descriptions, as_json};
use crate::process::{Failure, Task, none_found, read_file, write_file};
use crate::release::Release;
use crate::repository::{Package, Repository};

/// Pinned, because each version reads only a few versions of rustdoc's JSON format.
const CHECKER: &str = "cargo-semver-checks@0.51.0";
const FEATURES: &str = "--features=keypact-recovery/tower";
const RUSTDOC_FLAGS: &str = "--document-private-items --document-hidden-items --cap-lints=allow";

/// Fails if any of `libraries` has a change that would need a new major version.
pub(super) fn check(
    repository: &Repository,
    release: &Release,
    libraries: &[&Package],
) -> Result<String, Failure> {
    let checker = install(repository)?;
    // One rustdoc run per workspace: left to itself, the checker builds each crate's dependencies again.
    as_json(repository, Task::cargo(repository, DOCUMENT).argument(FEATURES), RUSTDOC_FLAGS).run()?;
    let release_target = document(repository, release)?;
    let released_workspace = Repository::at(release.sources(repository)?)?;
    let released: Vec<_> =
        libraries.iter().filter_map(|it| Some((it, released_workspace.package(it.bare_name())?))).collect();
    let mut baseline = Descriptions::new(&released_workspace, &release_target);
    let mut current = Descriptions::new(repository, &repository.target);
    let mut broken = Vec::new();
    for (package, released_package) in &released {
        let baseline_file = baseline.file(released_package)?;
        let current_file = current.file(package)?;
        let task = Task::new(repository, &checker)
            // Unoptimized code has large stack frames.
            .variable("RUST_MIN_STACK", "67108864")
            .arguments(["semver-checks", "--release-type", "minor", "--baseline-rustdoc"])
            .argument(baseline_file)
            .argument("--current-rustdoc")
            .argument(current_file);
        if let Err(failure) = task.run() {
            broken.push(format!("{} since {}: {failure}", package.name, release.commit));
        }
    }
    none_found(broken)?;
    Ok(format!("{} crates against {}", released.len(), release.commit))
}

/// Writes a release's rustdoc JSON, and returns the directory that holds its `doc`.
///
/// Cargo looks for HTML files to decide whether documentation is up to date, so it would run rustdoc every time. A release never
/// changes, so a stamp records how its JSON was written.
fn document(repository: &Repository, release: &Release) -> Result<PathBuf, Failure> {
    let (task, target) = release.cargo(repository, &DOCUMENT)?;
    let stamp_path = target.join("doc/stamp");
    let stamp = format!("{}{DOCUMENT:?} {FEATURES} {RUSTDOC_FLAGS}", repository.compiler()?);
    if !read_file(&stamp_path).is_ok_and(|written| written == stamp) {
        as_json(repository, task.argument(FEATURES), RUSTDOC_FLAGS).run()?;
        write_file(&stamp_path, &stamp)?;
    }
    Ok(target)
}

/// Unoptimized, because compiling the checker takes longer than running it.
fn install(repository: &Repository) -> Result<PathBuf, Failure> {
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
