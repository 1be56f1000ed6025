//! Limits the bandwidth of moves, by delaying the reads of snapshot chunks for joining replicas. A protocol sees only a slow disk.
//!
//! A move that only relocates a healthy replica also draws on the [allowance for background work](super::background).

use std::collections::VecDeque;

use keypact_catalog::{Catalog, Placement, PlacementState};
use keypact_protocol::{GroupId, NodeId, SnapshotRead};
use keypact_support::units::MS;

use super::background::WAIT_NS_MAX;
use super::{CHUNK_BYTES, Load};
use crate::api::io::NodeIo;
use crate::api::options::{DEFAULT_MOVE_RATE, NodeOptions};
use crate::timers::{TimerKey, Timers};

/// Unused bandwidth is kept for this long, which makes up for late timers.
const BURST_NS: u64 = 20 * MS;

/// The factor by which a transfer may exceed the default rates of its sender and its receiver, which are meant for a busy cluster.
#[inline]
pub fn transfer_speedup(options: &NodeOptions, cluster_load: Load) -> u64 {
    if cluster_load == Load::Light && !options.has_fixed_transfer_rates { 4 } else { 1 }
}

/// The limit on the rate of moves under this load. A rate that the operator has chosen always holds.
pub fn move_bytes_per_second(options: &NodeOptions, cluster_load: Load) -> u64 {
    match options.move_bytes_per_second {
        DEFAULT_MOVE_RATE => DEFAULT_MOVE_RATE * transfer_speedup(options, cluster_load),
        chosen => chosen,
    }
}

#[derive(Debug, Default)]
pub struct MoveThrottle {
    /// Each read with the time from which it no longer waits for the allowance.
    waiting: VecDeque<(GroupId, SnapshotRead, u64)>,
    /// When the chunks read so far are paid for.
    paid_ns: u64,
    /// When the allowance admits the next chunk.
    resume_ns: u64,
}

impl MoveThrottle {
    /// The local replica was dropped.
    pub fn forget(&mut self, group: GroupId) {
        self.waiting.retain(|(other, ..)| *other != group);
    }

    /// Has a read wait for its turn. [`MoveThrottle::release`] must follow.
    pub(crate) fn enqueue(&mut self, group: GroupId, read: SnapshotRead, yields: bool, now_ns: u64) {
        self.waiting.push_back((group, read, if yields { now_ns + WAIT_NS_MAX } else { 0 }));
    }

    /// Starts the reads that are due. `charge` takes a chunk from the allowance, and returns when the next may follow.
    pub(crate) fn release(
        &mut self,
        bytes_per_second: u64,
        now_ns: u64,
        charge: &mut dyn FnMut() -> u64,
        timers: &mut Timers,
        io: &mut dyn NodeIo,
    ) {
        let cost_ns = CHUNK_BYTES as u64 * 1_000 * MS / bytes_per_second;
        while self.paid_ns <= now_ns
            && let Some(at) =
                self.waiting.iter().position(|(.., due_ns)| self.resume_ns.min(*due_ns) <= now_ns)
            && let Some((group, read, due_ns)) = self.waiting.remove(at)
        {
            if due_ns > now_ns {
                self.resume_ns = charge();
            }
            self.paid_ns = self.paid_ns.max(now_ns.saturating_sub(BURST_NS)) + cost_ns;
            io.checkpoint_read(group, read.to, read.chunk);
        }
        if let Some(due_ns) = self.waiting.iter().map(|(.., due_ns)| self.resume_ns.min(*due_ns)).min() {
            assert!(self.paid_ns.max(due_ns) > now_ns, "no read waits needlessly");
            timers.set(TimerKey::MoveThrottle, self.paid_ns.max(due_ns));
        }
    }
}

/// Whether the chunks for this peer are throttled, because its replica is joining or is a reader.
pub(crate) fn is_throttled(group: GroupId, to: NodeId, catalog: &Catalog) -> bool {
    catalog.group(group).is_some_and(|group| {
        group.placement(to).is_some_and(|placement| placement.state == PlacementState::Joining)
            || group.reader(to).is_some()
    })
}

/// Whether the peer is joining a group that has all its redundancy without it. Otherwise the move is a repair, which does not yield.
pub(crate) fn is_optional(
    group: GroupId,
    to: NodeId,
    catalog: &Catalog,
    is_up: impl Fn(NodeId) -> bool,
) -> bool {
    let has_data =
        |placement: &&Placement| placement.state != PlacementState::Joining && is_up(placement.node);
    catalog.group(group).is_some_and(|group| {
        group.placement(to).is_some()
            && group.replicas.iter().filter(has_data).count() >= group.staying().count()
    })
}
