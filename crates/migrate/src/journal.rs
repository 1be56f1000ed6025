//! A key of the target that stores a position, and is written by the same transaction as the writes up to it.
//!
//! The transaction watches that key and checks its value first. So of two tries of one batch only one can commit, however late
//! the other arrives, and the key tells whether a try without a reply did.

use std::io;
use std::time::Duration;

use keypact_node::internal::NodeBug;
use keypact_resp::Value;

use super::host::Instant;
use super::link::{Link, Pipeline, bytes, error_in, permanent};

/// The error of a try that had no effect, because the key changed after it was read.
pub(super) const ABORTED: &str = "the transaction was aborted";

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
    pub(super) key: Vec<u8>,
    /// The value that this process wrote last.
    pub(super) stored: Vec<u8>,
    /// The shortest time in which the key was read.
    pub(super) round_trip: Option<Duration>,
    /// The indexes of the commands for which the last transaction was refused before it ran, with their errors.
    pub(super) rejections: Vec<(usize, String)>,
    /// Otherwise the key's keyspace has no transactions, and there are no commands to commit with it.
    is_transactional: bool,
}

impl Journal {
    pub(super) fn new(link: Link, database: u64, key: Vec<u8>, is_transactional: bool) -> Journal {
        Journal {
            link,
            database,
            key,
            stored: Vec::new(),
            round_trip: None,
            rejections: Vec::new(),
            is_transactional,
        }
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

    /// Reads the key, and watches it for the next transaction.
    pub(super) fn watch(&mut self) -> io::Result<Value> {
        let mut commands = Pipeline::default();
        if self.is_transactional {
            commands.push(&[b"WATCH", &self.key]);
        }
        // As a write, this is never answered by a stale replica.
        commands.push(&[b"GETEX", &self.key]);
        let began = Instant::now();
        let value = self.link.require_all(self.database, &commands)?.remove(commands.count - 1);
        self.round_trip = self.round_trip.into_iter().chain([began.elapsed()]).min();
        Ok(value)
    }

    /// Replaces the value that [`Journal::watch`] has just read. That aborts any transaction that an earlier run left in flight.
    pub(super) fn overwrite(&mut self, state: &[u8]) -> io::Result<()> {
        match self.execute(&Pipeline::default(), state)? {
            Outcome::Refused(reason) => Err(refused(&reason)),
            _ => Ok(()),
        }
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
                let own = queued.iter().skip(1).take(batch.count).enumerate();
                self.rejections = own.filter_map(|(index, reply)| Some((index, error_in(reply)?))).collect();
                Ok(Outcome::Refused(queued.iter().chain([&error]).find_map(error_in).unwrap_or_default()))
            }
            _ => Err(io::Error::other(ABORTED)),
        }
    }

    /// Applies `batch` and stores `next`, which must differ from all earlier values. Repeat it after a transient error.
    ///
    /// `None` if the key no longer has the value that this process wrote. Nothing is sent then.
    pub(super) fn try_commit(&mut self, batch: &Pipeline, next: &[u8]) -> io::Result<Option<Outcome>> {
        assert!(self.is_transactional || batch.count == 0, "commands need a transaction");
        let found = self.watch()?;
        if bytes(&found) == next && NodeBug::BatchAppliedTwice.is_planted() {
            return self.execute(batch, next).map(Some);
        } else if bytes(&found) == next {
            self.link.disconnect();
            self.stored = next.to_vec();
            return Ok(Some(Outcome::RepliesLost));
        }
        if self.is_transactional && bytes(&found) != self.stored {
            self.link.disconnect();
            return Ok(None);
        }
        self.execute(batch, next).map(Some)
    }
}

pub(super) fn refused(reason: &str) -> io::Error {
    permanent(format!("the target refuses writes: {reason}"))
}
