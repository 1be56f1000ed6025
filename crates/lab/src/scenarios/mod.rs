//! The simulator's scenarios and their registry.
//!
//! A *whole-node* scenario runs the `node` and `storage` crates as the server does. A *library-only* scenario runs one pattern library in a
//! test harness, so it does not cover the node's use of that library.
//!
//! To add a scenario, write its module and add it to [`ENTRIES`], which `keypact sim`, the tests and `cargo xtask verify` read.

mod beyond;
mod broadcast;
mod causal;
mod chain;
mod circuit_breaker;
mod coverage;
mod crdt;
mod disk;
mod failing_service;
mod fifo;
mod gossip;
mod hash;
mod idempotency;
mod judge;
mod leader_follower;
mod moves;
mod node;
mod outcome;
mod pace;
mod partitioning;
mod raft;
mod range;
mod retry;
mod ring;
mod seat;
mod setup;
mod sink;
mod total;
mod two_phase_commit;

use std::ops::Range;

use crate::cluster::swarm::{SwarmScenario, presets};
use crate::sim::{Options, SimReport, run_scenario};

pub use beyond::BeyondScenario;
pub use broadcast::{
    BroadcastClients, BroadcastWork, Directed, DirectedConfig, DirectedRecovering, DirectedTimer, Enveloped,
    Inbox, Note, Opened, Opens, Views,
};
pub use causal::{CausalScenario, CausalWatch};
pub use chain::{ChainCatalog, ChainScenario, ChainSeat, ChainWatch};
pub use circuit_breaker::{BreakerClients, CircuitBreakerScenario};
pub use crdt::{BoardClients, BoardWatch, BoardWork, CrdtScenario, Replica, ReplicaConfig, ReplicaDisk};
pub use failing_service::{EffectWatch, Reached, Service};
pub use fifo::{FifoScenario, FifoWatch};
use gossip::GossipScenario;
use hash::HashScenario;
pub use idempotency::{IdempotencyScenario, TokenClients};
pub use leader_follower::{
    Assigner, LeaderFollowerClients, LeaderFollowerScenario, LeaderFollowerSeat, LeaderFollowerWatch,
};
pub use node::NodeScenario;
pub(crate) use node::members;
pub use raft::{
    Member, MemberConfig, MemberMessage, MemberRecord, MemberRecovering, MemberTimer, MemberWatch,
    RaftScenario,
};
use range::RangeScenario;
pub use retry::{RetryClients, RetryScenario};
use ring::RingScenario;
pub use seat::{Catalog, Seat, SeatConfig, SeatRecord, SeatRecovering, SeatTimer, Way, Wishes};
use total::{RaftKind, SequencerKind, TotalScenario};
use two_phase_commit::TwoPhaseCommitScenario;

/// A scenario, for a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScenarioInfo {
    /// Its name on the command line.
    pub name: &'static str,
    /// What runs, one line.
    pub about: &'static str,
}

/// A scenario that can be run.
pub(crate) struct Entry {
    pub(crate) info: ScenarioInfo,
    pub(crate) run: fn(Range<u64>, Options<'_>) -> SimReport,
}

const fn entry(
    name: &'static str,
    about: &'static str,
    run: fn(Range<u64>, Options<'_>) -> SimReport,
) -> Entry {
    Entry { info: ScenarioInfo { name, about }, run }
}

/// All of them.
pub(crate) static ENTRIES: &[Entry] = &[
    entry(
        "raft",
        "library only: Raft with membership changes, checked against all its invariants",
        |seeds, options| run_scenario(&RaftScenario::default(), seeds, options),
    ),
    entry("node", "whole nodes with clients, on simulated disks", |seeds, options| {
        run_scenario(&NodeScenario, seeds, options)
    }),
    entry(
        "cluster",
        "whole nodes while keyspaces of every replication are created, moved, split and dropped",
        |seeds, options| run_scenario(&presets::CLUSTER, seeds, options),
    ),
    entry(
        "transactions",
        "whole nodes with list-append and bank transactions across partitions",
        |seeds, options| run_scenario(&presets::TRANSACTIONS, seeds, options),
    ),
    entry("topics", "whole nodes with publishers and subscribers of each order", |seeds, options| {
        run_scenario(&presets::TOPICS, seeds, options)
    }),
    entry("caching", "whole nodes with clients whose caches must not stay stale", |seeds, options| {
        run_scenario(&presets::CACHING, seeds, options)
    }),
    entry("feeds", "whole nodes with readers that build mirrors from change feeds", |seeds, options| {
        run_scenario(&presets::FEEDS, seeds, options)
    }),
    entry(
        "partial-partitions",
        "whole nodes that must keep serving while links stay cut in one or both directions",
        |seeds, options| run_scenario(&presets::PARTIAL_PARTITIONS, seeds, options),
    ),
    entry(
        "regions",
        "whole nodes at long distances, with readers, lost regions and absent edge nodes",
        |seeds, options| run_scenario(&presets::REGIONS, seeds, options),
    ),
    entry(
        "swarm",
        "whole nodes with a random mix of all workloads, operations and faults",
        |seeds, options| run_scenario(&SwarmScenario, seeds, options),
    ),
    entry(
        "leader-follower",
        "library only: leader-follower replication with a minimal catalog that promotes leaders",
        |seeds, options| run_scenario(&LeaderFollowerScenario, seeds, options),
    ),
    entry("chain", "library only: chain replication with chain repair", |seeds, options| {
        run_scenario(&ChainScenario, seeds, options)
    }),
    entry(
        "leader-follower-moves",
        "library only: leader-follower replication while members, acks and the leader change",
        |seeds, options| run_scenario(&moves::LEADER_FOLLOWER_MOVES, seeds, options),
    ),
    entry(
        "chain-moves",
        "library only: chain replication while members and the head change",
        |seeds, options| run_scenario(&moves::CHAIN_MOVES, seeds, options),
    ),
    entry(
        "gossip",
        "library only: gossip replication while replicas leave, rejoin and lose their disks",
        |seeds, options| run_scenario(&GossipScenario, seeds, options),
    ),
    entry(
        "range",
        "library only: range partitioning with splits, merges, moves and range queries",
        |seeds, options| run_scenario(&RangeScenario, seeds, options),
    ),
    entry("hash", "library only: hash partitioning with slot moves and hash tags", |seeds, options| {
        run_scenario(&HashScenario, seeds, options)
    }),
    entry("ring", "library only: consistent hashing while nodes join and leave", |seeds, options| {
        run_scenario(&RingScenario, seeds, options)
    }),
    entry("fifo", "library only: FIFO broadcast in a fixed group", |seeds, options| {
        run_scenario(&FifoScenario, seeds, options)
    }),
    entry("causal", "library only: causal broadcast while members change", |seeds, options| {
        run_scenario(&CausalScenario, seeds, options)
    }),
    entry("total", "library only: total order broadcast with sequencer failover", |seeds, options| {
        run_scenario(&TotalScenario::<SequencerKind>::default(), seeds, options)
    }),
    entry("total-raft", "library only: total order broadcast over Raft", |seeds, options| {
        run_scenario(&TotalScenario::<RaftKind>::default(), seeds, options)
    }),
    entry(
        "beyond",
        "whole nodes under faults beyond the fault model; none may serve wrong data",
        |seeds, options| run_scenario(&BeyondScenario, seeds, options),
    ),
    entry(
        "two-phase-commit",
        "library only: two-phase commit with replicated coordinators and participants",
        |seeds, options| run_scenario(&TwoPhaseCommitScenario, seeds, options),
    ),
    entry(
        "idempotency",
        "library only: idempotency tokens and sessions, against a service that crashes before replying",
        |seeds, options| run_scenario(&IdempotencyScenario, seeds, options),
    ),
    entry(
        "retry",
        "library only: retry policies, jitter and budgets, against a failing service",
        |seeds, options| run_scenario(&RetryScenario, seeds, options),
    ),
    entry(
        "circuit-breaker",
        "library only: circuit breakers, against services that fail, slow down, hang and crash",
        |seeds, options| run_scenario(&CircuitBreakerScenario, seeds, options),
    ),
    entry("crdt", "library only: CRDTs under concurrent updates at every replica", |seeds, options| {
        run_scenario(&CrdtScenario, seeds, options)
    }),
];

/// All scenarios.
pub fn scenarios() -> impl Iterator<Item = ScenarioInfo> {
    ENTRIES.iter().map(|entry| entry.info)
}
