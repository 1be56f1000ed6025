//! Evaluates a batch while earlier ones are in flight, if it uses none of the keys that they change.
//!
//! The batch sees only the applied state, so the partition never holds an uncommitted effect. Its entry directly follows theirs, and
//! names the last of them as its base. A log that has the entry therefore has exactly those entries before it.

use keypact_data::internal::{Footprint, LogEnd};
use keypact_shared::env::Env;
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use super::{Front, Phase, Scripts, evaluate_briefly, flush_no_later, gather, reads_behind};
use crate::memory::eviction::Evictions;
use crate::replica::Core;
use crate::requests::Requests;

/// Beyond this many, requests gather for a larger batch.
const BATCHES_IN_FLIGHT_MAX: usize = 16;
/// The least time between batches in flight. While commits take less, a batch would mostly wait for the round of the one before it anyway.
const GAP_NS: u64 = 2 * MS;
/// Without other replicas, this many requests are worth an entry of their own at once.
const EARLY_REQUESTS_MIN: usize = 8;

impl Scripts {
    /// Evaluates the next batch if it can overlap those in flight. Returns whether staging began.
    ///
    /// All of its requests must qualify. If it ended at the first that does not, a few hot keys would split a long queue into small
    /// batches, each of which waits for a commit.
    pub(crate) fn evaluate_overlapping(
        &mut self,
        core: &mut Core,
        requests: &Requests,
        evictions: &Evictions,
        env: &mut Env<'_>,
    ) -> bool {
        let Some(end) = self.open_end(core).filter(|_| env.shared.jobs.has_time_left()) else { return false };
        if !self.is_due(core, env.now_ns()) {
            flush_no_later(core.group, self.proposed_ns + GAP_NS, env);
            return false;
        }
        self.is_overlap_refused = true;
        let Front::Batch(length) = self.front(core, requests, env) else { return false };
        let (Some(partition), Some(engine)) = (core.partition(), env.shared.interpreters.next_engine())
        else {
            return false;
        };
        let first = self.committing_count();
        let mut places = Vec::new();
        let commands = gather(self.held.range(first..first + length), requests, &mut places);
        let Some(footprints) = self.footprints() else { return false };
        let footprints = if NodeBug::OverlapIgnoresKeys.is_planted() { &[] } else { &footprints[..] };
        if self.has_unevaluated_reads(requests)
            || !commands.iter().all(|command| engine.can_overlap(command, partition, end, footprints))
        {
            return false;
        }
        let seed = env.shared.interpreters.draw_seed(env.shared.boot_id);
        let evaluation = evaluate_briefly(&commands, Some(end), seed, core, evictions, env);
        self.is_slow = evaluation.has_timed_out;
        if evaluation.replies.is_empty() {
            return false;
        }
        self.places = places;
        self.base_index = end.index;
        self.is_overlap_refused = false;
        self.begin_staging(evaluation, core.group, requests, env);
        true
    }

    /// The end of the log, if its unapplied entries are the batches in flight, and requests wait for another batch.
    fn open_end(&self, core: &Core) -> Option<LogEnd> {
        let is_open = matches!(self.phase, Phase::Idle)
            && !self.is_overlap_refused
            && !self.is_slow
            && self.commits.len() < BATCHES_IN_FLIGHT_MAX
            && self.committing_count() < self.held.len()
            && self.leads_batch_term(core)
            && core.applied_index() + self.commits.len() as u64 == core.view.last
            && self.commits.iter().all(|commit| commit.outcome.is_none());
        let index = self.commits.back()?.index.filter(|index| is_open && *index == core.view.last)?;
        Some(LogEnd { index, stamp_ms: core.adapter.tail()?.next_stamp_ms(0) })
    }

    /// With followers, group commit would wait for as many entries as the last round had, and a batch that must wait for the first of
    /// them never comes. A single replica has no such wait, and evaluates while its disk syncs.
    fn is_due(&self, core: &Core, now_ns: u64) -> bool {
        let is_alone = core.raft().is_some_and(|raft| raft.membership().members().len() == 1);
        now_ns >= self.proposed_ns + GAP_NS
            || (is_alone && self.held.len() - self.committing_count() >= EARLY_REQUESTS_MIN)
    }

    /// Those of all batches in flight, unless one has none.
    fn footprints(&self) -> Option<Vec<&Footprint>> {
        self.commits.iter().map(|commit| commit.batch.evaluation.footprint.as_ref()).collect()
    }

    /// Whether a read will be answered from the applied state when its batch ends. By then, the next batch may be applied too, with a
    /// later write of the read's connection.
    fn has_unevaluated_reads(&self, requests: &Requests) -> bool {
        let held = self.held.range(..self.committing_count());
        let places: usize = held.map(|(id, _)| 1 + reads_behind(*id, requests).len()).sum();
        places > self.commits.iter().map(|commit| commit.batch.places.len()).sum()
    }
}
