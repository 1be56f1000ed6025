//! The short path at a replica, which asks [admission](super::admission) only once in a [burst](keypact_shared::env::burst).
//!
//! It never holds back or refuses a command. While any [`Reason`] applies, it leaves the command to the general path. Reads also need a
//! [`Clearance`] from the protocol, which they share until the burst ends or the replica takes a write.

use keypact_data::Command;
use keypact_data::internal::ReadReply;
use keypact_shared::env::completion::Origin;
use keypact_shared::env::{Env, Shared};
use keypact_shared::ids::SessionId;
use keypact_support::plant::NodeBug;

use super::admission::{Candidate, Reason, Test};
use super::{Freshness, Replica};
use crate::requests::reads::needs_general_path;
use crate::requests::short_path::Clearance;

impl Replica {
    /// Answers a read of a burst, unless it needs the router. The protocol gets no input, so the replica need not be activated.
    #[inline(always)]
    pub fn read_in_burst(&mut self, read: Candidate<'_>, shared: &mut Shared) -> Option<ReadReply<'_>> {
        let clearance = match self.short_path.cached_read_clearance(shared) {
            Some(clearance) => clearance,
            None => {
                let clearance = self.clear_for_reads(read, shared)?;
                self.short_path.cache_read_clearance(clearance, shared);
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
        self.short_path.clearance(Freshness::Policy, &self.core, &self.staleness, read.context)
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
        let is_cleared =
            self.short_path.is_cleared_for_writes(env.shared) || self.clear_for_writes(session, command, env);
        if !is_cleared {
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
            self.short_path.cache_write_clearance(env.shared);
        }
        !is_declined
    }
}
