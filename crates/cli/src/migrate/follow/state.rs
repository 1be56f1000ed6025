//! A shard's position, stored in a key of the target by the same transaction as the writes up to it.
//!
//! The transaction watches that key and checks its value first. So of two tries of one batch only one can commit, however late
//! the other arrives, and the key tells whether a try without a reply did.

use std::collections::BTreeSet;
use std::io;

use keypact_resp::Value;
use serde::{Deserialize, Serialize};

use super::deadlines::Postponed;
use super::task::{Key, Task};
use crate::migrate::link::{Link, Pipeline, bytes, error_in, permanent};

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

pub(super) enum Outcome {
    Replies(Vec<Value>),
    /// Applied, but the replies never arrived.
    RepliesLost,
    /// Nothing was applied.
    Refused(String),
}

pub(super) struct Journal {
    pub(super) link: Link,
    /// Holds the key. Each transaction starts and ends in it.
    pub(super) database: u64,
    key: Vec<u8>,
    stored: Vec<u8>,
    /// Otherwise the key's keyspace has no transactions, and there are no commands to commit with it.
    is_transactional: bool,
}

impl Journal {
    /// Reads the state and writes it back, which aborts any transaction that an earlier run left in flight.
    pub(super) fn claim(task: &Task, is_transactional: bool) -> io::Result<(Journal, State)> {
        let (database, key) = (task.options.database.unwrap_or(0), state_key(task.index));
        let mut journal =
            Journal { link: task.target(), database, key, stored: Vec::new(), is_transactional };
        let state = task.retry(|| {
            let mut state = State::parse(&journal.watch()?)?.unwrap_or_default();
            state.serial = crate::random::number()? >> 1;
            if (state.fingerprint, state.database) != (task.fingerprint, task.options.database) {
                (state.fingerprint, state.database) = (task.fingerprint, task.options.database);
                state.position = None;
            }
            match journal.execute(&Pipeline::default(), &serde_json::to_vec(&state)?)? {
                Outcome::Refused(reason) => Err(refused(&reason)),
                _ => Ok(state),
            }
        })?;
        Ok((journal, state))
    }

    /// Runs `SWAPDB` once, and leaves the key where it is. After an error, the databases may or may not be swapped.
    pub(super) fn swap(&mut self, first: u64, second: u64) -> io::Result<()> {
        let other = [first, second].contains(&self.database).then(|| first + second - self.database);
        if let Some(other) = other {
            self.link.select(other)?;
            self.link.require(&[b"SET", &self.key, &self.stored])?;
        }
        self.link.require(&[b"SWAPDB", first.to_string().as_bytes(), second.to_string().as_bytes()])?;
        other.map_or(Ok(()), |_| self.link.require(&[b"DEL", &self.key]).map(drop))
    }

    fn watch(&mut self) -> io::Result<Value> {
        let mut commands = Pipeline::default();
        if self.is_transactional {
            commands.push(&[b"WATCH", &self.key]);
        }
        // As a write, this is never answered by a stale replica.
        commands.push(&[b"GETEX", &self.key]);
        Ok(self.link.require_all(self.database, &commands)?.remove(commands.count - 1))
    }

    fn execute(&mut self, batch: &Pipeline, state: &[u8]) -> io::Result<Outcome> {
        let mut commands = Pipeline::default();
        commands.push(&[b"MULTI"]);
        commands.bytes.extend_from_slice(&batch.bytes);
        commands.count += batch.count;
        commands.push(&[b"SET", &self.key, state]);
        commands.push(&[b"EXEC"]);
        let mut queued = self.link.exchange(&commands)?;
        match queued.pop() {
            Some(Value::Array(replies)) => {
                if let Some(reason) = replies.last().and_then(error_in) {
                    return Err(refused(&reason));
                }
                self.stored = state.to_vec();
                Ok(Outcome::Replies(replies))
            }
            Some(error @ Value::Error(_)) => {
                // An aborted transaction may leave another database selected.
                self.link.disconnect();
                Ok(Outcome::Refused(queued.iter().chain([&error]).find_map(error_in).unwrap_or_default()))
            }
            _ => Err(io::Error::other("the transaction was aborted")),
        }
    }

    /// Applies `batch` and stores `state`, both exactly once or neither.
    pub(super) fn commit(&mut self, task: &Task, batch: &Pipeline, state: &mut State) -> io::Result<Outcome> {
        assert!(self.is_transactional || batch.count == 0, "commands need a transaction");
        state.serial += 1;
        let next = serde_json::to_vec(state)?;
        task.retry(|| {
            let found = self.watch()?;
            if bytes(&found) == next {
                self.link.disconnect();
                self.stored.clone_from(&next);
                return Ok(Outcome::RepliesLost);
            }
            if self.is_transactional && bytes(&found) != self.stored {
                let key = self.key.escape_ascii();
                return Err(permanent(format!(
                    "the target's key {key} was changed or evicted; is another import following?"
                )));
            }
            self.execute(batch, &next)
        })
    }

    pub(super) fn store(&mut self, task: &Task, state: &mut State) -> io::Result<()> {
        match self.commit(task, &Pipeline::default(), state)? {
            Outcome::Refused(reason) => Err(refused(&reason)),
            _ => Ok(()),
        }
    }
}

fn refused(reason: &str) -> io::Error {
    permanent(format!("the target refuses writes: {reason}"))
}
