//! What one node knows about a profile, in the form that it sends to the node that was asked.

use serde::{Deserialize, Serialize};

use super::samples::{Sizes, heaviest};
use super::table::{Entry, REST, Subject, Table};
use super::usage::{Usage, UseSet};

/// Hot keys that a node reports. More than a reply shows, since the nodes' rankings differ.
const HOT_KEYS_MAX: usize = 32;
const MS: u64 = 1_000_000;

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(super) window_ms: u64,
    pub(crate) observed_ms: u64,
    pub(crate) usage: Usage,
    pub(super) possible: UseSet,
    pub(super) sizes: Sizes,
    pub(super) hot_keys: Vec<(Vec<u8>, u64)>,
}

/// A line of the list of keyspaces and prefixes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(super) name: Vec<u8>,
    pub(super) is_keyspace: bool,
    pub(super) reads: u64,
    pub(super) writes: u64,
    pub(super) window_ms: u64,
}

impl Summary {
    /// Adds another node's.
    pub(super) fn add(&mut self, other: &Summary) {
        self.window_ms = self.window_ms.max(other.window_ms);
        self.observed_ms = self.observed_ms.max(other.observed_ms);
        self.usage.add(&other.usage);
        self.possible.add(&other.possible);
        self.sizes.add(&other.sizes);
        self.hot_keys.extend_from_slice(&other.hot_keys);
    }
}

pub(crate) fn observed_ms(entry: &Entry, now_ns: u64) -> u64 {
    now_ns.saturating_sub(entry.started_ns) / MS
}

fn window_ms(entry: &Entry, now_ns: u64) -> u64 {
    now_ns.saturating_sub(entry.window_start_ns) / MS
}

/// O(entries).
pub(crate) fn summarize(table: &mut Table, subject: &Subject, now_ns: u64) -> Summary {
    table.settle();
    let entries: Vec<&Entry> = match subject {
        Subject::Default => table.entries.iter().filter(|entry| !entry.is_claimed).collect(),
        Subject::Database(home) => vec![table.database_entry(*home)],
        Subject::Prefix(prefix) => table.prefix_entry(prefix).into_iter().collect(),
    };
    let first = entries.first().copied().unwrap_or(&table.entries[REST]);
    let mut summary = Summary {
        window_ms: window_ms(first, now_ns),
        observed_ms: observed_ms(first, now_ns),
        // For `default`, whatever a prefix used before it had an entry was counted in the first one.
        possible: match subject {
            Subject::Prefix(prefix) if entries.is_empty() => table.shared_set(prefix).clone(),
            _ => first.possible.clone(),
        },
        ..Summary::default()
    };
    for entry in &entries {
        summary.usage.add(&entry.usage);
        summary.sizes.add(&entry.sizes);
    }
    for entry in &entries {
        if *subject == Subject::Default {
            // Another entry of `default` has counted these requests.
            summary.usage.include(&entry.repeated);
        } else {
            summary.usage.add(&entry.repeated);
        }
    }
    // A key that was sampled once may have been used once.
    let counters = entries.iter().flat_map(|entry| entry.hot_keys.counters());
    let mut counters: Vec<_> = counters.filter(|it| it.samples > 1 && it.weight > 0).collect();
    if counters.len() > 2 * HOT_KEYS_MAX {
        counters.select_nth_unstable_by_key(2 * HOT_KEYS_MAX, |it| std::cmp::Reverse(it.weight));
        counters.truncate(2 * HOT_KEYS_MAX);
    }
    summary.hot_keys = heaviest(counters.iter().map(|it| (&it.name[..], it.weight)), HOT_KEYS_MAX);
    summary
}

/// All keyspaces, `default` first, and the prefixes that have had requests. O(entries).
pub(crate) fn rows(table: &mut Table, now_ns: u64) -> Vec<Row> {
    table.settle();
    let unclaimed = || table.entries.iter().filter(|entry| !entry.is_claimed);
    let default = Row {
        name: b"default".to_vec(),
        is_keyspace: true,
        reads: unclaimed().map(|entry| entry.usage.reads).sum(),
        writes: unclaimed().map(|entry| entry.usage.writes).sum(),
        window_ms: window_ms(&table.entries[REST], now_ns),
    };
    let others = table.entries.iter().filter(|entry| !entry.name.is_empty()).map(|entry| Row {
        name: entry.name.clone(),
        is_keyspace: entry.is_claimed,
        reads: entry.usage.reads + entry.repeated.reads,
        writes: entry.usage.writes + entry.repeated.writes,
        window_ms: window_ms(entry, now_ns),
    });
    [default].into_iter().chain(others.filter(|row| row.is_keyspace || row.reads + row.writes > 0)).collect()
}
