//! Clusters of whole nodes with any number of keyspaces: scenario [`swarm`], and the clients of its [presets](swarm::presets).
//!
//! The files beside this one are the simulated [`process`], and the [`clients`] of preset `cluster`. Other workloads use their
//! administrator and their checks of histories too.

mod admin;
mod caching;
mod changes;
mod clients;
mod contract;
mod deliveries;
mod feeds;
mod history;
mod judge;
mod keyspace;
mod partial_partitions;
mod process;
mod regions;
mod relocations;
mod removals;
pub(crate) mod swarm;
#[cfg(test)]
mod tests;
mod topics;
mod transactions;

use keypact_node::{NodeConfig, NodeOptions};
use keypact_protocol::NodeId;
use keypact_simulator::{FaultKind, FaultSet, Random, Setup, Swarm};
use keypact_storage::WalOptions;

use crate::node::disk::NodeDisk;
use crate::scenarios::members;
use process::{ClusterProcess, ClusterWatch};
pub(crate) use relocations::AimedFaults;

/// Faults that destroy synced data, and the two that [`NodeDisk`] does not model.
const DAMAGE: FaultSet =
    FaultSet::of(&[FaultKind::BitRot, FaultKind::DiskLost, FaultKind::MisdirectedWrite, FaultKind::DiskFull]);

/// Nodes with the default settings and small log segments.
fn assemble<C>(swarm: Swarm, clients: C) -> Setup<ClusterProcess, C, ClusterWatch> {
    let wal = WalOptions { segment_bytes: 128 << 10, ..WalOptions::default() };
    let config = |id| (NodeOptions::new(NodeConfig::new(NodeId(id), members(swarm.nodes))), wal);
    let configs = (1..=swarm.nodes as u64).map(config).collect();
    let disks = (0..swarm.nodes).map(|_| NodeDisk::current()).collect();
    Setup { swarm, configs, disks, clients, observer: ClusterWatch::default() }
}

/// The share of the administrator's requests that relocate keys. With none, groups live long enough for long histories.
fn draw_relocation_ppm(random: &mut Random) -> u32 {
    random.pick(&[0, 200_000, 400_000, 700_000])
}
