//! `verify --long`: runs the units that have not passed on the present sources, least recently run first.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use super::ledger::Ledger;
use super::schedule::{Shard, interleave};
use super::unit::Unit;
use super::{Context, Options, STEPS};
use crate::process::Failure;

/// The exit code of a run in which nothing failed, but units remain.
const INCOMPLETE: u8 = 3;

/// The state of some units on the present sources.
#[derive(Debug, Default, PartialEq)]
struct Tally {
    passed: usize,
    failed: usize,
    remaining: usize,
    /// The remaining units that have no result on any sources.
    never_run: usize,
    seconds: f64,
}

/// Runs the chosen units, until the budget is used up. Succeeds only if all of them have passed, in this run or an earlier one.
pub(super) fn run(context: &Context, options: &Options) -> Result<ExitCode, Failure> {
    let mut steps = Vec::new();
    for (number, step) in STEPS.iter().enumerate().filter(|(_, step)| options.has_step(step.name)) {
        let mut units = in_shard(step.units(context)?, number, options.shard);
        units.retain(|unit| options.has_unit(&unit.name));
        steps.push(units);
    }
    let units = interleave(steps);
    if units.is_empty() {
        return Err(Failure::found("no unit was chosen"));
    }
    let mut ledger = Ledger::open(context.repository, "long")?;
    let start = Instant::now();
    let budget = options.budget.map(|minutes| Duration::from_secs(u64::from(minutes) * 60));
    let ran = run_pending(context, &units, &mut ledger, || budget.is_none_or(|time| start.elapsed() < time));
    print!("\n{}", report(context, &units, &ledger));
    ran?;
    if options.shard.is_some() {
        println!(
            "skipped: the other shards, and the coverage of all seeds, which a run without --shard judges"
        );
    }
    match tally(context, &units, &ledger) {
        Tally { failed: 0, remaining: 0, passed, .. } => {
            println!("all {passed} chosen units have passed on these sources");
            Ok(ExitCode::SUCCESS)
        }
        Tally { failed: 0, remaining, .. } => {
            println!("incomplete: {remaining} of {} units remain; repeat the command to resume", units.len());
            Ok(ExitCode::from(INCOMPLETE))
        }
        Tally { failed, .. } => Err(Failure::found(format!("{failed} of {} units failed", units.len()))),
    }
}

/// A shard has no sums, because they need the batches of all shards.
fn in_shard(units: Vec<Unit>, step: usize, shard: Option<Shard>) -> Vec<Unit> {
    let Some(shard) = shard else { return units };
    let checks = units.into_iter().filter(|unit| !unit.is_sum());
    checks.enumerate().filter(|(index, _)| shard.has(step, *index)).map(|(_, unit)| unit).collect()
}

/// Starts units while `has_time`. The sums come last and take no time, so they run in any case.
fn run_pending(
    context: &Context,
    units: &[Unit],
    ledger: &mut Ledger,
    mut has_time: impl FnMut() -> bool,
) -> Result<(), Failure> {
    let is_pending = |unit: &&Unit| !ledger.has_passed(&unit.name, context.sources.fingerprint(unit.inputs));
    let mut pending: Vec<&Unit> = units.iter().filter(is_pending).collect();
    // The sort is stable, so units that never ran stay interleaved. Later rounds repeat that order.
    pending.sort_by_key(|unit| {
        let last_run_ms = ledger.latest(&unit.name).map(|record| record.finished_ms);
        (unit.is_sum(), !awaits_retry(context, unit, ledger), last_run_ms)
    });
    let start = Instant::now();
    for (number, unit) in (units.len() - pending.len() + 1..).zip(pending) {
        if !unit.is_sum() {
            if !has_time() {
                continue;
            }
            println!("[{number}/{}, {} min] {}", units.len(), start.elapsed().as_secs() / 60, unit.name);
        }
        let Some(record) = unit.run(context, ledger) else { continue };
        if !context.is_unchanged(unit.inputs)? {
            let name = &unit.name;
            return Err(Failure::found(format!(
                "the sources changed, so {name} was not recorded; start again"
            )));
        }
        ledger.append(record)?;
    }
    Ok(())
}

/// Whether the unit last failed, on other sources. The change since then may have been its fix.
fn awaits_retry(context: &Context, unit: &Unit, ledger: &Ledger) -> bool {
    let inputs = context.sources.fingerprint(unit.inputs);
    ledger.latest(&unit.name).is_some_and(|record| !record.passed && record.inputs != inputs)
}

fn tally<'a>(context: &Context, units: impl IntoIterator<Item = &'a Unit>, ledger: &Ledger) -> Tally {
    let mut tally = Tally::default();
    for unit in units {
        let record = ledger.current(&unit.name, context.sources.fingerprint(unit.inputs));
        tally.seconds += record.map_or(0.0, |record| record.seconds);
        tally.never_run += usize::from(ledger.latest(&unit.name).is_none());
        match record {
            Some(record) if record.passed => tally.passed += 1,
            Some(_) => tally.failed += 1,
            None => tally.remaining += 1,
        }
    }
    tally
}

/// A table of the steps over all runs on the present sources, and every unit that has failed on them.
fn report(context: &Context, units: &[Unit], ledger: &Ledger) -> String {
    let mut text = format!("{:12} {:>8}  passed  failed  remaining  never run\n", "step", "seconds");
    for name in STEPS.iter().map(|step| step.name) {
        let tally = tally(context, units.iter().filter(|unit| unit.step() == name), ledger);
        let Tally { passed, failed, remaining, never_run, seconds } = tally;
        if passed + failed + remaining > 0 {
            text.push_str(&format!(
                "{name:12} {seconds:>8.1}  {passed:>6}  {failed:>6}  {remaining:>9}  {never_run:>9}\n"
            ));
        }
    }
    for unit @ Unit { name, inputs, .. } in units {
        let inputs = context.sources.fingerprint(*inputs);
        match ledger.current(name, inputs) {
            Some(record) if !record.passed => {
                let reason = record.summary.lines().next().unwrap_or_default();
                text.push_str(&format!("FAILED {name}: {reason}\n"));
            }
            Some(_) if ledger.has_ever_failed(name, inputs) => {
                text.push_str(&format!("flaky {name}: it passed after failing on the same sources\n"));
            }
            None if awaits_retry(context, unit, ledger) => {
                text.push_str(&format!("unresolved {name}: it failed on earlier sources\n"));
            }
            _ => {}
        }
    }
    text + &format!("results: {}\n", context.repository.shown(&ledger.path))
}

#[cfg(test)]
mod tests;
