//! What the threads of one shard share.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::progress::Progress;
use super::state::{ImportState, is_state_key};
use crate::finish::FinishRequest;
use crate::host::thread;
use crate::link::{Link, is_permanent, permanent};
use crate::output::note;
use crate::peer::has_met_other_cluster;
use crate::server::Server;
use crate::target::quoted;
use crate::topology::Shard;
use crate::unsupported::Unsupported;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long finishing waits for a source that does not answer.
pub(crate) const PATIENCE: Duration = Duration::from_secs(10);

/// A database and a key.
pub(super) type Key = (u64, Vec<u8>);

/// What to follow.
#[derive(Clone)]
pub struct Options {
    pub source: Server,
    pub target: Server,
    /// `None` for all.
    pub database: Option<u64>,
    /// Allows deleting keys that did not come from this source.
    pub replace: bool,
    /// Does not try `PSYNC`.
    pub scan: bool,
    /// The types that a complete copy may lack.
    pub allowed_missing: Vec<Unsupported>,
    pub json: bool,
}

/// Why a shard is no longer followed.
pub(super) enum End {
    CaughtUp,
    /// It was asked to finish, and the source did not answer.
    Unreachable,
    /// Keys moved between shards, whose streams have no common order.
    Resharded,
}

pub(super) struct Task {
    pub(super) options: Options,
    pub(super) index: usize,
    pub(super) shard: Shard,
    /// Of the source's slot map.
    pub(super) fingerprint: u64,
    pub(super) request: FinishRequest,
    pub(super) is_cancelled: AtomicBool,
    pub(super) progress: Mutex<Progress>,
}

impl Task {
    pub(super) fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn source(&self) -> Link {
        Link::new(&self.options.source, self.shard.first_slot())
    }

    pub(super) fn target(&self) -> Link {
        Link::new(&self.options.target, None)
    }

    pub(super) fn follows(&self, database: u64) -> bool {
        self.options.database.is_none_or(|only| only == database)
    }

    /// Whether this shard decides the value of a key at the target.
    pub(super) fn owns(&self, database: u64, key: &[u8]) -> bool {
        self.shard.has_key(key) && !(is_state_key(key) && database == self.options.database.unwrap_or(0))
    }

    /// Records that a key could not be copied, and names it unless that is known.
    pub(super) fn leave_out(&self, key: &Key, cause: Unsupported, reason: &str) {
        let mut progress = self.progress();
        let is_new = !progress.left_out.contains(key.0, &key.1)
            && (cause.needs_name() || progress.named.insert(key.0, &key.1));
        progress.left_out.insert(key.clone(), cause);
        if is_new {
            note(format!("not copied: key {} of database {}: {reason}", quoted(&key.1), key.0));
        }
    }

    /// Records that the target has the source's value of a key, or that neither has the key.
    pub(super) fn record_copy(&self, key: &Key) {
        if self.progress().left_out.remove(key) {
            note(format!("no longer left out: key {} of database {}", quoted(&key.1), key.0));
        }
    }

    pub(super) fn left_out_keys(&self) -> Vec<Key> {
        self.progress().left_out.keys().cloned().collect()
    }

    pub(super) fn retried_keys(&self) -> Vec<Key> {
        self.progress().left_out.retried().cloned().collect()
    }

    pub(super) fn has_caught_up(&self) -> bool {
        self.request.time().is_some_and(|time| self.progress().has_caught_up_to(time))
    }

    pub(super) fn has_given_up(&self) -> bool {
        self.request.time().is_some_and(|time| self.progress().is_silent_since(time, PATIENCE))
    }

    pub(super) fn check_cancelled(&self) -> io::Result<()> {
        if self.is_cancelled.load(Relaxed) { Err(permanent("cancelled")) } else { Ok(()) }
    }

    /// Fails if a full copy would delete the keys of another source.
    pub(super) fn allow_full_copy(&self, state: &mut ImportState) -> io::Result<()> {
        let addresses = &self.options.source.addresses;
        if !self.options.replace && !state.source.is_empty() && !addresses.contains(&state.source) {
            let other = state.source.escape_debug();
            return Err(permanent(format!(
                "the target holds a copy of {other}; pass --replace to delete it"
            )));
        }
        state.source.clone_from(&addresses[0]);
        Ok(())
    }

    /// Repeats a request to the target until it succeeds or fails permanently.
    pub(super) fn retry<T>(&self, mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut complaints = Complaints::default();
        loop {
            self.check_cancelled()?;
            match attempt() {
                Err(error) if !is_permanent(&error) => complaints.pause("target", &error),
                result => return result,
            }
        }
    }
}

/// Reports an error once, however often it repeats.
#[derive(Default)]
pub(crate) struct Complaints(String);

impl Complaints {
    pub(crate) fn pause(&mut self, side: &str, error: &io::Error) {
        let text = format!("retrying: {side}: {error}");
        if self.0 != text {
            note(&text);
            if has_met_other_cluster(error) {
                note(format!(
                    "warning: nothing is copied meanwhile. If the {side} was recovered, restored or replaced, stop this command and \
                     start it again; an export then needs --replace"
                ));
            }
            self.0 = text;
        }
        thread::sleep(RETRY_PAUSE);
    }

    /// `None` after a transient error of the source.
    pub(super) fn tolerate<T>(&mut self, result: io::Result<T>) -> io::Result<Option<T>> {
        match result {
            Err(error) if !is_permanent(&error) => {
                self.pause("source", &error);
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}
