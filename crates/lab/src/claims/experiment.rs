//! What the experiments share: repetition over seeds, and common set-ups.

use std::ops::ControlFlow;

use super::{Effort, Finding, Verdict};
use crate::sim::{self, Options};
use crate::testbed::history::median;
use crate::testbed::{Error, MS, Result, Testbed, in_parallel, workload};

/// Defines a [`super::Claim`] from its number, text, method and fallible experiment.
macro_rules! claim {
    ($number:literal, $text:literal, $how:literal, $experiment:expr) => {
        $crate::claims::Claim {
            number: $number,
            part: $crate::claims::experiment::part($number),
            text: $text,
            how: $how,
            measure: |effort| $crate::claims::experiment::conclude(effort, $experiment),
        }
    };
}
pub(super) use claim;

pub(super) const fn part(number: u8) -> &'static str {
    match number {
        ..=13 => "replication",
        14..=26 => "partitioning",
        27..=38 => "coordination",
        39..=48 => "recovery",
        _ => "ordering and choice",
    }
}

/// A failed experiment has no control that differs, so reports show it as inconclusive.
pub(super) fn conclude(effort: Effort, experiment: fn(Effort) -> Result<Finding>) -> Finding {
    let result = std::panic::catch_unwind(|| experiment(effort))
        .unwrap_or_else(|_| Err(Error::new("an assertion failed")));
    let failed = |error| Finding::new(false, format!("The experiment failed: {error}."));
    Finding { seeds: effort.seeds, ..result.unwrap_or_else(failed) }
}

type PerSeed<'a, T> = &'a (dyn Fn(u64) -> Result<T> + Sync);

impl Effort {
    pub(super) fn columns(self, run: PerSeed<'_, Vec<f64>>) -> Result<Vec<Vec<f64>>> {
        let rows = in_parallel(self.seeds as usize, &|index| run(self.first_seed.wrapping_add(index as u64)));
        let rows = rows.into_iter().collect::<Result<Vec<_>>>()?;
        let width = rows.first().ok_or_else(|| Error::new("there are no seeds"))?.len();
        Ok((0..width).map(|column| rows.iter().map(|row| row[column]).collect()).collect())
    }

    /// The median over the seeds of each figure.
    pub(super) fn median<const N: usize>(self, run: PerSeed<'_, [f64; N]>) -> Result<[f64; N]> {
        let columns = self.columns(&|seed| run(seed).map(Vec::from))?;
        Ok(std::array::from_fn(|column| median(&columns[column])))
    }

    /// The sum over the seeds of each count, so that one bad seed shows.
    pub(super) fn total<const N: usize>(self, run: PerSeed<'_, [f64; N]>) -> Result<[f64; N]> {
        let columns = self.columns(&|seed| run(seed).map(Vec::from))?;
        Ok(std::array::from_fn(|column| columns[column].iter().sum()))
    }

    /// The median over the seeds of `run(x, seed)`, for each `x`.
    pub(super) fn sweep(
        self,
        xs: &[u64],
        run: &(dyn Fn(u64, u64) -> Result<f64> + Sync),
    ) -> Result<Vec<f64>> {
        let columns = self.columns(&|seed| xs.iter().map(|x| run(*x, seed)).collect())?;
        Ok(columns.iter().map(|column| median(column)).collect())
    }

    /// Adds `runs` seeds of a scenario per seed to a safety claim. One violation refutes the claim.
    pub(super) fn stress(self, scenario: &str, runs: u64, mut finding: Finding) -> Result<Finding> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let options = Options {
            plant: None,
            trace: None,
            threads,
            stop_at_violation: false,
            progress: &mut |_| ControlFlow::Continue(()),
        };
        let seeds = self.first_seed..self.first_seed.saturating_add(self.seeds.saturating_mul(runs));
        let report = sim::run(Some(scenario), seeds, options).map_err(Error::new)?;
        if let Some(violation) = report.violations.first() {
            finding.verdict = Verdict::DoesNotHold;
            finding.because =
                format!("Seed {} of scenario {scenario} violates {}.", violation.seed, violation.property);
        }
        let name = format!("violations in {} seeds of scenario {scenario}", report.seeds);
        Ok(finding.figure(name, report.violations.len() as f64, ""))
    }
}

/// A cluster with keyspace `lab`, which has one partition with a replica on every node.
pub(super) fn replicated(nodes: u64, replication: &str, seed: u64) -> Result<Testbed> {
    Testbed::with_keyspace(nodes, &format!("REPLICATION {replication} REPLICAS {nodes}"), seed)
}

/// Requests per second with clients at every node.
fn capacity(mut bed: Testbed, read_share: f64) -> Result<f64> {
    workload::fill(&mut bed)?;
    let nodes = bed.nodes();
    let clients = workload::mixed(&nodes, 48 * nodes.len(), read_share);
    Ok(workload::run(&mut bed, clients, 20 * MS)?.per_second())
}

/// The capacity of a keyspace that is replicated on each of these numbers of nodes.
pub(super) fn capacities(
    effort: Effort,
    sizes: &[u64],
    replication: &str,
    read_share: f64,
) -> Result<Vec<f64>> {
    effort.sweep(sizes, &|nodes, seed| capacity(replicated(nodes, replication, seed)?, read_share))
}

/// The last value as a multiple of the first.
pub(super) fn growth(values: &[f64]) -> f64 {
    values[values.len() - 1] / values[0]
}

/// Whether `rates` grow at least 80 % as much as the numbers of nodes.
pub(super) fn scales(nodes: &[u64], rates: &[f64]) -> bool {
    growth(rates) >= 0.8 * nodes[nodes.len() - 1] as f64 / nodes[0] as f64
}
