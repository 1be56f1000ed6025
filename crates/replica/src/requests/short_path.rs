//! Remembers what the [short path](crate::replica::direct) has checked, and answers the reads that need no input to the protocol.
//!
//! A cached answer carries the number of its [burst](keypact_shared::env::burst), so the end of a burst outdates it in every replica at once.

use keypact_data::{Command, Partition};
use keypact_protocol::Context;
use keypact_resp::Value;
use keypact_shared::env::{Env, Shared};
use keypact_shared::jobs::Jobs;
use keypact_support::units::MS;

use super::reads::{Freshness, needs_general_path};
use crate::protocols::readers::staleness::Staleness;
use crate::replica::Core;

/// How often a read goes through the protocol although it need not, so that a group that is only read keeps its lease.
const KEEP_AWAKE_NS: u64 = 100 * MS;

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

#[derive(Default)]
pub(crate) struct ShortPath {
    /// The last burst whose reads concerned no component, with their clearance.
    read_burst: Option<(u64, Clearance)>,
    /// The last burst whose writes concerned no component.
    write_burst: u64,
    /// Until then, reads need not go through the protocol to keep it from going idle.
    direct_until_ns: u64,
    direct_count: u64,
}

impl ShortPath {
    #[inline(always)]
    pub(crate) fn cached_read_clearance(&self, shared: &Shared) -> Option<Clearance> {
        match self.read_burst {
            Some((burst, clearance)) if burst == shared.burst.number() => Some(clearance),
            _ => None,
        }
    }

    #[inline(always)]
    pub(crate) fn cache_read_clearance(&mut self, clearance: Clearance, shared: &Shared) {
        self.read_burst = Some((shared.burst.number(), clearance));
    }

    #[inline(always)]
    pub(crate) fn is_cleared_for_writes(&self, shared: &Shared) -> bool {
        self.write_burst == shared.burst.number()
    }

    #[inline(always)]
    pub(crate) fn cache_write_clearance(&mut self, shared: &Shared) {
        self.write_burst = shared.burst.number();
    }

    /// A protocol may allow direct reads only while it has no write in flight, so the next read must ask it again.
    #[inline(always)]
    pub(crate) fn note_write(&mut self) {
        self.read_burst = None;
    }

    /// Notes that a read goes through the protocol, so that the next ones need not.
    pub(crate) fn allow_direct(&mut self, now_ns: u64) {
        self.direct_until_ns = now_ns + KEEP_AWAKE_NS;
    }

    pub(crate) fn forbid_direct(&mut self) {
        self.direct_until_ns = 0;
    }

    /// Whether the protocol lets reads be answered from the current state.
    #[inline]
    pub(crate) fn clearance(
        &self,
        freshness: Freshness,
        core: &Core,
        staleness: &Staleness,
        context: Context,
    ) -> Option<Clearance> {
        let partition = core.delivered_state().filter(|_| context.now_ns < self.direct_until_ns)?;
        let is_current = core.adapter.can_read_now(staleness.read_level(freshness, core), context.now_ns);
        is_current.then(|| Clearance::new(partition, core.context(context).wall_ms))
    }

    /// Answers a read at once if it needs no job and no tick.
    #[inline]
    pub(crate) fn answer_directly(
        &mut self,
        command: &Command,
        clearance: Clearance,
        core: &Core,
        env: &mut Env<'_>,
    ) -> Option<Value> {
        let partition = core.partition()?;
        if !clearance.admits(command, partition, &mut env.shared.jobs) {
            return None;
        }
        let value = partition.read(clearance.wall_ms, command);
        if needs_general_path(&value) {
            return None;
        }
        env.shared.counters.reads_answered += 1;
        // A tracked read may have changed what the replica reports, which takes a flush.
        self.direct_count +=
            u64::from(!env.shared.tracking.is_subscribed && !env.shared.tracking.has_subscribers());
        Some(value)
    }

    /// The number of activations since the last call that ended in a direct read, and so left nothing to flush.
    #[inline]
    pub(crate) fn take_direct_count(&mut self) -> u64 {
        core::mem::take(&mut self.direct_count)
    }
}
