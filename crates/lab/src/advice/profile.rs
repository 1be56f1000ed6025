//! The traffic of a keyspace or prefix, and which policies would refuse some of it.

use std::collections::BTreeMap;

use keypact_data::table::TABLE;
use keypact_data::{Family, Flags, Spec, Support, convergent};
use keypact_node::{Atomicity, Partitioning, Policy, Replication};
use serde::Deserialize;

use super::candidate::Layout;
use crate::testbed::mix::Mix;

/// The options that make a write conditional, or its result fractional.
const REFUSED_BY_GOSSIP: [&str; 13] = [
    "NX", "XX", "GT", "LT", "IFEQ", "IFNE", "IFDEQ", "IFDNE", "BYFLOAT", "LBOUND", "UBOUND", "SATURATE",
    "ENX",
];
/// These run key by key where there are no transactions.
const KEY_BY_KEY: [&str; 5] = ["mget", "del", "unlink", "exists", "touch"];
/// `redis-cli --memkeys` and `--hotkeys` send these for every key, so they say nothing about the application.
const INSPECTING: [&str; 2] = ["memory|usage", "object|freq"];

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct NodeTraffic {
    id: u64,
    requests: u64,
    observed_ms: Option<u64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Sizes {
    p50: u64,
}

/// The part of the reply of `KEYSPACE PROFILE` that the advisor reads.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Profile {
    pub(super) requests: u64,
    pub(super) reads: u64,
    pub(super) window_ms: u64,
    pub(super) observed_ms: u64,
    pub(super) nodes: Vec<NodeTraffic>,
    pub(super) missing_nodes: Vec<u64>,
    pub(super) round_trip_us: Option<u64>,
    commands: BTreeMap<String, u64>,
    script_commands: BTreeMap<String, u64>,
    options: BTreeMap<String, Vec<String>>,
    possible_commands: Vec<String>,
    possible_features: Vec<String>,
    value_bytes: Sizes,
    hottest_share: f64,
    /// Among them the counters, such as `cross_tag_scripts`.
    #[serde(flatten)]
    others: BTreeMap<String, serde_json::Value>,
}

/// What can separate the keys of one request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Boundary {
    /// Hash and ring partitions separate tags.
    Tag,
    /// Range partitions separate any two keys.
    Key,
    /// Keyspaces separate prefixes.
    Prefix,
}

impl Boundary {
    /// The boundary between this policy's partitions, unless it has only one.
    pub(super) fn within(policy: &Policy) -> Option<Boundary> {
        let boundary = if policy.partitioning == Partitioning::Range { Boundary::Key } else { Boundary::Tag };
        Layout::of(policy).is_divided().then_some(boundary)
    }

    pub(super) fn words(self) -> &'static str {
        match self {
            Boundary::Tag => "keys of different tags",
            Boundary::Key => "keys that a split can separate",
            Boundary::Prefix => "keys of other prefixes",
        }
    }
}

/// What it takes to serve a request whose keys are in several partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reach {
    /// Nothing can.
    OnePartition,
    /// Two-phase commit, which gossip lacks even with `ATOMICITY partition`.
    Locks,
    /// Two-phase commit, or `ATOMICITY partition`.
    Shares,
}

impl Reach {
    pub(super) fn is_beyond(self, policy: &Policy) -> bool {
        let divides_writes = policy.atomicity() == Atomicity::Partition;
        match self {
            Reach::OnePartition => true,
            _ if policy.supports_transactions() => false,
            Reach::Locks => !divides_writes || policy.replication == Replication::Gossip,
            Reach::Shares => !divides_writes,
        }
    }
}

/// Requests whose keys lie on both sides of a boundary.
#[derive(Clone, Debug)]
pub(super) struct Crossing {
    /// Their names.
    pub(super) commands: String,
    pub(super) reach: Reach,
    /// False if the profile cannot tell whether these commands crossed, or others.
    pub(super) is_certain: bool,
}

fn takes_several_keys(spec: &Spec) -> bool {
    let is_movable = ["numkeys", "STREAMS", "STORE"].iter().any(|word| spec.syntax.contains(word));
    !matches!(spec.family(), Family::Scripting | Family::Transactions)
        && spec.has_keys()
        && (is_movable || spec.key_indices(8).count() > 1)
}

fn upper(name: &str) -> String {
    name.to_ascii_uppercase().replace('|', " ")
}

impl Profile {
    pub(super) fn uses(&self, name: &str) -> bool {
        self.commands.contains_key(name)
            || self.script_commands.contains_key(name)
            || self.possible_commands.iter().any(|possible| possible == name)
    }

    /// The nodes that sent no profile, for a message.
    pub(super) fn missing_ids(&self) -> String {
        self.missing_nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
    }

    /// The nodes whose profiles cover less than half of the time, with the milliseconds that they do cover.
    pub(super) fn short_observations(&self) -> impl Iterator<Item = (u64, u64)> {
        let answered = self.nodes.iter().filter(|node| !self.missing_nodes.contains(&node.id));
        answered.filter_map(|node| Some((node.id, node.observed_ms.filter(|ms| *ms < self.observed_ms / 2)?)))
    }

    /// The commands of inspection tools that were seen.
    pub(super) fn inspections(&self) -> Vec<String> {
        INSPECTING.into_iter().filter(|name| self.uses(name)).map(upper).collect()
    }

    /// Why there may be traffic although no request was counted.
    pub(super) fn uncounted_traffic(&self, name: &str) -> Option<String> {
        if !self.script_commands.is_empty() {
            return Some(
                "is used only by scripts that do not declare its keys, so it must stay with their keys"
                    .to_owned(),
            );
        }
        (!self.possible_commands.is_empty()).then(|| format!(
            "has had no traffic that was counted: only the busiest prefixes have a profile. Run `keypact keyspace profile {name} --reset` \
             to give it one, then run the application and ask again"
        ))
    }

    fn count(&self, counter: &str) -> u64 {
        self.others.get(counter).and_then(serde_json::Value::as_u64).unwrap_or(0)
    }

    fn has(&self, counter: &str) -> bool {
        self.count(counter) > 0 || self.possible_features.iter().any(|possible| possible == counter)
    }

    fn has_option(&self, name: &str, option: &str) -> bool {
        self.options.get(name).is_some_and(|options| options.iter().any(|used| used == option))
    }

    /// The commands in use, the busiest first.
    fn specs(&self) -> Vec<&'static Spec> {
        let mut specs: Vec<&Spec> = TABLE.iter().filter(|spec| self.uses(spec.name)).collect();
        specs.sort_by_key(|spec| std::cmp::Reverse(self.commands.get(spec.name)));
        specs
    }

    /// The commands in use that gossip refuses and the other replications serve, the busiest first.
    pub(super) fn refused_by_gossip(&self) -> Vec<String> {
        let is_refused = |support| matches!(support, Support::Unsupported(_));
        let mut refused = Vec::new();
        for spec in self
            .specs()
            .into_iter()
            .filter(|spec| !is_refused(spec.support()) && !INSPECTING.contains(&spec.name))
        {
            // WAITAOF is served only up to ACKS, and its arguments are not recorded.
            if is_refused(convergent::support(spec)) || spec.name == "waitaof" {
                refused.push(upper(spec.name));
                continue;
            }
            let options = REFUSED_BY_GOSSIP.iter().filter(|option| self.has_option(spec.name, option));
            refused.extend(options.map(|option| format!("{} {option}", upper(spec.name))));
        }
        // A newer node may know commands that this program does not.
        let names = self.commands.keys().chain(self.script_commands.keys());
        refused
            .extend(names.filter(|name| TABLE.iter().all(|spec| spec.name != *name)).map(|name| upper(name)));
        if refused.is_empty() && self.has("conditional_writes") {
            refused.push("conditional writes such as SET NX".to_owned());
        }
        refused
    }

    /// What the request needs if its keys are in several partitions; `None` if every policy serves it.
    fn reach(&self, spec: &Spec) -> Option<Reach> {
        let has = |option| self.has_option(spec.name, option);
        let blocks = match spec.family() {
            Family::Stream => has("BLOCK"),
            _ => spec.flags.contains(Flags::BLOCKING),
        };
        match spec.name {
            name if KEY_BY_KEY.contains(&name) => None,
            "sort" | "sort_ro" if has("BY") || has("GET") => Some(Reach::OnePartition),
            _ if blocks => Some(Reach::OnePartition),
            "mset" => Some(Reach::Shares),
            _ => Some(Reach::Locks),
        }
    }

    /// The commands that clients sent, or may have sent, with several keys.
    fn multi_key_specs(&self) -> Vec<&'static Spec> {
        let is_sent = |spec: &Spec| {
            self.commands.contains_key(spec.name)
                || self.possible_commands.iter().any(|name| name == spec.name)
        };
        let takes_several =
            |spec: &Spec| takes_several_keys(spec) || self.reach(spec) == Some(Reach::OnePartition);
        self.specs().into_iter().filter(|spec| is_sent(spec) && takes_several(spec)).collect()
    }

    pub(super) fn crossings(&self, boundary: Boundary) -> Vec<Crossing> {
        let [scripts, undeclared, transactions, multi_key] = match boundary {
            Boundary::Tag => {
                ["cross_tag_scripts", "undeclared_tags", "cross_tag_transactions", "cross_tag_multi_key"]
            }
            Boundary::Key => ["scripts", "undeclared_keys", "transactions", "multi_key"],
            Boundary::Prefix => [
                "cross_prefix_scripts",
                "undeclared_prefixes",
                "cross_prefix_transactions",
                "cross_prefix_multi_key",
            ],
        }
        .map(|counter| self.has(counter));
        let is_certain = boundary != Boundary::Key;
        let mut crossings = Vec::new();
        let mut add =
            |commands: String, reach, is_certain| crossings.push(Crossing { commands, reach, is_certain });
        if scripts || undeclared {
            let lists_keys = |spec: &Spec| undeclared && matches!(spec.name, "keys" | "scan" | "randomkey");
            let calls = self
                .specs()
                .into_iter()
                .filter(|spec| spec.family() == Family::Scripting || lists_keys(spec));
            let names: Vec<String> = calls.map(|spec| upper(spec.name)).collect();
            add(
                if names.is_empty() { "a script".to_owned() } else { names.join(", ") },
                Reach::OnePartition,
                is_certain,
            );
        }
        if transactions {
            add("MULTI/EXEC".to_owned(), Reach::Shares, is_certain);
        }
        if boundary == Boundary::Prefix && self.uses("move") {
            add("MOVE".to_owned(), Reach::Locks, true);
        }
        let specs = if multi_key { self.multi_key_specs() } else { Vec::new() };
        for reach in [Reach::OnePartition, Reach::Locks, Reach::Shares] {
            let names: Vec<String> = specs
                .iter()
                .filter(|spec| self.reach(spec) == Some(reach))
                .map(|spec| upper(spec.name))
                .collect();
            if !names.is_empty() {
                add(names.join(", "), reach, is_certain && names.len() == specs.len());
            }
        }
        crossings
    }

    /// Whether some requests pay for two-phase commit once the keyspace is divided.
    pub(super) fn spans_tags(&self) -> bool {
        self.has("cross_tag_multi_key") || self.has("cross_tag_transactions")
    }

    /// The traffic, as a simulated cluster of `nodes` can replay it.
    pub(super) fn mix(&self, nodes: u64) -> Mix {
        let share = |count: f64| (count / self.requests.max(1) as f64).min(1.0);
        let specs = self.multi_key_specs();
        let sent = |keep: fn(&Spec) -> bool| -> f64 {
            specs
                .iter()
                .filter(|spec| keep(spec))
                .filter_map(|spec| self.commands.get(spec.name))
                .sum::<u64>() as f64
        };
        let spanning = self.count("cross_tag_multi_key") as f64;
        let spanning_writes = spanning * sent(Spec::is_write) / sent(|_| true).max(1.0);
        let mut by_node: Vec<u64> = self.nodes.iter().map(|node| node.requests).collect();
        by_node.sort_unstable_by(|one, other| other.cmp(one));
        let mut mix = Mix {
            scripts: share(self.count("scripts") as f64),
            spanning_reads: share(spanning - spanning_writes),
            spanning_writes: share(spanning_writes + self.count("cross_tag_transactions") as f64),
            hot_key: self.hottest_share.clamp(0.0, 1.0),
            value_bytes: (self.value_bytes.p50 as usize).clamp(1, Mix::VALUE_BYTES_MAX),
            clients: Default::default(),
        };
        for (index, requests) in by_node.into_iter().enumerate() {
            mix.clients[index % nodes as usize] += requests;
        }
        mix
    }
}
