//! `verify --long`: runs parts of the long run, and in each the units that have not passed on the present sources.

mod history;
mod parts;
mod plan;
mod subjects;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::process::ExitCode;
use std::time::{Duration, Instant};

pub(super) use self::history::HISTORY_FILE;
use self::history::History;
use self::parts::{PART_MINUTES, Part};
use self::plan::Chosen;
pub(super) use self::plan::Options;
use super::ledger::Ledger;
use super::unit::Unit;
use super::{Context, STEPS};
use crate::process::Failure;
use crate::repository::Repository;

/// The exit code of a run in which nothing failed, but units remain.
const INCOMPLETE: u8 = 3;

/// The state of some units on the present sources.
#[derive(Debug, Default, PartialEq)]
struct Tally {
    passed: usize,
    failed: usize,
    remaining: usize,
    minutes: f64,
}

/// One run through several parts.
struct Run<'a> {
    context: &'a Context<'a>,
    ledger: Ledger,
    /// Whether another unit may start.
    has_time: Box<dyn FnMut() -> bool>,
    /// The table of the parts so far.
    rows: String,
    /// What is known about the units that have not simply passed.
    notes: String,
    total: Tally,
}

/// Prints all parts, and marks those that a run with these options would take.
pub(super) fn list(repository: &Repository, options: &super::Options) -> Result<(), Failure> {
    let history = History::read(repository)?;
    let chosen = choose(repository, options)?;
    println!("\n{:22} {:11} minutes  checks", "part", "last passed");
    for part in Part::all() {
        let name = part.name();
        let mark = if chosen.iter().any(|it| it.part.name() == name) { '*' } else { ' ' };
        let pass = history.latest(&name);
        let date = pass.map_or("never", |pass| pass.time.split('T').next().unwrap_or_default());
        let minutes = pass.map(|pass| format!("{:.1}", pass.minutes)).unwrap_or_default();
        println!("{mark} {name:20} {date:11} {minutes:>7}  {}", part.subject.about);
    }
    Ok(())
}

/// Chooses the parts, and says why.
fn choose(repository: &Repository, options: &super::Options) -> Result<Vec<Chosen>, Failure> {
    let (changed, since) = options.parts.changed_files(repository)?;
    let chosen = options.parts.choose(&changed, &History::read(repository)?, options.is_filtered());
    if !options.is_filtered() {
        println!("{} files have changed since {since}; the parts to run are:", changed.len());
        for Chosen { part, touched_by } in &chosen {
            match touched_by {
                Some(file) => println!("  {}, for {file}", part.name()),
                None => println!("  {}", part.name()),
            }
        }
    }
    Ok(chosen)
}

/// Runs the chosen parts, until the budget is used up. Succeeds only if all of their units have passed, in this run or an earlier one.
pub(super) fn run(context: &Context, options: &super::Options) -> Result<ExitCode, Failure> {
    let chosen = choose(context.repository, options)?;
    let start = Instant::now();
    let budget = options.parts.budget.map(|minutes| Duration::from_mins(minutes.into()));
    let mut run = Run::new(context, move || budget.is_none_or(|time| start.elapsed() < time))?;
    let not_started = run.parts(&chosen, options);
    print!("\n{}", run.report());
    match (&run.total, not_started?) {
        (Tally { failed: 0, remaining: 0, passed: 0, .. }, 0) => Err(Failure::found("no unit was chosen")),
        (Tally { failed: 0, remaining: 0, passed, .. }, 0) => {
            println!("all {passed} chosen units have passed on these sources");
            Ok(ExitCode::SUCCESS)
        }
        (Tally { failed: 0, remaining, .. }, parts) => {
            println!(
                "incomplete: {remaining} units and {parts} further parts remain; repeat the command to resume"
            );
            Ok(ExitCode::from(INCOMPLETE))
        }
        (Tally { failed, .. }, _) => Err(Failure::found(format!("{failed} units failed"))),
    }
}

impl<'a> Run<'a> {
    fn new(context: &'a Context<'a>, has_time: impl FnMut() -> bool + 'static) -> Result<Run<'a>, Failure> {
        Ok(Run {
            context,
            ledger: Ledger::open(context.repository, "long")?,
            has_time: Box::new(has_time),
            rows: String::new(),
            notes: String::new(),
            total: Tally::default(),
        })
    }

    /// Returns how many parts were not started for lack of time.
    fn parts(&mut self, chosen: &[Chosen], options: &super::Options) -> Result<usize, Failure> {
        // Listing a step's units may need a build, so a step is listed only when a part needs it.
        let mut listed: BTreeMap<&str, Vec<Unit>> = BTreeMap::new();
        for (index, Chosen { part, .. }) in chosen.iter().enumerate() {
            if !(self.has_time)() {
                return Ok(chosen.len() - index);
            }
            for step in
                STEPS.iter().filter(|step| part.subject.has_step(step.name) && options.has_step(step.name))
            {
                if let Entry::Vacant(entry) = listed.entry(step.name) {
                    entry.insert(step.units(self.context)?);
                }
            }
            let mut units = part.select(listed.values().flatten())?;
            units.retain(|unit| options.has_unit(&unit.name));
            if options.is_filtered() && units.is_empty() {
                continue;
            }
            self.part(&part.name(), &units, !options.is_filtered())?;
        }
        Ok(0)
    }

    /// Runs a part's pending units. If they are the whole part, and all have passed, records that in the history.
    fn part(&mut self, name: &str, units: &[&Unit], is_whole: bool) -> Result<(), Failure> {
        if units.is_empty() {
            return Err(Failure::found(format!("part {name} has no unit")));
        }
        let ran = self.run_pending(name, units);
        let Tally { passed, failed, remaining, minutes } = self.tally(units);
        self.total.passed += passed;
        self.total.failed += failed;
        self.total.remaining += remaining;
        self.rows += &format!("{name:20} {minutes:>7.1}  {passed:>6}  {failed:>6}  {remaining:>9}\n");
        let notes: String = units.iter().filter_map(|unit| self.note(unit)).collect();
        self.notes += &notes;
        // A single unit cannot be divided.
        if minutes > PART_MINUTES && units.len() > 1 {
            self.notes += &format!(
                "slow {name}: it took over {PART_MINUTES} minutes, so give its subject more parts\n"
            );
        }
        ran?;
        if is_whole && failed + remaining == 0 {
            History::record(self.context.repository, name, minutes)?;
        }
        Ok(())
    }

    /// Starts units while there is time. The sums come last and take no time, so they run in any case.
    fn run_pending(&mut self, part: &str, units: &[&Unit]) -> Result<(), Failure> {
        let is_pending = |unit: &&Unit| !self.ledger.has_passed(&unit.name, self.fingerprint(unit));
        let mut pending: Vec<&Unit> = units.iter().copied().filter(is_pending).collect();
        pending.sort_by_key(|unit| {
            let last_run_ms = self.ledger.latest(&unit.name).map(|record| record.finished_ms);
            (unit.is_sum(), !self.awaits_retry(unit), last_run_ms)
        });
        for (number, unit) in (units.len() - pending.len() + 1..).zip(pending) {
            if !unit.is_sum() {
                if !(self.has_time)() {
                    continue;
                }
                println!("[{part}, {number}/{}] {}", units.len(), unit.name);
            }
            let Some(record) = unit.run(self.context, &self.ledger) else { continue };
            if !self.context.is_unchanged(unit.inputs)? {
                let name = &unit.name;
                return Err(Failure::found(format!(
                    "the sources changed, so {name} was not recorded; start again"
                )));
            }
            self.ledger.append(record)?;
        }
        Ok(())
    }

    fn fingerprint(&self, unit: &Unit) -> u64 {
        self.context.sources.fingerprint(unit.inputs)
    }

    /// Whether the unit last failed, on other sources. The change since then may have been its fix.
    fn awaits_retry(&self, unit: &Unit) -> bool {
        self.ledger
            .latest(&unit.name)
            .is_some_and(|record| !record.passed && record.inputs != self.fingerprint(unit))
    }

    fn tally(&self, units: &[&Unit]) -> Tally {
        let mut tally = Tally::default();
        for unit in units {
            let record = self.ledger.current(&unit.name, self.fingerprint(unit));
            tally.minutes += record.map_or(0.0, |record| record.seconds / 60.0);
            match record {
                Some(record) if record.passed => tally.passed += 1,
                Some(_) => tally.failed += 1,
                // It waits for batches, which count in their own parts.
                None if unit.is_sum() => {}
                None => tally.remaining += 1,
            }
        }
        tally
    }

    /// A line about a unit that has failed, now or earlier, or about a sum that could not be judged.
    fn note(&self, unit: &Unit) -> Option<String> {
        let name = &unit.name;
        let inputs = self.fingerprint(unit);
        match self.ledger.current(name, inputs) {
            Some(record) if !record.passed => {
                Some(format!("FAILED {name}: {}\n", record.summary.lines().next().unwrap_or_default()))
            }
            Some(_) if self.ledger.has_ever_failed(name, inputs) => {
                Some(format!("flaky {name}: it passed after failing on the same sources\n"))
            }
            None if self.awaits_retry(unit) => {
                Some(format!("unresolved {name}: it failed on earlier sources\n"))
            }
            None if unit.is_sum() => {
                Some(format!("not judged {name}: it needs all batches on these sources\n"))
            }
            _ => None,
        }
    }

    /// A table of the parts over all runs on the present sources, and the notes about their units.
    fn report(&self) -> String {
        let results = self.context.repository.shown(&self.ledger.path);
        let header = format!("{:20} minutes  passed  failed  remaining", "part");
        format!("{header}\n{}{}results: {results}\n", self.rows, self.notes)
    }
}

#[cfg(test)]
mod tests;
