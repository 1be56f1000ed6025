//! The steps `seeds`, `plants` and `determinism`. The gate uses the checked-in seeds, and a long run fresh ones.

use std::ops::Range;

use super::Context;
use super::coverage::Coverage;
use super::rare_seeds::RareSeeds;
use super::seeds::{self, PlantSeeds, Scenario};
use super::simulator::batches;
use super::sources::Inputs;
use super::unit::{Passed, Unit};
use crate::process::Failure;

/// The seeds of one unit of a long run.
const LIBRARY_BATCH: u64 = 1_000;
const NODE_BATCH: u64 = 200;
/// The seeds whose traces are compared.
const TRACED_SEEDS: u64 = 4;
const TRACED_SEEDS_LONG: u64 = 50;
/// The whole-node seeds of one unit of a long run. Each takes seconds in the debug build.
const TRACED_NODE_BATCH: u64 = 10;

/// No seed violates a property, and every coverage counter rises above zero.
pub(super) fn seeds(context: &Context) -> Result<Vec<Unit>, Failure> {
    let scenarios = scenarios(context)?;
    if context.long {
        return Ok(scenarios.iter().flat_map(fresh_seeds).collect());
    }
    let unit = |scenario: Scenario| {
        let (name, inputs) = (format!("seeds/{}", scenario.name), inputs(context, scenario.is_library));
        Unit::new(name, move |context| sweep_gate_seeds(context, &scenario)).depending_on(inputs)
    };
    Ok(scenarios.into_iter().map(unit).collect())
}

/// Any change to the code may alter what a seed does. So if the recorded seeds miss a rare situation, it gets further ones before it
/// counts as lost.
fn sweep_gate_seeds(context: &Context, scenario: &Scenario) -> Result<String, Failure> {
    let recorded = RareSeeds::read(context.repository)?;
    let rare = recorded.of(&scenario.name).map(|seed| seed..seed + 1);
    let further = batches(scenario.further_range(), scenario.gate_seeds);
    let mut total = Coverage::default();
    for seeds in std::iter::once(scenario.gate_range()).chain(rare).chain(further) {
        total.add(&context.simulator()?.sweep(&scenario.name, seeds)?);
        if total.missing(false).next().is_none() {
            break;
        }
    }
    total.judge(false)
}

/// A scenario's batches, named by their offsets from the first fresh seed, and the sum of their coverage.
fn fresh_seeds(scenario: &Scenario) -> Vec<Unit> {
    let batch = |offsets: Range<u64>| {
        let name = scenario.name.clone();
        Unit::seeded(format!("seeds/{name}/{offsets:?}"), move |context, fresh| {
            let seeds = shifted(&offsets, fresh);
            let summary = format!("seeds {seeds:?}");
            Ok(Passed { summary, coverage: Some(context.simulator()?.sweep(&name, seeds)?) })
        })
        .depending_on(Inputs::Crates)
        .long_only_if(true)
    };
    let size = if scenario.is_library { LIBRARY_BATCH } else { NODE_BATCH };
    let mut units: Vec<Unit> = batches(0..scenario.long_seeds, size).map(batch).collect();
    let names = units.iter().map(|unit| unit.name.clone()).collect();
    units.push(Unit::sum(format!("seeds/{}/coverage", scenario.name), names));
    units
}

/// Each injected bug is caught by a checker or an invariant, at a seed that passes without it.
pub(super) fn plants(context: &Context) -> Result<Vec<Unit>, Failure> {
    let (scenarios, recorded) = (scenarios(context)?, PlantSeeds::read(context.repository)?);
    let units = context.simulator()?.plants()?.into_iter().map(|plant| {
        let is_library = scenarios.iter().any(|row| row.name == plant.scenario && row.is_library);
        let gate_seed = recorded.first(&plant.name);
        Unit::seeded(format!("plants/{}/{}", plant.scenario, plant.name), move |context, fresh| {
            let first = if context.long { fresh } else { gate_seed };
            let violation = context.simulator()?.catch(&plant, first, &context.controls)?;
            Ok(format!("attempt {}, {violation}", violation.seed - first + 1))
        })
        .depending_on(inputs(context, is_library))
        .long_only_if(context.long)
    });
    Ok(units.collect())
}

/// The same seeds leave the same traces in two processes, and in a debug build, which has no injected bugs.
pub(super) fn determinism(context: &Context) -> Result<Vec<Unit>, Failure> {
    let units = |scenario: &Scenario| {
        let Scenario { name, is_library, first_seed, .. } = scenario;
        let unit = |part: &str, offsets: Range<u64>, with_debug: bool| {
            let (scenario, gate_seed) = (name.clone(), *first_seed);
            let compare = move |context: &Context, fresh| {
                let seeds = shifted(&offsets, if context.long { fresh } else { gate_seed });
                compare_traces(context, &scenario, &seeds, with_debug)
            };
            Unit::seeded(format!("determinism/{name}{part}"), compare)
                .depending_on(inputs(context, *is_library))
        };
        if context.long {
            let size = if *is_library { TRACED_SEEDS_LONG } else { TRACED_NODE_BATCH };
            let batch = |offsets| unit(&format!("/{offsets:?}"), offsets, true).long_only_if(true);
            return batches(0..TRACED_SEEDS_LONG, size).map(batch).collect();
        }
        // Whole nodes take seconds for each seed in the debug build.
        vec![unit("", 0..TRACED_SEEDS, *is_library)]
    };
    Ok(scenarios(context)?.iter().flat_map(units).collect())
}

fn compare_traces(
    context: &Context,
    scenario: &str,
    seeds: &Range<u64>,
    with_debug: bool,
) -> Result<String, Failure> {
    let first = context.simulator()?.trace_hash(scenario, seeds)?;
    let mut others = vec![("a second process", context.simulator()?)];
    if with_debug {
        others.push(("the debug build", context.debug_simulator()?));
    }
    for (name, simulator) in others {
        let hash = simulator.trace_hash(scenario, seeds)?;
        if hash != first {
            return Err(Failure::found(format!("seeds {seeds:?}: trace hash {first}, but {hash} in {name}")));
        }
    }
    Ok(format!("seeds {seeds:?}"))
}

fn scenarios(context: &Context) -> Result<Vec<Scenario>, Failure> {
    seeds::scenarios(context.repository, &context.simulator()?)
}

/// A long run's seeds follow from all crates, so its library scenarios depend on all of them too.
fn inputs(context: &Context, is_library: bool) -> Inputs {
    if is_library && !context.long { Inputs::Libraries } else { Inputs::Crates }
}

fn shifted(offsets: &Range<u64>, first: u64) -> Range<u64> {
    first + offsets.start..first + offsets.end
}

#[cfg(test)]
mod tests;
