//! Adds the feed to one full backup, on a thread of its own.
//!
//! The catalog is not in the feed, so it is polled after each read. A change is stored only once the catalog has shown that the
//! full backup and the feed still describe the whole cluster.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use keypact_backup::Keyspace;
use keypact_backup::internal::{Appender, FeedStart};
use keypact_client::Value;
use keypact_client::feed::Batch;
use keypact_client::internal::CatchUp;
use keypact_node::internal::NodeBug;

use crate::backup::keyspaces::DEFAULT;
use crate::backup::layout::{Layout, find, has_feed};
use crate::backup::{entries, session};
use crate::failure::Failure;
use crate::feeds::{self, Lag, Source};
use crate::host::Instant;
use crate::host::thread::{self, JoinHandle};
use crate::link::items;
use crate::output::note;
use crate::peer::has_met_other_cluster;

const FILE_INTERVAL: Duration = Duration::from_secs(1);
/// A file is written early at this size.
const FILE_BYTES: usize = 16 << 20;
/// Also how late a change of the catalog may be noticed.
const BLOCK: Duration = Duration::from_millis(250);
const COUNT: &[u8] = b"20000";
/// After a reply below this size the next read waits a little, since each costs the cluster a round to all leaders.
const SMALL_REPLY_BYTES: usize = 64 << 10;
const SMALL_REPLY_PAUSE: Duration = Duration::from_millis(20);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long catching up waits for an unavailable cluster.
const STOP_PATIENCE: Duration = Duration::from_secs(30);
/// How long it then waits for the slowest clock, so that `restore --at` accepts the time of every stored change.
pub(super) const CLOCK_PATIENCE: Duration = Duration::from_secs(2);
/// After a cluster has been unavailable for this long, it may have a successor.
const LOST_AFTER: Duration = Duration::from_secs(30);

/// Whether a tail still reaches its cluster. It is `Kept` until all that the tail has read is stored.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Contact {
    #[default]
    Kept,
    /// The cluster stays unavailable. A node that has survived without a quorum accepts connections, and so hides a successor.
    Lost,
    /// Another cluster answers in its place.
    Replaced,
}

/// Why following was interrupted.
pub(super) enum Halt {
    Unavailable(io::Error),
    /// The feed no longer continues the full backup, for this reason.
    NeedsFull(String),
    Failed(Failure),
}

impl From<feeds::Error> for Halt {
    fn from(error: feeds::Error) -> Halt {
        match error {
            feeds::Error::Unavailable(error) => Halt::Unavailable(error),
            error if error.is_gap() || error.has_code("NOFEED") => Halt::NeedsFull(error.to_string()),
            error => Halt::Failed(error.into()),
        }
    }
}

fn unexpected() -> Halt {
    Halt::Failed(session::Error::Unexpected.into())
}

/// What is durable.
#[derive(Clone)]
pub(super) struct Status {
    pub(super) cursor: String,
    pub(super) complete_ms: u64,
    /// Since this process began to add to this full backup.
    pub(super) transactions: u64,
    /// The age of the oldest change that is not stored, and when that was asked for.
    measured: (u64, Instant),
}

impl Status {
    /// How much of the latest time a restore would lack. It is never 0, since a write may have followed the measurement.
    pub(super) fn lag_ms(&self) -> u64 {
        (self.measured.0 + self.measured.1.elapsed().as_millis() as u64).max(1)
    }
}

#[derive(Default)]
struct Shared {
    must_catch_up: AtomicBool,
    is_abandoned: AtomicBool,
    contact: Mutex<Contact>,
    status: Mutex<Option<Status>>,
}

impl Shared {
    fn contact(&self) -> MutexGuard<'_, Contact> {
        self.contact.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn status(&self) -> MutexGuard<'_, Option<Status>> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The cursor up to which a tail has stored the feed, for another thread to read. It is empty before the tail starts.
#[derive(Clone, Default)]
pub(super) struct StoredCursor(Arc<Mutex<String>>);

impl StoredCursor {
    pub(super) fn get(&self) -> String {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, cursor: &str) {
        cursor.clone_into(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

/// A running thread.
pub(super) struct Tail {
    shared: Arc<Shared>,
    thread: JoinHandle<Result<(), Halt>>,
}

impl Tail {
    /// `keyspaces` and `start` are those of the full backup.
    pub(super) fn start(
        source: Source,
        appender: Appender,
        keyspaces: Vec<Keyspace>,
        start: &FeedStart,
        stored: StoredCursor,
    ) -> Tail {
        stored.set(&appender.position().cursor);
        let shared = Arc::new(Shared::default());
        let reader = FeedReader {
            source,
            cursor: appender.position().cursor.clone(),
            appender,
            shared: Arc::clone(&shared),
            stored,
            buffer: Vec::new(),
            due: Instant::now(),
            transactions: 0,
            latest_ms: start.time_ms,
            measured: None,
            catch_up: CatchUp::default(),
            catalog: Catalog {
                revision: 0,
                swaps: start.swaps,
                keyspaces,
                names: BTreeSet::new(),
                rows: None,
            },
        };
        Tail { shared, thread: thread::spawn(move || reader.run()) }
    }

    /// `None` until it knows how far the backup is complete.
    pub(super) fn status(&self) -> Option<Status> {
        self.shared.status().clone()
    }

    pub(super) fn contact(&self) -> Contact {
        *self.shared.contact()
    }

    pub(super) fn has_halted(&self) -> bool {
        self.thread.is_finished()
    }

    /// Ends it once it has stored every change that was acknowledged before this call.
    pub(super) fn catch_up(self) -> Result<Option<Status>, Halt> {
        self.shared.must_catch_up.store(true, Ordering::Relaxed);
        let panicked = |_| Halt::Failed(Failure::cannot("the thread that reads the feed has panicked"));
        self.thread.join().map_err(panicked)??;
        Ok(self.shared.status().clone())
    }

    pub(super) fn abandon(self) {
        self.shared.is_abandoned.store(true, Ordering::Relaxed);
        self.thread.join().ok();
    }
}

/// The catalog as it was last stored.
struct Catalog {
    revision: u64,
    swaps: u64,
    keyspaces: Vec<Keyspace>,
    names: BTreeSet<Bytes>,
    /// `None` before the first poll.
    rows: Option<Bytes>,
}

/// Why a backup of the keyspaces `old` cannot be continued with those of `new`.
fn uncovered(old: &[Keyspace], new: &[Keyspace]) -> Option<String> {
    for keyspace @ Keyspace { name, .. } in old {
        match find(new, name) {
            None => return Some(format!("keyspace {name} was dropped")),
            Some(now) if has_feed(now) == has_feed(keyspace) || NodeBug::BackupOmitsKeyspace.is_planted() => {
            }
            Some(_) => return Some(format!("the feed of keyspace {name} was turned on or off")),
        }
    }
    let (layout, follows_default) = (Layout::new(new), find(new, DEFAULT).is_some_and(has_feed));
    for keyspace @ Keyspace { name, .. } in new.iter().filter(|each| find(old, &each.name).is_none()) {
        if !has_feed(keyspace) && !NodeBug::BackupOmitsKeyspace.is_planted() {
            return Some(format!("keyspace {name} was created without a feed"));
        }
        if layout.has_prefix(name) && !follows_default {
            return Some(format!("keyspace {name} took its prefix from {DEFAULT}, which has no feed"));
        }
    }
    None
}

struct FeedReader {
    source: Source,
    appender: Appender,
    shared: Arc<Shared>,
    stored: StoredCursor,
    /// The entries of the next file, and the cursor after them.
    buffer: Vec<u8>,
    cursor: String,
    due: Instant,
    transactions: u64,
    /// The latest time of the full backup, of any change, or of the node that was asked.
    latest_ms: u64,
    /// See [`Status::measured`].
    measured: Option<(u64, Instant)>,
    catch_up: CatchUp,
    catalog: Catalog,
}

impl FeedReader {
    fn run(mut self) -> Result<(), Halt> {
        let (mut goal, mut failing_since) = (None, None::<Instant>);
        while !self.shared.is_abandoned.load(Ordering::Relaxed) {
            let is_stopping = self.shared.must_catch_up.load(Ordering::Relaxed);
            if is_stopping && NodeBug::BackupEndsEarly.is_planted() {
                return self.write(None);
            }
            let earlier_ms = self.appender.position().complete_ms;
            match self.step(is_stopping) {
                Ok(()) => {
                    *self.shared.contact() = Contact::Kept;
                    let complete_ms = self.appender.position().complete_ms;
                    if failing_since.take_if(|_| complete_ms > earlier_ms).is_some() {
                        note("reading the feed again");
                    }
                    if self.catch_up.is_done() {
                        let (goal_ms, since) = *goal.get_or_insert((self.latest_ms, Instant::now()));
                        if complete_ms > goal_ms || since.elapsed() > CLOCK_PATIENCE {
                            break;
                        }
                        thread::sleep(SMALL_REPLY_PAUSE);
                    }
                }
                Err(Halt::Unavailable(error)) => {
                    let since = *failing_since.get_or_insert_with(|| {
                        note(format!("cannot read the feed: {error}; trying again"));
                        Instant::now()
                    });
                    if !self.buffer.is_empty() && Instant::now() >= self.due {
                        self.write(None)?;
                    }
                    *self.shared.contact() = self.contact_after(&error, since);
                    if is_stopping && since.elapsed() > STOP_PATIENCE {
                        return Err(Halt::Unavailable(error));
                    }
                    thread::sleep(RETRY_PAUSE);
                }
                Err(halt) => return Err(halt),
            }
        }
        Ok(())
    }

    fn contact_after(&self, error: &io::Error, failing_since: Instant) -> Contact {
        if !self.buffer.is_empty() {
            Contact::Kept
        } else if has_met_other_cluster(error) {
            Contact::Replaced
        } else if failing_since.elapsed() >= LOST_AFTER {
            Contact::Lost
        } else {
            Contact::Kept
        }
    }

    fn step(&mut self, is_stopping: bool) -> Result<(), Halt> {
        if is_stopping && self.catch_up.needs_barrier() {
            self.catch_up.set_barrier(Some(&self.source.barrier("*")?.1));
        }
        let wait =
            if is_stopping { Duration::ZERO } else { self.due.saturating_duration_since(Instant::now()) };
        let bytes = self.read(wait.min(BLOCK))?;
        if is_stopping || Instant::now() >= self.due || self.buffer.len() >= FILE_BYTES {
            let measured = self.measure()?;
            self.write(measured)?;
        } else if (1..SMALL_REPLY_BYTES).contains(&bytes) {
            thread::sleep(SMALL_REPLY_PAUSE);
        }
        Ok(())
    }

    /// The lag of the cursor, and when it was asked for. `None` if it may leave out a keyspace that the node did not know yet.
    fn measure(&mut self) -> Result<Option<(Lag, Instant)>, Halt> {
        let (asked_at, keyspaces) = (Instant::now(), self.catalog.names.len());
        let lag = self.source.lag("*", &self.cursor)?;
        self.source.latest_keyspaces()?;
        self.poll_catalog()?;
        Ok((self.catalog.names.len() == keyspaces).then_some((lag, asked_at)))
    }

    /// Returns the bytes that it has added to the buffer.
    fn read(&mut self, wait: Duration) -> Result<usize, Halt> {
        // `BLOCK 0` would wait without limit.
        let (block_ms, cursor) = (wait.as_millis().max(1).to_string(), self.cursor.as_bytes());
        let command: [&[u8]; 9] =
            [b"FEED", b"READ", b"*", cursor, b"ALLKEYS", b"COUNT", COUNT, b"BLOCK", block_ms.as_bytes()];
        let batch: Batch = self.source.fetch(&command)?;
        self.poll_catalog()?;
        let changes = || batch.transactions.iter().flat_map(|transaction| &transaction.changes);
        if let Some(change) = changes().find(|change| !self.catalog.names.contains(&change.keyspace)) {
            return Err(Halt::NeedsFull(format!("keyspace {} was dropped", change.keyspace.escape_ascii())));
        }
        let before = self.buffer.len();
        changes().for_each(|change| entries::put_change(change, &mut self.buffer));
        self.transactions += batch.transactions.len() as u64;
        self.latest_ms = changes().map(|change| change.time_ms).fold(self.latest_ms, u64::max);
        self.cursor.clone_from(&batch.cursor);
        self.catch_up.observe(&batch);
        Ok(self.buffer.len() - before)
    }

    fn poll_catalog(&mut self) -> Result<(), Halt> {
        let known = &mut self.catalog;
        let reply = self.source.call(&[b"BACKUP", b"CATALOG", known.revision.to_string().as_bytes()])?;
        let [Value::Integer(time_ms), Value::Integer(revision), news @ ..] = items(&reply) else {
            return Err(unexpected());
        };
        let (time_ms, revision) = (time_ms.unsigned_abs(), revision.unsigned_abs());
        self.latest_ms = self.latest_ms.max(time_ms);
        let [Value::Integer(swaps), keyspaces, Value::Bulk(rows), ..] = news else {
            let is_outdated = revision < known.revision;
            let outdated = || Halt::Unavailable(io::Error::other("the node's catalog is outdated"));
            return if is_outdated { Err(outdated()) } else { Ok(()) };
        };
        let keyspaces = session::keyspaces(keyspaces).map_err(|_| unexpected())?;
        if swaps.unsigned_abs() != known.swaps {
            return Err(Halt::NeedsFull(String::from("SWAPDB has renumbered databases")));
        }
        if known.rows.is_none() || keyspaces != known.keyspaces {
            uncovered(&known.keyspaces, &keyspaces).map_or(Ok(()), |reason| Err(Halt::NeedsFull(reason)))?;
            entries::put_keyspaces(time_ms, &keyspaces, &mut self.buffer);
            known.names = keyspaces.iter().map(|keyspace| keyspace.name.clone().into()).collect();
        }
        if known.rows.is_none() && !keyspaces.iter().all(has_feed) {
            entries::put_differences_mark(time_ms, &mut self.buffer);
        }
        let is_ignored = known.rows.is_some() && NodeBug::BackupKeepsFirstRows.is_planted();
        if known.rows.as_ref() != Some(rows) && !is_ignored {
            entries::put_rows(time_ms, rows, &mut self.buffer);
        }
        (known.revision, known.keyspaces, known.rows) =
            (revision, keyspaces, Some(Bytes::copy_from_slice(rows)));
        Ok(())
    }

    fn write(&mut self, measured: Option<(Lag, Instant)>) -> Result<(), Halt> {
        let complete_ms = measured.map_or(0, |(lag, _)| lag.complete_ms);
        self.due = Instant::now() + FILE_INTERVAL;
        let appended = self.appender.append(&self.buffer, &self.cursor, complete_ms);
        appended.map_err(|error| Halt::Failed(error.into()))?;
        self.stored.set(&self.cursor);
        self.buffer.clear();
        self.buffer.shrink_to(2 * FILE_BYTES);
        let (cursor, complete_ms) = (self.cursor.clone(), self.appender.position().complete_ms);
        self.measured = measured.map(|(lag, asked_at)| (lag.age_ms, asked_at)).or(self.measured);
        let transactions = self.transactions;
        *self.shared.status() =
            self.measured.map(|measured| Status { cursor, complete_ms, transactions, measured });
        Ok(())
    }
}
