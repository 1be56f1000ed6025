//! Measures the checks themselves: which [`branches`] of the server they reach, and which [`mutants`] they catch.
//!
//! Both use one build of a copy of the workspace. There each branch of the server's crates records that it was reached, and a random
//! sample of mutants waits behind a switch. Decision 0176 says why the source is rewritten.

pub(crate) mod branches;
mod copy;
pub(crate) mod mutants;
mod operators;
#[cfg(test)]
#[allow(unreachable_pub, dead_code, reason = "it is a library in the instrumented copy")]
mod probes;
mod rewrite;
mod sites;
#[cfg(test)]
mod tests;
mod trials;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde_json::Value;
use sha2::{Digest, Sha256};

use self::rewrite::{Rewritten, rewrite};
use self::sites::{Kind, Site};
use crate::process::{Failure, Task, read_file, write_file};
use crate::ratchet;
use crate::repository::Repository;

/// The crates that decide what a server stores, copies and answers. The libraries below them have scenarios of their own.
///
/// Branches are numbered in this order. The lower crates come first, so that a new branch renumbers only crates that are rebuilt anyway.
const CRATES: [&str; 12] = [
    "data",
    "search",
    "support",
    "catalog",
    "shared",
    "replica",
    "router",
    "controller",
    "features",
    "node",
    "storage",
    "front",
];
/// The number of mutants in a sample.
const SAMPLE: usize = 60;
/// Many mutants do not compile. Replacing one would rebuild its crate and all above it, so the build begins with spare ones.
const DRAWN: usize = 110;
/// The sample that a build has unless another is asked for. The draw depends on the mutants' places, so it changes with the code.
const DEFAULT_SAMPLE: u64 = 1;

/// A site in the workspace. Its number is its index in [`Sources::probes`].
struct Probe {
    crate_name: &'static str,
    /// From the root of the workspace.
    path: String,
    site: Site,
}

impl Probe {
    fn name(&self) -> String {
        format!("{}:{}", self.path, self.site.description)
    }
}

/// The server's crates before they are instrumented.
struct Sources {
    files: BTreeMap<String, String>,
    /// The mutants of a draw in its order, followed by all branches.
    probes: Vec<Probe>,
    /// The number of mutants from which those were drawn.
    possible_mutants: usize,
}

impl Sources {
    fn read(repository: &Repository, sample: u64) -> Result<Sources, Failure> {
        let mut files = BTreeMap::new();
        let mut probes = Vec::new();
        for crate_name in CRATES {
            let package = repository.package(crate_name).expect("the workspace has the server's crates");
            for path in ratchet::source_files(repository, package)? {
                let text = read_file(&path)?;
                let path = repository.shown(&path);
                let sites = sites::find(&text).map_err(|error| Failure::found(format!("{path}: {error}")))?;
                probes.extend(sites.into_iter().map(|site| Probe { crate_name, path: path.clone(), site }));
                files.insert(path, text);
            }
        }
        let (mut mutants, branches): (Vec<_>, Vec<_>) =
            probes.into_iter().partition(|probe| probe.site.kind == Kind::Mutant);
        let possible_mutants = mutants.len();
        mutants.sort_by_cached_key(|mutant| Sha256::digest(format!("{sample} {}", mutant.name())).to_vec());
        mutants.truncate(DRAWN);
        mutants.extend(branches);
        Ok(Sources { files, probes: mutants, possible_mutants })
    }

    /// Instruments every file, without the mutants that `unviable` names.
    fn rewrite(&self, unviable: &BTreeSet<String>) -> BTreeMap<&str, Rewritten> {
        let mut by_file: BTreeMap<&str, Vec<(usize, &Site)>> = BTreeMap::new();
        // A branch may have the same range as a mutant, and must then enclose it. So the branches come first.
        for kind in [Kind::Branch, Kind::Mutant] {
            for (number, probe) in self.of_kind(kind).filter(|(_, probe)| !unviable.contains(&probe.name())) {
                by_file.entry(&probe.path).or_default().push((number, &probe.site));
            }
        }
        by_file.into_iter().map(|(path, sites)| (path, rewrite(&self.files[path], &sites))).collect()
    }

    fn of_kind(&self, kind: Kind) -> impl Iterator<Item = (usize, &Probe)> {
        self.probes.iter().enumerate().filter(move |(_, probe)| probe.site.kind == kind)
    }

    /// The innermost mutant around the place of a compiler's message, if that is an error.
    fn culprit(&self, message: &Value, rewritten: &BTreeMap<&str, Rewritten>) -> Option<&Probe> {
        let spans = message["spans"].as_array().filter(|_| message["level"] == "error")?;
        let around = spans.iter().filter_map(|span| {
            let file = rewritten.get(span["file_name"].as_str()?)?;
            let position = usize::try_from(span["byte_start"].as_u64()?).ok()?;
            Some(file.extents.iter().filter(move |(_, extent)| extent.contains(&position)))
        });
        let mutants = around.flatten().filter(|(number, _)| self.probes[*number].site.kind == Kind::Mutant);
        mutants.min_by_key(|(_, extent)| extent.len()).map(|(number, _)| &self.probes[*number])
    }
}

/// A finished build with probes.
struct Instrumented<'a> {
    repository: &'a Repository,
    /// It has the copy of the workspace, the logs of the probes and the reports.
    folder: PathBuf,
    binary: PathBuf,
    sources: Sources,
    /// The names of the mutants that did not compile.
    unviable: BTreeSet<String>,
}

impl<'a> Instrumented<'a> {
    /// Builds the test binary with probes. Each failed attempt removes the mutants that the compiler has rejected.
    fn build(repository: &'a Repository, sample: u64) -> Result<Instrumented<'a>, Failure> {
        let folder = repository.target.join("instrumented");
        let sources = Sources::read(repository, sample)?;
        // The list is kept, so that the next build finds its files unchanged.
        let unviable_file = folder.join("unviable.txt");
        let mut unviable: BTreeSet<String> =
            read_file(&unviable_file).unwrap_or_default().lines().map(str::to_string).collect();
        loop {
            let rewritten = sources.rewrite(&unviable);
            let texts = rewritten.iter().map(|(path, file)| (*path, file.text.as_str())).collect();
            copy::update(repository, &folder.join("tree"), &texts)?;
            let (task, binary) = repository.test_build_in("instrumented");
            println!("building with probes; {} mutants are known not to compile", unviable.len());
            let (has_passed, lines) = cargo_messages(task.directory(&folder.join("tree")))?;
            if has_passed {
                return Ok(Instrumented { repository, folder, binary, sources, unviable });
            }
            let messages = lines.iter().map(|line| &line["message"]);
            let rejected: Vec<&Probe> =
                messages.filter_map(|message| sources.culprit(message, &rewritten)).collect();
            if rejected.is_empty() {
                return Err(build_failure(&lines));
            }
            unviable.extend(rejected.into_iter().map(Probe::name));
            write_file(&unviable_file, &Vec::from_iter(unviable.iter().cloned()).join("\n"))?;
        }
    }

    /// The numbers of the first mutants of the draw that have compiled.
    fn sample(&self) -> Vec<usize> {
        let viable =
            self.sources.of_kind(Kind::Mutant).filter(|(_, probe)| !self.unviable.contains(&probe.name()));
        viable.map(|(number, _)| number).take(SAMPLE).collect()
    }
}

/// Runs cargo, and returns whether it has succeeded, and its messages.
fn cargo_messages(task: Task) -> Result<(bool, Vec<Value>), Failure> {
    let finished = task.argument("--message-format=json").keep()?;
    let lines = finished.stdout.lines().filter_map(|line| serde_json::from_str(line).ok());
    Ok((finished.status.success(), lines.collect()))
}

fn build_failure(lines: &[Value]) -> Failure {
    let errors = lines.iter().map(|line| &line["message"]).filter(|message| message["level"] == "error");
    let errors = errors.filter_map(|error| error["rendered"].as_str());
    Failure::Found(errors.chain(["the instrumented copy does not build"]).map(str::to_string).collect())
}
