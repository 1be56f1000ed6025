//! Builds the packages' binary with profile-guided optimization (PGO).
//!
//! An instrumented binary serves the workload of `benches/training.py`, and its profile guides a second build. Cargo can pass flags only
//! to all crates at once, so this program wraps the compiler for the workspace's crates. Both builds then share their dependencies.

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use super::find_program;
use super::tree::at;
use crate::process::{Failure, Task};
use crate::repository::{Package, Repository};

/// In the first build, this variable holds the directory for the raw profiles.
const GENERATE: &str = "KEYPACT_PROFILE_GENERATE";
/// In the second build, this variable holds the merged profile.
const USE: &str = "KEYPACT_PROFILE_USE";

/// The crates that are no part of a node. The training hardly runs them, so a profile would keep the compiler from inlining in them.
const TOOL_CRATES: [&str; 7] = [
    "keypact",
    "keypact_backup",
    "keypact_checker",
    "keypact_client",
    "keypact_lab",
    "keypact_migrate",
    "keypact_simulator",
];

/// By default, LLVM optimizes for size whatever the profile does not show to be hot, and so vectorizes none of its loops. The tool
/// crates get this flag too, because one of them generates the code of the linked program.
const NEVER_FOR_SIZE: &str = "-Cllvm-args=-pgso=false";

const PROFILE_FILE: &str = "keypact.profdata";
const TRAINING_LIMIT: Duration = Duration::from_mins(20);

/// One of the two builds, with its profile's path.
enum Stage {
    Generate(PathBuf),
    Use(PathBuf),
}

impl Stage {
    fn from_environment() -> Option<Stage> {
        let path = |name| env::var_os(name).map(PathBuf::from);
        path(GENERATE).map(Stage::Generate).or_else(|| path(USE).map(Stage::Use))
    }

    /// The flags that follow Cargo's own when it compiles this crate.
    fn flags(&self, crate_name: &str) -> Vec<OsString> {
        let with_path = |flag: &str, path: &Path| [OsStr::new(flag), path.as_os_str()].join(OsStr::new("="));
        match (self, TOOL_CRATES.contains(&crate_name)) {
            (Stage::Generate(directory), false) => vec![with_path("-Cprofile-generate", directory)],
            // A crate is instrumented before it is linked, so optimizing the tools or the linked program would change no count.
            (Stage::Generate(directory), true) => {
                vec![with_path("-Cprofile-generate", directory), "-Copt-level=0".into()]
            }
            (Stage::Use(profile), false) => vec![with_path("-Cprofile-use", profile), NEVER_FOR_SIZE.into()],
            (Stage::Use(_), true) => vec![NEVER_FOR_SIZE.into()],
        }
    }

    /// Compiles all of the workspace's crates, and returns the binary's path.
    fn build(&self, repository: &Repository) -> Result<PathBuf, Failure> {
        let (variable, path) = match self {
            Stage::Generate(directory) => (GENERATE, directory),
            Stage::Use(profile) => (USE, profile),
        };
        // Cargo does not see the wrapper's flags, so it would keep the other stage's crates.
        Task::cargo(repository, ["clean", "--quiet", "--workspace", "--profile", "dist"]).run()?;
        Task::cargo(repository, ["build", "--quiet", "--locked", "--profile", "dist", "--bin", "keypact"])
            .variable("RUSTC_WORKSPACE_WRAPPER", repository.xtask())
            .variable(variable, path)
            .run()?;
        Ok(repository.target.join("dist/keypact"))
    }
}

/// If Cargo has started this program as the compiler's wrapper, runs the compiler and returns its result.
pub(crate) fn wrap_compiler() -> Option<ExitCode> {
    let stage = Stage::from_environment()?;
    let mut arguments = env::args_os().skip(1);
    let mut compiler = Command::new(arguments.next()?);
    compiler.args(arguments);
    // Cargo's queries about the compiler name no crate.
    if let Ok(crate_name) = env::var("CARGO_CRATE_NAME") {
        compiler.args(stage.flags(&crate_name));
    }
    let status =
        compiler.status().inspect_err(|error| eprintln!("error: the compiler did not start: {error}"));
    Some(if status.is_ok_and(|status| status.success()) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Builds, trains and builds again. Returns the path of the optimized binary, beside which the profile stays.
pub(crate) fn build(repository: &Repository) -> Result<PathBuf, Failure> {
    train(repository)?;
    optimize(repository)
}

/// The directory of the profile and the optimized binary. [`train`] empties it.
pub(crate) fn directory(repository: &Repository) -> PathBuf {
    repository.target.join("pgo")
}

/// Where [`optimize`] leaves the binary. A plain build with the profile `dist` would replace the file in Cargo's directory.
pub(crate) fn binary(repository: &Repository) -> PathBuf {
    directory(repository).join("keypact")
}

/// Builds an instrumented binary, and writes the profile of its training.
pub(crate) fn train(repository: &Repository) -> Result<(), Failure> {
    let profdata = find_profdata(repository)?;
    if find_program("python3").is_none() || find_program("redis-cli").is_none() {
        return Err(Failure::found("the training needs: apt-get install python3 redis-tools"));
    }
    let directory = directory(repository);
    if directory.exists() {
        fs::remove_dir_all(&directory).map_err(at(&directory))?;
    }
    let raw = directory.join("raw");
    let profile = directory.join(PROFILE_FILE);
    fs::create_dir_all(&raw).map_err(at(&raw))?;

    eprintln!("step 1 of 3: building an instrumented binary, which takes many minutes");
    let instrumented = Stage::Generate(raw.clone()).build(repository)?;
    eprintln!("step 2 of 3: training");
    let training = Task::new(repository, "python3").argument("benches/training.py").argument(instrumented);
    training.without_variable("LLVM_PROFILE_FILE").within(TRAINING_LIMIT).run()?;
    Task::new(repository, &profdata).arguments(["merge", "--output"]).arguments([&profile, &raw]).run()
}

/// Builds with the profile that [`train`] has written, and returns the binary's path.
pub(crate) fn optimize(repository: &Repository) -> Result<PathBuf, Failure> {
    let profdata = find_profdata(repository)?;
    let directory = directory(repository);
    let profile = directory.join(PROFILE_FILE);
    eprintln!("step 3 of 3: building with the profile, which takes longer");
    let optimized = Stage::Use(profile.clone()).build(repository)?;

    let hottest =
        Task::new(repository, &profdata).arguments(["show", "--topn=200"]).argument(&profile).output()?;
    let symbols = Task::new(repository, "objdump").argument("--syms").argument(&optimized).output()?;
    let node_crates: Vec<String> = repository.with_parts(&["node"]).map(Package::crate_name).collect();
    if !describes(&hottest, &symbols, &node_crates) {
        return Err(Failure::found(
            "the profile does not match the binary: it has none of the hottest functions",
        ));
    }
    let binary = binary(repository);
    fs::copy(&optimized, &binary).map_err(at(&binary))?;
    Ok(binary)
}

/// Whether one of a node's hottest functions is in the symbol table. The compiler silently ignores a profile whose names differ.
fn describes(hottest: &str, symbols: &str, node_crates: &[String]) -> bool {
    // A function that is local to its crate has a prefix that ends in a semicolon.
    let names =
        hottest.lines().filter_map(|line| line.split_once(", max count")?.0.rsplit([' ', ';']).next());
    let is_of_node = |name: &&str| node_crates.iter().any(|each| name.contains(each));
    names.filter(is_of_node).any(|name| symbols.contains(name))
}

/// Finds an `llvm-profdata` of the compiler's major version of LLVM, since the raw format changes between them.
fn find_profdata(repository: &Repository) -> Result<PathBuf, Failure> {
    let rustc = |argument: &str| Task::new(repository, "rustc").argument(argument).output();
    let wanted =
        llvm_major(&rustc("-vV")?).ok_or_else(|| Failure::found("rustc names no version of LLVM"))?;
    let component = Path::new(rustc("--print=target-libdir")?.trim()).with_file_name("bin/llvm-profdata");
    let in_path = [format!("llvm-profdata-{wanted}"), "llvm-profdata".to_owned()];
    let candidates = component.is_file().then_some(component).into_iter();
    let mut candidates = candidates.chain(in_path.iter().filter_map(|name| find_program(name)));
    let matches = |program: &PathBuf| {
        let version = Task::new(repository, program).argument("--version").output();
        version.is_ok_and(|text| llvm_major(&text) == Some(wanted))
    };
    candidates.find(matches).ok_or_else(|| {
        Failure::found(format!("llvm-profdata of LLVM {wanted} is missing: rustup component add llvm-tools"))
    })
}

/// The major version in the output of `rustc -vV` or of an LLVM tool's `--version`.
fn llvm_major(text: &str) -> Option<u32> {
    let (_, rest) = text.split_once("LLVM version")?;
    rest.trim_start_matches([':', ' ']).split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_crates_of_a_node_are_optimized_by_the_profile() {
        let (generate, apply) = (Stage::Generate("a b".into()), Stage::Use("p".into()));
        assert_eq!(generate.flags("keypact_node"), ["-Cprofile-generate=a b"]);
        assert_eq!(generate.flags("keypact"), ["-Cprofile-generate=a b", "-Copt-level=0"]);
        assert_eq!(apply.flags("keypact_node"), ["-Cprofile-use=p", "-Cllvm-args=-pgso=false"]);
        assert_eq!(apply.flags("keypact"), ["-Cllvm-args=-pgso=false"]);
    }

    #[test]
    fn a_profile_with_other_names_is_noticed() {
        let hottest = "Top 2 functions:\n  _ZN4core3fmtE, max count = 9\n  unit.0;_ZN12keypact_node3h1aE, max count = 7\n";
        let describes = |hottest, symbols| describes(hottest, symbols, &["keypact_node".to_string()]);
        assert!(describes(hottest, "01 l F .text _ZN12keypact_node3h1aE\n"));
        assert!(!describes(hottest, "01 l F .text _ZN12keypact_node3h2bE\n02 l F .text _ZN4core3fmtE\n"));
        assert!(!describes("", "01 l F .text _ZN12keypact_node3h1aE\n"));
    }

    #[test]
    fn the_version_of_llvm_is_read_from_both_programs() {
        let rows = [
            ("release: 1.95.0\nLLVM version: 22.1.2\n", Some(22)),
            ("LLVM (http://llvm.org/):\n  LLVM version 22.1.2-rust-1.95.0-stable\n", Some(22)),
            ("Debian LLVM version 14.0.6\n", Some(14)),
            ("release: 1.95.0\n", None),
        ];
        for (text, major) in rows {
            assert_eq!(llvm_major(text), major, "{text}");
        }
    }
}
