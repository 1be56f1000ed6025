//! The policies that the advisor considers, and what their contracts promise.

use keypact_node::{Eviction, Partitioning, Policy, ReadPolicy, Replication};

use super::{Requirements, Use};
use crate::testbed::workload::{KEYS, key};

pub(super) const REPLICAS_MAX: u64 = 7;
/// What `REPLICAS auto` gives, and the fewest that are advised.
pub(super) const REPLICAS_USUAL: u64 = 3;
/// The fewest voters of the catalog in a cluster of more than [`REPLICAS_MAX`] nodes.
const CATALOG_VOTERS: u64 = 5;

/// Options after `REPLICATION`, and whether clients send `READONLY`. Stronger guarantees come first, and win ties.
pub(super) const REPLICATIONS: [(&str, bool); 13] = [
    ("raft", false),
    ("chain", false),
    ("chain READS any", false),
    ("leader-follower ACKS 1", false),
    ("raft", true),
    ("leader-follower ACKS 1", true),
    ("raft READS stale", false),
    ("leader-follower ACKS 1 READS stale", false),
    ("leader-follower ACKS 0", true),
    ("leader-follower ACKS 0 READS stale", false),
    ("gossip ACKS 1", false),
    ("gossip ACKS 0", false),
    ("leader-follower ACKS 0 READS stale DURABILITY everysec", false),
];

/// How a keyspace's keys are divided.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Layout {
    pub(super) partitioning: Partitioning,
    pub(super) partitions: u32,
    /// Whether range partitions split by themselves.
    pub(super) splits: bool,
}

impl Layout {
    pub(super) fn of(policy: &Policy) -> Layout {
        let splits = policy.partitioning == Partitioning::Range && policy.split_bytes + policy.split_load > 0;
        Layout { partitioning: policy.partitioning, partitions: policy.partitions, splits }
    }

    /// The layout that uses all nodes.
    pub(super) fn spread(wanted: &Requirements) -> Layout {
        let (partitioning, partitions) = if wanted.range_queries {
            (Partitioning::Range, 1)
        } else if wanted.writable_when_partitioned && wanted.nodes <= REPLICAS_MAX {
            // Every node holds every key, and takes writes for it.
            (Partitioning::Hash, 1)
        } else {
            (Partitioning::Hash, 2 * wanted.nodes as u32)
        };
        Layout { partitioning, partitions, splits: wanted.range_queries }
    }

    pub(super) fn undivided(self) -> Layout {
        Layout { partitions: 1, splits: false, ..self }
    }

    /// Whether two keys can be in different partitions, now or later.
    pub(super) fn is_divided(self) -> bool {
        self.partitions > 1 || self.splits
    }

    fn options(self) -> String {
        match self.partitioning {
            Partitioning::Range if self.splits => "PARTITIONING range".to_owned(),
            Partitioning::Range => "PARTITIONING range SPLITSIZE 0 SPLITLOAD 0".to_owned(),
            other => format!("PARTITIONING {} PARTITIONS {}", other.name(), self.partitions),
        }
    }
}

/// What a candidate's replication and layout leave open.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extras {
    pub(super) eviction: Option<Eviction>,
    /// `ATOMICITY partition`, where there are no transactions.
    pub(super) divides_writes: bool,
}

impl Extras {
    pub(super) fn of(wanted: &Requirements) -> Extras {
        let never = wanted.forbids_eviction().then_some(Eviction::NoEviction);
        Extras {
            eviction: wanted.evict.then_some(Eviction::AllKeysLru).or(never),
            // Clients wrap a cache's pipelines in MULTI without needing atomicity.
            divides_writes: wanted.enforced_use() == Some(Use::Cache),
        }
    }
}

/// A complete policy, and how clients use it.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) name: String,
    /// Those of `KEYSPACE CREATE`.
    pub(super) options: String,
    pub(super) read_only: bool,
    pub(super) policy: Policy,
    pub(super) replicas: u64,
    /// Whether the keys have this policy already.
    pub(super) is_present: bool,
}

impl Candidate {
    /// One for each replication, for a new keyspace whose traffic is not known.
    pub(super) fn all(wanted: &Requirements) -> Vec<Candidate> {
        let spread = Layout::spread(wanted);
        let layout = if wanted.needs_one_partition() { spread.undivided() } else { spread };
        REPLICATIONS.map(|replication| Candidate::new(replication, layout, Extras::of(wanted), wanted)).into()
    }

    pub(super) fn new(
        (replication, read_only): (&str, bool),
        layout: Layout,
        extras: Extras,
        wanted: &Requirements,
    ) -> Candidate {
        // A new leader has every acknowledged write only if more replicas hold each than may fail.
        let acks = wanted.failures().clamp(1, REPLICAS_MAX / 2);
        let replication = replication.replace("follower ACKS 1", &format!("follower ACKS {acks}"));
        let layout = match layout.partitioning {
            Partitioning::Range if replication.starts_with("gossip") => {
                Layout { partitioning: Partitioning::Hash, splits: false, ..layout }
            }
            _ => layout,
        };
        let parse = |options: &str| options.parse::<Policy>().expect("the candidates are valid");
        let mut options = format!("REPLICATION {replication} {}", layout.options());
        let base = parse(&options);
        let suffices = |replicas: &u64| survivable(&base, *replicas, wanted.nodes) >= wanted.failures();
        // A node that is cut off can write only to the partitions that it holds.
        let replicas = if wanted.writable_when_partitioned {
            REPLICAS_MAX
        } else {
            (REPLICAS_USUAL..REPLICAS_MAX).find(suffices).unwrap_or(REPLICAS_MAX)
        };
        let replicas = replicas.min(wanted.nodes);
        // `REPLICAS auto` gives gossip a replica in every region.
        let is_explicit =
            !wanted.spans_regions && (replicas > REPLICAS_USUAL || wanted.writable_when_partitioned);
        if is_explicit && replicas > base.acks.into() {
            options += &format!(" REPLICAS {replicas}");
        }
        if extras.divides_writes && !base.supports_transactions() {
            options += " ATOMICITY partition";
        }
        // Gossip evicts only if it is told to.
        let is_implied =
            |eviction| base.replication == Replication::Gossip && eviction == Eviction::NoEviction;
        if let Some(eviction) = extras.eviction.filter(|eviction| !is_implied(*eviction)) {
            options += &format!(" EVICTION {}", eviction.name());
        }
        let mut policy = parse(&options);
        policy.partitions = layout.partitions;
        let name = format!("{replication}{}", if read_only { " + READONLY" } else { "" });
        Candidate { name, options, read_only, policy, replicas, is_present: false }
    }

    pub(super) fn layout(&self) -> Layout {
        Layout::of(&self.policy)
    }

    pub(super) fn is_gossip(&self) -> bool {
        self.policy.replication == Replication::Gossip
    }

    /// Whether a failover or a crash can lose acknowledged writes.
    pub(super) fn is_asynchronous(&self) -> bool {
        !self.is_gossip() && !self.policy.supports_transactions()
    }

    /// Whether a read can miss even its own connection's writes.
    pub(super) fn is_eventual(&self) -> bool {
        self.is_gossip() || self.policy.reads == ReadPolicy::Stale
    }

    pub(super) fn has_stale_reads(&self) -> bool {
        self.is_eventual() || self.read_only
    }

    pub(super) fn evicts(&self) -> bool {
        self.policy.eviction != Eviction::NoEviction
    }

    pub(super) fn survives(&self, nodes: u64) -> u64 {
        survivable(&self.policy, self.replicas, nodes)
    }

    /// The options that give keyspace `lab` this policy, scaled down to a simulated cluster of `nodes`.
    pub(super) fn simulated_options(&self, nodes: u64) -> String {
        let mut policy = self.policy.clone();
        let replicas = self.replicas.min(nodes) as u8;
        let partitions = u64::from(policy.partitions).min(2 * nodes);
        policy.replicas = Some(replicas);
        policy.acks = policy.acks.min(replicas - 1);
        policy.partitions = partitions as u32;
        policy.max_memory = 0;
        if policy.partitioning == Partitioning::Range {
            policy.split_points =
                (1..partitions).map(|index| key(index * KEYS / partitions).into()).collect();
        }
        policy.to_string()
    }
}

/// How many nodes can fail at once, whichever they are, while every partition keeps taking writes.
fn survivable(policy: &Policy, replicas: u64, nodes: u64) -> u64 {
    let acks = u64::from(policy.acks);
    let spare = replicas.saturating_sub(acks + 1);
    // Chain and leader-follower groups need the catalog's leases.
    let voters = if nodes <= REPLICAS_MAX { nodes } else { CATALOG_VOTERS };
    let catalog = voters.saturating_sub(1) / 2;
    match policy.replication {
        Replication::Raft => spare / 2,
        Replication::Gossip => spare,
        _ if acks == 0 => spare.min(catalog),
        _ => spare.min(acks).min(catalog),
    }
}
