//! Evaluation of a partition's share of a transaction, at the leader that holds its locks.
//!
//! Each round is evaluated as scripts are, on top of the earlier rounds, and then undone. A commit replays the writes
//! with their original time and seeds. The locks keep out every other change except expiry, so a trial is valid only
//! until the first of its keys or their fields expires. Once it is prepared, expired keys stay until its outcome.

use std::collections::BTreeSet;

use bytes::Bytes;
use keypact_coordination::two_phase_commit::{Lock, Mode};
use keypact_resp::Value;

use crate::command::allowance::Tally;
use crate::command::context::View;
use crate::containers::packed;
use crate::containment::Panic;
use crate::entry::once::{self, Token};
use crate::entry::refusals::{CHECKED_VERSION, Report};
use crate::entry::transaction::operations::{HEADER_BYTES, replay};
use crate::entry::transaction::steps::{export_value, put};
use crate::partition::evaluation::{evaluate_or_refuse, undo_on_failure};
use crate::store::spill::Needs;
use crate::{Command, Partition, entry};

/// Keys that expire later than this are not worth preserving.
const PRESERVED_WITHIN_MS: u64 = 10_000;
const PRESERVED_BYTES_MAX: u64 = 4 << 20;

/// The writes that a transaction has made so far in one partition.
#[derive(Debug)]
pub struct Trial {
    rounds: Vec<Command>,
    bytes: usize,
    stamp_ms: u64,
    unix_ms: u64,
    valid_until_ms: u64,
    /// Keys whose values or fields the first round restores, in case they expire.
    preserved: BTreeSet<Bytes>,
    /// Effects that only record the commit, and so do not count as writes.
    marker: Option<Box<Command>>,
    /// It decides what the effects state about their [evaluation](entry::refusals).
    cluster_version: u32,
}

impl Trial {
    /// Starts at `stamp_ms`, which is not before the partition's applied stamp.
    pub fn new(partition: &Partition, stamp_ms: u64, locks: &[Lock]) -> Trial {
        let mut trial = Trial {
            rounds: Vec::new(),
            bytes: 0,
            stamp_ms,
            unix_ms: stamp_ms.saturating_sub(partition.clock_offset_ms()),
            valid_until_ms: u64::MAX,
            preserved: BTreeSet::new(),
            marker: None,
            cluster_version: 0,
        };
        locks.iter().for_each(|lock| trial.depend_on(partition, &lock.key));
        trial
    }

    /// The same, but the trial stays valid when keys expire: those that it may write are copied into its writes.
    /// The caller must keep others from reading any of its keys.
    pub fn tolerating_expiry(partition: &Partition, stamp_ms: u64, locks: &[Lock]) -> Trial {
        Trial::new(partition, stamp_ms, &[]).preserving(partition, locks)
    }

    /// Lets a new trial use what every member of the cluster supports.
    #[doc(hidden)]
    #[must_use]
    pub fn at_version(self, cluster_version: u32) -> Trial {
        Trial { cluster_version, ..self }
    }

    /// Turns a new trial without locks into one that is [`Trial::tolerating_expiry`].
    #[doc(hidden)]
    #[must_use]
    pub fn preserving(mut self, partition: &Partition, locks: &[Lock]) -> Trial {
        let stamp_ms = self.stamp_ms;
        let mut copies = Vec::new();
        let mut bytes = 0;
        let soon_ms = stamp_ms.saturating_add(PRESERVED_WITHIN_MS);
        for Lock { key, .. } in locks.iter().filter(|lock| lock.mode == Mode::Exclusive) {
            let Some(slot) = partition.store.find(key).filter(|slot| slot.is_visible(stamp_ms)) else {
                continue;
            };
            let expires_soon = slot.deadline_after(stamp_ms).is_some_and(|at_ms| at_ms <= soon_ms);
            let Some(Ok(slot)) = expires_soon.then(|| partition.store.read_through(slot)) else { continue };
            let copy = if slot.end_ms().is_some_and(|end_ms| end_ms <= soon_ms)
                && bytes + slot.payload_bytes() <= PRESERVED_BYTES_MAX
                && let Ok(value) = export_value(&partition.store.view(stamp_ms), &slot)
            {
                put(key, &value, "").to_bytes()
            } else if bytes < PRESERVED_BYTES_MAX
                && let Some((copy, valid_until_ms)) =
                    crate::entry::transaction::fields::preserve(&slot, stamp_ms, soon_ms)
            {
                self.valid_until_ms = self.valid_until_ms.min(valid_until_ms);
                copy.to_bytes()
            } else {
                continue;
            };
            bytes += copy.len() as u64;
            copies.push(copy);
            self.preserved.insert(key.clone());
        }
        self.close(partition, (bytes > 0).then(|| self.effects(partition.store.applied_index, &copies)));
        self
    }

    /// The entry for writes of the trial itself, none of which may be refused.
    fn effects(&self, base_index: u64, writes: &[Bytes]) -> Command {
        let refusals = (self.cluster_version >= CHECKED_VERSION).then_some(0);
        entry::effects([base_index, self.stamp_ms, 0], Report { refusals, peak_bytes: None }, writes)
    }

    fn depend_on(&mut self, partition: &Partition, key: &[u8]) {
        let deadline = partition
            .store
            .find(key)
            .and_then(|slot| slot.deadline_after(self.stamp_ms))
            .filter(|_| !self.preserved.contains(key));
        self.valid_until_ms = self.valid_until_ms.min(deadline.unwrap_or(u64::MAX));
    }

    /// Whether none of its keys has expired since the trial started.
    pub fn is_valid(&self, stamp_ms: u64) -> bool {
        stamp_ms < self.valid_until_ms
    }

    /// Whether a `WATCH` registration is intact.
    pub fn is_watched(&self, partition: &Partition, id: u128) -> bool {
        partition.store.watches.is_valid(id, self.stamp_ms)
    }

    /// The reply if the token's transaction must not run: the first reply, or a refusal.
    pub fn check_token(&self, partition: &Partition, token: &Token) -> Option<Value> {
        once::check(&View { at_ms: self.stamp_ms, ..partition.store.view(self.stamp_ms) }, token)
    }

    /// Has a commit store the reply `OK` under a stream's token.
    #[doc(hidden)]
    pub fn add_marker(&mut self, token: &Token) {
        let record = once::record_marker(token);
        self.marker = Some(Box::new(self.effects(0, &[record.to_bytes()])));
    }

    /// Evaluates a round without scripts.
    pub fn evaluate(&mut self, partition: &mut Partition, seed: u64, commands: &[Command]) -> Vec<Value> {
        self.try_evaluate(partition, seed, commands)
            .unwrap_or_else(|error| vec![error.into(); commands.len()])
    }

    /// [`Trial::evaluate`] with one error for the whole round if a command is refused for resources, or it or its undo panics. The
    /// round then has no effects.
    #[doc(hidden)]
    pub fn try_evaluate(
        &mut self,
        partition: &mut Partition,
        seed: u64,
        commands: &[Command],
    ) -> Result<Vec<Value>, keypact_resp::ErrorReply> {
        self.open(partition);
        partition.begin_evaluation(self.stamp_ms, seed);
        partition.evaluation().follow_version(self.cluster_version);
        let mut tally = Tally::default();
        let replies = undo_on_failure(partition, |partition| {
            commands.iter().map(|command| evaluate_or_refuse(partition, command, &mut tally)).collect()
        });
        let effects = partition.end_evaluation();
        self.close(partition, effects);
        if partition.is_in_doubt() { Err(Panic::REPLY) } else { replies }
    }

    /// Repeats the earlier rounds. An evaluation must follow at once, whose end undoes them too.
    pub fn open(&self, partition: &mut Partition) {
        if !self.rounds.is_empty() {
            partition.store.push_frame(None);
            let index = partition.store.applied_index + 1;
            partition
                .store
                .attempt(|store| self.rounds.iter().for_each(|effects| replay(store, index, effects)));
        }
    }

    /// Adds the entry that the evaluation after [`Trial::open`] ended with.
    pub fn close(&mut self, partition: &Partition, effects: Option<Command>) {
        assert!(!partition.store.is_evaluating(), "a round is undone before the next");
        let Some(effects) = effects.filter(|_| !partition.is_in_doubt()) else { return };
        let contents = &partition.store.contents;
        if contents.deadlines.len() + contents.field_deadlines.len() > 0 {
            // A script may have written keys that it did not declare.
            let arguments = effects.arguments();
            for write in (3..arguments.len()).filter_map(|index| Command::decode(arguments.slice(index)).ok())
            {
                write.keys().for_each(|key| self.depend_on(partition, key));
            }
        }
        self.bytes += effects.encoded_len() + 8;
        self.rounds.push(effects);
    }

    pub(crate) fn rounds(&self) -> &[Command] {
        &self.rounds
    }

    /// The size of the writes; 0 if there is nothing to log.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// What a participant prepares.
    pub fn operations(&self, partition: &Partition) -> Bytes {
        self.encode(self.stamp_ms.saturating_sub(partition.clock_offset_ms()))
    }

    /// The same without the partition, whose clock is not rebased while it has locks.
    #[doc(hidden)]
    pub fn to_operations(&self) -> Bytes {
        self.encode(self.unix_ms)
    }

    fn encode(&self, unix_ms: u64) -> Bytes {
        let mut operations = Vec::with_capacity(HEADER_BYTES + self.bytes);
        operations.extend_from_slice([self.valid_until_ms, unix_ms].map(u64::to_be_bytes).as_flattened());
        for effects in self.rounds.iter().chain(self.marker.as_deref()) {
            packed::push(&mut operations, (&[], &effects.to_bytes()));
        }
        operations.into()
    }
}

impl Needs<'_> {
    /// Adds the writes that each further round of a transaction repeats.
    pub fn add_trial(&mut self, trial: &Trial) {
        trial.rounds().iter().for_each(|effects| self.add(effects));
    }
}
