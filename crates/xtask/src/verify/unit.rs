//! A unit: the smallest part of a step that runs, and is recorded, by itself.

use std::time::{Duration, SystemTime};

use super::Context;
use super::context::time_without_builds;
use super::coverage::Coverage;
use super::ledger::{Ledger, Record};
use super::sources::Inputs;
use crate::process::Failure;

/// What a unit that passed reports.
#[derive(Default)]
pub(super) struct Passed {
    pub(super) summary: String,
    /// What a batch of seeds reached.
    pub(super) coverage: Option<Coverage>,
}

impl From<String> for Passed {
    fn from(summary: String) -> Passed {
        Passed { summary, coverage: None }
    }
}

type Check = Box<dyn Fn(&Context, u64) -> Result<Passed, Failure>>;

enum Work {
    Check(Check),
    /// Judges the summed coverage of the named units.
    Sum(Vec<String>),
}

/// One check, with what decides whether it runs.
pub(super) struct Unit {
    /// `STEP` or `STEP/PART`. It stays the same when the sources change.
    pub(super) name: String,
    pub(super) inputs: Inputs,
    /// Whether it belongs to the long run. Otherwise it belongs to the gate.
    pub(super) is_long_only: bool,
    work: Work,
}

impl Unit {
    pub(super) fn new<T: Into<Passed>>(
        name: impl Into<String>,
        check: impl Fn(&Context) -> Result<T, Failure> + 'static,
    ) -> Unit {
        Unit::seeded(name, move |context, _| check(context))
    }

    /// A check that takes a fresh seed. After a failure it keeps that seed until it passes, so that an unrelated edit hides no fault.
    pub(super) fn seeded<T: Into<Passed>>(
        name: impl Into<String>,
        check: impl Fn(&Context, u64) -> Result<T, Failure> + 'static,
    ) -> Unit {
        let work = Work::Check(Box::new(move |context, seed| check(context, seed).map(Into::into)));
        Unit { name: name.into(), inputs: Inputs::Repository, is_long_only: false, work }
    }

    /// Requires full coverage of `batches` together.
    pub(super) fn sum(name: String, batches: Vec<String>) -> Unit {
        Unit { name, inputs: Inputs::Crates, is_long_only: true, work: Work::Sum(batches) }
    }

    pub(super) fn depending_on(self, inputs: Inputs) -> Unit {
        Unit { inputs, ..self }
    }

    pub(super) fn long_only_if(self, is_long_only: bool) -> Unit {
        Unit { is_long_only, ..self }
    }

    pub(super) fn is_sum(&self) -> bool {
        matches!(self.work, Work::Sum(_))
    }

    /// Runs the unit and prints its result. Returns `None` for a sum whose batches have not all passed.
    pub(super) fn run(&self, context: &Context, ledger: &Ledger) -> Option<Record> {
        let inputs = context.sources.fingerprint(self.inputs);
        let seed = ledger.failed_seed(&self.name).unwrap_or_else(|| context.sources.fresh_seed());
        let (result, took) = match &self.work {
            Work::Check(check) => time_without_builds(|| check(context, seed)),
            Work::Sum(batches) => {
                let mut total = Coverage::default();
                for batch in batches {
                    total.add(ledger.current(batch, inputs)?.coverage.as_ref()?);
                }
                (total.judge(true).map(Passed::from), Duration::ZERO)
            }
        };
        let (passed, Passed { summary, coverage }) = match result {
            Ok(passed) => (true, passed),
            Err(failure) => (false, failure.to_string().into()),
        };
        let seconds = took.as_secs_f64();
        if passed {
            println!("  {} ok, {seconds:.1} s: {summary}", self.name);
        } else {
            println!("  {} FAILED, {seconds:.1} s\n    {}", self.name, summary.replace('\n', "\n    "));
        }
        let finished_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64);
        let unit = self.name.clone();
        Some(Record { unit, inputs, seed: Some(seed), finished_ms, seconds, passed, summary, coverage })
    }
}
