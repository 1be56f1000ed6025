//! Watches the free space of the data directory's file system.
//!
//! The node receives each measurement, and decides which groups continue without it. Where that is impossible, and in a cluster
//! that still has nodes of an earlier release, clients' writes are refused. Replication then goes on, so that elections and reads
//! still work; the reserve is what they and the next checkpoint use.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use keypact_node::Event;
use keypact_node::internal::DiskSpace;
use keypact_protocol::GroupId;

use crate::Limits;
use crate::platform::clock;
use crate::runtime::{Engine, Host, Setup};

const MIB: u64 = 1 << 20;
/// The next measurement comes before writes at this rate could reach the reserve, within [`INTERVAL_MS`].
const FASTEST_BYTES_PER_MS: u64 = 4 * MIB;
const INTERVAL_MS: (u64, u64) = (20, 250);
/// Between two rounds of checkpoints that return the space of deleted keys.
const COMPACTION_INTERVAL_NS: u64 = 2_000_000_000;

#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Usage {
    pub(crate) available_bytes: u64,
    pub(crate) total_bytes: u64,
}

impl Usage {
    pub(crate) fn of(directory: &Path) -> io::Result<Usage> {
        let statistics = rustix::fs::statvfs(directory)?;
        if statistics.f_blocks == 0 {
            return Err(io::Error::other("the file system reports no size"));
        }
        let bytes = |blocks: u64| blocks.saturating_mul(statistics.f_frsize);
        Ok(Usage { available_bytes: bytes(statistics.f_bavail), total_bytes: bytes(statistics.f_blocks) })
    }

    /// Scales the default sizes of the log down to a small file system, which they would fill by themselves. Returns how far the
    /// log's limit may grow with the data; one that the operator has set does not.
    pub(crate) fn fit_log(self, limits: &mut Limits) -> u64 {
        let defaults = Limits::default();
        if limits.segment_bytes == defaults.segment_bytes {
            limits.segment_bytes = (self.total_bytes / 32 / MIB * MIB).clamp(MIB, defaults.segment_bytes);
        }
        if limits.log_bytes != defaults.log_bytes {
            return 0;
        }
        limits.log_bytes =
            (self.total_bytes / 8).max(limits.segment_bytes.saturating_mul(2)).min(defaults.log_bytes);
        self.total_bytes / 4
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Level {
    #[default]
    Ample,
    Low,
    Full,
}

/// Which commands are refused in a partition that needs a node's disk. The numbers are sent to peers.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Refusal {
    #[default]
    Nothing = 0,
    /// Except deletions, which are how a client frees space.
    Writes = 1,
    /// Also the other commands that applications keep appending to the log: there is no space for another segment.
    Appends = 2,
}

impl From<DiskSpace> for Refusal {
    fn from(space: DiskSpace) -> Refusal {
        match space {
            DiskSpace::Ample => Refusal::Nothing,
            DiskSpace::Full => Refusal::Writes,
            _ => Refusal::Appends,
        }
    }
}

impl Level {
    /// Leaving a level takes an eighth more space than entering it, so that the state does not flap.
    fn next(self, available_bytes: u64, reserve_bytes: u64) -> Level {
        let is_under = |level: Level, limit: u64| {
            available_bytes < limit.saturating_add(if self >= level { limit / 8 } else { 0 })
        };
        if is_under(Level::Full, reserve_bytes) {
            Level::Full
        } else if is_under(Level::Low, reserve_bytes.saturating_mul(2)) {
            Level::Low
        } else {
            Level::Ample
        }
    }
}

#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Space {
    /// `None` if the file system does not report it.
    pub(crate) usage: Option<Usage>,
    pub(crate) reserve_bytes: u64,
    pub(crate) level: Level,
    /// The most data since the last compaction, which the checkpoints may still hold.
    peak_data_bytes: u64,
    next_compaction_ns: u64,
}

impl Engine {
    pub(crate) async fn watch_space(self: Rc<Self>, directory: PathBuf) {
        loop {
            let (directory, mut wait_ms) = (directory.clone(), INTERVAL_MS.1);
            // A network file system can take long to answer.
            if let Ok(Ok(usage)) = tokio::task::spawn_blocking(move || Usage::of(&directory)).await {
                let core = &mut *self.core.borrow_mut();
                core.space.update(usage, &mut core.host, &core.setup);
                wait_ms =
                    usage.available_bytes.saturating_sub(core.space.reserve_bytes) / FASTEST_BYTES_PER_MS;
                if core.host.world.links.has_work() || !core.host.inbox.is_empty() {
                    self.touch();
                }
            }
            tokio::time::sleep(Duration::from_millis(wait_ms.clamp(INTERVAL_MS.0, INTERVAL_MS.1))).await;
        }
    }
}

impl Space {
    /// Takes a measurement, and passes its consequences on to the node and the peers.
    fn update(&mut self, usage: Usage, host: &mut Host, setup: &Setup) {
        let (data_bytes, segment_bytes) = (host.node.stored_bytes(), setup.limits.segment_bytes);
        let for_log = (usage.total_bytes / 8).min(256 * MIB);
        let automatic = (for_log + data_bytes).min(usage.total_bytes / 2).max(segment_bytes + MIB);
        let (available_bytes, reserve_bytes) =
            (usage.available_bytes, setup.options.disk_reserve_bytes.unwrap_or(automatic));
        let level = self.level.next(available_bytes, reserve_bytes);
        if self.level == Level::Ample && level > Level::Ample {
            tracing::warn!(
                available_bytes,
                reserve_bytes,
                "disk space is low; this node stores no new data below the reserve"
            );
        }
        if self.level < Level::Full && level == Level::Full {
            tracing::error!(
                available_bytes,
                reserve_bytes,
                "the disk is nearly full; partitions continue without this node or refuse writes until space is freed"
            );
        } else if self.level == Level::Full && level < Level::Full {
            tracing::info!(available_bytes, reserve_bytes, "disk space is available again");
        }
        if level != self.level {
            // This causes a batch, in which the node acts on it.
            host.inbox.push(Event::Wake);
        }
        (self.usage, self.reserve_bytes, self.level) = (Some(usage), reserve_bytes, level);
        let state = match level {
            Level::Full if available_bytes < segment_bytes + 2 * MIB => DiskSpace::Exhausted,
            Level::Full => DiskSpace::Full,
            Level::Ample | Level::Low => DiskSpace::Ample,
        };
        host.node.set_disk_space(state, available_bytes);
        host.node.set_disk_headroom(available_bytes.saturating_sub(reserve_bytes));
        host.world.links.set_own_refusal(state.into());

        self.peak_data_bytes = self.peak_data_bytes.max(data_bytes);
        let has_shrunk = data_bytes + data_bytes / 8 + MIB < self.peak_data_bytes;
        if level == Level::Full
            && has_shrunk
            && data_bytes < available_bytes
            && clock::now_ns() >= self.next_compaction_ns
        {
            (self.peak_data_bytes, self.next_compaction_ns) =
                (data_bytes, clock::now_ns() + COMPACTION_INTERVAL_NS);
            let replicas = host.node.replica_reports(clock::context());
            host.inbox.extend(replicas.iter().map(|replica| Event::LogLong(GroupId(replica.group))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Level::{Ample, Full, Low};

    #[test]
    fn levels_have_hysteresis() {
        let mut level = Ample;
        for (available, expected) in [
            (160, Ample),
            (159, Low),
            (80, Low),
            (79, Full),
            (89, Full),
            (90, Low),
            (179, Low),
            (180, Ample),
            (0, Full),
        ] {
            level = level.next(available, 80);
            assert_eq!(level, expected, "at {available}");
        }
        assert_eq!(level.next(0, 0), Ample, "a reserve of 0 turns the check off");
    }
}
