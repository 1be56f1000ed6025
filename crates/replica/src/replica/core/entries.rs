//! Decodes the entries that a protocol has delivered, estimates their cost, and applies them.
//!
//! The same functions serve the main thread, jobs and recovery, so an entry has the same effect wherever it is applied.

use std::collections::VecDeque;

use keypact_catalog::{EntryId, Refusals};
use keypact_data::containment::contain;
use keypact_data::internal::account::{Account, Purpose};
use keypact_data::internal::quarantine::note_repeated;
use keypact_data::internal::spill::{Damage, Needs, unless_read_fails};
use keypact_data::internal::stated_bytes;
use keypact_data::{Command, Partition, Place, entry};
use keypact_log::{Entry, Kind};
use keypact_protocol::{Bug, Delivery, RequestId};
use keypact_resp::Value;
use keypact_shared::env::Env;
use keypact_shared::jobs::Output;
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use super::loan::{Borrower, Terms};
use crate::checkpoints::Checkpoints;
use crate::health::obstruction::Culprit;
use crate::health::quarantine::Failure;
use crate::replica::Core;
use crate::requests::Requests;

/// The estimate for an entry without a command.
const TICK_NS: u64 = 200;
/// A job starts no further entry after this much estimated work, so that replies and waiting commands get their turn.
const JOB_NS: u64 = 10 * MS;
const JOB_ENTRIES_MAX: usize = 8_192;
/// The main thread decodes a long entry only if it has at most this many arguments.
const DECODED_ARGUMENTS_MAX: usize = 1_024;

/// The index of an entry that cannot be decoded, and the reason.
pub(crate) type Undecodable = (u64, String);

/// The result of an entry that a local request waits for.
pub(crate) struct Applied {
    pub(crate) index: u64,
    pub(crate) value: Value,
    /// Whether the partition has executed a command.
    pub(crate) has_command: bool,
    /// That command, if its keys belong to another partition.
    pub(crate) misrouted: Option<Box<Command>>,
}

impl Applied {
    pub(crate) fn without_command(index: u64, value: Value) -> Applied {
        Applied { index, value, has_command: false, misrouted: None }
    }
}

/// What a job made of its entries.
pub(crate) struct Progress {
    pub(crate) results: Vec<(RequestId, Applied)>,
    pub(crate) rest: VecDeque<Delivery>,
    pub(crate) cost_ns: u64,
    /// Set if the first entry of `rest` has panicked.
    failure: Option<Box<Failure>>,
}

/// Separates the failure from the output of a job that has applied entries.
pub(crate) fn take_failure(output: &mut Output) -> Option<Box<Failure>> {
    let mut result: Result<Progress, Undecodable> = output.clone().take();
    let failure = result.as_mut().ok().and_then(|progress| progress.failure.take());
    *output = Output::of(result);
    failure
}

/// A stored entry as its protocol would deliver it.
fn delivery_of(entry: &Entry) -> Delivery {
    let header = entry.header();
    let command = if header.kind == Kind::Command { entry.command() } else { bytes::Bytes::new() };
    Delivery { index: header.index, stamp_ms: header.stamp_ms, seed: header.seed, command, request: None }
}

/// Replaces `command`, with `None` for an empty entry. A command is too large to be returned cheaply.
#[inline(always)]
pub(crate) fn decode(
    delivery: &Delivery,
    refused: &Refusals,
    command: &mut Option<Command>,
) -> Result<(), String> {
    if delivery.command.is_empty() {
        *command = None;
        return Ok(());
    }
    Command::decode_into(delivery.command.clone(), command).map_err(|error| error.to_string())?;
    if NodeBug::FollowerIgnoresMark.is_planted() && delivery.request.is_none() {
        command.iter_mut().for_each(|command| command.mark_version_5(None));
    }
    if !refused.is_empty() {
        replace_if_refused(delivery, refused, command);
    }
    match command.as_ref().map(Command::spec) {
        Some(spec) if spec.place() != Place::Partition => Err(format!("{} is not a data command", spec.name)),
        _ => Ok(()),
    }
}

#[cold]
fn replace_if_refused(delivery: &Delivery, refused: &Refusals, command: &mut Option<Command>) {
    let substitute = command.as_ref().and_then(|command| refused.substitute(EntryId::of(delivery), command));
    if substitute.is_some() {
        *command = substitute;
    }
}

#[inline(always)]
pub(crate) fn cost_ns(partition: &Partition, delivery: &Delivery, command: Option<&Command>) -> u64 {
    command.map_or(TICK_NS, |command| partition.estimates().cost_ns(command))
        + partition.estimates().expiry_cost_ns(delivery.stamp_ms, command)
}

/// The values on disk that the entry uses.
pub(crate) fn needs<'a>(
    partition: &'a Partition,
    delivery: &Delivery,
    command: Option<&Command>,
) -> Needs<'a> {
    let mut needs = Needs::new(&partition.storage());
    needs.add_expiry(delivery.stamp_ms);
    command.into_iter().for_each(|command| needs.add(command));
    needs
}

/// Decoding costs about this much, so a long entry is known to be long without it.
#[inline]
pub(crate) fn decoding_ns(delivery: &Delivery) -> u64 {
    delivery.command.len() as u64 / 2
}

/// After a failure, the partition is an empty placeholder, and the replica must stop.
#[inline(always)]
pub(crate) fn apply(
    partition: &mut Partition,
    delivery: &Delivery,
    command: Option<&Command>,
) -> Result<Applied, Box<Failure>> {
    contain(|| execute(partition, delivery, command))
        .map_err(|panic| Failure::of_entry(partition, delivery, command, panic))
}

#[inline(always)]
fn execute(partition: &mut Partition, delivery: &Delivery, command: Option<&Command>) -> Applied {
    let Delivery { index, stamp_ms, seed, .. } = *delivery;
    let Some(command) = command else {
        partition.skip(index, stamp_ms);
        return Applied::without_command(index, Value::ok());
    };
    let value = partition.apply(index, stamp_ms, seed, command);
    let misrouted = entry::is_wrong_partition(&value).then(|| Box::new(command.clone()));
    Applied { index, value, has_command: true, misrouted }
}

/// Why recovery cannot apply an entry. The partition's state must then be discarded.
pub enum ReplayError {
    /// The entry needs a damaged value. That concerns only its replica.
    Damage(Damage),
    Other(String),
}

impl From<String> for ReplayError {
    fn from(reason: String) -> ReplayError {
        ReplayError::Other(reason)
    }
}

impl From<ReplayError> for String {
    fn from(error: ReplayError) -> String {
        match error {
            ReplayError::Damage(damage) => damage.to_string(),
            ReplayError::Other(reason) => reason,
        }
    }
}

/// Applies an entry during recovery, and returns its estimated cost.
pub fn replay_entry(
    partition: &mut Partition,
    entry: &Entry,
    refused: &Refusals,
) -> Result<u64, ReplayError> {
    let delivery = &delivery_of(entry);
    let mut command = None;
    decode(delivery, refused, &mut command)?;
    let cost_ns = cost_ns(partition, delivery, command.as_ref());
    note_repeated(partition, delivery.index);
    refused.prepare(partition);
    unless_read_fails(|| contain(|| execute(partition, delivery, command.as_ref())))
        .ok_or_else(|| partition.storage().spill_failure().unwrap_or_default().to_owned())?
        .map_err(|panic| match panic.into_damage() {
            Some(damage) => ReplayError::Damage(damage),
            None => ReplayError::Other(format!("entry {} met a bug", delivery.index)),
        })?;
    if partition.has_discarded() {
        _ = partition.reclaim(usize::MAX);
    }
    Ok(cost_ns + partition.spiller().take_blocked_ns())
}

/// Stops before an entry that cannot be decoded, unless that is the first.
fn apply_in_job(
    partition: &mut Partition,
    mut rest: VecDeque<Delivery>,
    refused: &Refusals,
    small_bytes: usize,
) -> Result<Progress, Undecodable> {
    let mut results = Vec::new();
    let mut spent_ns = 0u64;
    let count = rest.len();
    while let Some(delivery) = rest.front().filter(|_| spent_ns < JOB_NS) {
        let mut command = None;
        match decode(delivery, refused, &mut command) {
            Ok(()) => {}
            Err(reason) if rest.len() == count => return Err((delivery.index, reason)),
            Err(_) => break,
        }
        // Its values are better read while the partition serves.
        if rest.len() < count
            && partition.storage().has_cold_values()
            && needs(partition, delivery, command.as_ref()).bytes() > 0
        {
            break;
        }
        // The job's reservation is for its first entry.
        if rest.len() < count && stated_bytes(&delivery.command) > small_bytes {
            break;
        }
        spent_ns = spent_ns.saturating_add(cost_ns(partition, delivery, command.as_ref()));
        let applied = match apply(partition, delivery, command.as_ref()) {
            Ok(applied) => applied,
            Err(failure) => return Ok(Progress { results, rest, cost_ns: spent_ns, failure: Some(failure) }),
        };
        spent_ns = spent_ns.saturating_add(partition.spiller().take_blocked_ns());
        results.extend(delivery.request.map(|id| (id, applied)));
        rest.pop_front();
    }
    assert!(rest.len() < count, "a job applies at least one entry");
    Ok(Progress { results, rest, cost_ns: spent_ns, failure: None })
}

/// About the memory that it takes to apply an entry.
fn claimed_bytes(
    partition: &Partition,
    delivery: &Delivery,
    command: Option<&Command>,
    env: &Env<'_>,
) -> usize {
    let entry_bytes = delivery.command.len();
    let Some(command) = command else { return entry_bytes.max(stated_bytes(&delivery.command)) };
    let stated_bytes =
        stated_bytes(&delivery.command).max(partition.estimates().stated_commit_bytes(command));
    let needs = partition.storage().needs(command);
    // A value from disk exists as its image, as it was, and as the entry changes it.
    let loaded_bytes = 3 * needs.bytes() as usize;
    // If the entry does not show its keys, the leader may have had their values in memory, and so have stated less.
    let unseen_bytes = if loaded_bytes == 0 && !needs.is_empty() { 2 * stated_bytes } else { 0 };
    let guessed_bytes = unseen_bytes.max(partition.estimates().taken_bytes(command));
    let guessed_bytes = limit_guess(guessed_bytes, env.shared.jobs.account());
    stated_bytes.max(guessed_bytes).max(entry_bytes + loaded_bytes)
}

/// A guess at the memory of an entry must not take the whole account.
pub(crate) fn limit_guess(bytes: usize, account: &Account) -> usize {
    bytes.min(account.request_bytes_max() / 2)
}

/// Lends the partition to a job that applies the first waiting entries. Returns `false` if there are none, or no partition.
///
/// A leader that `holds_memory` for a batch must not wait for more, because only these entries can release it.
pub(crate) fn lend(
    core: &mut Core,
    holds_memory: bool,
    requests: &Requests,
    checkpoints: &Checkpoints,
    env: &mut Env<'_>,
) -> bool {
    let (Some(partition), Some(first)) = (core.partition.here(), core.output.deliveries.front()) else {
        return false;
    };
    let mut command = None;
    let is_long = decoding_ns(first) >= MS;
    // Only its keys show what a long entry reads from disk, and a few long arguments are quick to decode.
    let has_few_arguments = Command::argument_count(&first.command) <= DECODED_ARGUMENTS_MAX;
    let is_decoded = (!is_long || has_few_arguments) && decode(first, &core.refused, &mut command).is_ok();
    let estimate_ns = match (is_long, is_decoded) {
        (true, _) => 100 * decoding_ns(first),
        (false, true) => cost_ns(partition, first, command.as_ref()),
        (false, false) => 0,
    };
    let bytes = if holds_memory { 0 } else { claimed_bytes(partition, first, command.as_ref(), env) };
    // The main thread has stopped at the first entry, so that is the long one.
    let sender = first.request.and_then(|id| requests.sender_of(id));
    let culprit = command.filter(|_| is_decoded).map(|command| Culprit { command, sender });
    let count = count_for_job(&core.output.deliveries, requests, checkpoints.requested_index());
    let entries: VecDeque<Delivery> = core.output.deliveries.drain(..count).collect();
    let terms = Terms::new(Borrower::Entries, estimate_ns, checkpoints, env).metered(Purpose::Entries, bytes);
    let refused = core.refused.clone();
    let small_bytes = env.shared.jobs.account().small_bytes();
    core.lend(terms, env, move |partition| apply_in_job(partition, entries, &refused, small_bytes));
    if let Some(culprit) = culprit {
        core.partition.attribute(culprit);
    }
    true
}

/// A job ends with the first entry whose resulting state a read or a checkpoint needs.
fn count_for_job(
    deliveries: &VecDeque<Delivery>,
    requests: &Requests,
    checkpoint_index: Option<u64>,
) -> usize {
    let mut candidates = deliveries.iter().take(JOB_ENTRIES_MAX);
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
