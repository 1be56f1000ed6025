//! Applies the entries that the protocol has delivered: on the main thread while the turn's budget lasts, and otherwise in jobs.
//!
//! Invariant: an entry is applied only after the reads that must see the state before it, and after the checkpoint that ends before it.

use std::collections::VecDeque;

use keypact_data::{Command, Partition, Place};
use keypact_protocol::{Bug, Delivery, RequestId};
use keypact_resp::Value;

use super::Replica;
use super::adapter::Output;
use super::loan::Holding;
use crate::CATALOG;
use crate::env::{Env, MS};

/// The keys of this many deliveries are prefetched together.
const LOOK_AHEAD: usize = 16;
/// The estimate for an entry without a command.
const TICK_NS: u64 = 200;
/// A job starts no further entry after this much estimated work, so that replies and waiting commands get their turn.
const JOB_NS: u64 = 10 * MS;
const JOB_ENTRIES_MAX: usize = 8_192;

/// The result of an entry that a local request waits for.
pub(super) struct Applied {
    pub(super) index: u64,
    pub(super) value: Value,
    pub(super) command: Option<Command>,
}

/// What a job made of its entries.
struct Progress {
    results: Vec<(RequestId, Applied)>,
    rest: VecDeque<Delivery>,
    cost_ns: u64,
}

/// `None` for an empty entry.
#[inline]
fn decode(delivery: &Delivery) -> Result<Option<Command>, String> {
    if delivery.command.is_empty() {
        return Ok(None);
    }
    let command = Command::decode(delivery.command.clone()).map_err(|error| error.to_string())?;
    if command.spec().place() != Place::Partition {
        return Err(format!("{} is not a data command", command.spec().name));
    }
    Ok(Some(command))
}

#[inline]
fn cost_ns(partition: &Partition, delivery: &Delivery, command: Option<&Command>) -> u64 {
    command.map_or(TICK_NS, |command| partition.cost_ns(command))
        + partition.expiry_cost_ns(delivery.stamp_ms, command)
}

/// Decoding costs about this much, so a long entry is known to be long without it.
#[inline]
fn decoding_ns(delivery: &Delivery) -> u64 {
    delivery.command.len() as u64 / 2
}

#[inline]
fn apply(partition: &mut Partition, delivery: &Delivery, command: Option<Command>) -> Applied {
    let Delivery { index, stamp_ms, seed, .. } = *delivery;
    let value = match &command {
        Some(command) => partition.apply(index, stamp_ms, seed, command),
        None => {
            partition.skip(index, stamp_ms);
            Value::ok()
        }
    };
    Applied { index, value, command }
}

/// Applies an entry during recovery, and returns its estimated cost.
pub(super) fn replay(partition: &mut Partition, delivery: &Delivery) -> Result<u64, String> {
    let command = decode(delivery)?;
    let cost_ns = cost_ns(partition, delivery, command.as_ref());
    apply(partition, delivery, command);
    if partition.has_discarded() {
        _ = partition.reclaim(usize::MAX);
    }
    // The feed's files have most of them from before the restart.
    partition.limit_trimmed_segments();
    Ok(cost_ns)
}

/// Stops before an entry that cannot be decoded, unless that is the first.
fn apply_in_job(partition: &mut Partition, mut rest: VecDeque<Delivery>) -> Result<Progress, (u64, String)> {
    let (mut results, mut spent_ns, count) = (Vec::new(), 0u64, rest.len());
    while let Some(delivery) = rest.front().filter(|_| spent_ns < JOB_NS) {
        let command = match decode(delivery) {
            Ok(command) => command,
            Err(reason) if rest.len() == count => return Err((delivery.index, reason)),
            Err(_) => break,
        };
        spent_ns = spent_ns.saturating_add(cost_ns(partition, delivery, command.as_ref()));
        let applied = apply(partition, delivery, command);
        results.extend(delivery.request.map(|id| (id, applied)));
        rest.pop_front();
    }
    assert!(rest.len() < count, "a job applies at least one entry");
    Ok(Progress { results, rest, cost_ns: spent_ns })
}

impl Replica {
    /// Whether entries or confirmed reads wait for a job.
    #[inline]
    pub(crate) fn has_backlog(&self) -> bool {
        !self.output.deliveries.is_empty() || self.reads_at_work.awaits_loan()
    }

    /// Does all the waiting work that the main thread may do now.
    pub(super) fn advance(&mut self, env: &mut Env<'_>) {
        if self.is_lent() {
            if Bug::EntrySkippedWhileLent.is_planted() {
                let unawaited =
                    self.output.deliveries.iter_mut().filter(|delivery| delivery.request.is_none());
                unawaited.for_each(|delivery| delivery.command.clear());
            }
            return;
        }
        self.capture_checkpoint_if_due(env);
        if let Err((index, reason)) = self.apply_inline(env) {
            return self.stop_at_undecodable(index, &reason, env);
        }
        self.report_changes(env);
        self.answer_queued_reads(env);
        if !self.has_backlog() {
            self.output.deliveries.shrink_to(4_096);
            self.continue_install(env);
        } else if Bug::SnapshotUnderBacklog.is_planted() {
            self.continue_install(env);
        }
    }

    #[inline]
    fn apply_inline(&mut self, env: &mut Env<'_>) -> Result<(), (u64, String)> {
        let (mut count, mut spent_ns) = (0, 0u64);
        while let Some(delivery) = self.output.deliveries.front()
            && !self.reads_at_work.awaits_loan()
        {
            let failed = |reason| (delivery.index, reason);
            let applied = match &mut self.partition {
                _ if env.shared.fatal.is_some() => None,
                Holding::Here(partition) => {
                    if count % LOOK_AHEAD == 0 && self.output.deliveries.len() > 1 {
                        let next = self.output.deliveries.iter().take(LOOK_AHEAD);
                        partition.look_ahead(next.filter_map(|next| Command::first_key(&next.command)));
                    }
                    let jobs = &mut env.shared.jobs;
                    if !jobs.admit_inline(decoding_ns(delivery)) {
                        break;
                    }
                    let command = decode(delivery).map_err(failed)?;
                    let cost_ns = cost_ns(partition, delivery, command.as_ref());
                    // However busy the turn is, a group may do a trivial amount of work.
                    spent_ns = spent_ns.saturating_add(cost_ns);
                    if !jobs.is_trivial(spent_ns) && !jobs.try_charge(cost_ns) {
                        break;
                    }
                    self.applied_cost_ns = self.applied_cost_ns.wrapping_add(cost_ns);
                    Some(apply(partition, delivery, command))
                }
                Holding::Absent if self.group == CATALOG => {
                    let result = env.shared.catalog.apply_entry(delivery.index, &delivery.command);
                    let value = result.map_err(|error| failed(error.to_string()))?;
                    Some(Applied { index: delivery.index, value, command: None })
                }
                Holding::Absent => None,
                Holding::Lent(_) => unreachable!("a loan begins only in a flush"),
            };
            let request = self.output.deliveries.pop_front().and_then(|delivery| delivery.request);
            if let (Some(id), Some(applied)) = (request, applied) {
                self.on_applied(id, applied, env);
            }
            self.capture_checkpoint_if_due(env);
            count += 1;
        }
        Ok(())
    }

    /// Hands the backlog to a job. Called at the end of a flush.
    pub(super) fn lend_for_backlog(&mut self, env: &mut Env<'_>) {
        if self.is_lent() || self.lend_for_read(env) {
            return;
        }
        let (Some(partition), Some(first)) = (self.partition.here(), self.output.deliveries.front()) else {
            // The last read was short after all.
            return self.advance(env);
        };
        let estimate_ns = match decoding_ns(first) {
            long_ns @ MS.. => 100 * long_ns,
            _ => decode(first).map_or(0, |command| cost_ns(partition, first, command.as_ref())),
        };
        let count = self.entries_for_job();
        let entries: VecDeque<Delivery> = self.output.deliveries.drain(..count).collect();
        self.lend(
            estimate_ns,
            env,
            |partition| apply_in_job(partition, entries),
            Replica::on_entries_applied,
        );
    }

    /// A job ends with the first entry whose resulting state a read or a checkpoint needs.
    fn entries_for_job(&mut self) -> usize {
        let (checkpoint_index, requests) = (self.snapshots.requested_index(), &mut self.requests);
        let mut candidates = self.output.deliveries.iter().take(JOB_ENTRIES_MAX);
        let count = candidates.len();
        let is_last = |delivery: &Delivery| {
            checkpoint_index
                .is_some_and(|index| delivery.index >= index && !Bug::JobPassesCheckpoint.is_planted())
                || delivery
                    .request
                    .is_some_and(|id| requests.has_reads_behind(id) && !Bug::JobPassesRead.is_planted())
        };
        candidates.position(is_last).map_or(count, |last| last + 1)
    }

    fn on_entries_applied(&mut self, progress: Result<Progress, (u64, String)>, env: &mut Env<'_>) {
        let Progress { results, rest, cost_ns } = match progress {
            Ok(progress) => progress,
            Err((index, reason)) => return self.stop_at_undecodable(index, &reason, env),
        };
        self.applied_cost_ns = self.applied_cost_ns.wrapping_add(cost_ns);
        rest.into_iter().rev().for_each(|delivery| self.output.deliveries.push_front(delivery));
        results.into_iter().for_each(|(id, applied)| self.on_applied(id, applied, env));
    }

    fn stop_at_undecodable(&mut self, index: u64, reason: &str, env: &mut Env<'_>) {
        let message = format!(
            "entry {index} cannot be decoded ({reason}); it was probably written by a newer release: upgrade this node"
        );
        self.output = Output::default();
        self.call(env, |_, fx| fx.fatal(message));
    }
}
