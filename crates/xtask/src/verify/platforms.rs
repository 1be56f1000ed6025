//! The step `platforms`: an ARM64 Linux build serves under qemu, and the workspace compiles for macOS.
//!
//! Each target's compiler and standard library come from conda-forge, in a version for which it has both.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use super::Context;
use super::unit::Unit;
use crate::process::{Failure, Task, write_file};
use crate::repository::Repository;

/// A target, and the version of Rust that builds for it.
struct Target {
    triple: &'static str,
    rust: &'static str,
}

const ARM: Target = Target { triple: "aarch64-unknown-linux-gnu", rust: "1.94.0" };
const MACOS: Target = Target { triple: "aarch64-apple-darwin", rust: "1.96.0" };

/// The workspace uses these, and they became stable in the version after that of [`ARM`].
const ARM_FLAGS: &str = "-Zcrate-attr=feature(if_let_guard,cold_path,atomic_try_update) -Awarnings";
const ARM_COMPILER: &str = "aarch64-linux-gnu-g++";
/// Zig compiles the dependencies' C and C++ for macOS without Apple's SDK.
const ZIG_PACKAGES: [&str; 2] = ["ziglang==0.17.1", "cargo-zigbuild==0.24.1"];

pub(super) fn units(_: &Context) -> Result<Vec<Unit>, Failure> {
    Ok(vec![Unit::new("platforms/arm", serve_on_arm), Unit::new("platforms/macos", compile_for_macos)])
}

fn directory(repository: &Repository) -> PathBuf {
    repository.target.join("cross")
}

impl Target {
    /// Runs `program` with this target's toolchain first in the path. The toolchain is installed at its first use.
    fn with_toolchain(&self, repository: &Repository, program: &str) -> Result<Task, Failure> {
        let prefix = directory(repository).join(format!("rust-{}-{}", self.rust, self.triple));
        if !prefix.join("bin/cargo").exists() {
            Task::new(repository, "micromamba")
                .arguments(["create", "--quiet", "--yes", "--channel", "conda-forge", "--prefix"])
                .argument(&prefix)
                .arguments([format!("rust={}", self.rust), format!("rust-std-{}={}", self.triple, self.rust)])
                .run()?;
        }
        let inherited = std::env::var_os("PATH").unwrap_or_default();
        let first = [prefix.join("bin"), directory(repository).join("zig/bin")];
        let path = std::env::join_paths(first.into_iter().chain(std::env::split_paths(&inherited)));
        Ok(Task::new(repository, program)
            .variable("PATH", path.map_err(|error| Failure::found(error.to_string()))?)
            .variable("CARGO", prefix.join("bin/cargo"))
            .variable("RUSTC", prefix.join("bin/rustc"))
            .variable("CARGO_TARGET_DIR", directory(repository).join(self.triple)))
    }
}

fn serve_on_arm(context: &Context) -> Result<String, Failure> {
    let repository = context.repository;
    for program in [ARM_COMPILER, "qemu-aarch64"] {
        let version = Task::new(repository, program).argument("--version").output();
        version.map_err(|_| Failure::found("install the packages g++-aarch64-linux-gnu and qemu-user"))?;
    }
    ARM.with_toolchain(repository, "cargo")?
        .arguments(["build", "--quiet", "--locked", "--ignore-rust-version", "--target", ARM.triple])
        .arguments(["--package", "keypact-cli", "--no-default-features"])
        .variable("RUSTC_BOOTSTRAP", "1")
        .variable("RUSTFLAGS", ARM_FLAGS)
        .variable("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", ARM_COMPILER)
        .run()?;
    let pytest = context.pytest(context.current_suite()?, &[])?;
    pytest
        .arguments(["--quiet", "-m", "arm"])
        .variable("KEYPACT_ARM_BIN", write_emulator(repository)?)
        .run()?;
    Ok("served under qemu".to_owned())
}

/// Writes a script that the tests can start like a native binary.
fn write_emulator(repository: &Repository) -> Result<PathBuf, Failure> {
    let output = directory(repository).join(ARM.triple).join(ARM.triple).join("debug");
    let script = output.join("keypact-in-qemu");
    write_file(&script, "#!/bin/sh\nexec qemu-aarch64 -L /usr/aarch64-linux-gnu \"${0%-in-qemu}\" \"$@\"\n")?;
    std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755))
        .map_err(|error| Failure::found(format!("{}: {error}", script.display())))?;
    Ok(script)
}

/// Linking needs the frameworks of Apple's SDK, so this stops before it.
fn compile_for_macos(context: &Context) -> Result<String, Failure> {
    let repository = context.repository;
    let zig = directory(repository).join("zig");
    if !zig.join("bin/pip").exists() {
        Task::new(repository, "python3").arguments(["-m", "venv"]).argument(&zig).run()?;
    }
    let pip = Task::new(repository, zig.join("bin/pip"));
    pip.arguments(["install", "--quiet", "--disable-pip-version-check"]).arguments(ZIG_PACKAGES).run()?;
    MACOS
        .with_toolchain(repository, "cargo-zigbuild")?
        .arguments(["check", "--quiet", "--locked", "--workspace", "--all-targets", "--target", MACOS.triple])
        .arguments(["--ignore-rust-version", "--exclude", "keypact-fuzz"])
        .run()?;
    Ok("compiled, but neither linked nor run".to_owned())
}
