//! Whether a scenario's seeds, taken together, reached what the scenario is meant to test.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::process::{Failure, none_found};

/// For one seed in so many, a history may be too hard for the checker.
const UNDECIDED_PART: u64 = 20;
/// The counters for pairs of features, of which there are too many for the gate's seeds.
const PAIR_PREFIX: &str = "pair:";

/// What some seeds of one scenario reached.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Coverage {
    pub(super) seeds: u64,
    /// Histories that were too hard for the checker.
    pub(super) undecided: u64,
    pub(super) sometimes: BTreeMap<String, u64>,
}

impl Coverage {
    pub(super) fn add(&mut self, other: &Coverage) {
        self.seeds += other.seeds;
        self.undecided += other.undecided;
        for (name, count) in &other.sometimes {
            *self.sometimes.entry(name.clone()).or_default() += count;
        }
    }

    /// The required counters that are still zero.
    pub(super) fn missing(&self, requires_pairs: bool) -> impl Iterator<Item = &String> {
        let zero = self.sometimes.iter().filter(|(_, count)| **count == 0).map(|(name, _)| name);
        zero.filter(move |name| requires_pairs || !name.starts_with(PAIR_PREFIX))
    }

    /// Fails if a required counter is zero, or if too many histories stayed undecided. Returns a summary.
    pub(super) fn judge(&self, requires_pairs: bool) -> Result<String, Failure> {
        let Coverage { seeds, undecided, .. } = *self;
        let never = |name| format!("`{name}` never happened in {seeds} seeds");
        let mut wrong: Vec<String> = self.missing(requires_pairs).map(never).collect();
        if undecided > seeds / UNDECIDED_PART {
            wrong.push(format!("{undecided} histories of {seeds} seeds were too hard to judge"));
        }
        none_found(wrong)?;
        let pairs = self.sometimes.iter().filter(|(name, _)| name.starts_with(PAIR_PREFIX));
        Ok(match (pairs.clone().filter(|(_, count)| **count > 0).count(), pairs.count()) {
            (_, 0) => format!("{seeds} seeds"),
            (occurred, possible) => format!("{seeds} seeds, {occurred} of {possible} pairs of features"),
        })
    }
}
