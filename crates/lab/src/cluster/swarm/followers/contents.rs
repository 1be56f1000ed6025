//! Keys and values in a form that does not depend on how a store has encoded or ordered them.

use std::collections::BTreeMap;

use keypact_data::{Command, Partition};
use keypact_migrate::import::original_deadline;
use keypact_resp::Value;
use keypact_simulator::Violation;

use crate::cluster::feeds::change::{each, parse, received, text};
use crate::cluster::history::{field, items};
use crate::cluster::swarm::snapshot::FROZEN_MS;

#[derive(Clone, PartialEq, Debug)]
pub(super) struct Entry {
    /// The type, and then the elements.
    value: Vec<String>,
    /// Under the empty name the key's own, and otherwise those of its fields.
    deadlines_ms: BTreeMap<String, i64>,
}

impl Entry {
    /// Whether Redis needs a module for it.
    pub(super) fn needs_module(&self) -> bool {
        matches!(&*self.value[0], "ReJSON-RL" | "MBbloom--" | "trietype0")
    }

    fn equals_but_for_times(&self, other: &Entry) -> bool {
        self.value == other.value && self.deadlines_ms.keys().eq(other.deadlines_ms.keys())
    }

    pub(super) fn earliest_deadline_ms(&self) -> Option<i64> {
        self.deadlines_ms.values().copied().min()
    }
}

/// Runs a read command.
pub(super) fn read(partition: &Partition, words: &[&[u8]]) -> Value {
    received(&partition.read(FROZEN_MS, &Command::from_parts(words).expect("the command is valid")))
}

fn show(value: &Value) -> String {
    match value {
        Value::Array(parts) | Value::Set(parts) => parts.iter().map(show).collect::<Vec<_>>().join(" "),
        value => text(value).map_or_else(|| format!("{value:?}"), |text| text.0.escape_ascii().to_string()),
    }
}

fn elements(value: &Value) -> Vec<String> {
    match value {
        Value::Array(parts) | Value::Set(parts) => parts.iter().map(show).collect(),
        Value::Map(pairs) => {
            pairs.iter().map(|(name, value)| format!("{}={}", show(name), show(value))).collect()
        }
        value => vec![show(value)],
    }
}

/// The groups with their pending entries, but without the times of delivery.
fn describe_groups(partition: &Partition, key: &[u8]) -> Vec<String> {
    let mut lines = Vec::new();
    for group in items(&read(partition, &[b"XINFO", b"GROUPS", key])).unwrap_or_default() {
        lines.extend(elements(group));
        let name = field(group, "name").and_then(Value::as_bytes).unwrap_or_default();
        let pending = read(partition, &[b"XPENDING", key, name, b"-", b"+", b"1000000"]);
        // An entry has its id, its consumer, its idle time and its number of deliveries.
        let describe = |entry: &Value| {
            let parts = items(entry).unwrap_or_default();
            Some(format!("{} {} {}", show(&parts[0]), show(&parts[1]), show(&parts[3])))
        };
        let entries: Vec<String> = each(&pending, describe).unwrap_or_default();
        lines.extend(entries);
    }
    lines
}

fn describe(partition: &Partition, key: &[u8]) -> Entry {
    let ask = |name: &str, rest: &[&[u8]]| read(partition, &[&[name.as_bytes(), key], rest].concat());
    let kind = ask("TYPE", &[]).as_status().map(<[u8]>::to_vec).unwrap_or_default();
    let own_deadline_ms = parse(&ask("PEXPIRETIME", &[])).unwrap_or(-1);
    let mut deadlines_ms = BTreeMap::from([(String::new(), own_deadline_ms)]);
    let mut value = match &kind[..] {
        b"string" => elements(&ask("GET", &[])),
        b"list" => elements(&ask("LRANGE", &[b"0", b"-1"])),
        b"set" => elements(&ask("SMEMBERS", &[])),
        b"zset" => elements(&ask("ZRANGE", &[b"0", b"-1", b"WITHSCORES"])),
        b"stream" => [elements(&ask("XRANGE", &[b"-", b"+"])), describe_groups(partition, key)].concat(),
        b"ReJSON-RL" => elements(&ask("JSON.GET", &[])),
        b"MBbloom--" | b"trietype0" => elements(&ask("DUMP", &[])),
        _ => {
            for name in items(&ask("HKEYS", &[])).unwrap_or_default() {
                let reply = ask("HPEXPIRETIME", &[b"FIELDS", b"1", name.as_bytes().unwrap_or_default()]);
                deadlines_ms.insert(format!("field {}", show(name)), show(&reply).parse().unwrap_or(-1));
            }
            elements(&ask("HGETALL", &[]))
        }
    };
    if matches!(&kind[..], b"set" | b"hash") {
        value.sort();
    }
    value.insert(0, kind.escape_ascii().to_string());
    deadlines_ms.retain(|_, at_ms| *at_ms >= 0);
    Entry { value, deadlines_ms }
}

pub(super) fn keys(partition: &Partition) -> Vec<Vec<u8>> {
    let mut keys: Vec<_> =
        each(&read(partition, &[b"KEYS", b"*"]), |key| Some(text(key)?.0)).unwrap_or_default();
    keys.sort();
    keys
}

/// Turns the result of a comparison into that of a check.
pub(super) fn require_no_difference(
    difference: Option<String>,
    property: &'static str,
) -> Result<(), Violation> {
    match difference {
        Some(detail) => Err(Violation::new(property, detail)),
        None => Ok(()),
    }
}

/// By database and key.
#[derive(Default)]
pub(super) struct Contents(BTreeMap<(u8, String), Entry>);

impl Contents {
    pub(super) fn of<'a>(databases: impl IntoIterator<Item = (u8, &'a Partition)>) -> Contents {
        let mut entries = BTreeMap::new();
        for (database, partition) in databases {
            for key in keys(partition) {
                entries.insert((database, key.escape_ascii().to_string()), describe(partition, &key));
            }
        }
        Contents(entries)
    }

    pub(super) fn has(&self, database: u8, key: &str) -> bool {
        self.0.contains_key(&(database, key.to_owned()))
    }

    /// Takes the keys of all databases but `only` from `others`.
    pub(super) fn within(mut self, only: Option<u64>, others: &Contents) -> Contents {
        let is_other = |database: u8| only.is_some_and(|only| only != u64::from(database));
        self.0.retain(|name, _| !is_other(name.0));
        let kept = others.0.iter().filter(|(name, _)| is_other(name.0));
        self.0.extend(kept.map(|(name, entry)| (name.clone(), entry.clone())));
        self
    }

    /// Leaves out the keys for which `is_removed` holds. It gets their names, and their values with the type first.
    pub(super) fn without(mut self, is_removed: impl Fn(&str, &[String]) -> bool) -> Contents {
        self.0.retain(|(_, key), entry| !is_removed(key, &entry.value));
        self
    }

    pub(super) fn count_differences(&self, other: &Contents) -> usize {
        let changed = self.0.iter().filter(|(name, entry)| other.0.get(name) != Some(entry));
        changed.count() + other.0.keys().filter(|name| !self.0.contains_key(name)).count()
    }

    fn deadlines_ms(&mut self) -> impl Iterator<Item = &mut i64> {
        self.0.values_mut().flat_map(|entry| entry.deadlines_ms.values_mut())
    }

    /// A key whose deadline a follower has postponed.
    pub(super) fn postponed_key(&self) -> Option<&(u8, String)> {
        let is_postponed =
            |entry: &Entry| entry.deadlines_ms.values().any(|at_ms| original_deadline(*at_ms).is_some());
        self.0.iter().find(|(_, entry)| is_postponed(entry)).map(|(name, _)| name)
    }

    pub(super) fn restore_deadlines(&mut self) {
        for at_ms in self.deadlines_ms() {
            *at_ms = original_deadline(*at_ms).unwrap_or(*at_ms);
        }
    }

    /// Describes the first key in which this copy differs from its source in any way.
    pub(super) fn exact_difference(&self, source: &Contents) -> Option<String> {
        self.difference_without(source, |_| false)
    }

    /// The same, but it skips the keys with these names.
    pub(super) fn difference_without(
        &self,
        source: &Contents,
        is_skipped: fn(&str) -> bool,
    ) -> Option<String> {
        self.difference(source, || false, |key, _| is_skipped(key))
    }

    /// Describes the first key in which this copy differs from its source. A key is skipped if `is_exempt` holds on each side that has it.
    /// If `may_shift` holds, it matters only whether there is a deadline.
    pub(super) fn difference(
        &self,
        source: &Contents,
        may_shift: impl Fn() -> bool,
        is_exempt: impl Fn(&str, &Entry) -> bool,
    ) -> Option<String> {
        for name in self.0.keys().chain(source.0.keys()) {
            let copied = self.0.get(name);
            let original = source.0.get(name);
            // Both callbacks count their uses, so they are asked only about a real difference.
            if let (Some(copied), Some(original)) = (copied, original)
                && (copied == original || (copied.equals_but_for_times(original) && may_shift()))
            {
                continue;
            }
            let is_skipped = copied.into_iter().chain(original).all(|entry| is_exempt(&name.1, entry));
            if !is_skipped {
                return Some(format!("{name:?} is {copied:?} in the copy, but {original:?} at the source"));
            }
        }
        None
    }
}
