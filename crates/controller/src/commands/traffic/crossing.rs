//! Requests whose keys can be in different partitions, and the policies that refuse them.

use keypact_catalog::{Atomicity, Partitioning, Policy, Replication};
use keypact_data::internal::Across;
use keypact_data::{Family, Flags, Spec};

use super::{Traffic, lists, upper};

/// In a script or inside `MULTI`, these cannot go from partition to partition.
const SCANS: [&str; 3] = ["keys", "scan", "randomkey"];

/// What can separate the keys of one request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Boundary {
    /// Hash and ring partitions separate tags.
    Tag,
    /// Range partitions separate any two keys.
    Key,
    /// Keyspaces separate prefixes.
    Prefix,
}

impl Boundary {
    /// The boundary between this policy's partitions, unless it has only one and keeps it.
    pub(super) fn within(policy: &Policy) -> Option<Boundary> {
        let is_range = policy.partitioning == Partitioning::Range;
        let is_divided = policy.partitions > 1 || (is_range && policy.split_bytes + policy.split_load > 0);
        is_divided.then_some(if is_range { Boundary::Key } else { Boundary::Tag })
    }

    /// The keys on its two sides, for a message.
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Boundary::Tag => "keys of different tags",
            Boundary::Key => "keys that a split can separate",
            Boundary::Prefix => "keys of other prefixes",
        }
    }

    /// Its name among a command's `spans`.
    fn span(self) -> &'static str {
        match self {
            Boundary::Tag => "tags",
            Boundary::Key => "keys",
            Boundary::Prefix => "prefixes",
        }
    }

    /// The counters of the scripts, undeclared keys, transactions and other commands that cross it.
    fn counters(self) -> [&'static str; 4] {
        match self {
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
    fn is_beyond(self, policy: &Policy) -> bool {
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
pub struct Crossing {
    /// Their names.
    pub commands: Vec<String>,
    /// What they cross.
    pub boundary: Boundary,
    pub(super) reach: Reach,
    /// False if the profile cannot tell whether these commands crossed, or others.
    pub is_certain: bool,
}

/// The keyspace that holds the profiled keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Holder {
    /// They are all of `default`.
    Default,
    /// They are one prefix of `default`, which a new keyspace would adopt.
    PrefixOfDefault,
    /// They have the keyspace of their prefix.
    Prefix,
    /// They are a numbered database.
    Database,
}

/// Where the profiled keys are today.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// The policy of their keyspace.
    pub policy: &'a Policy,
    /// That keyspace.
    pub holder: Holder,
    /// Whether there are other keyspaces. A transaction can reach those of any database.
    pub has_neighbours: bool,
}

impl Situation<'_> {
    /// Whether the requests are refused once the keys have the `new` policy, or without one, as things are.
    #[must_use]
    pub fn refuses(&self, new: Option<&Policy>, crossing: &Crossing) -> bool {
        let policy = new.unwrap_or(self.policy);
        let is_beyond = crossing.reach.is_beyond(policy);
        let was_beyond = crossing.reach.is_beyond(self.policy);
        match (crossing.boundary, self.holder) {
            (Boundary::Prefix, Holder::PrefixOfDefault) => new.is_some() && (is_beyond || was_beyond),
            (Boundary::Prefix, holder) => {
                // Another prefix is certainly another keyspace only if this one owns a prefix. No policy joins the two.
                let is_curable = holder == Holder::Prefix && crossing.reach != Reach::OnePartition;
                let may_leave = self.has_neighbours || crossing.commands.iter().any(|name| name == "MOVE");
                may_leave && is_beyond && (is_curable || !was_beyond)
            }
            (boundary, _) => is_beyond && Boundary::within(policy) == Some(boundary),
        }
    }
}

fn takes_several_keys(spec: &Spec) -> bool {
    let is_movable = ["numkeys", "STREAMS", "STORE"].iter().any(|word| spec.syntax.contains(word));
    !matches!(spec.family(), Family::Scripting | Family::Transactions)
        && spec.has_keys()
        && (is_movable || spec.key_indices(8).count() > 1)
}

impl Traffic {
    /// What the request needs if its keys are in several partitions; `None` if every policy serves it.
    fn reach(&self, spec: &Spec) -> Option<Reach> {
        let has = |option| lists(&self.options, spec.name, option);
        let blocks = match spec.family() {
            Family::Stream => has("BLOCK"),
            _ => spec.flags.contains(Flags::BLOCKING),
        };
        match spec.across_partitions() {
            // These run key by key where there are no transactions.
            Across::ByPartition => None,
            _ if blocks || (spec.has_patterns() && (has("BY") || has("GET"))) => Some(Reach::OnePartition),
            Across::SetAll => Some(Reach::Shares),
            Across::SetWithOptions if !has("NX") && !has("XX") => Some(Reach::Shares),
            _ => Some(Reach::Locks),
        }
    }

    /// The commands that clients sent, or may have sent, and that can have several keys.
    #[must_use]
    pub fn multi_key_specs(&self) -> Vec<&'static Spec> {
        let is_sent = |spec: &Spec| self.commands.contains_key(spec.name) || self.is_possible(spec.name);
        let takes_several = |spec: &Spec| {
            takes_several_keys(spec) || (spec.has_patterns() && self.reach(spec) == Some(Reach::OnePartition))
        };
        self.specs().into_iter().filter(|spec| is_sent(spec) && takes_several(spec)).collect()
    }

    /// Those of `specs` that crossed the boundary, and whether the profile tells them from the others. `counter` counts them together.
    fn crossed(
        &self,
        mut specs: Vec<&'static Spec>,
        boundary: Boundary,
        counter: &str,
    ) -> (Vec<&'static Spec>, bool) {
        let spans = self.spans.as_ref().filter(|_| !self.is_possible(counter));
        specs
            .retain(|spec| spans.map_or(self.has(counter), |spans| lists(spans, spec.name, boundary.span())));
        (specs, spans.is_some())
    }

    /// The names of the scans that ran inside `MULTI`, or may have, and whether that is certain.
    pub(super) fn scans_in_transactions(&self) -> (Vec<String>, bool) {
        let is_sent = |spec: &&Spec| SCANS.contains(&spec.name) && self.commands.contains_key(spec.name);
        let scans = self.specs().into_iter().filter(is_sent).collect();
        let (scans, is_exact) = self.crossed(scans, Boundary::Prefix, "undeclared_prefixes");
        (scans.iter().map(|spec| upper(spec.name)).collect(), is_exact)
    }

    /// The names of the calls of scripts that cross the boundary, and whether that is certain.
    fn crossing_scripts(&self, boundary: Boundary) -> (Vec<String>, bool) {
        let [scripts, undeclared, ..] = boundary.counters();
        let is_call = |spec: &Spec| spec.family() == Family::Scripting;
        let spans = self.script_spans.as_ref().filter(|_| !self.is_possible(undeclared));
        let has_undeclared = spans.map_or(self.has(undeclared), |spans| {
            spans.keys().any(|name| lists(spans, name, boundary.span()))
        });
        let mut specs = self.specs();
        // The profile does not tell which script used an undeclared key.
        specs.retain(|spec| {
            is_call(spec)
                || (has_undeclared
                    && SCANS.contains(&spec.name)
                    && self.script_commands.contains_key(spec.name))
        });
        let (specs, is_exact) =
            if has_undeclared { (specs, false) } else { self.crossed(specs, boundary, scripts) };
        let mut names: Vec<String> = specs.iter().map(|spec| upper(spec.name)).collect();
        if names.is_empty() && (has_undeclared || (!is_exact && self.has(scripts))) {
            names.push("a script".to_owned());
        }
        (names, self.count(scripts) + self.count(undeclared) > 0)
    }

    fn crossings_of(&self, boundary: Boundary) -> Vec<Crossing> {
        let [.., transactions, multi_key] = boundary.counters();
        let one = |name: &str, is_used: bool| is_used.then(|| name.to_owned()).into_iter().collect();
        let mut found: Vec<((Vec<String>, bool), Reach)> = vec![
            (self.crossing_scripts(boundary), Reach::OnePartition),
            (self.scans_in_transactions(), Reach::OnePartition),
            ((one("MULTI/EXEC", self.has(transactions)), self.count(transactions) > 0), Reach::Shares),
            (
                (one("MOVE", boundary == Boundary::Prefix && self.uses("move")), self.has_counted("move")),
                Reach::Locks,
            ),
        ];
        let (specs, is_exact) = self.crossed(self.multi_key_specs(), boundary, multi_key);
        for reach in [Reach::OnePartition, Reach::Locks, Reach::Shares] {
            let reaching = specs.iter().filter(|spec| self.reach(spec) == Some(reach));
            let names: Vec<String> = reaching.map(|spec| upper(spec.name)).collect();
            let is_certain = is_exact || (self.count(multi_key) > 0 && names.len() == specs.len());
            found.push(((names, is_certain), reach));
        }
        let crossing = |((commands, is_certain), reach): ((Vec<String>, bool), Reach)| {
            // The profile holds no keys, so it cannot tell whether a split lies between them.
            Crossing { commands, boundary, reach, is_certain: is_certain && boundary != Boundary::Key }
        };
        found.into_iter().map(crossing).filter(|crossing| !crossing.commands.is_empty()).collect()
    }

    /// All requests that some policy would refuse because of where their keys are.
    #[must_use]
    pub fn crossings(&self) -> Vec<Crossing> {
        let boundaries = [Boundary::Tag, Boundary::Key, Boundary::Prefix];
        boundaries.into_iter().flat_map(|boundary| self.crossings_of(boundary)).collect()
    }
}
