//! The files below an installation prefix, which the archive and the Debian package share.

use std::path::{Path, PathBuf};

use super::Job;
use super::tree::{DATA, EXECUTABLE, Tree, files};
use crate::process::{Failure, Task, read_file};

const PROGRAM: &str = "bin/keypact";
/// No path has this directory unless its user adds it, so the links in it shadow no installed Redis.
const LINK_DIRECTORY: &str = "libexec/keypact";

/// Where the files will be installed.
pub(super) struct Prefix {
    /// Its absolute path.
    pub(super) path: &'static str,
    /// The directory below it in which zsh looks for completions.
    pub(super) zsh_functions: &'static str,
}

impl Prefix {
    /// Adds the files to the directory `base` of `tree`.
    pub(super) fn fill(&self, job: &Job, tree: &Tree, base: &str) -> Result<(), Failure> {
        tree.copy(format!("{base}/{PROGRAM}"), EXECUTABLE, &job.binary)?;
        let up_to_base = "../".repeat(LINK_DIRECTORY.split('/').count());
        for name in ["redis-server", "valkey-server"] {
            tree.link(&format!("{base}/{LINK_DIRECTORY}/{name}"), &format!("{up_to_base}{PROGRAM}"))?;
        }
        let completions = [
            ("bash", "share/bash-completion/completions", "keypact"),
            ("fish", "share/fish/vendor_completions.d", "keypact.fish"),
            ("zsh", self.zsh_functions, "_keypact"),
        ];
        for (shell, directory, name) in completions {
            let script = Task::new(job.repository, &job.binary).arguments(["completions", shell]).output()?;
            tree.write(&format!("{base}/{directory}/{name}"), DATA, script)?;
        }
        add_manual_pages(job, tree, &format!("{base}/share/man/man1"))?;
        self.add_units(job, tree, &format!("{base}/lib/systemd/system"))?;
        add_documents(job, tree, &format!("{base}/share/doc/keypact"))
    }

    /// The units of the repository, and a template made from the node's for further nodes on the same host.
    fn add_units(&self, job: &Job, tree: &Tree, directory: &str) -> Result<(), Failure> {
        let read = |name: &str| {
            let unit = read_file(&job.source(format!("deploy/{name}")))?;
            replace(&unit, "=/usr/local/bin/", &format!("={}/bin/", self.path))
        };
        for name in ["keypact-backup.service", "keypact-standby.service"] {
            tree.write(&format!("{directory}/{name}"), DATA, read(name)?)?;
        }
        let unit = read("keypact.service")?;
        let template = replace(&unit, "/keypact.env", "/keypact-%i.env")?;
        let template = replace(&template, "/var/lib/keypact/node", "/var/lib/keypact/node-%i")?;
        let template = replace(&template, "=Keypact node", "=Keypact node %i")?;
        tree.write(&format!("{directory}/keypact.service"), DATA, unit)?;
        tree.write(&format!("{directory}/keypact@.service"), DATA, template)
    }
}

fn add_manual_pages(job: &Job, tree: &Tree, directory: &str) -> Result<(), Failure> {
    let generated = job.path("man");
    Task::new(job.repository, &job.binary).argument("man").argument(&generated).run()?;
    tree.copy_directory(directory, &generated)?;
    let directory = tree.path(directory);
    job.gzip(&files(&directory)?.iter().map(|page| directory.join(page)).collect::<Vec<_>>())
}

/// The files keep their paths, so that the links between them hold.
fn add_documents(job: &Job, tree: &Tree, directory: &str) -> Result<(), Failure> {
    let is_document =
        |file: &PathBuf| file.extension().is_some_and(|end| end == "md" || end == "png" || end == "svg");
    let manual =
        files(&job.source("docs"))?.into_iter().filter(is_document).map(|file| Path::new("docs").join(file));
    let examples = ["deploy/keypact.env", "deploy/alerts.yaml", "deploy/grafana.json"];
    let others = ["README.md"].into_iter().chain(examples).map(PathBuf::from);
    job.notices.add_to(tree, directory)?;
    manual
        .chain(others)
        .try_for_each(|file| tree.copy(Path::new(directory).join(&file), DATA, &job.source(&file)))
}

fn replace(unit: &str, old: &str, new: &str) -> Result<String, Failure> {
    if unit.contains(old) {
        Ok(unit.replace(old, new))
    } else {
        Err(Failure::found(format!("a unit in deploy/ lacks `{old}`, which the packages replace")))
    }
}
