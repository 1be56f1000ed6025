//! Acts on the free space of the data directory's file system.
//!
//! The node receives each measurement, and decides which groups continue without it. Where that is impossible, and in a cluster
//! that still has nodes of an earlier release, clients' writes are refused. Replication then goes on, so that elections and reads
//! still work; the reserve is what they and the next checkpoint use.

use keypact_node::Event;
use keypact_node::internal::DiskSpace;
use keypact_protocol::GroupId;

use crate::cores::Cores;
use crate::disk::{DiskUsage, Level};
use crate::host::Host;
use crate::setup::Setup;

const MIB: u64 = 1 << 20;
/// Between two rounds of checkpoints that return the space of deleted keys.
const COMPACTION_INTERVAL_NS: u64 = 2_000_000_000;

impl Level {
    /// Leaving a level takes an eighth more space than entering it, so that the state does not flap.
    fn next(self, available_bytes: u64, reserve_bytes: u64) -> Level {
        let is_under = |level: Level, limit: u64| {
            let margin = if self >= level { limit / 8 } else { 0 };
            available_bytes < limit.saturating_add(margin)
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
pub struct Space {
    /// `None` if the file system does not report it.
    pub(crate) usage: Option<DiskUsage>,
    pub reserve_bytes: u64,
    pub(crate) level: Level,
    /// The most data since the last compaction, which the checkpoints may still hold.
    peak_data_bytes: u64,
    /// The least size of the log since the last compaction, or since the disk became full.
    least_log_bytes: u64,
    next_compaction_ns: u64,
}

impl Space {
    /// Takes a measurement, and passes its consequences on to the node and the peers. The cores of a service see the same free space,
    /// so they keep one reserve for all of their logs and data, and divide what is above it.
    pub fn update(
        &mut self,
        usage: DiskUsage,
        log_bytes: u64,
        host: &mut Host,
        setup: &Setup,
        cores: &Cores,
    ) {
        let data_bytes = host.node.replicas().stored_bytes();
        let segment_bytes = setup.options.segment_bytes;
        let for_log = (usage.total_bytes / 8).min(256 * MIB * cores.count());
        let for_data = data_bytes + cores.siblings_stored_bytes();
        // Workers go on logging while a checkpoint is written.
        let for_draining = (for_data / 4).min(for_log / 2);
        let automatic = (for_log + for_data + for_draining)
            .min(usage.total_bytes / 2)
            .max((segment_bytes + MIB) * cores.count());
        let available_bytes = usage.available_bytes;
        let reserve_bytes = setup.options.disk_reserve_bytes.unwrap_or(automatic);
        let level = self.level.next(available_bytes, reserve_bytes);
        self.log_change(level, available_bytes, reserve_bytes);
        if level != self.level {
            // This causes a batch, in which the node acts on it.
            host.inbox.push(Event::Wake);
        }
        let was_full = self.level == Level::Full;
        self.usage = Some(usage);
        self.reserve_bytes = reserve_bytes;
        self.level = level;
        let exhausted_bytes = (segment_bytes + 2 * MIB) * cores.count();
        let state = match level {
            Level::Full if available_bytes < exhausted_bytes => DiskSpace::Exhausted,
            Level::Full => DiskSpace::Full,
            Level::Ample | Level::Low => DiskSpace::Ample,
        };
        host.node.set_disk_space(state, available_bytes);
        host.node.set_disk_headroom(available_bytes.saturating_sub(reserve_bytes) / cores.count());
        host.world.driver.set_own_refusal(state.into());

        self.peak_data_bytes = self.peak_data_bytes.max(data_bytes);
        self.least_log_bytes = if was_full { self.least_log_bytes.min(log_bytes) } else { log_bytes };
        // A checkpoint that exhausts the disk stops the workers until it ends, so a smaller one is worth waiting for.
        let would_stop_workers = state == DiskSpace::Full && data_bytes + exhausted_bytes > available_bytes;
        let frees_data = self.has_shrunk(data_bytes) && !would_stop_workers;
        let is_due = frees_data || self.has_log_grown(log_bytes, for_log / cores.count());
        if is_due && self.compact_if_fits(host, data_bytes, available_bytes) {
            self.peak_data_bytes = data_bytes;
            self.least_log_bytes = log_bytes;
        }
    }

    fn log_change(&self, level: Level, available_bytes: u64, reserve_bytes: u64) {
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
    }

    fn has_shrunk(&self, data_bytes: u64) -> bool {
        data_bytes + data_bytes / 8 + MIB < self.peak_data_bytes
    }

    /// Removals can log more than they free. The log's own limit would let them take the space that the next checkpoint needs.
    fn has_log_grown(&self, log_bytes: u64, reserved_bytes: u64) -> bool {
        log_bytes >= self.least_log_bytes + reserved_bytes / 2
    }

    /// On a full disk, asks for checkpoints if they fit. They return the space of deleted keys and of the log. Returns whether it did.
    fn compact_if_fits(&mut self, host: &mut Host, data_bytes: u64, available_bytes: u64) -> bool {
        if self.level == Level::Full
            && data_bytes < available_bytes
            && host.platform.now_ns() >= self.next_compaction_ns
        {
            self.next_compaction_ns = host.platform.now_ns() + COMPACTION_INTERVAL_NS;
            let replicas = host.node.replica_reports(host.platform.context());
            host.inbox.extend(replicas.iter().map(|replica| Event::LogLong(GroupId(replica.group))));
            return true;
        }
        false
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
