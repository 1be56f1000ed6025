//! Node-wide limits on elections, checkpoints, snapshot transfers, wake-ups and background work.

mod allowance;
pub mod background;
mod client_latency;
pub(crate) mod move_throttle;
pub mod retired;

use std::collections::VecDeque;

pub use allowance::Allowance;
pub use background::{BackgroundAllowance, Work};
use bytes::Bytes;
pub use client_latency::{ClientLatency, LatencyReport, Load};
use keypact_protocol::{GroupId, NodeId};
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;
pub use move_throttle::{move_bytes_per_second, transfer_speedup};

use crate::api::io::NodeIo;

/// The size of a chunk of a checkpoint or snapshot.
pub const CHUNK_BYTES: usize = 256 << 10;
/// Checkpoints written at once. The others are captured and wait.
const CHECKPOINTS_MAX: usize = 4;
/// Further checkpoints that have yielded their turn, because they wait for a job.
const YIELDED_MAX: usize = 64;
/// Snapshots sent to one peer at once.
const SNAPSHOTS_MAX: usize = 8;
/// A transfer that read no chunk for this long no longer counts.
const SNAPSHOT_IDLE_NS: u64 = 2_000 * MS;

/// Campaigns of leaderless groups per round of pings. Each would otherwise retry once per heartbeat.
const CAMPAIGNS_MAX: usize = 32;

#[derive(Debug, Default)]
pub struct Budgets {
    pub background: BackgroundAllowance,
    pub client_latency: ClientLatency,
    pub moves: move_throttle::MoveThrottle,
    pub retired: retired::RetiredTables,
    /// Shared by the waiters of all groups that this node leads.
    pub waiters: Allowance,
    writing: Vec<GroupId>,
    yielded: Vec<GroupId>,
    queued: VecDeque<(GroupId, Bytes)>,
    /// When each transfer last read a chunk.
    transfers: SortedMap<(NodeId, GroupId), u64>,
    is_log_released: bool,
    campaigns: usize,
    deferred_campaigns: VecDeque<GroupId>,
}

impl Budgets {
    pub fn queue_checkpoint(&mut self, group: GroupId, meta: Bytes, io: &mut dyn NodeIo) {
        assert!(!self.writing.contains(&group), "a group writes one checkpoint at a time");
        self.queued.push_back((group, meta));
        self.start_checkpoint(io);
    }

    /// The group's checkpoint advances only between jobs, or yields to clients, so others no longer wait for it.
    pub fn yield_checkpoint(&mut self, group: GroupId, io: &mut dyn NodeIo) {
        if self.writing.contains(&group) && self.yielded.len() < YIELDED_MAX {
            self.end_checkpoint(group, io);
            self.yielded.push(group);
        }
    }

    /// The group's checkpoint is finished or abandoned.
    pub fn end_checkpoint(&mut self, group: GroupId, io: &mut dyn NodeIo) {
        self.writing.retain(|other| *other != group);
        self.yielded.retain(|other| *other != group);
        self.queued.retain(|(other, _)| *other != group);
        self.start_checkpoint(io);
    }

    fn start_checkpoint(&mut self, io: &mut dyn NodeIo) {
        if self.writing.len() < CHECKPOINTS_MAX
            && let Some((group, meta)) = self.queued.pop_front()
        {
            self.writing.push(group);
            io.checkpoint_begin(group, meta);
        }
        assert!(
            self.queued.is_empty() || self.writing.len() == CHECKPOINTS_MAX,
            "no checkpoint waits needlessly"
        );
    }

    pub fn may_send_snapshot(&mut self, group: GroupId, to: NodeId, now_ns: u64) -> bool {
        self.transfers.retain(|_, read_ns| now_ns.saturating_sub(*read_ns) < SNAPSHOT_IDLE_NS);
        let others = self.transfers.keys().filter(|(peer, other)| *peer == to && *other != group).count();
        if others < SNAPSHOTS_MAX {
            self.transfers.insert((to, group), now_ns);
        }
        others < SNAPSHOTS_MAX
    }

    /// Whether a snapshot of the group is being sent to a member or a reader.
    pub fn is_sending_snapshot(&self, group: GroupId, now_ns: u64) -> bool {
        let is_active = |read_ns: u64| now_ns.saturating_sub(read_ns) < SNAPSHOT_IDLE_NS;
        self.transfers.iter().any(|((_, other), read_ns)| *other == group && is_active(*read_ns))
    }

    pub fn end_snapshot(&mut self, group: GroupId, to: NodeId) {
        self.transfers.remove(&(to, group));
    }

    /// If not, the group gets its turn in a later round.
    pub fn may_campaign(&mut self, group: GroupId) -> bool {
        self.campaigns += 1;
        if self.campaigns > CAMPAIGNS_MAX && !self.deferred_campaigns.contains(&group) {
            self.deferred_campaigns.push_back(group);
        }
        self.campaigns <= CAMPAIGNS_MAX
    }

    /// Starts a round, and returns the groups that have waited longest.
    pub fn next_campaigns(&mut self) -> Vec<GroupId> {
        self.campaigns = self.deferred_campaigns.len().min(CAMPAIGNS_MAX);
        self.deferred_campaigns.drain(..self.campaigns).collect()
    }

    /// A group needs less of the write-ahead log than before.
    pub fn note_log_released(&mut self) {
        self.is_log_released = true;
    }

    pub fn take_log_released(&mut self) -> bool {
        core::mem::take(&mut self.is_log_released)
    }
}
