//! What the user of a policy must do or know.

use keypact_node::{Atomicity, Durability, Eviction, Partitioning, ReadPolicy};

use super::candidate::{Candidate, REPLICAS_MAX, REPLICAS_USUAL};
use super::uses::Harm;
use super::{Loss, Requirements, Use};

/// `has_hot_key`: one key gets most of the requests.
pub(super) fn notes(wanted: &Requirements, candidate: &Candidate, has_hot_key: bool) -> Vec<String> {
    let fixed =
        [guarantees(candidate), partitions(candidate, has_hot_key), cluster(wanted, candidate)].concat();
    let mut notes = usage(wanted, candidate);
    for (applies, note) in fixed {
        if applies {
            notes.push(note.to_owned());
        }
    }
    notes.extend(eviction(wanted, candidate));
    notes.extend(replicas(wanted, candidate));
    notes
}

/// Why the best of `eligible` policies is advised, in one sentence. `rank` is how it leads them, such as "the best score".
pub(super) fn reason(wanted: &Requirements, eligible: usize, rank: &str) -> String {
    let standing = match eligible {
        1 => "is the only policy that meets the requirements".to_owned(),
        _ => format!("has {rank} of the {eligible} policies that meet the requirements"),
    };
    match merit(wanted) {
        Some(merit) => format!("It {merit}, and {standing}."),
        None => format!("It {standing}."),
    }
}

/// What matters most about the eligible policies, as a predicate.
fn merit(wanted: &Requirements) -> Option<String> {
    match wanted.enforced_use().and_then(Use::contents) {
        _ if wanted.writable_when_partitioned => {
            Some("takes writes on both sides of a network partition".to_owned())
        }
        _ if wanted.evict => Some("evicts keys when memory runs out".to_owned()),
        Some(contents) => Some(format!("loses no {contents} to eviction or a failover")),
        None => {
            (wanted.loss == Some(Loss::None)).then(|| "loses no acknowledged write to a failure".to_owned())
        }
    }
}

fn usage(wanted: &Requirements, candidate: &Candidate) -> Vec<String> {
    let Some(usage) = wanted.enforced_use() else { return Vec::new() };
    let assumed = wanted.assumed_use.map(|_| {
        format!(
            "The name suggests a {}, so the advice is for one. If it is not, pass --use other.",
            usage.name()
        )
    });
    let price = |harm: Harm| match wanted.necessity(harm) {
        Some(need) => format!("Under every policy with {}, {}.", need.flag(), harm.effect),
        None => unreachable!("a policy with avoidable harm is ruled out"),
    };
    assumed.into_iter().chain(usage.harms(candidate).map(price)).collect()
}

/// Notes, each after whether it applies.
type Notes = Vec<(bool, &'static str)>;

fn guarantees(candidate: &Candidate) -> Notes {
    vec![
        (
            candidate.read_only,
            "Send READONLY on each connection. Its reads can then miss the writes of other connections; SESSION GET and \
             SESSION SET carry its own to another.",
        ),
        (
            candidate.is_eventual(),
            "A read can miss acknowledged writes, even those of its own connection. Base no lock, limit or later write on it.",
        ),
        (
            candidate.is_gossip(),
            "Gossip stores strings, counters, hashes, sets, sorted sets, lists and HyperLogLogs. Of concurrent SETs the last one wins, \
             two nodes can pop the same element, and MULTI is not isolated.",
        ),
        (
            candidate.is_gossip(),
            "Gossip refuses streams, scripts, WATCH, WAIT, ONCE, SORT, APPEND and conditional writes \
             such as SET NX.",
        ),
        (
            candidate.is_asynchronous(),
            "A failover can lose acknowledged writes, and with them locks and ONCE tokens; KEYSPACE LOSSES lists them.",
        ),
        (
            candidate.policy.durability != Durability::Always,
            "If all replicas crash together, the writes that were not yet synced are lost.",
        ),
    ]
}

fn partitions(candidate: &Candidate, has_hot_key: bool) -> Notes {
    let policy = &candidate.policy;
    let layout = candidate.layout();
    let is_range = layout.partitioning == Partitioning::Range;
    let is_weak = !policy.supports_transactions();
    let divides_writes = policy.atomicity() == Atomicity::Partition;
    vec![
        (
            is_weak && !divides_writes,
            "MULTI and multi-key writes such as MSET are refused if their keys are in different partitions or keyspaces. \
             Some clients wrap every pipeline in MULTI; ATOMICITY partition accepts that.",
        ),
        (is_weak && divides_writes, "MULTI and MSET are atomic within each partition, but not across them."),
        (
            layout.is_divided() && !is_range && !candidate.is_gossip(),
            "Give the keys of one script or blocking command the same {tag}, or it gets CROSSSLOT.",
        ),
        (
            layout.is_divided() && is_range,
            "Range partitions ignore {tags}: a script or blocking command with several keys can get CROSSSLOT.",
        ),
        (
            layout.splits && layout.partitions == 1,
            "The keyspace starts as one partition, as simulated, and splits as it grows.",
        ),
        (
            !layout.is_divided() && !candidate.is_gossip() && !has_hot_key,
            "In one partition, a script or blocking command can combine any keys of the keyspace, but one node leads all \
             writes. If the keys of each such command share a {tag}, more hash PARTITIONS spread the load.",
        ),
    ]
}

fn cluster(wanted: &Requirements, candidate: &Candidate) -> Notes {
    let nodes = wanted.nodes;
    vec![
        (nodes < 3 && !candidate.is_gossip(), "Automatic failover needs at least three nodes."),
        (nodes == 1, "All data is lost with the disk of the only node."),
        (
            wanted.writable_when_partitioned && nodes > REPLICAS_MAX,
            "A partition has at most 7 replicas. A side that holds none of them cannot write its keys.",
        ),
        (
            wanted.failures() > 2 && nodes > REPLICAS_MAX && candidate.policy.supports_transactions(),
            "Writes that span partitions or keyspaces survive only two failures: their coordinator has five replicas.",
        ),
    ]
}

fn eviction(wanted: &Requirements, candidate: &Candidate) -> Option<String> {
    let policy = &candidate.policy;
    let name = &wanted.name;
    if !candidate.evicts() {
        return None;
    }
    let mut sentences = Vec::new();
    if policy.max_memory == 0 {
        sentences.push(format!(
            "Keys are evicted only at the nodes' maxmemory, until you set a limit with `KEYSPACE ALTER {name} MAXMEMORY 1gb`."
        ));
    }
    let ignores_reads =
        matches!(policy.eviction, Eviction::AllKeysRandom | Eviction::VolatileRandom | Eviction::VolatileTtl);
    let reads_at_followers = candidate.read_only || policy.reads == ReadPolicy::Stale;
    if reads_at_followers && !ignores_reads {
        sentences.push("Only reads at a partition's leader keep a key from being evicted.".to_owned());
    }
    (!sentences.is_empty()).then(|| sentences.join(" "))
}

/// Why there are so many replicas, where the cluster has room for another number.
fn replicas(wanted: &Requirements, candidate: &Candidate) -> Option<String> {
    const COUNTS: [&str; 8] = ["no", "one", "two", "three", "four", "five", "six", "seven"];
    let count = |number: u64, noun: &str| {
        format!("{} {noun}{}", COUNTS[number as usize], if number == 1 { "" } else { "s" })
    };
    let nodes = wanted.nodes;
    let survives = candidate.survives(wanted.nodes);
    if nodes <= REPLICAS_USUAL || wanted.writable_when_partitioned || wanted.spans_regions {
        return None;
    }
    // The present number may be more than that takes.
    let link = if candidate.is_present { "which" } else { "because that" };
    let mut note = format!(
        "Each partition has {} on the {nodes} nodes, {link} keeps it writable with {} down.",
        count(candidate.replicas, "replica"),
        count(survives, "node")
    );
    if candidate.replicas < nodes.min(REPLICAS_MAX) {
        note += " More replicas would take more memory and slow every write.";
    }
    if 2 * (survives + 1) < nodes.min(REPLICAS_MAX) {
        note += &format!(" To survive more failures, pass --survive {}.", survives + 1);
    }
    Some(note)
}
