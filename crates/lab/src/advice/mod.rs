//! Picks a policy from requirements: filters by contract, simulates the rest, and ranks them.

mod policies;
#[cfg(test)]
mod tests;

use std::fmt;

use keypact_node::CLUSTER_NODES_MAX;
use serde::Serialize;

use crate::comparison::{Figures, RTT_MS, Trial};
use crate::report::{Source, Table};
use crate::testbed::{MS, Model, Simulator, election_timeout_ms, in_parallel};
use policies::{Candidate, Need};

/// Larger clusters are simulated at this size, which bounds the running time.
const SIMULATED_NODES_MAX: u64 = 7;
/// The same above [`LONG_RTT_MS`], where runs cover more simulated time.
const DISTANT_NODES_MAX: u64 = 5;
const LONG_RTT_MS: f64 = 100.0;
const REPLICAS_MAX: u64 = 7;
const RTT_MS_MAX: f64 = 500.0;
/// Throughputs within this factor of the best count as equal.
const TIE: f64 = 0.9;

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

impl Requirements {
    fn validate(&self) -> Result<(), Refusal> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
        Err(Refusal::Invalid(if !(1..=64).contains(&self.name.len()) || !self.name.bytes().all(is_allowed) {
            "--name must be 1 to 64 ASCII letters, digits, '_', '-' or '.'".to_owned()
        } else if ["default", "catalog"].contains(&self.name.as_str()) {
            format!("--name {} is reserved; choose another name", self.name)
        } else if !(1..=CLUSTER_NODES_MAX as u64).contains(&self.nodes) {
            format!("--nodes must be between 1 and {CLUSTER_NODES_MAX}")
        } else if !(0.0..=RTT_MS_MAX).contains(&self.rtt_ms) {
            format!("--rtt-ms must be between 0 and {RTT_MS_MAX}")
        } else if !(0.0..=1.0).contains(&self.read_share) {
            "--read-share must be between 0 and 1, such as 0.9 for 90 % reads".to_owned()
        } else {
            return Ok(());
        }))
    }

    fn with_defaults(mut self) -> Requirements {
        let is_weak = self.writable_when_partitioned;
        self.reads.get_or_insert(if is_weak { Reads::Eventual } else { Reads::Linearizable });
        self.loss.get_or_insert(if is_weak || self.nodes == 1 { Loss::Some } else { Loss::None });
        self
    }

    fn needs(&self) -> Vec<Need> {
        let needs = [
            self.reads.map(Need::Reads),
            (self.loss == Some(Loss::None)).then_some(Need::NoLoss),
            self.writable_when_partitioned.then_some(Need::WritableWhenPartitioned),
            self.range_queries.then_some(Need::RangeQueries),
            self.transactions.then_some(Need::Transactions),
        ];
        needs.into_iter().flatten().collect()
    }

    fn objections(&self, candidate: &Candidate) -> Vec<String> {
        let unmet = self
            .needs()
            .into_iter()
            .filter_map(|need| Some(format!("{} ({})", need.flag(), candidate.objection(need)?)));
        let too_small = candidate.policy.clone().for_cluster(self.nodes as usize).err();
        unmet.chain(too_small.map(|error| format!("--nodes {} ({error})", self.nodes))).collect()
    }

    /// Raft meets every requirement but one, so each conflict involves that one or the cluster's size.
    fn check_conflicts(&self) -> Result<(), Refusal> {
        if self.nodes == 1 && self.loss == Some(Loss::None) {
            return Err(Refusal::Conflict {
                conflict:
                    "--loss none conflicts with --nodes 1: the only copy is lost with that node's disk."
                        .to_owned(),
                relax: vec!["use --nodes 3".to_owned(), Need::NoLoss.relaxed()],
            });
        }
        let writable = Need::WritableWhenPartitioned;
        let only = Candidate::all().into_iter().find(|candidate| candidate.objection(writable).is_none());
        let only = only.expect("gossip takes writes on both sides");
        let unmet = self.needs().into_iter().filter(|need| only.objection(*need).is_some());
        let relaxed: Vec<String> = unmet.map(Need::relaxed).collect();
        if !self.writable_when_partitioned || relaxed.is_empty() {
            return Ok(());
        }
        Err(Refusal::Conflict {
            conflict: format!(
                "{} needs {}, which conflicts with {}.",
                writable.flag(),
                only.name(),
                self.objections(&only).join(" and ")
            ),
            relax: vec![writable.relaxed(), relaxed.join(" and ")],
        })
    }

    /// The options of `KEYSPACE CREATE` on a cluster of `nodes`.
    fn options(&self, candidate: &Candidate, nodes: u64) -> String {
        let layout = if self.range_queries {
            "range".to_owned()
        } else if self.writable_when_partitioned {
            // A node that is cut off can write only to the partitions that it holds.
            let partitions = if nodes <= REPLICAS_MAX { 1 } else { 2 * nodes };
            format!("hash PARTITIONS {partitions} REPLICAS {}", nodes.min(REPLICAS_MAX))
        } else {
            format!("hash PARTITIONS {}", 2 * nodes)
        };
        format!("REPLICATION {} PARTITIONING {layout}", candidate.options)
    }

    fn trial(&self) -> Trial {
        Trial {
            nodes: self.nodes.min(if self.rtt_ms > LONG_RTT_MS {
                DISTANT_NODES_MAX
            } else {
                SIMULATED_NODES_MAX
            }),
            read_share: self.read_share,
            joins: false,
            rtt_ns: (self.rtt_ms * MS as f64) as u64,
            ..Trial::standard(Source::Simulated)
        }
    }

    fn evaluate(&self, candidate: &Candidate, progress: &dyn Fn(&str)) -> Result<Ranked, Excluded> {
        let excluded = |reason| Excluded { policy: candidate.name(), reason };
        let objections = self.objections(candidate);
        if !objections.is_empty() {
            return Err(excluded(format!("fails {}", objections.join(", "))));
        }
        progress(&format!("simulating {}", candidate.name()));
        let trial = Trial { read_only: candidate.read_only, ..self.trial() };
        let simulator = Simulator { model: Model { peer_rtt_ns: trial.rtt_ns, ..Model::default() }, seed: 1 };
        let figures = trial.run(&simulator, &self.options(candidate, trial.nodes));
        Ok(Ranked {
            figures: figures.map_err(|error| excluded(format!("failed in the simulation: {error}")))?,
            policy: candidate.name(),
            replication: candidate.policy.replication.name(),
            command: format!("KEYSPACE CREATE {} {}", self.name, self.options(candidate, self.nodes)),
            notes: self.notes(candidate),
        })
    }

    fn other_partitionings(&self) -> [Excluded; 2] {
        let unordered = "fails --range-queries (keys are not stored in order)";
        let reasons = match self.range_queries {
            true => [("hash", unordered), ("ring", unordered)],
            false => [
                ("range", "needed only for --range-queries; sequential keys load one partition"),
                ("ring", "has the same contract as hash, but places replicas without regard to load"),
            ],
        };
        reasons.map(|(name, reason)| Excluded {
            policy: format!("PARTITIONING {name}"),
            reason: reason.to_owned(),
        })
    }

    fn notes(&self, candidate: &Candidate) -> Vec<String> {
        let is_asynchronous = candidate.is_asynchronous();
        let notes = [
            (
                candidate.read_only,
                "Send READONLY on each connection. SESSION GET and SESSION SET carry its writes to another connection.",
            ),
            (
                candidate.is_gossip(),
                "Gossip stores strings, counters, hashes and sets. Of concurrent SETs the last one wins.",
            ),
            (is_asynchronous, "A failover can lose acknowledged writes; KEYSPACE LOSSES lists them."),
            (
                is_asynchronous || candidate.is_gossip(),
                "Keep the keys of one MULTI or multi-key write in one partition.",
            ),
            (
                self.range_queries,
                "The keyspace starts as one partition, as simulated, and splits as it grows.",
            ),
            (self.nodes < 3 && !candidate.is_gossip(), "Automatic failover needs at least three nodes."),
            (self.nodes == 1, "All data is lost with the disk of the only node."),
            (
                self.writable_when_partitioned && self.nodes > REPLICAS_MAX,
                "A partition has at most 7 replicas. A side that holds none of them cannot write its keys.",
            ),
        ];
        let timeouts = election_timeout_ms(self.trial().rtt_ns).map(|ms| {
            format!("Set election_timeout_ms and election_jitter_ms to {ms} on all nodes, as simulated.")
        });
        notes.into_iter().filter(|note| note.0).map(|note| note.1.to_owned()).chain(timeouts).collect()
    }
}

/// A policy that meets the requirements.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Ranked {
    /// Its name.
    pub policy: String,
    /// Its replication.
    pub replication: &'static str,
    /// The command that creates it.
    pub command: String,
    /// What else its user must do or know.
    pub notes: Vec<String>,
    /// Its simulated results.
    #[serde(flatten)]
    pub figures: Figures,
}

/// A policy that is ruled out.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Excluded {
    /// Its name.
    pub policy: String,
    /// Why.
    pub reason: String,
}

/// What `keypact advise --json` prints.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Advice {
    /// The command that creates the best policy.
    pub command: String,
    /// The notes of the best policy.
    pub notes: Vec<String>,
    /// The requirements, with defaults filled in.
    pub requirements: Requirements,
    /// Where the figures come from.
    pub source: Source,
    /// The size of the simulated cluster.
    pub simulated_nodes: u64,
    /// Best first.
    pub ranking: Vec<Ranked>,
    /// The other policies.
    pub excluded: Vec<Excluded>,
}

/// Orders by throughput. Within [`TIE`] of the best, the earlier candidate wins.
fn rank(mut remaining: Vec<Ranked>) -> Vec<Ranked> {
    let mut ranking = Vec::new();
    while let Some(best) = remaining.iter().map(|entry| entry.figures.throughput_per_s).reduce(f64::max) {
        let first = remaining.iter().position(|entry| entry.figures.throughput_per_s >= TIE * best);
        ranking.push(remaining.remove(first.expect("the best ties with itself")));
    }
    ranking
}

/// Ranks the policies that meet the requirements. Equal requirements give equal advice.
///
/// # Errors
/// [`Refusal`] if a value is out of range or no policy qualifies.
pub fn advise(requirements: Requirements, progress: &(dyn Fn(&str) + Sync)) -> Result<Advice, Refusal> {
    requirements.validate()?;
    let requirements = requirements.with_defaults();
    requirements.check_conflicts()?;
    let (candidates, mut eligible, mut excluded) = (Candidate::all(), Vec::new(), Vec::new());
    for result in in_parallel(candidates.len(), &|index| requirements.evaluate(&candidates[index], progress))
    {
        match result {
            Ok(entry) => eligible.push(entry),
            Err(entry) => excluded.push(entry),
        }
    }
    let ranking = rank(eligible);
    let Some(Ranked { command, notes, .. }) = ranking.first().cloned() else {
        let reasons: Vec<String> =
            excluded.iter().map(|entry| format!("{}: {}", entry.policy, entry.reason)).collect();
        return Err(Refusal::Conflict {
            conflict: format!("no policy works under these conditions:\n  {}", reasons.join("\n  ")),
            relax: vec!["lower --rtt-ms".to_owned()],
        });
    };
    excluded.extend(requirements.other_partitionings());
    let simulated_nodes = requirements.trial().nodes;
    Ok(Advice { command, notes, requirements, source: Source::Simulated, simulated_nodes, ranking, excluded })
}

impl Advice {
    /// The ranking, formatted.
    #[must_use]
    pub fn table(&self) -> Table {
        let Requirements { nodes, rtt_ms, loss, .. } = self.requirements;
        let mut flags: Vec<String> = self.requirements.needs().into_iter().map(Need::flag).collect();
        flags.extend((loss == Some(Loss::Some)).then(|| "--loss some".to_owned()));
        let cells = |(rank, entry): (u32, &Ranked)| {
            [vec![rank.to_string(), entry.policy.clone()], entry.figures.cells()].concat()
        };
        let mut notes = vec![
            "Ranked by ops/s. Within 10 % of each other, the stronger guarantee comes first.".to_owned(),
        ];
        notes.extend(self.requirements.trial().legend());
        Table {
            caption: format!(
                "Requirements: {} --nodes {nodes}\nAll figures are simulated, on a cluster of {} with {rtt_ms} ms round trips and clients next to each node.",
                flags.join(" "),
                self.simulated_nodes
            ),
            header: [&["rank", "policy"][..], &Figures::HEADER].concat(),
            text_columns: 2,
            rows: (1..).zip(&self.ranking).map(cells).collect(),
            notes,
        }
    }
}
