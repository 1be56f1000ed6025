//! The steps of set-up that several scenarios share.

use keypact_protocol::NodeId;
use keypact_simulator::{FaultKind, FaultSet, ProcessConfig, Swarm};

/// The faults that apply to a disk of typed records, which has no bytes to damage but may be lost whole.
pub(super) const RECORD_DISK_FAULTS: FaultSet = FaultSet::ALL.without(FaultSet::of(&[
    FaultKind::BitRot,
    FaultKind::MisdirectedWrite,
    FaultKind::DiskFull,
]));

/// The same without the loss of disks, for scenarios that never lose one or that choose when to.
pub(super) const KEPT_DISK_FAULTS: FaultSet =
    RECORD_DISK_FAULTS.without(FaultSet::of(&[FaultKind::DiskLost]));

/// The most client requests that a process has in flight.
const PENDING_LIMIT: usize = 256;

/// The simulator numbers its nodes from 1.
pub(super) fn node_ids(count: usize) -> Vec<NodeId> {
    (1..=count as u64).map(NodeId).collect()
}

/// The bound to configure if each clock drifts by up to `drift_max_ppm`. Two clocks diverge at twice that rate.
pub(super) fn drift_bound_ppm(drift_max_ppm: u32) -> u64 {
    u64::from(drift_max_ppm) * 2 + 100
}

/// Configures one process for each protocol instance.
pub(super) fn process_configs<C>(protocols: impl IntoIterator<Item = C>) -> Vec<ProcessConfig<C>> {
    protocols.into_iter().map(|protocol| ProcessConfig { protocol, pending_limit: PENDING_LIMIT }).collect()
}

pub(super) fn empty_disks<D: Default>(count: usize) -> Vec<D> {
    (0..count).map(|_| D::default()).collect()
}

/// Stops the loss, duplication and reordering of single messages, so that a seed's other faults have an effect.
pub(super) fn disable_message_faults(swarm: &mut Swarm) {
    swarm.loss_ppm = 0;
    swarm.duplicate_ppm = 0;
    swarm.reorder_ppm = 0;
    swarm.client_loss_ppm = 0;
}

/// Chooses a member other than `except` by a hash of `key`, so that a restarted catalog makes the same choice.
pub(super) fn choose_other(members: &[NodeId], except: NodeId, key: u64) -> NodeId {
    let hash = key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33;
    let others: Vec<NodeId> = members.iter().copied().filter(|node| *node != except).collect();
    others[(hash % others.len() as u64) as usize]
}
