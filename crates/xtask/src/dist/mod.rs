//! `cargo xtask dist`: four packages of one binary, and their checksums.
//!
//! Standard tools write the formats. The same binary, commit and Debian packages give the same bytes.

mod archive;
mod debian;
mod image;
pub(crate) mod notices;
pub(crate) mod pgo;
mod platform;
mod prefix;
mod tree;
mod wheel;

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;

use self::notices::{Graph, Notices};
use self::platform::Platform;
use self::tree::{Tree, at, sha256};
use crate::binary::existing_file;
use crate::process::{Failure, Task, none_found, write_file};
use crate::repository::Repository;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const LICENSE: &str = env!("CARGO_PKG_LICENSE");
const SUMMARY: &str = "Replicated in-memory data store that speaks the Redis protocol";
const DEFAULT_COMPRESSION: u8 = 9;

/// The programs that write the packages, each with its Debian package.
const TOOLS: [(&str, &str); 9] = [
    ("busybox", "busybox"),
    ("dpkg-deb", "dpkg"),
    ("dpkg-shlibdeps", "dpkg-dev"),
    ("find", "findutils"),
    ("gzip", "gzip"),
    ("ldd", "libc-bin"),
    ("objdump", "binutils"),
    ("tar", "tar"),
    ("zip", "zip"),
];

const AFTER_HELP: &str = "\
Examples:
  cargo xtask dist
  cargo xtask dist --binary target/release/keypact --compression 1

It packages for this machine's architecture, x86-64 or ARM64. It needs Debian, and names any package that is missing.
Files get the time of SOURCE_DATE_EPOCH, or else of the last commit.";

/// What to package, and where.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Options {
    /// Packages this binary instead of building one with profile-guided optimization.
    #[arg(long, value_name = "PATH", value_parser = existing_file)]
    binary: Option<PathBuf>,
    /// The directory for the packages [default: target/distrib].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// From 1, the fastest, to 9, the smallest.
    #[arg(long, value_name = "LEVEL", default_value_t = DEFAULT_COMPRESSION)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=9))]
    compression: u8,
}

impl Options {
    /// The default options, with a binary that is already built.
    pub(crate) fn for_binary(binary: PathBuf) -> Options {
        Options { binary: Some(binary), out: None, compression: DEFAULT_COMPRESSION }
    }
}

/// What all formats share.
struct Job<'a> {
    repository: &'a Repository,
    binary: PathBuf,
    platform: Platform,
    notices: Notices,
    /// The time of every packaged file, in seconds since 1970.
    epoch_s: u64,
    compression: u8,
    scratch: Scratch,
}

/// A directory that is removed when dropped.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Builds all packages, prints their paths, and returns their directory. Earlier packages stay until all new ones are complete.
pub(crate) fn build(repository: &Repository, options: &Options) -> Result<PathBuf, Failure> {
    check_tools()?;
    let epoch_s = source_date(repository)?;
    // A missing notice must not wait for the end of the long build.
    let notices = Notices::collect(repository, &Graph::read(repository)?)?;
    let out = options.out.clone().unwrap_or_else(|| repository.target.join("distrib"));
    let out = std::path::absolute(&out).map_err(at(&out))?;
    fs::create_dir_all(&out).map_err(at(&out))?;
    let binary = match &options.binary {
        Some(binary) => binary.clone(),
        None => pgo::build(repository)?,
    };
    check_version(repository, &binary)?;
    let platform = Platform::of(repository, &binary)?;
    check_native(&platform)?;
    let scratch = Scratch(out.join(format!(".incomplete-{}", std::process::id())));
    let job =
        Job { repository, binary, platform, notices, epoch_s, compression: options.compression, scratch };
    let mut names = Vec::new();
    let formats = [
        ("archive", archive::build as fn(&Job) -> _),
        ("Debian package", debian::build),
        ("wheel", wheel::build),
        ("image", image::build),
    ];
    for (format, build) in formats {
        eprintln!("writing the {format}");
        names.push(build(&job)?);
    }
    let mut sums = String::new();
    for name in &names {
        sums.push_str(&format!("{}  {name}\n", sha256(&job.path(name))?.hex()));
    }
    write_file(&job.path("SHA256SUMS"), &sums)?;
    for name in names.iter().map(String::as_str).chain(["SHA256SUMS"]) {
        let path = out.join(name);
        fs::rename(job.path(name), &path).map_err(at(&path))?;
        println!("{}", path.display());
    }
    Ok(out)
}

impl Job<'_> {
    /// A path in the scratch directory, where each format leaves its package.
    fn path(&self, name: &str) -> PathBuf {
        self.scratch.0.join(name)
    }

    /// A file of the repository.
    fn source(&self, path: impl AsRef<Path>) -> PathBuf {
        self.repository.root.join(path)
    }

    fn tree(&self, name: &str) -> Result<Tree, Failure> {
        Tree::create(self.path(name))
    }

    /// A program whose output does not depend on the user's locale, time zone or default options.
    fn tool(&self, program: &str) -> Task {
        let task = Task::new(self.repository, program).variable("LC_ALL", "C").variable("TZ", "UTC");
        let task = task.variable("SOURCE_DATE_EPOCH", self.epoch_s.to_string());
        ["GZIP", "LD_LIBRARY_PATH", "LD_PRELOAD", "TAR_OPTIONS", "ZIP", "ZIPOPT"]
            .into_iter()
            .fold(task, Task::without_variable)
    }

    /// `tar`, for members of `tree` that get `owner` as their user and group.
    fn tar(&self, tree: &Tree, archive: &Path, owner: u32) -> Task {
        self.tool("tar")
            .directory(tree.root())
            .arguments(["--format=gnu", "--sort=name", "--numeric-owner", "--force-local"])
            .arguments([format!("--owner={owner}"), format!("--group={owner}")])
            .arguments([format!("--mtime=@{}", self.epoch_s), "--file".to_owned()])
            .argument(archive)
    }

    /// Replaces each file with one whose name ends in `.gz`.
    fn gzip(&self, files: &[PathBuf]) -> Result<(), Failure> {
        self.tool("gzip").arguments(["--no-name", &format!("-{}", self.compression)]).arguments(files).run()
    }

    /// Gives all of `tree` the packages' time, for the tools that have no option for it.
    fn set_times(&self, tree: &Tree) -> Result<(), Failure> {
        let touch = ["-exec", "touch", "--no-dereference", &format!("--date=@{}", self.epoch_s), "{}", "+"];
        self.tool("find").argument(tree.root()).arguments(touch).run()
    }
}

fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join(name)).find(|program| program.is_file())
}

/// Runs before the long build, and reports everything that is missing at once.
fn check_tools() -> Result<(), Failure> {
    let missing = TOOLS.into_iter().filter(|(program, _)| find_program(program).is_none());
    let certificates = (image::AUTHORITIES, "ca-certificates");
    let missing = missing.chain((!Path::new(image::AUTHORITIES).is_dir()).then_some(certificates));
    let client = (image::REDIS_CLI, "redis-tools");
    let missing = missing.chain((!Path::new(image::REDIS_CLI).is_file()).then_some(client));
    none_found(
        missing.map(|(name, package)| format!("{name} is missing: apt-get install {package}")).collect(),
    )
}

/// The image and the Debian package's dependencies come from this machine's libraries, so an emulated binary would get the wrong ones.
fn check_native(platform: &Platform) -> Result<(), Failure> {
    let architecture = platform.architecture.linux;
    if architecture != std::env::consts::ARCH {
        return Err(Failure::found(format!(
            "the binary is for {architecture}: package it on such a machine"
        )));
    }
    Ok(())
}

/// The units and the manual come from this checkout, so the binary must have its version.
fn check_version(repository: &Repository, binary: &Path) -> Result<(), Failure> {
    let printed = Task::new(repository, binary).argument("--version").output()?;
    let first_line = printed.lines().next().unwrap_or_default();
    if first_line != format!("keypact {VERSION}") {
        let binary = binary.display();
        return Err(Failure::found(format!("{binary} is `{first_line}`, not `keypact {VERSION}`")));
    }
    // Cargo, dpkg and pip each write and order pre-releases differently.
    if VERSION.contains(['-', '+']) {
        return Err(Failure::found(format!("packages need a version of three numbers, not {VERSION}")));
    }
    Ok(())
}

fn source_date(repository: &Repository) -> Result<u64, Failure> {
    let text = std::env::var("SOURCE_DATE_EPOCH").or_else(|_| {
        let time = Task::new(repository, "git").arguments(["log", "-1", "--format=%ct"]).output();
        time.map_err(|failure| Failure::found(format!("{failure}; without Git, set SOURCE_DATE_EPOCH")))
    })?;
    let seconds = text.trim().parse();
    seconds.map_err(|_| Failure::found(format!("SOURCE_DATE_EPOCH must be seconds since 1970, not `{text}`")))
}
