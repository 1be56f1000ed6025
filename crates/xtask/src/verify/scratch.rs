//! A temporary Git repository for tests.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use super::Context;
use crate::binary::Choice;
use crate::process::Task;
use crate::repository::Repository;

/// A repository with one commit, which ignores `target`. It is removed when dropped.
pub(crate) struct Scratch {
    pub(crate) repository: Repository,
}

impl Scratch {
    pub(crate) fn new() -> Scratch {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let root = std::env::temp_dir().join(format!("keypact-xtask-{}-{number}", std::process::id()));
        let repository = Repository { target: root.join("target"), root, packages: Vec::new() };
        let scratch = Scratch { repository };
        scratch.write(".gitignore", "/target\n");
        scratch.git(&["init", "--quiet", "--template="]);
        scratch.commit();
        scratch
    }

    pub(crate) fn write(&self, path: &str, contents: &str) -> PathBuf {
        let path = self.repository.root.join(path);
        crate::process::write_file(&path, contents).expect("the temporary directory is writable");
        path
    }

    /// Writes a shell script that stands in for the binary. In `body`, `$seeds` is the argument of `--seeds`.
    pub(crate) fn script(&self, body: &str) -> PathBuf {
        let find = "for a in \"$@\"; do case $a in *..*) seeds=$a;; esac; done";
        let text = self.write("target/script", &format!("#!/bin/sh\n{find}\n{body}\n"));
        let binary = self.repository.target.join("keypact");
        // Another process writes the executable. Written here, it would stay open in any process that another test is
        // starting, and running it would fail with `ETXTBSY`.
        Task::new(&self.repository, "install").arguments([&text, &binary]).run().expect("install runs");
        binary
    }

    pub(crate) fn commit(&self) {
        self.git(&["add", "."]);
        self.git(&["-c", "user.name=Test", "-c", "user.email=test@example.com", "commit", "-qm", "Test"]);
    }

    pub(super) fn context(&self, long: bool, binary: Option<PathBuf>) -> Context<'_> {
        let choice = Choice { binary, test_binary: false };
        Context::new(&self.repository, long, choice).expect("the sources can be read")
    }

    fn git(&self, arguments: &[&str]) {
        // The developer's settings may, for example, require signed commits.
        let git = Task::new(&self.repository, "git").variable("GIT_CONFIG_GLOBAL", "/dev/null");
        git.arguments(arguments).run().expect("git runs");
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.repository.root);
    }
}
