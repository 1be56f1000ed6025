//! The rustdoc JSON of each library, corrected so that its API does not depend on how it is divided into internal crates.
//!
//! A library with internal crates gets their items. A library that uses such a library names its items by their public paths.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};

use super::merge::Document;
use crate::process::Failure;
use crate::repository::{Package, Repository};

/// The descriptions of one workspace's libraries.
pub(super) struct Descriptions<'a> {
    workspace: &'a Repository,
    directory: PathBuf,
    /// The documents that were needed so far, by package name.
    merged: BTreeMap<String, Document>,
}

impl<'a> Descriptions<'a> {
    /// Rustdoc must have written the JSON of all crates in `workspace` below the directory `target`.
    pub(super) fn new(workspace: &'a Repository, target: &Path) -> Descriptions<'a> {
        Descriptions { workspace, directory: target.join("doc"), merged: BTreeMap::new() }
    }

    /// Returns the file that describes `library`, and writes it if rustdoc's own needs a correction.
    pub(super) fn file(&mut self, library: &Package) -> Result<PathBuf, Failure> {
        let workspace = self.workspace;
        let has_parts = |package: &Package| workspace.parts_of(package).next().is_some();
        let divided_dependencies: Vec<&Package> =
            workspace.published().filter(|other| library.depends_on(other) && has_parts(other)).collect();
        let original = json_file(&self.directory, library);
        if !has_parts(library) && divided_dependencies.is_empty() {
            return Ok(original);
        }
        let mut public_paths = BTreeMap::new();
        for dependency in divided_dependencies {
            public_paths.extend(self.merged(dependency)?.public_paths());
        }
        let corrected = original.with_extension("corrected.json");
        let document = self.merged(library)?;
        document.rename(&public_paths);
        document.write(&corrected)?;
        Ok(corrected)
    }

    fn merged(&mut self, library: &Package) -> Result<&mut Document, Failure> {
        let entry = match self.merged.entry(library.name.clone()) {
            Entry::Occupied(entry) => return Ok(entry.into_mut()),
            Entry::Vacant(entry) => entry,
        };
        let file_of = |package| json_file(&self.directory, package);
        let parts: Vec<PathBuf> = self.workspace.parts_of(library).map(file_of).collect();
        let document = Document::merged(&file_of(library), &parts)?;
        Ok(entry.insert(document))
    }
}

fn json_file(directory: &Path, package: &Package) -> PathBuf {
    directory.join(format!("{}.json", package.crate_name()))
}
