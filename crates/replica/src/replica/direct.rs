//! The short path at a replica, which caches the answers of [admission](super::admission) for the length of a [burst](keypact_shared::env::burst).
//!
//! It never holds back or refuses a command. While any [`Reason`] applies, it leaves the command to the general path. Reads also need a
//! [`Clearance`] from the protocol, which they share until the burst ends or the replica takes a write.

use keypact_data::internal::ReadReply;
use keypact_data::{Command, Partition};
use keypact_shared::env::completion::Origin;
use keypact_shared::env::{Env, Shared};
use keypact_shared::ids::SessionId;
use keypact_shared::jobs::Jobs;
use keypact_support::plant::NodeBug;

use super::admission::{Candidate, Reason, Test};
use super::{Freshness, Replica};
use crate::requests::reads::needs_general_path;

/// Shows that the protocol lets reads be answered from the current state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clearance {
    /// The group's time.
    pub(crate) wall_ms: u64,
    /// Some key may have expired by that time, but by no entry's stamp.
    has_unapplied_deadline: bool,
}

impl Clearance {
    #[inline]
    pub(crate) fn new(partition: &Partition, wall_ms: u64) -> Clearance {
        Clearance { wall_ms, has_unapplied_deadline: partition.has_unapplied_deadline(wall_ms) }
    }

    /// Whether this read needs no job and no tick. It is charged to the turn.
    #[inline(always)]
    pub(crate) fn admits(self, command: &Command, partition: &Partition, jobs: &mut Jobs) -> bool {
        jobs.admit_read(partition.estimates().cost_ns(command))
            && !(self.has_unapplied_deadline && partition.read_meets_deadline(command, self.wall_ms))
    }
}

impl Replica {
    /// Answers a read of a burst, unless it needs the router. The protocol gets no input, so the replica need not be activated.
    #[inline(always)]
    pub fn read_in_burst(&mut self, read: Candidate<'_>, shared: &mut Shared) -> Option<ReadReply<'_>> {
        let clearance = match self.executor.reads.cleared {
            Some((burst, clearance)) if burst == shared.burst.number() => clearance,
            _ => {
                let clearance = self.clear_for_reads(read, shared)?;
                self.executor.reads.cleared = Some((shared.burst.number(), clearance));
                clearance
            }
        };
        let partition = self.core.partition()?;
        if self.declines_read(read, shared) || !clearance.admits(read.command, partition, &mut shared.jobs) {
            return None;
        }
        let reply = partition.read_borrowed(clearance.wall_ms, read.command);
        if matches!(&reply, ReadReply::Value(value) if needs_general_path(value)) {
            return None;
        }
        shared.counters.reads_answered += 1;
        self.monitor.count_operation();
        Some(reply)
    }

    /// Whether this read cannot be answered at once, although others can.
    #[inline(always)]
    pub(crate) fn declines_read(&self, read: Candidate<'_>, shared: &Shared) -> bool {
        Reason::any(
            #[inline(always)]
            |reason| reason.row().reads == Test::PerCommand && reason.applies(self, read, shared),
        )
    }

    #[inline(never)]
    fn clear_for_reads(&mut self, read: Candidate<'_>, shared: &Shared) -> Option<Clearance> {
        let is_declined = Reason::any(
            #[inline(always)]
            |reason| {
                if reason == Reason::Locks {
                    // A new leader must first notice that it has locks to recover.
                    self.locks.follow_leadership(&self.core);
                }
                reason.row().reads == Test::PerRun && reason.applies(self, read, shared)
            },
        );
        if is_declined {
            return None;
        }
        self.core.clock.refresh(&shared.peers);
        self.executor.reads.clearance(Freshness::Policy, &self.core, &self.staleness, read.context)
    }

    /// Whether a client's write of a burst can be proposed at once. The replica must have been activated.
    #[inline(always)]
    pub fn admits_in_burst(
        &mut self,
        origin: Origin,
        session: SessionId,
        command: &Command,
        env: &Env<'_>,
    ) -> bool {
        if self.cleared_burst != env.shared.burst.number() && !self.clear_for_writes(session, command, env) {
            return false;
        }
        let write = Candidate::new(session, command, env);
        let is_declined = Reason::any(
            #[inline(always)]
            |reason| reason.row().writes == Test::PerCommand && reason.applies(self, write, env.shared),
        );
        // The order within the stream comes last, because its test marks the stream as waiting.
        !is_declined && self.executor.requests.admits_write(origin)
    }

    #[inline(never)]
    fn clear_for_writes(&mut self, session: SessionId, command: &Command, env: &Env<'_>) -> bool {
        self.locks.follow_leadership(&self.core);
        let write = Candidate::new(session, command, env);
        let ignores_locks = || NodeBug::DirectWriteIgnoresLocks.is_planted() && !self.locks.is_recovering();
        let is_declined = Reason::any(
            #[inline(always)]
            |reason| {
                reason.row().writes == Test::PerRun
                    && reason.applies(self, write, env.shared)
                    && !(reason == Reason::Locks && ignores_locks())
            },
        );
        if !is_declined {
            self.cleared_burst = env.shared.burst.number();
        }
        !is_declined
    }
}
