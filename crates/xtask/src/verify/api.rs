//! The public Rust API against each release, by `cargo-semver-checks`.

use std::fs::File;
use std::path::{Path, PathBuf};

use super::Context;
use super::unit::Unit;
use crate::process::{Failure, Task, none_found, read_file, write_file};
use crate::release::{LATEST, RELEASES, Release};
use crate::repository::Repository;

/// Pinned, because each version reads only a few versions of rustdoc's JSON format.
const CHECKER: &str = "cargo-semver-checks@0.51.0";
const DOCUMENT: &[&str] =
    &["doc", "--quiet", "--workspace", "--lib", "--no-deps", "--features=keypact-recovery/tower"];
const JSON_FLAGS: &str = "-Z unstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow";

/// One unit for each release. The gate checks only the latest, whose API includes those of the earlier ones.
pub(super) fn units(_: &Context) -> Result<Vec<Unit>, Failure> {
    let unit = |release: &'static Release| {
        Unit::new(format!("api/{}", release.commit), move |context| check(context.repository, release))
            .long_only_if(release.commit != LATEST.commit)
    };
    Ok(RELEASES.iter().rev().map(unit).collect())
}

/// Fails if any library has a change that would need a new major version.
fn check(repository: &Repository, release: &Release) -> Result<String, Failure> {
    let checker = install(repository)?;
    // One rustdoc run per workspace: left to itself, the checker builds each crate's dependencies again.
    as_json(repository, Task::cargo(repository, DOCUMENT.iter().copied())).run()?;
    let (checked, broken) = compare(repository, &checker, release)?;
    none_found(broken)?;
    Ok(format!("{checked} crates against {}", release.commit))
}

/// Writes a release's rustdoc JSON, and returns the directory that holds its `doc`.
///
/// Cargo looks for HTML files to decide whether documentation is up to date, so it would run rustdoc every time. A release never
/// changes, so a stamp records how its JSON was written.
pub(super) fn document(repository: &Repository, release: &Release) -> Result<PathBuf, Failure> {
    let (task, target) = release.cargo(repository, DOCUMENT)?;
    // `prepare` may be doing the same, and must not rewrite the files while the checker reads them.
    let _lock = lock_directory(&release.sources(repository)?)?;
    let stamp_path = target.join("doc/stamp");
    let stamp = format!("{}{DOCUMENT:?} {JSON_FLAGS}", repository.compiler()?);
    if !read_file(&stamp_path).is_ok_and(|written| written == stamp) {
        as_json(repository, task).run()?;
        write_file(&stamp_path, &stamp)?;
    }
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
    task.variable("RUSTDOC", repository.root.join(".ci/unstable-rustdoc"))
        .variable("RUSTDOCFLAGS", JSON_FLAGS)
}

/// Unoptimized, because compiling the checker takes longer than running it.
pub(super) fn install(repository: &Repository) -> Result<PathBuf, Failure> {
    let root = repository.target.join("tools");
    // `prepare` may be doing the same, and the later of two installations would fail on the other's binary.
    let _lock = lock_directory(&root)?;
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

/// Creates the directory if necessary, and waits for its lock. Dropping the file releases it.
fn lock_directory(path: &Path) -> Result<File, Failure> {
    std::fs::create_dir_all(path)
        .and_then(|()| File::open(path))
        .and_then(|directory| directory.lock().map(|()| directory))
        .map_err(|source| Failure::File { path: path.to_owned(), source })
}
