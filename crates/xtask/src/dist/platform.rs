//! What a binary needs from the system that runs it, read from its ELF headers.

use std::path::Path;

use crate::process::{Failure, Task};
use crate::repository::Repository;

/// A processor architecture, under its different names.
#[derive(Debug, PartialEq)]
pub(super) struct Architecture {
    /// As `objdump` names the file format.
    format: &'static str,
    /// As Linux and Python name it.
    pub(super) linux: &'static str,
    /// As Debian and OCI name it.
    pub(super) debian: &'static str,
    loader: &'static str,
}

static ARCHITECTURES: [Architecture; 2] = [
    Architecture { format: "elf64-x86-64", linux: "x86_64", debian: "amd64", loader: "ld-linux-x86-64.so.2" },
    Architecture {
        format: "elf64-littleaarch64",
        linux: "aarch64",
        debian: "arm64",
        loader: "ld-linux-aarch64.so.1",
    },
];

/// The libraries that a `manylinux` wheel may expect (PEP 600), as far as the image has their Debian packages.
const LIBRARIES: [&str; 7] = [
    "libc.so.6",
    "libdl.so.2",
    "libm.so.6",
    "libpthread.so.0",
    "librt.so.1",
    "libgcc_s.so.1",
    "libstdc++.so.6",
];

/// Minor versions of glibc 2, each with the newest symbol versions of GCC's libraries that all distributions with it have.
/// The source is `auditwheel`'s policy.
const BASELINES: [(u32, [&str; 3]); 5] = [
    (28, ["GLIBCXX_3.4.24", "CXXABI_1.3.11", "GCC_7.0.0"]),
    (31, ["GLIBCXX_3.4.28", "CXXABI_1.3.12", "GCC_7.0.0"]),
    (34, ["GLIBCXX_3.4.29", "CXXABI_1.3.13", "GCC_7.0.0"]),
    (35, ["GLIBCXX_3.4.30", "CXXABI_1.3.13", "GCC_7.0.0"]),
    (39, ["GLIBCXX_3.4.33", "CXXABI_1.3.15", "GCC_14.0.0"]),
];

/// The oldest systems on which a binary runs.
#[derive(Debug, PartialEq)]
pub(super) struct Platform {
    pub(super) architecture: &'static Architecture,
    glibc_minor: u32,
}

impl Platform {
    pub(super) fn of(repository: &Repository, binary: &Path) -> Result<Platform, Failure> {
        let objdump = Task::new(repository, "objdump").variable("LC_ALL", "C").argument("--private-headers");
        Platform::parse(&objdump.argument(binary).output()?)
            .map_err(|reason| Failure::found(format!("cannot package {}: {reason}", binary.display())))
    }

    fn parse(headers: &str) -> Result<Platform, String> {
        let format = headers.lines().find_map(|line| Some(line.rsplit_once("file format ")?.1));
        let architecture = ARCHITECTURES.iter().find(|known| Some(known.format) == format);
        let architecture = architecture.ok_or("it is not a Linux program for x86-64 or AArch64")?;
        let mut needed = headers.lines().filter_map(|line| line.trim().strip_prefix("NEEDED")).map(str::trim);
        if let Some(library) = needed.find(|name| *name != architecture.loader && !LIBRARIES.contains(name)) {
            return Err(format!("it needs {library}, which not every Linux has"));
        }
        let (_, references) = headers.split_once("Version References:").ok_or("it does not use glibc")?;
        let mut glibc_minor = BASELINES[0].0;
        for line in references.lines().filter(|line| line.trim().starts_with("0x")) {
            let version = line.rsplit(' ').next().unwrap_or_default();
            let minor = oldest_glibc_with(version);
            glibc_minor = glibc_minor.max(minor.ok_or(format!("no known platform has {version}"))?);
        }
        Ok(Platform { architecture, glibc_minor })
    }

    /// The platform tag of a wheel.
    pub(super) fn manylinux(&self) -> String {
        format!("manylinux_2_{}_{}", self.glibc_minor, self.architecture.linux)
    }
}

/// The minor version of glibc from which all systems have a symbol version, such as `GLIBCXX_3.4.29`.
fn oldest_glibc_with(version: &str) -> Option<u32> {
    let (family, needed) = split_version(version)?;
    if family == "GLIBC" {
        return needed.get(1).copied();
    }
    let suffices =
        |newest: &&str| split_version(newest).is_some_and(|(of, has)| of == family && has >= needed);
    BASELINES.iter().find(|(_, newest)| newest.iter().any(suffices)).map(|(minor, _)| *minor)
}

fn split_version(version: &str) -> Option<(&str, Vec<u32>)> {
    let (family, numbers) = version.rsplit_once('_')?;
    Some((family, numbers.split('.').map(|number| number.parse().ok()).collect::<Option<_>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(format: &str, library: &str, versions: &[&str]) -> String {
        let mut headers =
            format!("\nkeypact:     file format {format}\n\n  NEEDED               {library}\n");
        headers.push_str("\nVersion References:\n  required from libc.so.6:\n");
        headers.extend(versions.iter().map(|version| format!("    0x09691a75 0x00 03 {version}\n")));
        Platform::parse(&headers).map_or_else(|reason| reason, |platform| platform.manylinux())
    }

    #[test]
    fn the_newest_symbol_of_any_library_decides_the_tag() {
        let rows: [(&[&str], &str); 7] = [
            (&["GLIBC_2.2.5", "GLIBCXX_3.4", "GCC_4.2.0"], "manylinux_2_28_x86_64"),
            (&["GLIBC_2.34", "GLIBC_2.4", "GLIBCXX_3.4.29", "CXXABI_1.3.9"], "manylinux_2_34_x86_64"),
            (&["GLIBC_2.34", "GLIBCXX_3.4.30"], "manylinux_2_35_x86_64"),
            (&["GLIBC_2.17", "CXXABI_1.3.12"], "manylinux_2_31_x86_64"),
            (&["GLIBC_2.38", "GLIBCXX_3.4.30"], "manylinux_2_38_x86_64"),
            (&["GLIBCXX_3.4.99"], "no known platform has GLIBCXX_3.4.99"),
            (&["GLIBC_PRIVATE"], "no known platform has GLIBC_PRIVATE"),
        ];
        for (versions, expected) in rows {
            assert_eq!(tag("elf64-x86-64", "libstdc++.so.6", versions), expected);
        }
    }

    #[test]
    fn other_libraries_and_architectures_are_refused() {
        let rows = [
            ("elf64-littleaarch64", "ld-linux-aarch64.so.1", "manylinux_2_34_aarch64"),
            ("elf64-x86-64", "libssl.so.3", "it needs libssl.so.3, which not every Linux has"),
            ("elf32-i386", "libc.so.6", "it is not a Linux program for x86-64 or AArch64"),
        ];
        for (format, library, expected) in rows {
            assert_eq!(tag(format, library, &["GLIBC_2.34"]), expected);
        }
    }
}
