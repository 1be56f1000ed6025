//! What the steps of one run share. Each binary and tool is built when the first unit needs it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use super::simulator::{Controls, Simulator};
use super::sources::{Inputs, Sources};
use crate::binary::Choice;
use crate::e2e::{Python, Suite};
use crate::process::{Failure, Task};
use crate::release::{LATEST, RELEASES, Release};
use crate::repository::{Build, Repository};

/// The state of one run of `verify`.
pub(super) struct Context<'a> {
    pub(super) repository: &'a Repository,
    pub(super) long: bool,
    /// The sources when the run began.
    pub(super) sources: Sources,
    /// The control runs of the test binary.
    pub(super) controls: Controls,
    choice: Choice,
    test_binary: Built<PathBuf>,
    release_binary: Built<PathBuf>,
    debug_binary: Built<PathBuf>,
    /// The binaries of the releases, by commit.
    released_binaries: BTreeMap<&'static str, Built<PathBuf>>,
    python: Built<Python>,
    current_suite: Built<Suite>,
    released_suite: Built<Suite>,
}

thread_local! {
    /// How long this thread has spent on builds that all units share.
    static BUILD_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Runs `work`, and returns its time without that of the shared builds, which would fall to whichever unit came first.
pub(super) fn time_without_builds<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let earlier_builds = BUILD_TIME.get();
    let start = Instant::now();
    let result = work();
    (result, start.elapsed().saturating_sub(BUILD_TIME.get() - earlier_builds))
}

/// A value that is built at most once. A failure is kept too, so that no later unit repeats the attempt.
struct Built<T>(OnceLock<Result<T, String>>);

impl<T> Built<T> {
    fn new() -> Built<T> {
        Built(OnceLock::new())
    }

    fn or_build(&self, build: impl FnOnce() -> Result<T, Failure>) -> Result<&T, Failure> {
        let (built, took) =
            time_without_builds(|| self.0.get_or_init(|| build().map_err(|failure| failure.to_string())));
        BUILD_TIME.set(BUILD_TIME.get() + took);
        built.as_ref().map_err(Failure::found)
    }
}

impl<'a> Context<'a> {
    pub(super) fn new(repository: &'a Repository, long: bool, choice: Choice) -> Result<Self, Failure> {
        Ok(Context {
            repository,
            long,
            sources: Sources::read(repository, &choice)?,
            controls: Controls::default(),
            choice,
            test_binary: Built::new(),
            release_binary: Built::new(),
            debug_binary: Built::new(),
            released_binaries: RELEASES.iter().map(|release| (release.commit, Built::new())).collect(),
            python: Built::new(),
            current_suite: Built::new(),
            released_suite: Built::new(),
        })
    }

    /// Whether `inputs` are still as they were when the run began.
    pub(super) fn is_unchanged(&self, inputs: Inputs) -> Result<bool, Failure> {
        let now = Sources::read(self.repository, &self.choice)?;
        Ok(now.fingerprint(inputs) == self.sources.fingerprint(inputs))
    }

    /// The optimized binary with injected bugs.
    pub(super) fn test_binary(&self) -> Result<&Path, Failure> {
        Ok(self.test_binary.or_build(|| self.choice.or_build(self.repository, Build::Test))?)
    }

    /// The binary of the dev profile, which has no injected bugs.
    pub(super) fn debug_binary(&self) -> Result<&Path, Failure> {
        Ok(self.debug_binary.or_build(|| self.repository.keypact(Build::Debug))?)
    }

    pub(super) fn released_binary(&self, release: &Release) -> Result<&Path, Failure> {
        Ok(self.released_binaries[release.commit].or_build(|| release.binary(self.repository))?)
    }

    pub(super) fn simulator(&self) -> Result<Simulator<'_>, Failure> {
        Ok(Simulator::optimized(self.repository, self.test_binary()?))
    }

    pub(super) fn debug_simulator(&self) -> Result<Simulator<'_>, Failure> {
        Ok(Simulator::unoptimized(self.repository, self.debug_binary()?))
    }

    pub(super) fn python(&self) -> Result<&Python, Failure> {
        self.python.or_build(|| Python::install(self.repository))
    }

    /// The end-to-end tests of the working tree.
    pub(super) fn current_suite(&self) -> Result<&Suite, Failure> {
        self.current_suite.or_build(|| Suite::current(self.repository, self.python()?.clone()))
    }

    /// The end-to-end tests of the latest release.
    pub(super) fn released_suite(&self) -> Result<&Suite, Failure> {
        self.released_suite.or_build(|| Suite::released(self.repository, LATEST))
    }

    /// pytest for `suite`, with the working tree's binaries and those of `releases`. Tests that inject panics always get the test binary.
    pub(super) fn pytest(&self, suite: &Suite, releases: &[&Release]) -> Result<Task, Failure> {
        let server = match self.long {
            true => self.release_binary.or_build(|| self.choice.or_build(self.repository, Build::Server))?,
            false => self.test_binary()?,
        };
        let mut pytest = suite
            .pytest(self.repository)
            .variable("KEYPACT_BIN", server)
            .variable("KEYPACT_TEST_BIN", self.test_binary()?)
            .variable("KEYPACT_UNOPTIMIZED_BIN", self.debug_binary()?);
        for release in releases {
            pytest = pytest.variable(&release.variable(), self.released_binary(release)?);
        }
        Ok(pytest)
    }
}
