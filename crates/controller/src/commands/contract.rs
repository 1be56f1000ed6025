//! `KEYSPACE CONTRACT`: what a policy promises, in words.

use keypact_catalog::{Atomicity, Durability, Eviction, Partitioning, Policy, ReadPolicy, Replication};
use keypact_data::table::TABLE;
use keypact_data::{Support, convergent};
use keypact_resp::Value;
use keypact_support::sorted::CompactSort;
use keypact_support::unknown_variant;
use keypact_support::wording::counted;

use super::reply::{map, text};

pub(crate) fn contract(name: &str, policy: &Policy, replicas: usize, region_loss: Option<Value>) -> Value {
    let mut fields = vec![("keyspace", text(name)), ("replication", text(policy.replication.name()))];
    fields.extend(clauses(policy, replicas));
    fields.extend(region_loss.map(|clause| ("region_loss", clause)));
    fields.push(("refused", text(refused_commands(policy).join(" "))));
    map(fields)
}

/// The fields that are prose.
pub(crate) fn clauses(policy: &Policy, replicas: usize) -> Vec<(&'static str, Value)> {
    let mut fields = vec![
        ("acknowledgement", text(acknowledgement(policy, replicas))),
        ("reads", text(reads(policy).to_owned() + &super::region_loss::stale_reads(policy))),
        ("loss", text(loss(policy, replicas))),
        ("network_partition", text(network_partition(policy, replicas))),
        ("atomicity", text(atomicity(policy))),
        ("ordering", text(ORDERING)),
        ("memory", text(memory(policy))),
    ];
    if policy.replication == Replication::Gossip {
        fields.push(("conflicts", text(CONFLICTS)));
    }
    if policy.partitioning == Partitioning::Range {
        fields.push(("splits", text(if policy.can_split() { SPLITS } else { NO_SPLITS })));
    }
    fields
}

const ORDERING: &str = "Pipelined commands of one connection take effect in order within a partition. Across partitions only the replies \
    are ordered; commands that span partitions, SELECT and PUBLISH wait for all earlier ones.";
const CONFLICTS: &str = "The last write to a string, hash field or score wins. Increments add up, also onto a number written by SET. Adding a \
    member wins against removing it. Concurrent list insertions all survive, and two replicas may pop the same element. SET and deletion remove \
    the writes they observed; concurrent writes survive. From cluster version 3, expiry also removes concurrent writes other than SET. Of \
    concurrent types, the first of string, hash, set, sorted set and list hides the others.";
const SPLITS: &str = "A partition splits above SPLITSIZE or SPLITLOAD, and its parts merge again when they are small and idle. It serves \
    during the copy, and commands wait only for the switch. Any two keys may end up in different partitions.";
const NO_SPLITS: &str = "Partitions never split or merge: that needs DURABILITY always or everysec.";

/// Gossip syncs a write before any peer sees it, whatever the policy allows.
pub(crate) fn durability(policy: &Policy) -> Durability {
    match (policy.replication, policy.durability) {
        (Replication::Gossip, _) if policy.acks > 0 => Durability::Always,
        (Replication::Gossip, Durability::None) => Durability::EverySec,
        (_, durability) => durability,
    }
}

#[warn(clippy::wildcard_enum_match_arm)]
fn acknowledgement(policy: &Policy, replicas: usize) -> String {
    let acks = policy.acks;
    let others = replicas.saturating_sub(1);
    let holders = match policy.replication {
        Replication::Raft => format!("a majority of the replicas ({} of {replicas})", replicas / 2 + 1),
        Replication::Chain => format!("every serving member of the chain ({replicas} when all are up)"),
        Replication::LeaderFollower => format!("the leader and {acks} of {}", counted(others, "follower")),
        Replication::Gossip => format!("the replica that took it and {acks} of {}", counted(others, "other")),
        _ => unknown_variant(),
    };
    match durability(policy) {
        Durability::Always => format!("The write is synced to disk at {holders}."),
        Durability::EverySec => {
            format!("The write is in memory at {holders}, and is synced to disk within a second.")
        }
        Durability::None => format!("The write is in memory at {holders}. Only checkpoints reach the disk."),
        _ => unknown_variant(),
    }
}

#[warn(clippy::wildcard_enum_match_arm)]
fn reads(policy: &Policy) -> &'static str {
    match policy.reads {
        ReadPolicy::Lease => {
            "Linearizable while clock rates differ by less than drift_bound_ppm: a read sees every write acknowledged before it began. \
             After READONLY, reads may be stale."
        }
        ReadPolicy::ReadIndex => {
            "Linearizable whatever the clocks do: a read sees every write acknowledged before it began. After READONLY, reads may be stale."
        }
        ReadPolicy::Tail | ReadPolicy::Any if policy.eviction.ranks_by_use() => {
            "Linearizable while clock rates differ by less than drift_bound_ppm; at the head, which chooses evictions. \
             After READONLY, reads may be stale."
        }
        ReadPolicy::Tail => {
            "Linearizable, at the tail, while clock rates differ by less than drift_bound_ppm. After READONLY, reads may be stale."
        }
        ReadPolicy::Any => {
            "Linearizable, at any member, while clock rates differ by less than drift_bound_ppm. After READONLY, reads may be stale."
        }
        ReadPolicy::Leader => {
            "At the leader: linearizable except across a failover that loses writes. After READONLY, reads at a follower may be stale; \
             SESSION GET and SESSION SET carry read-your-writes to another connection."
        }
        ReadPolicy::Local => {
            "At one replica: a read may miss writes taken by other replicas. Replicas converge once they can reach each other."
        }
        ReadPolicy::Stale if policy.max_staleness_ms().is_some() => {
            "At any replica: a read may miss acknowledged writes."
        }
        ReadPolicy::Stale => {
            "At any replica: a read may miss acknowledged writes, without bound while that replica is cut off."
        }
        _ => unknown_variant(),
    }
}

#[warn(clippy::wildcard_enum_match_arm)]
fn loss(policy: &Policy, replicas: usize) -> String {
    let copies = policy.acks + 1;
    let replicated = match policy.replication {
        _ if replicas == 1 => "Everything, if the disk of the only replica is lost.".to_owned(),
        Replication::Raft => "Nothing acknowledged, while a majority of the replicas keep their disks.".to_owned(),
        Replication::Chain => "Nothing acknowledged, while one serving member keeps its disk. If all fail, the chain waits for one that served last.".to_owned(),
        Replication::LeaderFollower if copies == 1 => {
            "Acknowledged writes that the promoted follower had not received when the leader failed. KEYSPACE LOSSES lists them.".to_owned()
        }
        Replication::LeaderFollower => format!(
            "Nothing acknowledged, unless {copies} replicas lose their data together or a failover is forced. KEYSPACE LOSSES lists what a \
             failover lost."
        ),
        Replication::Gossip => format!(
            "A write that has not spread when all replicas that hold it (at least {copies}) are lost permanently, and all but one of \
             concurrent writes to a string or hash field."
        ),
    _ => unknown_variant(),
};
    let unsynced = match durability(policy) {
        Durability::Always => "",
        Durability::EverySec => " A replica that crashes loses up to its last second of writes.",
        Durability::None => " A replica that restarts loses everything since its last checkpoint.",
        _ => unknown_variant(),
    };
    replicated + unsynced
}

#[warn(clippy::wildcard_enum_match_arm)]
fn network_partition(policy: &Policy, replicas: usize) -> String {
    let acks = usize::from(policy.acks);
    let serving = match policy.replication {
        Replication::Gossip if acks == 0 => {
            return "Every replica keeps serving reads and writes, also without a catalog quorum.".to_owned();
        }
        Replication::Gossip => {
            return format!(
                "Every replica keeps serving reads. A write that cannot reach {acks} more is kept, and answered UNCERTAIN."
            );
        }
        Replication::Raft => {
            "The side with a majority of the replicas keeps serving, also without a catalog quorum."
                .to_owned()
        }
        Replication::Chain => {
            "The members that reach a catalog quorum form a shorter chain and keep serving.".to_owned()
        }
        Replication::LeaderFollower => format!(
            "A leader cut off from the catalog's quorum stops when its lease ends. The side with that quorum takes over if it has {} of the \
             replicas.",
            if acks == 0 { 1 } else { replicas.saturating_sub(acks).max(acks + 1) }
        ),
        _ => unknown_variant(),
    };
    serving
        + " Elsewhere only stale reads succeed: other commands get CLUSTERDOWN (not applied) or UNCERTAIN."
}

#[warn(clippy::wildcard_enum_match_arm)]
fn atomicity(policy: &Policy) -> String {
    let within = match policy.replication {
        Replication::Gossip => {
            "A multi-key command or MULTI is applied as a whole at one replica, but is not isolated from writes at others."
        }
        Replication::Raft | Replication::Chain | Replication::LeaderFollower => {
            "Multi-key commands, MULTI and scripts are atomic within one partition."
        }
        _ => unknown_variant(),
    };
    let layout = match policy.partitioning {
        Partitioning::Range => "",
        _ if policy.partitions == 1 => " This keyspace has a single partition.",
        Partitioning::Hash | Partitioning::Ring => " Keys with the same {tag} share a partition.",
        _ => unknown_variant(),
    };
    let across = match (policy.supports_transactions(), policy.atomicity()) {
        (true, _) => "multi-key commands and MULTI are strictly serializable, by two-phase commit",
        (false, Atomicity::Partition) => {
            "each partition's share of MSET, MULTI, MGET, DEL, UNLINK, EXISTS and TOUCH runs on its own"
        }
        (false, Atomicity::Global) => {
            "MGET, DEL, UNLINK, EXISTS and TOUCH run key by key, and other commands get UNSUPPORTED"
        }
        _ => unknown_variant(),
    };
    format!(
        "{within}{layout} Across partitions, {across}. Scripts and blocking commands cannot span partitions."
    )
}

fn memory(policy: &Policy) -> String {
    let limit = match policy.max_memory {
        0 => "At the node's maxmemory".to_owned(),
        bytes => format!("At {} in all partitions together", counted(bytes, "byte")),
    };
    let rule = match policy.eviction {
        Eviction::NoEviction => {
            format!("{limit}, writes that need memory are refused with OOM. No key is evicted.")
        }
        eviction => format!("{limit}, keys of this keyspace are evicted by {}.", eviction.name()),
    };
    match (policy.is_on_disk(), policy.max_memory) {
        (false, _) => rule,
        (true, 0) => format!("{ON_DISK} No key is evicted."),
        (true, _) => format!("{ON_DISK} {rule}"),
    }
}

const ON_DISK: &str = "Near the node's maxmemory, the least recently used values move to disk, and a command that needs one waits \
    until it is read. Their files take up to a third more than their size. Keys, values under 64 bytes, \
    consumer groups and Bloom filters stay in memory; if those alone exceed maxmemory, writes are refused with OOM.";

pub(crate) fn refused_commands(policy: &Policy) -> Vec<String> {
    let refused = TABLE.iter().filter(|spec| {
        let support = if policy.replication == Replication::Gossip {
            convergent::support(spec)
        } else {
            spec.support()
        };
        matches!(support, Support::Unsupported(_))
            || (spec.name == "keyrange" && policy.partitioning != Partitioning::Range)
    });
    let mut names: Vec<String> = refused.map(|spec| spec.name.to_ascii_uppercase()).collect();
    names.compact_sort();
    names
}
