//! The step `api`: the public Rust API of every release still compiles.
//!
//! The full check, in `semver`, compiles a large tool and documents a whole release. So the gate only compares each library with a
//! checked-in `listing`. `cargo xtask api` rewrites a listing once its library has passed the full check against the latest release.
//!
//! An internal crate has no API of its own. What a library exports from it is checked as a part of that library, as `descriptions` explains.

mod descriptions;
mod listing;
mod merge;
mod semver;

use std::collections::BTreeSet;
use std::path::PathBuf;

use self::descriptions::Descriptions;
use super::Context;
use super::unit::Unit;
use crate::process::{Failure, Task, none_found, read_file, write_file};
use crate::release::{LATEST, RELEASES, Release};
use crate::repository::{Package, Repository};

const LISTINGS: &str = "crates/xtask/api";
const DOCUMENT: [&str; 5] = ["doc", "--quiet", "--workspace", "--lib", "--no-deps"];
/// The most lines of each kind that are shown for a library whose listing differs.
const SHOWN_LINES: usize = 10;

/// A library whose API is not the listed one.
struct Change<'a> {
    package: &'a Package,
    listed: String,
    current: String,
}

/// The gate compares the listings. A long run makes the full check against each release.
pub(super) fn units(_: &Context) -> Result<Vec<Unit>, Failure> {
    let against = |release: &'static Release| {
        let check = move |context: &Context| {
            let libraries: Vec<&Package> = libraries(context.repository).collect();
            semver::check(context.repository, release, &libraries)
        };
        Unit::new(format!("api/{}", release.commit), check).long_only_if(true)
    };
    let listing = Unit::new("api/listing", |context| compare(context.repository));
    Ok(std::iter::once(listing).chain(RELEASES.iter().rev().map(against)).collect())
}

fn compare(repository: &Repository) -> Result<String, Failure> {
    let mut found: Vec<String> = changes(repository)?.iter().flat_map(Change::describe).collect();
    if !found.is_empty() {
        found.push(format!(
            "`cargo xtask api` checks that {} is not broken, and records the change.",
            LATEST.commit
        ));
    }
    none_found(found)?;
    Ok(format!("{} libraries as listed", libraries(repository).count()))
}

/// Makes the full check of the libraries whose API has changed, and rewrites their listings if they pass.
pub(crate) fn record(repository: &Repository) -> Result<(), Failure> {
    let changes = changes(repository)?;
    if changes.is_empty() {
        println!("no public API has changed");
        return Ok(());
    }
    let changed: Vec<&Package> = changes.iter().map(|change| change.package).collect();
    println!("{}", semver::check(repository, LATEST, &changed)?);
    for Change { package, current, .. } in &changes {
        let path = listing_path(repository, package);
        write_file(&path, current)?;
        println!("wrote {}", repository.shown(&path));
    }
    Ok(())
}

/// Documents all libraries, which also finds the faults of their documentation, such as broken links.
fn changes(repository: &Repository) -> Result<Vec<Change<'_>>, Failure> {
    // With Clippy's features, so that the dependencies are not checked again.
    let task = Task::cargo(repository, DOCUMENT).argument(super::tools::ALL_ADAPTERS);
    as_json(repository, task, "-D warnings").run()?;
    let mut descriptions = Descriptions::new(repository, &repository.target);
    let mut changes = Vec::new();
    for package in libraries(repository) {
        let items = listing::list(&descriptions.file(package)?)?;
        // The first line makes every listing stale when there is a new release.
        let current =
            format!("// Written by `cargo xtask api`, and compatible with {}.\n{items}", LATEST.commit);
        let listed = read_file(&listing_path(repository, package)).unwrap_or_default();
        if listed != current {
            changes.push(Change { package, listed, current });
        }
    }
    Ok(changes)
}

impl Change<'_> {
    fn describe(&self) -> Vec<String> {
        let listed: BTreeSet<&str> = self.listed.lines().collect();
        let current: BTreeSet<&str> = self.current.lines().collect();
        let mut lines = vec![format!("the API of {} differs from its listing:", self.package.name)];
        lines.extend(listed.difference(&current).take(SHOWN_LINES).map(|line| format!("- {line}")));
        lines.extend(current.difference(&listed).take(SHOWN_LINES).map(|line| format!("+ {line}")));
        lines
    }
}

fn libraries(repository: &Repository) -> impl Iterator<Item = &Package> {
    repository.published().filter(|package| package.is_library() && package.part_of().is_none())
}

fn listing_path(repository: &Repository, package: &Package) -> PathBuf {
    repository.root.join(LISTINGS).join(format!("{}.txt", package.bare_name()))
}

/// Makes `cargo doc` write JSON, with further flags for rustdoc.
fn as_json(repository: &Repository, task: Task, flags: &str) -> Task {
    task.variable("RUSTDOC", repository.root.join(".ci/unstable-rustdoc"))
        .variable("RUSTDOCFLAGS", format!("-Z unstable-options --output-format=json {flags}"))
}
