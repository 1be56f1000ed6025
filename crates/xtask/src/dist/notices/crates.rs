//! The crates that the binary is built from, and their licence texts.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::supplements::{self, Supplement};
use super::{Text, Work};
use crate::dist::tree::at;
use crate::process::{Failure, Task, none_found};
use crate::repository::Repository;

const BINARY_PACKAGE: &str = "keypact-cli";

/// The workspace's dependencies on this machine's platform.
pub(crate) struct Graph {
    json: String,
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Crate>,
    resolve: Resolve,
}

#[derive(Deserialize)]
struct Crate {
    id: String,
    name: String,
    version: String,
    license: Option<String>,
    /// `None` for Keypact's own crates.
    source: Option<String>,
    manifest_path: PathBuf,
}

#[derive(Deserialize)]
struct Resolve {
    nodes: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    id: String,
    deps: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    pkg: String,
    dep_kinds: Vec<Kind>,
}

#[derive(Deserialize)]
struct Kind {
    kind: Option<String>,
}

impl Dependency {
    fn is_only_for_tests(&self) -> bool {
        self.dep_kinds.iter().all(|it| it.kind.as_deref() == Some("dev"))
    }
}

impl Graph {
    /// Cargo fetches the sources that this machine does not have yet.
    pub(crate) fn read(repository: &Repository) -> Result<Graph, Failure> {
        let arguments = ["metadata", "--format-version=1", "--locked", "--filter-platform=host-tuple"];
        let task = Task::cargo(repository, arguments);
        let command = task.shown();
        Graph::parse(task.output()?).map_err(|error| Failure::Output { command, reason: error.to_string() })
    }

    pub(super) fn parse(json: String) -> serde_json::Result<Graph> {
        let metadata = serde_json::from_str(&json)?;
        Ok(Graph { json, metadata })
    }

    /// The output of `cargo metadata`.
    pub(crate) fn json(&self) -> &str {
        &self.json
    }

    /// Other people's crates, and what Keypact's crates keep in `vendor`. `root` is the repository's.
    pub(super) fn works(
        &self,
        root: &Path,
        supplements: &[(&str, Supplement)],
    ) -> Result<Vec<Work>, Failure> {
        let crates = self.crates_of_binary();
        let mut works = Vec::new();
        for package in &crates {
            match package.source {
                Some(_) => works.push(package.work(root, supplements)?),
                None => works.extend(package.vendored_works()?),
            }
        }
        let is_used = |name: &str| crates.iter().any(|package| package.name == name);
        let unused = supplements.iter().filter(|(name, _)| !is_used(name));
        let advice = format!("remove it from {}", supplements::FILE);
        none_found(unused.map(|(name, _)| format!("the binary no longer has {name}: {advice}")).collect())?;
        Ok(works)
    }

    /// Build dependencies and macros count too, because they bring code and data: Luau's sources, and Jieba's model.
    fn crates_of_binary(&self) -> Vec<&Crate> {
        let Metadata { packages, resolve } = &self.metadata;
        let roots = packages.iter().filter(|package| package.name == BINARY_PACKAGE);
        let mut waiting: Vec<&str> = roots.map(|package| package.id.as_str()).collect();
        assert_eq!(waiting.len(), 1, "the workspace has {BINARY_PACKAGE}");
        let mut reached = BTreeSet::new();
        while let Some(id) = waiting.pop() {
            if reached.insert(id) {
                let node =
                    resolve.nodes.iter().find(|node| node.id == id).expect("Cargo resolves every crate");
                let needed = node.deps.iter().filter(|dependency| !dependency.is_only_for_tests());
                waiting.extend(needed.map(|dependency| dependency.pkg.as_str()));
            }
        }
        let mut crates: Vec<&Crate> = packages.iter().filter(|it| reached.contains(it.id.as_str())).collect();
        crates.sort_by_key(|package| (&package.name, &package.version));
        crates
    }
}

impl Crate {
    fn directory(&self) -> &Path {
        self.manifest_path.parent().expect("a manifest lies in a directory")
    }

    fn work(&self, root: &Path, supplements: &[(&str, Supplement)]) -> Result<Work, Failure> {
        let Crate { name, version, .. } = self;
        let license = self.license.as_deref().unwrap_or("its own licence");
        let mut texts = Text::all_below(self.directory())?;
        // A file further down may cover only a project that the crate bundles.
        let mut has_own_text = texts.iter().any(|text| !text.origin.contains('/'));
        for (_, supplement) in supplements.iter().filter(|(of, _)| of == name) {
            has_own_text = true;
            texts.push(supplement.text(root, self.directory())?);
        }
        if !has_own_text {
            // Unlike MIT's and BSD's, this licence names no copyright holder, so its standard text serves any crate.
            if !offers_apache(license) {
                let file = supplements::FILE;
                return Err(Failure::found(format!(
                    "{name} {version} has no licence text: add its notice to {file}"
                )));
            }
            let standard = Text::read(root, Path::new("LICENSE-APACHE"))?;
            texts.push(Text { origin: "the standard text of Apache-2.0".to_owned(), ..standard });
        }
        Ok(Work {
            name: format!("{name} {version}"),
            description: format!("{license}, https://crates.io/crates/{name}/{version}"),
            texts,
        })
    }

    fn vendored_works(&self) -> Result<Vec<Work>, Failure> {
        let vendor = self.directory().join("vendor");
        if !vendor.is_dir() {
            return Ok(Vec::new());
        }
        let mut works = Vec::new();
        for entry in std::fs::read_dir(&vendor).map_err(at(&vendor))? {
            let entry = entry.map_err(at(&vendor))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let texts = Text::all_below(&entry.path())?;
            if texts.is_empty() {
                let directory = entry.path();
                let advice = format!("copy its licence file to {}", directory.display());
                return Err(Failure::found(format!("{name} has no licence text: {advice}")));
            }
            works.push(Work { name, description: format!("copied into the crate {}", self.name), texts });
        }
        works.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(works)
    }
}

/// Whether Apache-2.0 alone satisfies this SPDX expression. Older crates write `/` for `OR`.
fn offers_apache(expression: &str) -> bool {
    let mut choices = expression.split(" OR ").flat_map(|choice| choice.split('/'));
    !expression.contains(" AND ") && choices.any(|choice| choice.trim() == "Apache-2.0")
}
