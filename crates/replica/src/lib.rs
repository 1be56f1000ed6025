//! The replicas of a node. This crate is internal. Only what `keypact_node` exports from it is within the compatibility promise.
//!
//! **It owns** [`Groups`], the set of local replicas. Each [`Replica`] joins one replication protocol to one partition.
//!
//! **It may call** the protocols, the data of its partitions, and the shared parts of the node.
//!
//! **It must never** call the router or a feature, or know which connection waits for a reply. It queues each result in the node's
//! shared state. It acknowledges a write only after its group has committed it.
//!
//! | module | contents |
//! |---|---|
//! | `groups` | which replicas exist here, and their shares of the log, the memory and the disk |
//! | `replica` | one replica: it steps its protocol, and orders the work of the components below |
//! | `protocols` | the adapters of Raft, chain, leader-follower, gossip, readers and the catalog in etcd |
//! | `executor` | the commands that have started, and how each ends |
//! | `requests` | their order, and what they wait for |
//! | `checkpoints`, `memory` | the state on disk; eviction and cold values |
//! | `scripts`, `searches` | the evaluation of scripts; search indexes |
//! | `changes`, `maintenance`, `health` | feeds and tracking; expiry; reports and quarantine |

#![allow(
    missing_docs,
    clippy::len_without_is_empty,
    rustdoc::private_intra_doc_links,
    reason = "only the crates of the node use this one"
)]

mod changes;
mod checkpoints;
mod executor;
mod groups;
mod health;
mod maintenance;
mod memory;
mod protocols;
mod replica;
mod requests;
mod scripts;
mod searches;

pub use crate::changes::change_feed::ChangeFeed;
pub use crate::changes::tracking::renew_subscription;
pub use crate::checkpoints::begin_checkpoint;
pub use crate::checkpoints::hints::{HINTS, decode_hints};
pub use crate::checkpoints::links::{CheckpointLinks, ExpandedChunk};
pub use crate::checkpoints::marks::{Label, MARKS, Marks};
pub use crate::checkpoints::snapshots::{Loaded, Snapshots, StateLoader};
pub use crate::groups::Groups;
pub use crate::groups::holds::{Holds, restore_refuses};
pub use crate::groups::journal::{CHECKPOINT, JOURNAL, Journal, Order, RECORD, Recovered};
pub use crate::groups::lifecycle::{Lifecycle, group_seed};
pub use crate::groups::manifest::Manifest;
pub use crate::groups::pressure::blocks::on_blocks_spilled;
pub use crate::groups::pressure::disks::greet_with_capacity;
pub use crate::groups::pressure::{flush_pressure, receive_capacity, tick_pressure};
pub use crate::health::damage::{DamageWatch, Soundness};
pub use crate::health::holdings::Holdings;
pub use crate::health::monitor::{count_copies, replica_status};
pub use crate::health::obstruction::{
    Barrier, Culprit, Obstruction, Sender, culprit, holding_job, obstructions,
};
pub use crate::health::quarantine::{Quarantine, ReloadPlan, StoppedEntry};
pub use crate::health::report::{PeerReport, ReplicaReport};
pub use crate::memory::misses::Misses;
pub use crate::protocols::adapter::{Adapter, PeerProgress, Recovering, Setup, Step, View};
pub use crate::protocols::chain::CHAIN_LENGTH_MIN;
pub use crate::protocols::external::ExternalCatalog;
pub use crate::protocols::gossip::handover::HandoverState;
pub use crate::protocols::gossip::recovery::first_view;
pub use crate::protocols::leader_follower::quiescence::hint as quiescence_hint;
pub use crate::protocols::leader_follower::{LISTED_BYTES_MAX, RENEW_MS, leader_follower_durability};
pub use crate::protocols::raft::begin_founding_raft;
pub use crate::replica::admission::{Admission, Candidate, StreamHead};
pub use crate::replica::core::Core;
pub use crate::replica::core::entries::{ReplayError, replay_entry};
pub use crate::replica::core::loan::loan_overdue_ns;
pub use crate::replica::execute::draft;
pub use crate::replica::{Replica, begin_recovery, empty_partition};
pub use crate::requests::locks::LockQueue;
pub use crate::requests::reads::Freshness;
pub use crate::requests::relocation::Ownership;
pub use crate::requests::waiters::{Turn, refuse_waiter};
pub use crate::scripts::borrow_runner;
pub use crate::searches::SearchFigures;
