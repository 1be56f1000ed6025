//! The Debian package. Its maintainer scripts are in `deploy/debian`.

use std::path::PathBuf;

use super::prefix::Prefix;
use super::tree::{DATA, EXECUTABLE, Tree, at, files};
use super::{Job, SUMMARY, VERSION};
use crate::process::Failure;

const SETTINGS: &str = "etc/keypact/keypact.env";

/// Writes the package and returns its name.
pub(super) fn build(job: &Job) -> Result<String, Failure> {
    let tree = job.tree("debian")?;
    Prefix { path: "/usr", zsh_functions: "share/zsh/vendor-completions" }.fill(job, &tree, "usr")?;
    // A system that omits documentation keeps only this file.
    tree.write("usr/share/doc/keypact/copyright", DATA, job.notices.concatenated())?;
    // For `dpkg --verify`. dpkg records the checksum of the settings itself.
    let contents = regular_files(&tree)?;
    let sums = job.tool("md5sum").directory(tree.root()).arguments(&contents).output()?;
    // The file will hold secrets. systemd reads it as root.
    tree.copy(SETTINGS, 0o600, &job.source("deploy/keypact.env"))?;
    tree.write("DEBIAN/control", DATA, control(job, &tree)?)?;
    tree.write("DEBIAN/md5sums", DATA, sums)?;
    tree.write("DEBIAN/conffiles", DATA, format!("/{SETTINGS}\n"))?;
    for script in ["postinst", "prerm", "postrm"] {
        tree.copy(format!("DEBIAN/{script}"), EXECUTABLE, &job.source(format!("deploy/debian/{script}")))?;
    }
    job.set_times(&tree)?;
    let name = format!("keypact_{VERSION}_{}.deb", job.platform.architecture.debian);
    job.tool("dpkg-deb")
        .arguments(["--root-owner-group", "-Zgzip", &format!("-z{}", job.compression), "--build"])
        .arguments([tree.root(), &job.path(&name)])
        .output()?;
    Ok(name)
}

/// A link has no checksum and no size of its own.
fn regular_files(tree: &Tree) -> Result<Vec<PathBuf>, Failure> {
    Ok(files(tree.root())?.into_iter().filter(|file| !tree.path(file).is_symlink()).collect())
}

fn control(job: &Job, tree: &Tree) -> Result<String, Failure> {
    let mut size_kib = 0;
    for path in regular_files(tree)?.iter().map(|file| tree.path(file)) {
        size_kib += path.metadata().map_err(at(&path))?.len().div_ceil(1024);
    }
    Ok(format!(
        "\
Package: keypact
Version: {VERSION}
Architecture: {architecture}
Maintainer: The Keypact maintainers
Installed-Size: {size_kib}
Depends: adduser, {libraries}
Recommends: ca-certificates
Suggests: redis-tools
Section: database
Priority: optional
Description: {SUMMARY}
 Each keyspace chooses its own replication and partitioning. This package has
 the server and its command line, and systemd units that are not yet enabled.
",
        architecture = job.platform.architecture.debian,
        libraries = libraries(job)?,
    ))
}

/// The packages of the binary's libraries, with the oldest versions that have its symbols.
fn libraries(job: &Job) -> Result<String, Failure> {
    // The tool expects a source package, with the binary inside the root of a binary package.
    let source = job.tree("source")?;
    let binary = "debian/keypact/usr/bin/keypact";
    source.write("debian/control", DATA, "Source: keypact\n\nPackage: keypact\nArchitecture: any\n")?;
    source.directory("debian/keypact/DEBIAN", EXECUTABLE)?;
    source.copy(binary, EXECUTABLE, &job.binary)?;
    let task = job.tool("dpkg-shlibdeps").directory(source.root()).arguments(["-O", binary]);
    let (command, output) = (task.shown(), task.output()?);
    let list = output.lines().find_map(|line| line.strip_prefix("shlibs:Depends=")).map(str::to_owned);
    list.ok_or(Failure::Output { command, reason: output })
}
