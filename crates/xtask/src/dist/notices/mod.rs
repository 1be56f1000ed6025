//! The licence files of a package: Keypact's own, and the notices of other people's work in the binary.
//!
//! Cargo lists the crates, and the texts come from their sources. So the notices always match the lockfile.

mod crates;
mod supplements;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use clap::Args;

pub(crate) use self::crates::Graph;
use super::tree::{DATA, Tree, at, files};
use crate::process::{Failure, Task, read_file};
use crate::repository::Repository;

const OWN_FILES: [&str; 3] = ["LICENSE", "LICENSE-APACHE", "LICENSE-MIT"];
const THIRD_PARTY_FILE: &str = "THIRD-PARTY-NOTICES";
/// The toolchain's own account of the standard library and of the crates inside it.
const RUST_FILE: &str = "THIRD-PARTY-NOTICES-RUST.html";
/// That account names these licences for the library's own files, without their texts.
const RUST_LICENSES: [&str; 5] = ["Apache-2.0", "BSD-2-Clause", "LLVM-exception", "MIT", "Unicode-3.0"];
/// The names of licence files start with one of these, in any case.
const FILE_PREFIXES: [&str; 7] =
    ["authors", "copying", "copyright", "licence", "license", "notice", "unlicense"];

const INTRODUCTION: &str = "\
Third-party notices for Keypact

The keypact binary contains the work of others. This file lists those works, and then gives their licences
and copyright notices. A text that several works share appears once.

The list also has the crates that only some builds use, and those that only help to build the binary.
Where a work offers a choice of licences and one is the GPL, Keypact uses it under another.
";

/// Where to write the licence files.
#[derive(Args)]
#[command(after_help = "Example:\n  cargo xtask notices --out licenses")]
pub(crate) struct Options {
    /// The directory for the files [default: target/notices].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// Something in the binary that is not Keypact's own.
struct Work {
    name: String,
    /// Its licence, and where to find it.
    description: String,
    texts: Vec<Text>,
}

/// A licence or a copyright notice.
struct Text {
    /// Its file in the work's sources, or else what it stands for.
    origin: String,
    contents: String,
}

/// The files that accompany the binary in every package.
pub(crate) struct Notices {
    /// Each has its name and its contents.
    files: Vec<(&'static str, String)>,
}

/// Writes the licence files for a binary that is packaged in another way, and prints their paths.
pub(crate) fn write(repository: &Repository, options: &Options) -> Result<(), Failure> {
    let notices = Notices::collect(repository, &Graph::read(repository)?)?;
    let out = options.out.clone().unwrap_or_else(|| repository.target.join("notices"));
    std::fs::create_dir_all(&out).map_err(at(&out))?;
    for (name, contents) in &notices.files {
        let path = out.join(name);
        std::fs::write(&path, contents).map_err(at(&path))?;
        println!("{}", path.display());
    }
    Ok(())
}

impl Notices {
    /// Fails if any work has no licence text.
    pub(crate) fn collect(repository: &Repository, graph: &Graph) -> Result<Notices, Failure> {
        let toolchain = toolchain_documents(repository)?;
        let mut works = graph.works(&repository.root, supplements::SUPPLEMENTS)?;
        works.push(standard_library(&toolchain)?);

        let mut files = Vec::new();
        for name in OWN_FILES {
            files.push((name, read_file(&repository.root.join(name))?));
        }
        files.push((THIRD_PARTY_FILE, render(&works)));
        files.push((RUST_FILE, read_file(&toolchain.join("COPYRIGHT-library.html"))?));
        Ok(Notices { files })
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> {
        self.files.iter().map(|(name, _)| *name)
    }

    pub(super) fn add_to(&self, tree: &Tree, directory: &str) -> Result<(), Failure> {
        self.files
            .iter()
            .try_for_each(|(name, contents)| tree.write(&format!("{directory}/{name}"), DATA, contents))
    }

    /// All plain texts as one file.
    pub(super) fn concatenated(&self) -> String {
        let plain = self.files.iter().filter(|(name, _)| *name != RUST_FILE);
        plain.map(|(_, contents)| contents.as_str()).collect::<Vec<_>>().join("\n\n")
    }
}

fn toolchain_documents(repository: &Repository) -> Result<PathBuf, Failure> {
    let sysroot = Task::new(repository, "rustc").arguments(["--print", "sysroot"]).output()?;
    let directory = Path::new(sysroot.trim()).join("share/doc/rust");
    if !directory.join("licenses").is_dir() {
        let directory = directory.display();
        let message = format!("{directory} lacks the standard library's licences: use a toolchain of rustup");
        return Err(Failure::found(message));
    }
    Ok(directory)
}

fn standard_library(toolchain: &Path) -> Result<Work, Failure> {
    let mut texts = Vec::new();
    for license in RUST_LICENSES {
        texts.push(Text::read(toolchain, Path::new(&format!("licenses/{license}.txt")))?);
    }
    Ok(Work {
        name: "The Rust standard library".to_owned(),
        description: format!("Copyright The Rust Project Developers and others, as listed in {RUST_FILE}"),
        texts,
    })
}

impl Text {
    fn read(directory: &Path, file: &Path) -> Result<Text, Failure> {
        let path = directory.join(file);
        // Some old notices are not UTF-8.
        let bytes = std::fs::read(&path).map_err(at(&path))?;
        let contents = String::from_utf8_lossy(&bytes).into_owned();
        Ok(Text { origin: file.display().to_string(), contents })
    }

    /// The licence files at any depth, since a crate may bundle the sources of another project.
    fn all_below(directory: &Path) -> Result<Vec<Text>, Failure> {
        let found = files(directory)?.into_iter().filter(|file| is_license_file(file));
        found.map(|file| Text::read(directory, &file)).collect()
    }
}

fn is_license_file(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let is_named = FILE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let is_in_license_directory = file.iter().any(|part| part.eq_ignore_ascii_case("licenses"));
    (is_named || is_in_license_directory) && !name.ends_with(".rs")
}

/// A text, and the works that have it.
struct Section<'a> {
    /// Texts that differ only in their layout have the same words.
    words: Vec<&'a str>,
    contents: &'a str,
    headings: Vec<String>,
}

fn sections(works: &[Work]) -> Vec<Section<'_>> {
    let mut sections: Vec<Section> = Vec::new();
    for work in works {
        for text in &work.texts {
            let words: Vec<&str> = text.contents.split_whitespace().collect();
            let heading = format!("{}: {}", work.name, text.origin);
            match sections.iter_mut().find(|section| section.words == words) {
                Some(section) => section.headings.push(heading),
                None => sections.push(Section { words, contents: &text.contents, headings: vec![heading] }),
            }
        }
    }
    sections
}

fn render(works: &[Work]) -> String {
    let mut lines = vec![INTRODUCTION.to_owned()];
    lines.extend(works.iter().map(|work| format!("{}: {}", work.name, work.description)));
    for section in sections(works) {
        lines.push(format!("\n{}", "=".repeat(100)));
        lines.extend(section.headings);
        lines.push("-".repeat(100));
        lines.extend(section.contents.trim_end().lines().map(str::to_owned));
    }
    lines.join("\n") + "\n"
}
