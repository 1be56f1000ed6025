//! Decides whether reads can be answered from the replica's state at once.
//!
//! Most of that decision depends on the replica and not on the read. A [`Clearance`] is that part. It holds until the
//! [run](crate::env::run) ends or the replica takes a write, so all reads until then share it.

use keypact_data::internal::ReadReply;
use keypact_data::{Command, Partition, entry};
use keypact_protocol::Context;

use super::readers::staleness::Staleness;
use super::reads::Reads;
use super::{Core, Freshness, LockQueue, Ownership};
use crate::SessionId;
use crate::env::Shared;
use crate::jobs::Jobs;

/// A client's read of one key on the short path.
#[derive(Clone, Copy)]
pub(crate) struct DirectRead<'a> {
    pub(crate) session: SessionId,
    pub(crate) command: &'a Command,
    pub(crate) context: Context,
}

/// Shows that the protocol lets reads be answered from the current state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clearance {
    /// The group's time.
    pub(super) wall_ms: u64,
    /// Some key may have expired by that time, but by no entry's stamp.
    has_unapplied_deadline: bool,
}

impl Clearance {
    #[inline]
    pub(super) fn new(partition: &Partition, wall_ms: u64) -> Clearance {
        Clearance { wall_ms, has_unapplied_deadline: partition.has_unapplied_deadline(wall_ms) }
    }

    /// Whether this read needs no other route, no job and no tick. It is charged to the turn.
    #[inline(always)]
    pub(super) fn admits(
        self,
        command: &Command,
        partition: &Partition,
        ownership: &Ownership,
        jobs: &mut Jobs,
    ) -> bool {
        if ownership.is_fenced(command) || partition.needs_disk(command) {
            return false;
        }
        jobs.admit_read(partition.cost_ns(command))
            && !(self.has_unapplied_deadline && partition.read_meets_deadline(command, self.wall_ms))
    }
}

impl Reads {
    /// Answers a read of a run, unless it needs the router.
    #[inline(always)]
    pub(super) fn answer_in_run<'a>(
        &mut self,
        read: DirectRead<'_>,
        core: &'a mut Core,
        staleness: &Staleness,
        ownership: &Ownership,
        locks: &mut LockQueue,
        shared: &mut Shared,
    ) -> Option<ReadReply<'a>> {
        let clearance = match self.cleared {
            Some((run, clearance)) if run == shared.run.number() => clearance,
            _ => {
                let clearance = self.clearance_for_run(read, core, staleness, ownership, locks, shared)?;
                self.cleared = Some((shared.run.number(), clearance));
                clearance
            }
        };
        let partition = core.partition()?;
        if !clearance.admits(read.command, partition, ownership, &mut shared.jobs) {
            return None;
        }
        let reply = partition.read_borrowed(clearance.wall_ms, read.command);
        if matches!(&reply, ReadReply::Value(value) if entry::is_wrong_partition(value)) {
            return None;
        }
        shared.counters.reads_answered += 1;
        Some(reply)
    }

    /// A clearance, if this replica serves the group's strong reads, and no relocation, lock or bound on staleness concerns any key.
    /// The result is the same for every client's read of one key.
    #[inline(never)]
    fn clearance_for_run(
        &self,
        read: DirectRead<'_>,
        core: &mut Core,
        staleness: &Staleness,
        ownership: &Ownership,
        locks: &mut LockQueue,
        shared: &Shared,
    ) -> Option<Clearance> {
        let serves_reads = core.view.reader.map_or(core.leads(), |reader| reader == core.node);
        if !serves_reads
            || staleness.is_measured
            || ownership.is_held(core)
            || ownership.is_misrouted(read.session, shared.catalog.revision(), read.command, core, shared)
        {
            return None;
        }
        locks.follow_leadership(core);
        if locks.is_recovering() || locks.has_locks(core) {
            return None;
        }
        core.clocks.refresh(&shared.peers);
        self.clearance(Freshness::Policy, core, staleness, read.context)
    }
}
