//! The copy of the workspace that is instrumented. A file is written only if it differs, so that cargo rebuilds no more than it must.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::process::{Failure, Task};
use crate::repository::Repository;

const PROBES_MANIFEST: &str =
    "[package]\nname = \"keypact-probes\"\nversion = \"0.0.0\"\nedition = \"2024\"\n\n[lints]\n";

/// Makes `root` a copy of the working tree in which the files of `replaced` have other contents.
pub(super) fn update(
    repository: &Repository,
    root: &Path,
    replaced: &BTreeMap<&str, &str>,
) -> Result<(), Failure> {
    let listing = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
    let paths = Task::new(repository, "git").arguments(listing).output()?;
    // Every crate gets the dependency. Its artifacts then have other names than the plain ones, with which they share a directory.
    let manifests: BTreeSet<&Path> =
        repository.packages.iter().map(|package| &*package.manifest_path).collect();
    let dependency = format!("\n[dependencies.keypact-probes]\npath = {:?}\n", root.join("probes"));
    for path in paths.split('\0') {
        let original = repository.root.join(path);
        if !original.is_file() {
            continue;
        }
        let mut contents = match replaced.get(path) {
            Some(text) => text.as_bytes().to_vec(),
            None => fs::read(&original).map_err(|source| Failure::File { path: original.clone(), source })?,
        };
        if manifests.contains(&*original) {
            contents.extend(dependency.bytes());
        }
        write_if_different(&root.join(path), &contents)?;
    }
    write_if_different(&root.join("probes/Cargo.toml"), PROBES_MANIFEST.as_bytes())?;
    write_if_different(&root.join("probes/src/lib.rs"), include_bytes!("probes.rs"))?;
    remove_leftovers(&root.join("crates"), &repository.root.join("crates"))
}

fn write_if_different(path: &Path, contents: &[u8]) -> Result<(), Failure> {
    if fs::read(path).is_ok_and(|old| old == contents) {
        return Ok(());
    }
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, contents));
    written.map_err(|source| Failure::File { path: path.to_path_buf(), source })
}

/// Removes what `original` no longer has, since cargo finds crates, tests and modules by their paths.
fn remove_leftovers(copy: &Path, original: &Path) -> Result<(), Failure> {
    let failed = |source| Failure::File { path: copy.to_path_buf(), source };
    for entry in fs::read_dir(copy).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let counterpart = original.join(entry.file_name());
        match (entry.path().is_dir(), counterpart.exists()) {
            (true, true) => remove_leftovers(&entry.path(), &counterpart)?,
            (true, false) => fs::remove_dir_all(entry.path()).map_err(failed)?,
            (false, true) => {}
            (false, false) => fs::remove_file(entry.path()).map_err(failed)?,
        }
    }
    Ok(())
}
