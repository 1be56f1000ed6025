//! The commands that clients use, and which of them a policy would refuse.
//!
//! Servers keep the traffic profile. Dry runs and the advisor both judge it here, so that they agree.

pub mod crossing;
pub mod dry_run;

pub use crossing::{Boundary, Crossing, Holder, Situation};
pub use dry_run::DryRun;
use keypact_data::table::TABLE;
use keypact_data::{Family, Spec, Support, convergent};
use keypact_support::sorted::{CompactSort, SortedMap};
use serde::Deserialize;
use serde::de::IgnoredAny;

/// The options that make a write conditional, or its result fractional.
pub const REFUSED_BY_GOSSIP: [&str; 13] = [
    "NX", "XX", "GT", "LT", "IFEQ", "IFNE", "IFDEQ", "IFDNE", "BYFLOAT", "LBOUND", "UBOUND", "SATURATE",
    "ENX",
];

/// Lists of words by the name of a command.
pub type Words = SortedMap<String, Vec<String>>;

/// One node's part in a profile.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct NodeTraffic {
    id: u64,
    /// Those of the clients that are connected to it.
    pub requests: u64,
    observed_ms: Option<u64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct CoveringIndex {
    key_type: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
pub enum Field {
    Counter(u64),
    Other(IgnoredAny),
}

/// The part of the reply of `KEYSPACE PROFILE` that decides which policies serve the clients.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// Of all nodes.
    pub requests: u64,
    /// The time since the profile began.
    pub observed_ms: u64,
    /// All members.
    pub nodes: Vec<NodeTraffic>,
    /// The members that sent no profile.
    pub missing_nodes: Vec<u64>,
    /// What clients sent, with the counts.
    pub commands: SortedMap<String, u64>,
    /// What scripts ran, with the counts.
    pub script_commands: SortedMap<String, u64>,
    /// What may have been used without being counted.
    pub possible_commands: Vec<String>,
    possible_features: Vec<String>,
    /// The search indexes that cover these keys.
    indexes: Vec<CoveringIndex>,
    options: Words,
    /// The boundaries that each command crossed. `None` if a node has only the counters, which cover all commands together.
    spans: Option<Words>,
    /// The same for the commands of scripts, between their keys and the declared ones.
    script_spans: Option<Words>,
    /// Among them the counters, such as `cross_tag_scripts`.
    #[serde(flatten)]
    others: SortedMap<String, Field>,
}

pub fn upper(name: &str) -> String {
    name.to_ascii_uppercase().replace('|', " ")
}

pub fn lists(words: &Words, name: &str, word: &str) -> bool {
    words.get(name).is_some_and(|listed| listed.iter().any(|each| each == word))
}

impl Traffic {
    fn has_counted(&self, name: &str) -> bool {
        self.commands.contains_key(name) || self.script_commands.contains_key(name)
    }

    fn is_possible(&self, name: &str) -> bool {
        self.possible_commands.iter().chain(&self.possible_features).any(|possible| possible == name)
    }

    /// Whether a command was used, or may have been. `name` is that of the command table.
    #[must_use]
    pub fn uses(&self, name: &str) -> bool {
        self.has_counted(name) || self.is_possible(name)
    }

    /// The value of a counter such as `scripts`.
    #[must_use]
    pub fn count(&self, counter: &str) -> u64 {
        match self.others.get(counter) {
            Some(Field::Counter(count)) => *count,
            _ => 0,
        }
    }

    /// Whether what the counter counts has happened, or may have.
    #[must_use]
    pub fn has(&self, counter: &str) -> bool {
        self.count(counter) > 0 || self.is_possible(counter)
    }

    /// The nodes that sent no profile, for a message.
    #[must_use]
    pub fn missing_ids(&self) -> String {
        self.missing_nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
    }

    /// The nodes whose profiles cover less than half of the time, with the milliseconds that they do cover.
    pub fn short_observations(&self) -> impl Iterator<Item = (u64, u64)> {
        let answered = self.nodes.iter().filter(|node| !self.missing_nodes.contains(&node.id));
        answered.filter_map(|node| Some((node.id, node.observed_ms.filter(|ms| *ms < self.observed_ms / 2)?)))
    }

    /// The commands in use, the busiest first.
    fn specs(&self) -> Vec<&'static Spec> {
        let mut specs: Vec<&Spec> = TABLE.iter().filter(|spec| self.uses(spec.name)).collect();
        specs.compact_sort_by_key(|spec| std::cmp::Reverse(self.commands.get(spec.name)));
        specs
    }

    /// The commands in use that gossip refuses and the other replications serve, the busiest first, each with whether that is certain.
    #[must_use]
    pub fn refused_by_gossip(&self) -> Vec<(String, bool)> {
        let is_refused = |support| matches!(support, Support::Unsupported(_));
        let mut refused = Vec::new();
        for spec in self.specs().into_iter().filter(|spec| !is_refused(spec.support())) {
            if spec.name == "waitaof" {
                // It is served up to ACKS, and its arguments are not recorded.
                refused.push((upper(spec.name), false));
            } else if is_refused(convergent::support(spec)) {
                refused.push((upper(spec.name), self.has_counted(spec.name)));
            } else {
                let options =
                    REFUSED_BY_GOSSIP.iter().filter(|option| lists(&self.options, spec.name, option));
                refused.extend(options.map(|option| (format!("{} {option}", upper(spec.name)), true)));
            }
        }
        // An index rules gossip out even if nobody has queried it lately.
        if self.indexes.iter().any(|index| index.key_type == "HASH") {
            let specs = self.specs().into_iter();
            let queries = specs.filter(|spec| spec.family() == Family::Search && !spec.has_keys());
            refused.extend(queries.map(|spec| (upper(spec.name), self.has_counted(spec.name))));
            refused.extend((!self.uses("ft.search")).then(|| (upper("ft.search"), false)));
        }
        // A newer node may know commands that this program does not.
        let names = self.commands.keys().chain(self.script_commands.keys());
        let unknown = names.filter(|name| TABLE.iter().all(|spec| spec.name != *name));
        refused.extend(unknown.map(|name| (upper(name), false)));
        if self.is_possible("conditional_writes") {
            refused.push(("conditional writes such as SET NX".to_owned(), false));
        }
        refused
    }
}
