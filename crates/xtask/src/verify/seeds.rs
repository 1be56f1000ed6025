//! The checked-in seeds in `crates/xtask/seeds`, and `cargo xtask seeds`, which rewrites those of the injected bugs.

use std::collections::BTreeMap;
use std::ops::Range;

use super::simulator::{Controls, Simulator};
use crate::process::{Failure, none_found, read_file, write_file};
use crate::repository::Repository;

pub(super) const SCENARIOS_FILE: &str = "crates/xtask/seeds/scenarios.txt";
pub(super) const PLANTS_FILE: &str = "crates/xtask/seeds/plants.txt";
const PLANTS_HEADER: &str = "\
# The seed at which the gate starts its search for each injected bug; 1 for a bug that is not listed.
# `cargo xtask seeds` rewrites this file with seeds that catch the bugs.
";

/// While a coverage counter is zero, the gate runs further seeds, up to this multiple of its count.
const COVERAGE_ROUNDS: u64 = 5;

/// A row of the scenarios' file, which explains the columns.
#[derive(Clone, Debug)]
pub(super) struct Scenario {
    pub(super) name: String,
    pub(super) is_library: bool,
    pub(super) first_seed: u64,
    pub(super) gate_seeds: u64,
    pub(super) long_seeds: u64,
}

impl Scenario {
    /// The seeds that the gate always runs.
    pub(super) fn gate_range(&self) -> Range<u64> {
        self.first_seed..self.first_seed + self.gate_seeds
    }

    /// The seeds that it may add while a coverage counter is zero.
    pub(super) fn further_range(&self) -> Range<u64> {
        self.gate_range().end..self.first_seed + COVERAGE_ROUNDS * self.gate_seeds
    }
}

/// Reads the scenarios' file. Fails if it lacks a scenario that `simulator` has.
pub(super) fn scenarios(repository: &Repository, simulator: &Simulator) -> Result<Vec<Scenario>, Failure> {
    let count = |text: &str| text.parse().ok().filter(|count| *count > 0);
    let scenarios = read_rows(repository, SCENARIOS_FILE, |columns| match *columns {
        [name, kind @ ("library" | "node"), first, gate, long] => Some(Scenario {
            name: name.to_string(),
            is_library: kind == "library",
            first_seed: first.parse().ok()?,
            gate_seeds: count(gate)?,
            long_seeds: count(long)?,
        }),
        _ => None,
    })?;
    let mut unlisted = simulator.scenarios()?;
    unlisted.retain(|known| scenarios.iter().all(|row| row.name != known.name));
    none_found(unlisted.iter().map(|it| format!("add scenario {} to {SCENARIOS_FILE}", it.name)).collect())?;
    Ok(scenarios)
}

/// Where the gate's search for each injected bug starts.
pub(super) struct PlantSeeds(BTreeMap<String, u64>);

impl PlantSeeds {
    pub(super) fn read(repository: &Repository) -> Result<PlantSeeds, Failure> {
        Ok(PlantSeeds(read_rows(repository, PLANTS_FILE, name_and_seed)?.into_iter().collect()))
    }

    pub(super) fn first(&self, plant: &str) -> u64 {
        self.0.get(plant).copied().unwrap_or(1)
    }

    fn write(&self, repository: &Repository) -> Result<(), Failure> {
        write_seeds(repository, PLANTS_FILE, PLANTS_HEADER, self.0.iter())
    }
}

/// Advances each bug's seed to the next one that catches it, and drops the bugs that no longer exist.
/// `names` selects bugs by their own name or their scenario's; if it is empty, it selects all.
pub(super) fn rewrite(
    repository: &Repository,
    simulator: &Simulator,
    names: &[String],
) -> Result<(), Failure> {
    let mut plants = simulator.plants()?;
    let unknown =
        names.iter().filter(|&name| plants.iter().all(|it| it.name != *name && it.scenario != *name));
    none_found(unknown.map(|name| format!("no injected bug has the name or scenario {name}")).collect())?;
    let mut seeds = PlantSeeds::read(repository)?;
    seeds.0.retain(|name, _| plants.iter().any(|plant| plant.name == *name));
    plants.retain(|plant| names.is_empty() || names.contains(&plant.name) || names.contains(&plant.scenario));
    let controls = Controls::default();
    let mut missed = Vec::new();
    for plant in plants {
        match simulator.catch(&plant, seeds.first(&plant.name), &controls) {
            Ok(violation) => {
                println!("{}: {violation}", plant.name);
                seeds.0.insert(plant.name, violation.seed);
                // After each bug, so that an interrupted search keeps what it has found.
                seeds.write(repository)?;
            }
            Err(failure) => missed.push(format!("{}: {failure}", plant.name)),
        }
    }
    none_found(missed)
}

pub(super) fn name_and_seed(columns: &[&str]) -> Option<(String, u64)> {
    match *columns {
        [name, seed] => Some((name.to_string(), seed.parse().ok()?)),
        _ => None,
    }
}

/// Writes `header`, and then the rows in the form that [`name_and_seed`] parses.
pub(super) fn write_seeds<'a>(
    repository: &Repository,
    file: &str,
    header: &str,
    rows: impl Iterator<Item = (&'a String, &'a u64)>,
) -> Result<(), Failure> {
    let lines = rows.map(|(name, seed)| format!("{name} {seed}\n"));
    let text: String = std::iter::once(header.to_string()).chain(lines).collect();
    write_file(&repository.root.join(file), &text)
}

/// Parses each line that is neither blank nor a comment, from its whitespace-separated columns.
pub(super) fn read_rows<T>(
    repository: &Repository,
    file: &str,
    parse: impl Fn(&[&str]) -> Option<T>,
) -> Result<Vec<T>, Failure> {
    let text = read_file(&repository.root.join(file))?;
    let rows = text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty() && !line.starts_with('#'));
    rows.map(|(line, number)| {
        parse(&line.split_whitespace().collect::<Vec<_>>())
            .ok_or_else(|| Failure::found(format!("{file}:{number}: invalid row `{line}`")))
    })
    .collect()
}
