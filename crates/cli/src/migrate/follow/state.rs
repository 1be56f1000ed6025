//! A shard's position, and what else an import stores at the target.

use std::collections::BTreeSet;
use std::io;

use keypact_resp::Value;
use serde::{Deserialize, Serialize};

use super::deadlines::Postponed;
use super::task::{Key, Task};
use crate::migrate::journal::{Journal, Outcome, refused};
use crate::migrate::link::{Pipeline, permanent};

const KEY_PREFIX: &str = "keypact-import-follow-";

pub(in crate::migrate) fn state_key(shard: usize) -> Vec<u8> {
    format!("{KEY_PREFIX}{shard}").into_bytes()
}

pub(in crate::migrate) fn is_state_key(key: &[u8]) -> bool {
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
pub(super) struct State {
    /// Starts at random and counts the commits, so that no two values are equal.
    pub(super) serial: u64,
    pub(super) source: String,
    pub(super) fingerprint: u64,
    /// The only one that is followed.
    pub(super) database: Option<u64>,
    /// `None` if only a full copy can continue.
    pub(super) position: Option<Position>,
    /// The keys that may differ from the source's at that position.
    pub(super) dirty: Vec<Key>,
    pub(super) libraries: BTreeSet<String>,
    pub(super) postponed: Postponed,
    /// Whether some consumer group's `entries-read` must be copied at the end.
    pub(super) has_uncounted_reads: bool,
    /// The source's own `notify-keyspace-events`, if it was changed.
    pub(super) events_setting: Option<String>,
}

impl State {
    pub(super) fn parse(stored: &Value) -> io::Result<Option<State>> {
        let state = stored.as_bytes().map(serde_json::from_slice).transpose();
        state.map_err(|error| permanent(format!("a key {KEY_PREFIX}* of the target is damaged: {error}")))
    }
}

impl Journal {
    /// Reads the state and writes it back.
    pub(super) fn claim(task: &Task, is_transactional: bool) -> io::Result<(Journal, State)> {
        let (database, key) = (task.options.database.unwrap_or(0), state_key(task.index));
        let mut journal = Journal::new(task.target(), database, key, is_transactional);
        let state = task.retry(|| {
            let mut state = State::parse(&journal.watch()?)?.unwrap_or_default();
            state.serial = crate::random::number()? >> 1;
            if (state.fingerprint, state.database) != (task.fingerprint, task.options.database) {
                (state.fingerprint, state.database) = (task.fingerprint, task.options.database);
                state.position = None;
            }
            journal.overwrite(&serde_json::to_vec(&state)?).map(|()| state)
        })?;
        Ok((journal, state))
    }

    /// Applies `batch` and stores `state`, both exactly once or neither.
    pub(super) fn commit(&mut self, task: &Task, batch: &Pipeline, state: &mut State) -> io::Result<Outcome> {
        state.serial += 1;
        let next = serde_json::to_vec(state)?;
        task.retry(|| self.try_commit(batch, &next))?.ok_or_else(|| {
            let key = self.key.escape_ascii();
            permanent(format!("the target's key {key} was changed or evicted; is another import following?"))
        })
    }

    pub(super) fn store(&mut self, task: &Task, state: &mut State) -> io::Result<()> {
        match self.commit(task, &Pipeline::default(), state)? {
            Outcome::Refused(reason) => Err(refused(&reason)),
            _ => Ok(()),
        }
    }
}
