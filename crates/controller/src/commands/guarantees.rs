//! How the contracts of two policies differ.

use keypact_catalog::{Durability, Eviction, Partitioning, Policy, ReadPolicy, Replication, Survive};
use keypact_resp::Value;
use keypact_support::sorted::SortedMap;
use keypact_support::unknown_variant;
use keypact_support::wording::counted;

use super::contract::{clauses, durability, refused_commands};
use super::reply::{map, text};

/// A policy as it is applied, and the replicas of each partition.
type Terms<'a> = (&'a Policy, usize);

/// Every guarantee that some policy gives, and whether this one does.
#[warn(clippy::wildcard_enum_match_arm)]
fn guarantees((policy, replicas): Terms<'_>) -> [(&'static str, bool); 19] {
    let has_log = policy.replication != Replication::Gossip;
    let is_range = policy.partitioning == Partitioning::Range;
    let is_whole = has_log && !is_range && policy.partitions == 1;
    let is_replicated = replicas > 1 && (!policy.replication.is_tunable() || policy.acks > 0);
    let is_linearizable = match policy.reads {
        ReadPolicy::Lease | ReadPolicy::ReadIndex | ReadPolicy::Tail | ReadPolicy::Any => true,
        ReadPolicy::Leader => policy.is_synchronous() || replicas == 1,
        ReadPolicy::Local | ReadPolicy::Stale => false,
        _ => unknown_variant(),
    };
    [
        ("Reads are linearizable: they see every acknowledged write.", is_linearizable),
        ("Reads are correct whatever the clocks do.", policy.reads == ReadPolicy::ReadIndex),
        ("An acknowledged write survives the loss of a node.", is_replicated),
        (
            "An acknowledged write is on disk, and survives a crash of all nodes.",
            durability(policy) == Durability::Always,
        ),
        (
            "The writes to a key have one order, so that conditions such as SET NX and WATCH can be used.",
            has_log,
        ),
        ("Keys can hold streams, an element is popped only once, and scripts can run.", has_log),
        ("ONCE applies a repeated write only once.", has_log),
        ("Transactions can span partitions and keyspaces.", policy.supports_transactions()),
        (
            "MULTI and multi-key commands are atomic over all keys of the keyspace.",
            is_whole || policy.supports_transactions(),
        ),
        (
            "A script or blocking command can use any keys of the keyspace, and a script also undeclared ones.",
            is_whole,
        ),
        ("Keys with the same {tag} share a partition.", !is_range),
        ("KEYRANGE lists keys in order.", is_range),
        ("Every replica accepts writes during a network partition.", !has_log && policy.acks == 0),
        ("No read waits for a value on disk.", !policy.is_on_disk()),
        ("The values may be larger than memory.", policy.is_on_disk()),
        ("No key is evicted.", policy.eviction == Eviction::NoEviction),
        ("Writes continue after the loss of any one region.", policy.survive() == Some(Survive::Region)),
        ("Copies are stored only in the regions named.", !policy.regions().is_empty()),
        ("The age of a stale read is bounded.", policy.max_staleness_ms().is_some()),
    ]
}

/// What `from` guarantees and `to` does not.
fn given_up(from: Terms<'_>, to: Terms<'_>) -> Value {
    let pairs = guarantees(from).into_iter().zip(guarantees(to));
    let mut lost: Vec<Value> = pairs
        .filter(|((_, had), (_, has))| *had && !has)
        .map(|((guarantee, _), _)| text(guarantee))
        .collect();
    if from.1 > to.1 {
        lost.push(text(format!("Each partition has {} rather than {}.", counted(from.1, "replica"), to.1)));
    }
    Value::Array(lost)
}

/// The commands that `from` serves and `to` refuses.
fn refused(from: Terms<'_>, to: Terms<'_>) -> Value {
    let already = refused_commands(from.0);
    Value::Array(
        refused_commands(to.0).into_iter().filter(|name| !already.contains(name)).map(text).collect(),
    )
}

pub(crate) struct Difference<'a> {
    pub(crate) before: Terms<'a>,
    pub(crate) after: Terms<'a>,
}

impl Difference<'_> {
    pub(crate) fn fields(&self) -> [(&'static str, Value); 5] {
        [
            ("guarantees_lost", given_up(self.before, self.after)),
            ("guarantees_gained", given_up(self.after, self.before)),
            ("commands_refused", refused(self.before, self.after)),
            ("commands_allowed", refused(self.after, self.before)),
            ("contract", self.changed_clauses()),
        ]
    }

    /// The fields of `KEYSPACE CONTRACT` whose text changes.
    fn changed_clauses(&self) -> Value {
        let mut before: SortedMap<_, _> = clauses(self.before.0, self.before.1).into_iter().collect();
        let after = clauses(self.after.0, self.after.1).into_iter();
        let mut rows: Vec<_> = after.map(|(name, after)| (name, before.remove(name), Some(after))).collect();
        rows.extend(before.into_iter().map(|(name, before)| (name, Some(before), None)));
        let row = |(name, before, after): (&str, Option<Value>, Option<Value>)| {
            let before = before.unwrap_or(Value::Null);
            let after = after.unwrap_or(Value::Null);
            map(vec![("clause", text(name)), ("before", before), ("after", after)])
        };
        Value::Array(rows.into_iter().filter(|(_, before, after)| before != after).map(row).collect())
    }
}
