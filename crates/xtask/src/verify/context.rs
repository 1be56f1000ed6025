//! What the steps of one run share. Each binary and tool is built when the first unit needs it.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use super::simulator::Simulator;
use super::sources::{Inputs, Sources};
use crate::binary::Choice;
use crate::e2e::{Programs, Python};
use crate::process::{Failure, Task};
use crate::repository::{Build, Repository};

/// The state of one run of `verify`.
pub(super) struct Context<'a> {
    pub(super) repository: &'a Repository,
    pub(super) long: bool,
    /// The sources when the run began.
    pub(super) sources: Sources,
    choice: Choice,
    test_binary: Built<PathBuf>,
    release_binary: Built<PathBuf>,
    debug_binary: Built<PathBuf>,
    python: Built<Python>,
    short_programs: Built<Programs>,
    long_programs: Built<Programs>,
}

/// A value that is built at most once. A failure is kept too, so that no later unit repeats the attempt.
struct Built<T>(OnceLock<Result<T, String>>);

impl<T> Built<T> {
    fn new() -> Built<T> {
        Built(OnceLock::new())
    }

    fn or_build(&self, build: impl FnOnce() -> Result<T, Failure>) -> Result<&T, Failure> {
        self.0.get_or_init(|| build().map_err(|failure| failure.to_string())).as_ref().map_err(Failure::found)
    }
}

impl<'a> Context<'a> {
    pub(super) fn new(repository: &'a Repository, long: bool, choice: Choice) -> Result<Self, Failure> {
        Ok(Context {
            repository,
            long,
            sources: Sources::read(repository, &choice)?,
            choice,
            test_binary: Built::new(),
            release_binary: Built::new(),
            debug_binary: Built::new(),
            python: Built::new(),
            short_programs: Built::new(),
            long_programs: Built::new(),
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

    pub(super) fn simulator(&self) -> Result<Simulator<'_>, Failure> {
        Ok(Simulator::optimized(self.repository, self.test_binary()?))
    }

    /// The simulator of the dev profile, which has no injected bugs.
    pub(super) fn debug_simulator(&self) -> Result<Simulator<'_>, Failure> {
        let binary = self.debug_binary.or_build(|| self.repository.keypact(Build::Debug))?;
        Ok(Simulator::unoptimized(self.repository, binary))
    }

    pub(super) fn python(&self) -> Result<&Python, Failure> {
        self.python.or_build(|| Python::install(self.repository))
    }

    /// What the end-to-end tests start besides the server: those with the `long` mark, or the others.
    pub(super) fn programs(&self, long_tests: bool) -> Result<&Programs, Failure> {
        let programs = if long_tests { &self.long_programs } else { &self.short_programs };
        programs.or_build(|| Programs::build(self.repository, long_tests))
    }

    /// pytest with all that those tests start. The ones that inject panics always get the test binary.
    pub(super) fn pytest(&self, long_tests: bool) -> Result<Task, Failure> {
        let server = match self.long {
            true => self.release_binary.or_build(|| self.choice.or_build(self.repository, Build::Server))?,
            false => self.test_binary()?,
        };
        let pytest = self.programs(long_tests)?.pytest(self.repository, self.python()?, server);
        Ok(pytest.variable("KEYPACT_TEST_BIN", self.test_binary()?))
    }
}
