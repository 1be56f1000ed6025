//! The seeds that reach what the gate's own seeds of a scenario miss, and `cargo xtask rare-seeds`, which records them.
//!
//! The last coverage counter can take hundreds of consecutive seeds, of which only a few add anything.

use std::collections::BTreeSet;

use super::seeds::{self, Scenario};
use super::simulator::Simulator;
use crate::process::{Failure, none_found};
use crate::repository::Repository;

pub(super) const FILE: &str = "crates/xtask/seeds/rare.txt";
const HEADER: &str = "\
# The seeds that the gate tries first while a coverage counter of their scenario is zero.
# `cargo xtask rare-seeds` rewrites this file.
";

/// The recorded seeds, each with its scenario.
pub(super) struct RareSeeds(BTreeSet<(String, u64)>);

impl RareSeeds {
    pub(super) fn read(repository: &Repository) -> Result<RareSeeds, Failure> {
        let rows = seeds::read_rows(repository, FILE, seeds::name_and_seed)?;
        Ok(RareSeeds(rows.into_iter().collect()))
    }

    pub(super) fn of(&self, scenario: &str) -> impl Iterator<Item = u64> {
        self.0.iter().filter(move |(name, _)| name == scenario).map(|(_, seed)| *seed)
    }

    fn replace(&mut self, scenario: &str, seeds: &[u64]) {
        self.0.retain(|(name, _)| name != scenario);
        self.0.extend(seeds.iter().map(|seed| (scenario.to_string(), *seed)));
    }

    fn write(&self, repository: &Repository) -> Result<(), Failure> {
        seeds::write_seeds(repository, FILE, HEADER, self.0.iter().map(|(name, seed)| (name, seed)))
    }
}

/// Searches and records the seeds of the scenarios with these `names`, or of all if there is none.
pub(super) fn rewrite(
    repository: &Repository,
    simulator: &Simulator,
    names: &[String],
) -> Result<(), Failure> {
    let mut scenarios = seeds::scenarios(repository, simulator)?;
    let unknown = names.iter().filter(|&name| scenarios.iter().all(|scenario| scenario.name != *name));
    none_found(unknown.map(|name| format!("no scenario has the name {name}")).collect())?;
    scenarios.retain(|scenario| names.is_empty() || names.contains(&scenario.name));
    let mut recorded = RareSeeds::read(repository)?;
    for scenario in &scenarios {
        let found = search(simulator, scenario)?;
        println!("{}: {} rare seeds", scenario.name, found.len());
        recorded.replace(&scenario.name, &found);
        // After each scenario, so that an interrupted search keeps what it has found.
        recorded.write(repository)?;
    }
    Ok(())
}

/// Each further seed that is the first to raise a required counter. Fails if one stays zero, as the gate would.
fn search(simulator: &Simulator, scenario: &Scenario) -> Result<Vec<u64>, Failure> {
    let mut total = simulator.sweep(&scenario.name, scenario.gate_range())?;
    let mut found = Vec::new();
    for seed in scenario.further_range() {
        let missing_before = total.missing(false).count();
        if missing_before == 0 {
            break;
        }
        total.add(&simulator.sweep(&scenario.name, seed..seed + 1)?);
        let missing = total.missing(false).count();
        if missing < missing_before {
            println!("{}: after seed {seed}, {missing} counters are zero", scenario.name);
            found.push(seed);
        }
    }
    total.judge(false).map_err(|failure| Failure::found(format!("{}: {failure}", scenario.name)))?;
    Ok(found)
}
