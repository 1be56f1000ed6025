//! What cargo knows about the workspace: where it is, its packages, where its binaries come to lie.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::process::{Failure, Task};

/// The workspace that this task was built in.
pub(crate) struct Repository {
    /// The folder of the workspace's `Cargo.toml`.
    pub(crate) root: PathBuf,
    /// Cargo's target folder.
    pub(crate) target: PathBuf,
    /// Our packages, in cargo's order.
    pub(crate) packages: Vec<Package>,
}

/// One package, as `cargo metadata` writes it.
#[derive(Deserialize)]
pub(crate) struct Package {
    /// Its name, `keypact-..`.
    pub(crate) name: String,
    /// Its manifest's path.
    pub(crate) manifest_path: PathBuf,
    /// The registries that it may be published to, or `None` for all.
    publish: Option<Vec<String>>,
    targets: Vec<Target>,
    dependencies: Vec<Dependency>,
    metadata: Option<PackageMetadata>,
}

/// A manifest's table `package.metadata`.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct PackageMetadata {
    part_of: Option<String>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
    workspace_root: PathBuf,
    target_directory: PathBuf,
}

/// The ways in which the binary is built.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Build {
    /// The release profile.
    Server,
    /// The profile `dist`, without the profile-guided optimization of the packages.
    Dist,
    /// As the README's first command builds it.
    Debug,
    /// With planted bugs, each off unless it is asked for. It refuses to serve.
    Plant,
    /// As [`Build::Plant`], but it also serves, so that one optimized build does for all tests. Only `sim` and `lab` can enable a bug.
    Test,
    /// As [`Build::Test`], but barely optimized and incremental, for iterating on a change.
    Quick,
}

impl Package {
    /// The crate's bare name, as its folder has it.
    pub(crate) fn bare_name(&self) -> &str {
        self.name.strip_prefix("keypact-").unwrap_or(&self.name)
    }

    /// The package's folder.
    pub(crate) fn folder(&self) -> &Path {
        self.manifest_path.parent().expect("a manifest lies in a folder")
    }

    /// Whether it is part of the product, rather than a tool for its development.
    pub(crate) fn is_published(&self) -> bool {
        self.publish.is_none()
    }

    /// For an internal crate, the name of the library that it is a part of. Only that library has a public API.
    pub(crate) fn part_of(&self) -> Option<&str> {
        self.metadata.as_ref()?.part_of.as_deref()
    }

    /// Whether its manifest names `other` as a dependency of any kind.
    pub(crate) fn depends_on(&self, other: &Package) -> bool {
        self.dependencies.iter().any(|dependency| dependency.name == other.name)
    }

    /// Its name in paths and symbols.
    pub(crate) fn crate_name(&self) -> String {
        self.name.replace('-', "_")
    }

    /// Whether it has a library target.
    pub(crate) fn is_library(&self) -> bool {
        self.targets.iter().any(|target| target.kind.iter().any(|kind| kind == "lib"))
    }

    /// Names of its bench targets.
    pub(crate) fn benches(&self) -> impl Iterator<Item = &str> {
        let of_kind = |target: &&Target| target.kind.iter().any(|kind| kind == "bench");
        self.targets.iter().filter(of_kind).map(|target| target.name.as_str())
    }
}

impl Repository {
    /// Asks cargo about the workspace of this source file.
    ///
    /// # Errors
    ///
    /// If cargo fails, or writes what it does not document.
    pub(crate) fn find() -> Result<Repository, Failure> {
        Repository::at(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."))
    }

    /// Asks cargo about the workspace in `root`, and fails as [`Repository::find`] does.
    pub(crate) fn at(root: PathBuf) -> Result<Repository, Failure> {
        let start = Repository { target: root.join("target"), root, packages: Vec::new() };
        let task = Task::cargo(&start, ["metadata", "--format-version", "1", "--no-deps"]);
        let command = task.shown();
        let metadata: Metadata = serde_json::from_str(&task.output()?)
            .map_err(|error| Failure::Output { command, reason: error.to_string() })?;
        Ok(Repository {
            root: metadata.workspace_root,
            target: metadata.target_directory,
            packages: metadata.packages,
        })
    }

    /// Builds the `keypact` binary (at no cost if nothing changed) and returns its path.
    ///
    /// # Errors
    ///
    /// If it does not build.
    pub(crate) fn keypact(&self, build: Build) -> Result<PathBuf, Failure> {
        let task = Task::cargo(self, ["build", "--quiet", "--bin", "keypact"]);
        let (task, folder) = match build {
            Build::Server => self.release_in("server", task),
            Build::Dist => (task.arguments(["--locked", "--profile", "dist"]), self.target.join("dist")),
            Build::Debug => (task, self.target.join("debug")),
            Build::Plant => {
                let task = with_setting(task, "opt-level=0", &["server", "client", "cli"]);
                self.release_in("plant", with_fast_lab(task).arguments(["--features", "plant"]))
            }
            Build::Test => self.release_in("test", as_test_build(task)),
            Build::Quick => {
                let task = self.with_quick_settings(task);
                self.release_in("quick", task.arguments(["--features", "keypact-lab/plant"]))
            }
        };
        task.run()?;
        let binary = folder.join(format!("keypact{}", std::env::consts::EXE_SUFFIX));
        if binary.exists() {
            return Ok(binary);
        }
        Err(Failure::found(format!("keypact-cli was built, but there is no {}", binary.display())))
    }

    /// The command that makes a [`Build::Test`] in another directory, and the path of its binary.
    pub(crate) fn test_build_in(&self, directory: &str) -> (Task, PathBuf) {
        let task = Task::cargo(self, ["build", "--quiet", "--bin", "keypact"]);
        let (task, folder) = self.release_in(directory, as_test_build(task));
        (task, folder.join("keypact"))
    }

    /// A release build that shares its dependencies with the others, and puts the binary into its own directory.
    fn release_in(&self, directory: &str, task: Task) -> (Task, PathBuf) {
        let target = self.target.join(directory);
        let task = task.arguments(["--release", "--target-dir"]).argument(&target);
        (task.variable("CARGO_BUILD_BUILD_DIR", &self.target), target.join("release"))
    }

    /// Overrides the release profile for our own crates only. A profile of its own would compile all dependencies again.
    fn with_quick_settings(&self, task: Task) -> Task {
        // The binary does not contain these.
        let names =
            self.published().map(Package::bare_name).filter(|name| !["blocking", "driver"].contains(name));
        let (unsimulated, simulated): (Vec<&str>, Vec<&str>) = names.partition(|name| {
            ["cli", "backup", "migrate", "etcd", "client", "console", "server"].contains(name)
        });
        let all = [&unsimulated[..], &simulated].concat();
        let task = with_setting(with_setting(task, "opt-level=0", &unsimulated), "opt-level=1", &simulated);
        with_setting(with_setting(task, "incremental=true", &all), "codegen-units=64", &all)
    }

    /// Where `cargo xtask` has built this program. Tests run it directly, since cargo would wait for other steps' builds.
    pub(crate) fn xtask(&self) -> PathBuf {
        self.target.join("debug/keypact-xtask")
    }

    /// The version of the compiler, as one line.
    pub(crate) fn compiler(&self) -> Result<String, Failure> {
        Task::new(self, "rustc").argument("--version").output()
    }

    /// The packages of the product.
    pub(crate) fn published(&self) -> impl Iterator<Item = &Package> {
        self.packages.iter().filter(|package| package.is_published())
    }

    /// The package with this bare name.
    pub(crate) fn package(&self, bare_name: &str) -> Option<&Package> {
        self.packages.iter().find(|package| package.bare_name() == bare_name)
    }

    /// The internal crates of `library`.
    pub(crate) fn parts_of<'a>(&'a self, library: &'a Package) -> impl Iterator<Item = &'a Package> {
        self.packages.iter().filter(|package| package.part_of() == Some(&library.name))
    }

    /// The packages with these bare names, each followed by its internal crates.
    pub(crate) fn with_parts<'a>(&'a self, bare_names: &'a [&str]) -> impl Iterator<Item = &'a Package> {
        let packages = bare_names.iter().filter_map(|name| self.package(name));
        packages.flat_map(|package| std::iter::once(package).chain(self.parts_of(package)))
    }

    /// A path as it is shown: from the root, with `/`.
    pub(crate) fn shown(&self, path: &Path) -> String {
        path.strip_prefix(&self.root).unwrap_or(path).to_string_lossy().replace('\\', "/")
    }
}

fn as_test_build(task: Task) -> Task {
    with_fast_lab(task).arguments(["--features", "keypact-lab/plant"])
}

/// The lab takes longest to compile. At level 2 it simulates as fast as at level 3, and optimized for size it is much slower.
fn with_fast_lab(task: Task) -> Task {
    with_setting(with_setting(task, "opt-level=2", &["lab"]), "opt-level=3", &["checker"])
}

/// Overrides a setting of the release profile for some of our crates.
fn with_setting(task: Task, setting: &str, crates: &[&str]) -> Task {
    task.arguments(
        crates.iter().map(|name| format!("--config=profile.release.package.keypact-{name}.{setting}")),
    )
}
