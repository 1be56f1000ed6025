//! A shard's position, and what else an import stores at the target.

use std::io;
use std::time::Duration;

use keypact_node::internal::sorted::SortedSet;
use keypact_resp::Value;
use serde::{Deserialize, Serialize};

use super::deadlines::Postponed;
use super::eviction::{Evictable, Evictions};
use super::left_out::LeftOut;
use super::task::{Key, Task};
use crate::host::{self, Instant};
use crate::indexes::{Copied, PossibleAliases};
use crate::journal::{ABORTED, Journal, Outcome, refused};
use crate::link::{Link, Pipeline, permanent};
use crate::unsupported::Unsupported;

const KEY_PREFIX: &str = "keypact-import-follow-";
/// The nodes report an import as stopped if its state, with postponed deadlines, stays unchanged for three times as long.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) fn state_key(shard: usize) -> Vec<u8> {
    format!("{KEY_PREFIX}{shard}").into_bytes()
}

pub(crate) fn is_state_key(key: &[u8]) -> bool {
    key.strip_prefix(KEY_PREFIX.as_bytes())
        .is_some_and(|rest| !rest.is_empty() && rest.iter().all(u8::is_ascii_digit))
}

/// A point between two commands or transactions of a replication stream.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) id: String,
    pub(super) offset: u64,
    /// The one that the stream has selected.
    pub(super) database: u64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ImportState {
    /// Starts at random and counts the commits, so that no two values are equal.
    pub(super) serial: u64,
    pub(super) source: String,
    pub(super) fingerprint: u64,
    /// The only one that is followed.
    pub(super) database: Option<u64>,
    /// `None` if only a full copy can continue.
    pub(super) position: Option<Position>,
    /// The keys that may differ from the source's at that position, including those that are left out.
    pub(super) dirty: Vec<Key>,
    pub(super) libraries: SortedSet<String>,
    #[serde(skip_serializing_if = "Copied::is_empty")]
    pub(super) indexes: Copied,
    /// `None` until a snapshot or the stream has shown an index.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) aliases: Option<PossibleAliases>,
    pub(super) postponed: Postponed,
    /// Set if the source has other shards, since the nodes read only the state of the first.
    pub(super) others_may_postpone: bool,
    /// As they were when the last full copy began.
    pub(super) evictable: Evictable,
    pub(super) evictions: Evictions,
    /// How many keys are known to have been evicted since then. The nodes forget their counts when they restart.
    pub(super) evicted: u64,
    /// The types of the keys that were left out since then, and are not listed.
    skipped: SortedSet<Unsupported>,
    /// Whether some consumer group's `entries-read` must be copied at the end.
    pub(super) has_uncounted_reads: bool,
    /// The source's own `notify-keyspace-events`, if it was changed.
    pub(super) events_setting: Option<String>,
    /// Whether the run that stored this had an epoch. Earlier releases drop the field when they store the state.
    pub(super) is_registered: bool,
    #[serde(skip)]
    stored_at: Option<Instant>,
    #[serde(skip)]
    next_count_at: Option<Instant>,
}

impl ImportState {
    pub(super) fn parse(stored: &Value) -> io::Result<Option<ImportState>> {
        let state = stored.as_bytes().map(serde_json::from_slice).transpose();
        state.map_err(|error| permanent(format!("a key {KEY_PREFIX}* of the target is damaged: {error}")))
    }

    /// The shards of one run, or of an earlier and larger cluster, have consecutive numbers.
    pub(super) fn read_all(target: &mut Link) -> io::Result<Vec<ImportState>> {
        let mut states = Vec::new();
        while let Some(state) = ImportState::parse(&target.require(&[b"GET", &state_key(states.len())])?)? {
            states.push(state);
        }
        Ok(states)
    }

    /// Whether this shard may be writing outside the journal's transactions.
    pub(super) fn may_be_copying(&self) -> bool {
        self.position.is_none() || !self.dirty.is_empty()
    }

    pub(super) fn is_heartbeat_due(&self) -> bool {
        self.stored_at.is_none_or(|at| at.elapsed() >= HEARTBEAT_INTERVAL)
    }

    /// Earlier evictions and skipped keys no longer matter.
    pub(super) fn begin_full_copy(&mut self, task: &Task) -> io::Result<()> {
        let mut target = task.target();
        self.evicted = 0;
        task.progress().left_out = LeftOut::default();
        self.evictable = task.retry(|| Evictable::read(&mut target, task.options.database))?;
        if !self.evictable.is_empty() {
            self.evictions = task.retry(|| Evictions::read(&task.options.target))?;
        }
        Ok(())
    }

    /// A lower bound of the keys that the target has evicted since the last full copy began.
    pub(super) fn evicted_keys(&self, task: &Task) -> io::Result<u64> {
        let mut target = task.target();
        task.retry(|| {
            match self.evictable.is_empty() && Evictable::read(&mut target, task.options.database)?.is_empty()
            {
                true => Ok(self.evicted),
                false => Ok(Evictions::read(&task.options.target)?.since(&self.evictions).max(self.evicted)),
            }
        })
    }

    /// Looks for the first eviction now and then. A node that does not answer makes that slow, and so rarer.
    fn count_evictions_if_due(&mut self, task: &Task) -> io::Result<()> {
        let began = Instant::now();
        if self.evicted == 0 && !self.evictable.is_empty() && self.next_count_at.is_none_or(|at| at <= began)
        {
            self.evicted = self.evicted_keys(task)?;
            self.next_count_at = Some(began + HEARTBEAT_INTERVAL.max(began.elapsed() * 10));
        }
        Ok(())
    }
}

impl Journal {
    /// Reads the state and writes it back.
    pub(super) fn claim(task: &Task, is_transactional: bool) -> io::Result<(Journal, ImportState)> {
        let (database, key) = (task.options.database.unwrap_or(0), state_key(task.index));
        let mut journal = Journal::new(task.target(), database, key, is_transactional);
        let state = task.retry(|| {
            let mut state = ImportState::parse(&journal.watch()?)?.unwrap_or_default();
            state.serial = host::random()? >> 1;
            state.is_registered = task.options.target.registration.is_some();
            if (state.fingerprint, state.database) != (task.fingerprint, task.options.database) {
                (state.fingerprint, state.database) = (task.fingerprint, task.options.database);
                state.position = None;
            }
            journal.overwrite(&serde_json::to_vec(&state)?).map(|()| state)
        })?;
        task.progress().left_out.unlisted.extend(&state.skipped);
        Ok((journal, state))
    }

    /// Applies `batch` and stores `state`, both exactly once or neither.
    pub(super) fn commit(
        &mut self,
        task: &Task,
        batch: &Pipeline,
        state: &mut ImportState,
    ) -> io::Result<Outcome> {
        state.count_evictions_if_due(task)?;
        state.skipped = task.progress().left_out.causes().filter(|cause| !cause.needs_name()).collect();
        state.serial += 1;
        state.stored_at = Some(Instant::now());
        let (next, mut may_recreate) = (serde_json::to_vec(state)?, !state.evictable.is_empty());
        let outcome = task.retry(|| {
            let tried = self
                .try_commit_or_recreate(batch, &next, || Ok(may_recreate && state.evicted_keys(task)? > 0));
            // Without the key, nothing tells whether this try was applied.
            may_recreate &=
                batch.count == 0 || tried.as_ref().is_err_and(|error| error.to_string() == ABORTED);
            tried
        });
        outcome?.ok_or_else(|| {
            let key = self.key.escape_ascii();
            permanent(format!(
                "the target's key {key} was changed or evicted; is another import following? \
                 If the target was recovered or restored, run this command again"
            ))
        })
    }

    /// The target may evict the key, like any other. If it has evicted nothing, somebody has deleted the key, and perhaps all others.
    fn try_commit_or_recreate(
        &mut self,
        batch: &Pipeline,
        next: &[u8],
        may_recreate: impl FnOnce() -> io::Result<bool>,
    ) -> io::Result<Option<Outcome>> {
        match self.try_commit(batch, next)? {
            None if self.watch()?.is_null() && may_recreate()? => {
                self.overwrite(&self.stored.clone())?;
                self.try_commit(batch, next)
            }
            outcome => Ok(outcome),
        }
    }

    /// Shows the nodes that the import is running. The state's position must be the stored one.
    pub(super) fn keep_alive(&mut self, task: &Task, state: &mut ImportState) -> io::Result<()> {
        if state.is_heartbeat_due() { self.store(task, state) } else { Ok(()) }
    }

    pub(super) fn store(&mut self, task: &Task, state: &mut ImportState) -> io::Result<()> {
        match self.commit(task, &Pipeline::default(), state)? {
            Outcome::Refused(reason) => Err(refused(&reason)),
            _ => Ok(()),
        }
    }
}
