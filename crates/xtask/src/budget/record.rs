//! The checked-in counts, and how new ones are judged against them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The share by which a count may differ from its record.
const TOLERANCE: f64 = 0.02;
/// Fractions are rounded to hundredths, so a difference of one hundredth may be none.
const ROUNDING: f64 = 0.015;

/// The cost of one operation.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Count {
    pub(super) instructions: u64,
    pub(super) allocations: f64,
    /// Only a workload of many connections has rounds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) round: Option<Round>,
}

/// What all nodes do while each connection sends one operation.
#[derive(Clone, Copy, Default, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Round {
    pub(super) syncs: f64,
    pub(super) frames: f64,
    pub(super) flushes: f64,
}

impl Count {
    /// How this count differs from `recorded` by more than the tolerance, one entry for each figure.
    fn changes(self, recorded: Count) -> Vec<String> {
        let (old, new) = (recorded.round.unwrap_or_default(), self.round.unwrap_or_default());
        let figures = [
            ("instructions", recorded.instructions as f64, self.instructions as f64),
            ("allocations", recorded.allocations, self.allocations),
            ("syncs of a round", old.syncs, new.syncs),
            ("frames of a round", old.frames, new.frames),
            ("flushes of a round", old.flushes, new.flushes),
        ];
        figures
            .into_iter()
            .filter(|(_, old, new)| (new - old).abs() > (old * TOLERANCE).max(ROUNDING))
            .map(|(what, old, new)| {
                format!("{what} {} from {old} to {new}", if new > old { "rose" } else { "fell" })
            })
            .collect()
    }
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Row {
    #[serde(flatten)]
    pub(super) count: Count,
    /// Why the count last changed by more than the tolerance.
    reason: String,
}

#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    /// What the counts depend on, besides the sources.
    pub(super) platform: String,
    pub(super) workloads: BTreeMap<String, Row>,
}

impl Record {
    /// What keeps these counts from passing, one line each.
    pub(super) fn differences(&self, counts: &BTreeMap<String, Count>) -> Vec<String> {
        let mut found = Vec::new();
        for (name, count) in counts {
            let problems = match self.workloads.get(name) {
                None => vec!["no count is recorded".to_string()],
                Some(row) if row.reason.trim().is_empty() => vec!["the record gives no reason".to_string()],
                Some(row) => count.changes(row.count),
            };
            found.extend(problems.iter().map(|problem| format!("{name}: {problem}")));
        }
        let removed = self.workloads.keys().filter(|name| !counts.contains_key(*name));
        found.extend(removed.map(|name| format!("{name}: the workload is recorded, but did not run")));
        found
    }

    /// The record of these counts. Those that are within the tolerance keep their reasons.
    pub(super) fn updated(&self, counts: &BTreeMap<String, Count>, platform: String, reason: &str) -> Record {
        let row = |(name, count): (&String, &Count)| {
            let is_valid = |row: &&Row| count.changes(row.count).is_empty() && !row.reason.trim().is_empty();
            let reason = self.workloads.get(name).filter(is_valid).map_or(reason, |row| &row.reason);
            (name.clone(), Row { count: *count, reason: reason.to_string() })
        };
        Record { platform, workloads: counts.iter().map(row).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(rows: &[(&str, u64, f64)]) -> BTreeMap<String, Count> {
        let entry = |&(name, instructions, allocations): &(&str, u64, f64)| {
            (name.to_string(), Count { instructions, allocations, round: None })
        };
        rows.iter().map(entry).collect()
    }

    fn record(rows: &[(&str, u64, f64)], reason: &str) -> Record {
        Record::default().updated(&counts(rows), String::new(), reason)
    }

    #[test]
    fn a_change_of_over_two_percent_fails_in_either_direction() {
        for (recorded, counted, expected) in [
            ((1_000, 5.0), (1_020, 5.09), ""),
            ((1_000, 5.0), (980, 4.91), ""),
            ((1_000, 5.0), (1_021, 5.0), "set: instructions rose from 1000 to 1021"),
            ((1_000, 5.0), (979, 5.0), "set: instructions fell from 1000 to 979"),
            ((1_000, 5.0), (1_000, 5.11), "set: allocations rose from 5 to 5.11"),
            ((1_000, 0.1), (1_000, 0.11), ""),
            ((1_000, 0.0), (1_000, 0.02), "set: allocations rose from 0 to 0.02"),
        ] {
            let record = record(&[("set", recorded.0, recorded.1)], "first");
            assert_eq!(record.differences(&counts(&[("set", counted.0, counted.1)])).join("\n"), expected);
        }
    }

    #[test]
    fn the_figures_of_a_round_are_recorded_and_judged_too() {
        let with_syncs = |syncs| {
            let round = Some(Round { syncs, frames: 3.0, flushes: 7.5 });
            BTreeMap::from([("set".to_string(), Count { instructions: 1, allocations: 0.0, round })])
        };
        let record = Record::default().updated(&with_syncs(2.0), String::new(), "first");
        let record: Record = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
        assert!(record.differences(&with_syncs(2.03)).is_empty());
        assert_eq!(record.differences(&with_syncs(2.5)), ["set: syncs of a round rose from 2 to 2.5"]);
    }

    #[test]
    fn the_record_needs_exactly_the_workloads_and_a_reason_for_each() {
        let record = record(&[("get", 1, 0.0), ("old", 1, 0.0)], " ");
        let expected = [
            "get: the record gives no reason",
            "new: no count is recorded",
            "old: the workload is recorded, but did not run",
        ];
        assert_eq!(record.differences(&counts(&[("get", 1, 0.0), ("new", 1, 0.0)])), expected);
    }

    #[test]
    fn an_update_gives_its_reason_only_to_the_counts_that_need_one() {
        let old = record(&[("get", 1_000, 1.0), ("old", 1, 0.0), ("set", 1_000, 1.0)], "first");
        let counts = counts(&[("get", 1_010, 1.0), ("new", 1, 0.0), ("set", 1_000, 2.0)]);
        let new = old.updated(&counts, "other".to_string(), "second");
        let rows: Vec<_> = new.workloads.values().map(|row| (row.count.instructions, &*row.reason)).collect();
        assert_eq!(rows, [(1_010, "first"), (1, "second"), (1_000, "second")]);
        assert!(new.differences(&counts).is_empty());
        assert_eq!(serde_json::from_str::<Record>(&serde_json::to_string(&new).unwrap()).unwrap(), new);
    }
}
