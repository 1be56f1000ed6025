//! What an application needs, and which policies meet that.

use std::fmt;

use keypact_node::{CLUSTER_NODES_MAX, Partitioning};
use serde::Serialize;

use super::candidate::{Candidate, Extras, Layout, REPLICAS_MAX};
use super::uses::{Cause, Harm, Use};
use crate::comparison::RTT_MS;

pub(super) const RTT_MS_MAX: f64 = 500.0;

/// What a read must see.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Reads {
    /// Every write acknowledged before it began.
    Linearizable,
    /// The session's own writes.
    Session,
    /// Any earlier state.
    Eventual,
}

impl Reads {
    fn name(self) -> &'static str {
        match self {
            Reads::Linearizable => "linearizable",
            Reads::Session => "session",
            Reads::Eventual => "eventual",
        }
    }
}

/// Which acknowledged writes may be lost with one node, or in a network partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Loss {
    /// None.
    None,
    /// Those that were not yet replicated, or that conflict.
    Some,
}

impl Loss {
    fn name(self) -> &'static str {
        if self == Loss::None { "none" } else { "some" }
    }
}

/// What an application needs, and where it runs. Start from the default and assign fields.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Requirements {
    /// The keyspace's name.
    pub name: String,
    /// `None` asks for the strongest level that the other requirements allow.
    pub reads: Option<Reads>,
    /// `None` asks for the strongest level that the other requirements allow.
    pub loss: Option<Loss>,
    /// Both sides of a network partition accept writes.
    pub writable_when_partitioned: bool,
    /// Keys are listed in order.
    pub range_queries: bool,
    /// Transactions span partitions.
    pub transactions: bool,
    /// The cluster's size, 1 to 128.
    pub nodes: u64,
    /// The round-trip time between nodes, 0 to 500.
    pub rtt_ms: f64,
    /// The share of requests that are reads, 0 to 1.
    pub read_share: f64,
    /// What the keyspace is for. `None` goes by what `name` suggests.
    #[serde(rename = "use")]
    pub usage: Option<Use>,
    /// Keys are evicted when memory runs out.
    pub evict: bool,
    /// The application runs scripts or functions.
    pub scripts: bool,
    /// How many nodes may fail at once while writes continue, 0 to 6. `None` asks for one, if there are three nodes.
    pub survive: Option<u64>,
    /// What the name suggests, unless `usage` is given.
    pub(super) assumed_use: Option<Use>,
    /// Whether the number of replicas follows from regions, and not from `survive`.
    #[serde(skip)]
    pub(super) spans_regions: bool,
}

impl Default for Requirements {
    fn default() -> Requirements {
        Requirements {
            name: "app".to_owned(),
            reads: None,
            loss: None,
            writable_when_partitioned: false,
            range_queries: false,
            transactions: false,
            nodes: 3,
            rtt_ms: RTT_MS,
            read_share: 0.8,
            usage: None,
            evict: false,
            scripts: false,
            survive: None,
            assumed_use: None,
            spans_regions: false,
        }
    }
}

/// Why there is no advice.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Refusal {
    /// A value is out of range.
    Invalid(String),
    /// No policy meets all requirements.
    Conflict {
        /// Which requirements exclude each other, and why.
        conflict: String,
        /// Alternative ways to resolve that.
        relax: Vec<String>,
    },
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Invalid(reason) => f.write_str(reason),
            Refusal::Conflict { conflict, relax } => {
                write!(f, "{conflict}\nTo relax the requirements, {}.", relax.join(", or "))
            }
        }
    }
}

impl std::error::Error for Refusal {}

/// One requirement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Need {
    Reads(Reads),
    NoLoss,
    WritableWhenPartitioned,
    RangeQueries,
    Transactions,
    Evict,
    Scripts,
    Survive { failures: u64, nodes: u64 },
    Use(Use),
    AssumedUse(Use),
}

impl Need {
    pub(super) fn flag(self) -> String {
        match self {
            Need::Reads(reads) => format!("--reads {}", reads.name()),
            Need::NoLoss => format!("--loss {}", Loss::None.name()),
            Need::WritableWhenPartitioned => "--writable-when-partitioned".to_owned(),
            Need::RangeQueries => "--range-queries".to_owned(),
            Need::Transactions => "--transactions".to_owned(),
            Need::Evict => "--evict".to_owned(),
            Need::Scripts => "--scripts".to_owned(),
            Need::Survive { failures, .. } => format!("--survive {failures}"),
            Need::Use(usage) | Need::AssumedUse(usage) => format!("--use {}", usage.name()),
        }
    }

    /// The flag, and where it comes from if it was not given.
    fn origin(self) -> String {
        self.flag() + if matches!(self, Need::AssumedUse(_)) { ", assumed from the name" } else { "" }
    }

    pub(super) fn relaxed(self) -> String {
        match self {
            Need::Reads(_) => "use --reads eventual".to_owned(),
            Need::NoLoss => "use --loss some".to_owned(),
            Need::Survive { .. } => "lower --survive".to_owned(),
            Need::AssumedUse(usage) => format!("pass --use other if it is no {}", usage.name()),
            _ => format!("drop {}", self.flag()),
        }
    }

    /// Why the candidate's contract does not meet this need, if it does not.
    pub(super) fn objection(self, candidate: &Candidate) -> Option<&'static str> {
        let is_gossip = candidate.is_gossip();
        let is_asynchronous = candidate.is_asynchronous();
        let is_ordered = candidate.policy.partitioning == Partitioning::Range;
        Some(match self {
            Need::Reads(Reads::Linearizable) if candidate.has_stale_reads() || is_asynchronous => {
                "a read can miss acknowledged writes"
            }
            Need::Reads(Reads::Session) if candidate.is_eventual() => {
                "a read can miss the session's own writes"
            }
            Need::NoLoss if is_gossip => "of two concurrent SETs one is discarded",
            Need::NoLoss if is_asynchronous && candidate.policy.acks > 0 => "a crash loses unsynced writes",
            Need::NoLoss if is_asynchronous => "a failover loses unreplicated writes",
            Need::NoLoss if candidate.replicas == 1 => "the only copy is lost with its disk",
            Need::WritableWhenPartitioned if !is_gossip => "only the side with a quorum takes writes",
            Need::WritableWhenPartitioned if candidate.policy.acks > 0 => {
                "a write must reach a second replica"
            }
            Need::RangeQueries if is_gossip => "gossip cannot use range partitioning",
            Need::RangeQueries if !is_ordered => "keys are not stored in order",
            Need::Transactions if is_gossip => "gossip has no agreed order of writes",
            Need::Transactions if is_asynchronous => "a failover can lose a prepared transaction",
            Need::Transactions if candidate.has_stale_reads() => "follower reads are not serializable",
            Need::Evict | Need::Use(Use::Cache) | Need::AssumedUse(Use::Cache) if !candidate.evicts() => {
                "it has no eviction policy"
            }
            Need::Scripts if is_gossip => "gossip refuses EVAL and FCALL",
            Need::Survive { failures, nodes } if candidate.survives(nodes) < failures => {
                "too few replicas or catalog voters would remain"
            }
            Need::Use(usage) | Need::AssumedUse(usage) => return usage.objection(candidate),
            _ => return None,
        })
    }
}

/// Why a keyspace cannot be created under this name, if it cannot.
pub(super) fn name_problem(name: &str) -> Option<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    if !(1..=64).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return Some("must be 1 to 64 ASCII letters, digits, '_', '-' or '.'".to_owned());
    }
    ["default", "catalog", ".", ".."].contains(&name).then(|| format!("{name} is reserved"))
}

fn conflict(conflict: String, relax: Vec<String>) -> Result<(), Refusal> {
    Err(Refusal::Conflict { conflict, relax })
}

impl Requirements {
    /// Checks them, and fills in the defaults.
    pub(super) fn for_new_keyspace(self) -> Result<Requirements, Refusal> {
        if let Some(problem) = name_problem(&self.name) {
            return Err(Refusal::Invalid(format!("--name {problem}")));
        }
        self.validate()?;
        let wanted = self.with_defaults();
        wanted.check_conflicts()?;
        Ok(wanted)
    }

    pub(super) fn validate(&self) -> Result<(), Refusal> {
        let problem = if !(1..=CLUSTER_NODES_MAX as u64).contains(&self.nodes) {
            format!("--nodes must be between 1 and {CLUSTER_NODES_MAX}")
        } else if !(0.0..=RTT_MS_MAX).contains(&self.rtt_ms) {
            format!("--rtt-ms must be between 0 and {RTT_MS_MAX}")
        } else if !(0.0..=1.0).contains(&self.read_share) {
            "--read-share must be between 0 and 1, such as 0.9 for 90 % reads".to_owned()
        } else if self.survive >= Some(REPLICAS_MAX) {
            format!("--survive must be less than {REPLICAS_MAX}, the most replicas of a partition")
        } else {
            return Ok(());
        };
        Err(Refusal::Invalid(problem))
    }

    /// A use that is only assumed never weakens the reads or allows a loss of writes.
    pub(super) fn with_defaults(mut self) -> Requirements {
        let is_weak = self.writable_when_partitioned;
        let is_cache = self.usage == Some(Use::Cache);
        let strongest = if is_cache { Reads::Session } else { Reads::Linearizable };
        let reads = if is_weak { Reads::Eventual } else { strongest };
        let loss = if is_weak || is_cache || self.nodes == 1 { Loss::Some } else { Loss::None };
        let failures = if self.nodes >= 3 { 1 } else { 0 };
        self.reads.get_or_insert(reads);
        self.loss.get_or_insert(loss);
        self.survive.get_or_insert(failures);
        self.assumed_use = Use::suggested_by(&self.name).filter(|_| self.usage.is_none());
        self.evict |= self.enforced_use() == Some(Use::Cache);
        self
    }

    pub(super) fn enforced_use(&self) -> Option<Use> {
        self.usage.or(self.assumed_use)
    }

    pub(super) fn need_of_use(&self) -> Option<Need> {
        match self.usage {
            Some(usage) if usage != Use::Other => Some(Need::Use(usage)),
            _ => self.assumed_use.map(Need::AssumedUse),
        }
    }

    /// Whether the use must be protected from the nodes' eviction policy.
    pub(super) fn forbids_eviction(&self) -> bool {
        !self.evict && self.enforced_use().and_then(Use::contents).is_some()
    }

    /// The requirement because of which every policy does this harm, if there is one.
    pub(super) fn necessity(&self, harm: Harm) -> Option<Need> {
        match harm.cause {
            Cause::Gossip | Cause::StaleReads => {
                self.writable_when_partitioned.then_some(Need::WritableWhenPartitioned)
            }
            Cause::Eviction => self.evict.then_some(Need::Evict),
            Cause::LostWrites => None,
        }
    }

    pub(super) fn failures(&self) -> u64 {
        self.survive.unwrap_or(0)
    }

    /// Scripts and blocking commands cannot span partitions, and neither can the one sorted set of a leaderboard.
    pub(super) fn needs_one_partition(&self) -> bool {
        self.scripts || matches!(self.enforced_use(), Some(Use::Queue | Use::Leaderboard))
    }

    pub(super) fn needs(&self) -> Vec<Need> {
        let needs = [
            self.need_of_use(),
            self.reads.map(Need::Reads),
            (self.loss == Some(Loss::None)).then_some(Need::NoLoss),
            self.writable_when_partitioned.then_some(Need::WritableWhenPartitioned),
            self.range_queries.then_some(Need::RangeQueries),
            self.transactions.then_some(Need::Transactions),
            (self.evict && self.enforced_use() != Some(Use::Cache)).then_some(Need::Evict),
            self.scripts.then_some(Need::Scripts),
            (self.failures() > 0).then_some(Need::Survive { failures: self.failures(), nodes: self.nodes }),
        ];
        needs.into_iter().flatten().collect()
    }

    /// Each flag that the candidate fails, with the reason. It also fails its use by any harm that another policy avoids.
    pub(super) fn objections(&self, candidate: &Candidate) -> Vec<String> {
        let avoidable = |need| match need {
            Need::Use(usage) | Need::AssumedUse(usage) => {
                usage.harms(candidate).find(|harm| self.necessity(*harm).is_none()).map(|harm| harm.effect)
            }
            _ => None,
        };
        let mut objections = Vec::new();
        for need in self.needs() {
            if let Some(reason) = need.objection(candidate).or_else(|| avoidable(need)) {
                objections.push(format!("{} ({reason})", need.origin()));
            }
        }
        if let Err(error) = candidate.policy.clone().for_cluster(self.nodes as usize) {
            objections.push(format!("--nodes {} ({error})", self.nodes));
        }
        objections
    }

    fn is_met(&self) -> bool {
        Candidate::all(self).iter().any(|candidate| self.objections(candidate).is_empty())
    }

    /// Raft on enough nodes meets every requirement but one, so each conflict involves that one, the cluster's size, or eviction.
    pub(super) fn check_conflicts(&self) -> Result<(), Refusal> {
        let nodes = self.nodes;
        let failures = self.failures();
        if nodes == 1 && self.loss == Some(Loss::None) {
            let text = "--loss none conflicts with --nodes 1: the only copy is lost with that node's disk.";
            return conflict(text.to_owned(), vec!["use --nodes 3".to_owned(), Need::NoLoss.relaxed()]);
        }
        if self.evict
            && let Some(usage) = self.need_of_use()
            && let Some(harm) = self.enforced_use().and_then(Use::harm_of_eviction)
        {
            let text = format!("--evict conflicts with {}: {harm}.", usage.origin());
            return conflict(text, vec![Need::Evict.relaxed(), usage.relaxed()]);
        }
        if self.is_met() {
            return Ok(());
        }
        if self.writable_when_partitioned {
            return self.conflict_with_gossip();
        }
        let needed = 2 * failures + 1;
        let most = (nodes.min(REPLICAS_MAX) - 1) / 2;
        let text = format!(
            "--survive {failures} needs {needed} replicas on as many nodes, so that a majority remains; the cluster \
             has {nodes}, and a partition at most {REPLICAS_MAX}."
        );
        let mut relax = Vec::new();
        if needed <= REPLICAS_MAX {
            relax.push(format!("use {needed} nodes"));
        }
        relax.push(format!("use --survive {most}"));
        conflict(text, relax)
    }

    fn conflict_with_gossip(&self) -> Result<(), Refusal> {
        let only = Candidate::new(("gossip ACKS 0", false), Layout::spread(self), Extras::of(self), self);
        let unmet = self.needs().into_iter().filter(|need| need.objection(&only).is_some());
        let writable = Need::WritableWhenPartitioned;
        let objections = self.objections(&only).join(" and ");
        conflict(
            format!("{} needs {}, which conflicts with {objections}.", writable.flag(), only.name),
            vec![writable.relaxed(), unmet.map(Need::relaxed).collect::<Vec<_>>().join(" and ")],
        )
    }
}
