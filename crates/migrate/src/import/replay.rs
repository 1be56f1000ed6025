//! Applies a primary's replication stream to the target, in transactions that also store the position.
//!
//! Invariant: at the stored position, every key that the stored state does not list as dirty equals the source's. That list
//! includes the keys that are [left out](super::left_out).

mod prepare;
mod repair;
mod streams;
mod translate;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use keypact_data::{Command, CommandId};
use keypact_node::internal::NodeBug;
use keypact_node::internal::sorted::SortedSet;
use keypact_resp::{Arguments, CommandParser, Value};

use super::batch::{Batch, Encoded, Entry};
use super::copier::Copier;
use super::deadlines::Postponed;
use super::dirty::Dirty;
use super::feed::{Feed, Message};
use super::indexes::Indexes;
use super::layout::Layout;
use super::moves::Window;
use super::queue::Chunk;
use super::recopy::Dump;
use super::snapshot;
use super::state::{ImportState, Position};
use super::task::{Complaints, End, Key, Task};
use crate::host::Instant;
use crate::host::channel::RecvTimeoutError;
use crate::journal::{Journal, Outcome};
use crate::link::{LIMITS, Link, error_in, permanent};
use crate::meter::Pace;
use crate::output::note;
use crate::target::denies_key;

const IDLE_WAIT: Duration = Duration::from_millis(20);
/// With more names of dirty keys, no position is stored, and a restart copies everything.
const MAX_STORED_DIRTY_BYTES: usize = 128 << 10;
/// Counted for each of them, beside the name.
const DIRTY_KEY_BYTES: usize = 8;
/// If moves between partitions keep the replay this far behind, their keys are copied instead.
const MAX_LAG_FOR_MOVES: Duration = Duration::from_secs(1);

/// Why replaying stops.
pub(super) enum Stop {
    End(End),
    /// The source does not accept `PSYNC`.
    Refused(String),
    NeedsFullCopy(String),
    Failed(io::Error),
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Stop {
        Stop::Failed(error)
    }
}

/// What is known of a committed batch.
enum Committed {
    /// It was applied. These keys' copies have failed, each with its error.
    Confirmed(Vec<(Key, String)>),
    RepliesLost,
    /// Nothing was applied, for this reason.
    Refused(String),
}

pub(super) struct Replay<'a> {
    task: &'a Arc<Task>,
    journal: &'a mut Journal,
    state: &'a mut ImportState,
    layout: Layout,
    source: Link,
    complaints: Complaints,
    epoch: u64,
    /// After the last whole command or transaction in `batch`. `None` until the first snapshot.
    position: Option<Position>,
    /// Some of a transaction of the source is applied, so no position describes the target.
    is_torn: bool,
    input: BytesMut,
    parser: CommandParser,
    /// The offset at the end of `input`.
    received: u64,
    /// The commands since the source's `MULTI`.
    transaction: Option<Vec<Arguments>>,
    batch: Batch,
    dirty: Dirty,
    /// How many keys were dirty, and how many left out, when the state was stored.
    stored_counts: (usize, usize),
    /// Fresh copies of dirty keys, each waiting for the stream to reach its offset.
    copies: VecDeque<(u64, Vec<Dump>)>,
    /// The commands and argument counts that the target has executed without an error.
    proven: SortedSet<(CommandId, usize)>,
    are_libraries_stale: bool,
    indexes: Indexes,
    copier: Copier<'a>,
    /// The source gets a rest after `copies` that were slow to read.
    rests_until: Instant,
    window: Window,
    copies_moves: bool,
    eviction_checks: Pace,
}

fn shape(command: &Command) -> (CommandId, usize) {
    (command.id(), command.arguments().len().min(16))
}

impl<'a> Replay<'a> {
    pub(super) fn new(
        task: &'a Arc<Task>,
        journal: &'a mut Journal,
        state: &'a mut ImportState,
        layout: Layout,
    ) -> Self {
        let mut dirty = Dirty::default();
        state.dirty.iter().for_each(|key| _ = dirty.mark(&layout, key.clone()));
        Replay {
            source: task.source(),
            complaints: Complaints::default(),
            epoch: task.progress().epoch,
            position: state.position.clone(),
            is_torn: false,
            input: BytesMut::new(),
            parser: CommandParser::new(LIMITS),
            received: state.position.as_ref().map_or(0, |position| position.offset),
            transaction: None,
            batch: Batch::default(),
            stored_counts: (dirty.len(), 0),
            dirty,
            copies: VecDeque::new(),
            proven: SortedSet::new(),
            are_libraries_stale: true,
            indexes: Indexes::new(task),
            copier: Copier::new(task, layout.max_argument_bytes),
            rests_until: Instant::now(),
            window: Window::new(),
            copies_moves: false,
            eviction_checks: Pace::new(),
            task,
            journal,
            state,
            layout,
        }
    }

    pub(super) fn run(mut self) -> Stop {
        if let Err(stop) = self.check_evictable() {
            return stop;
        }
        self.publish();
        self.indexes.doubt(self.state);
        let feed = Feed::start(self.task, self.position.as_ref());
        loop {
            if let Err(stop) = self.step(&feed) {
                return stop;
            }
        }
    }

    fn step(&mut self, feed: &Feed) -> Result<(), Stop> {
        self.task.check_cancelled()?;
        let first = match feed.messages.recv_timeout(IDLE_WAIT) {
            Err(RecvTimeoutError::Disconnected) => {
                return Err(permanent("the replication thread has ended").into());
            }
            first => first.ok(),
        };
        let is_idle = first.is_none();
        for message in first.into_iter().chain(feed.messages.try_iter()) {
            let serial = self.state.serial;
            self.receive(message)?;
            if self.state.serial != serial {
                break;
            }
        }
        // The stored state may list keys whose commands have since been confirmed.
        let counts = (self.dirty.len(), self.task.progress().left_out.len());
        // Too many keys that are left out keep the position from being stored for good.
        let lacks_position =
            self.position != self.state.position && (counts.1 == 0 || self.state.position.is_some());
        let is_outdated = lacks_position || self.stored_counts != counts;
        let is_due = self.state.is_heartbeat_due() || (is_outdated && (is_idle || self.dirty.len() == 0));
        if !self.batch.entries.is_empty() || is_due {
            self.commit()?;
        }
        if self.eviction_checks.is_due() {
            self.check_evictable()?;
        }
        if self.position.is_some() {
            self.repair()?;
            self.publish();
            if self.task.has_caught_up() && self.finish()? {
                return Err(Stop::End(End::CaughtUp));
            }
        }
        if is_idle && self.task.has_given_up() { Err(Stop::End(End::Unreachable)) } else { Ok(()) }
    }

    fn publish(&mut self) {
        let mut progress = self.task.progress();
        progress.pending_keys = self.dirty.len() as u64;
        if let Some(position) = &self.position {
            progress.record_applied(self.epoch, position.offset, self.dirty.complete_up_to());
        }
        self.copies_moves &= progress.replay_lag() > MAX_LAG_FOR_MOVES;
    }

    fn receive(&mut self, message: Message) -> Result<(), Stop> {
        match message {
            Message::Snapshot { epoch, position, chunks } => self.load(epoch, position, &chunks)?,
            Message::Continued(id) => {
                let position = self.position.as_mut().expect("only a stream with a position continues");
                if position.id != id {
                    // Their offsets may lie in a history that the failover has discarded.
                    self.copies.clear();
                }
                position.id = id;
                self.state.source.clone_from(&self.task.options.source.addresses[0]);
            }
            Message::Stream(chunk) => {
                let bytes = chunk.read()?;
                self.input.extend_from_slice(&bytes);
                self.received += bytes.len() as u64;
                let damaged = |error| permanent(format!("the replication stream is damaged: {error}"));
                while let Some(command) = self.parser.next(&mut self.input).map_err(damaged)? {
                    self.take(command)?;
                }
            }
            Message::Refused(reason) => return Err(Stop::Refused(reason)),
            Message::Failed(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn load(&mut self, epoch: u64, mut position: Position, file: &[Chunk]) -> Result<(), Stop> {
        self.task.allow_full_copy(self.state)?;
        if self.position.take().is_some() {
            note("the source cannot continue from the stored position, so all keys are copied again");
        }
        (self.input, self.parser, self.transaction) = (BytesMut::new(), CommandParser::new(LIMITS), None);
        (self.batch, self.dirty) = (Batch::default(), Dirty::default());
        self.copier = Copier::new(self.task, self.layout.max_argument_bytes);
        self.copies.clear();
        self.state.postponed = Postponed::ALL;
        self.state.others_may_postpone = self.task.shard.first_slot().is_some();
        self.state.begin_full_copy(self.task)?;
        if !self.state.evictable.is_empty() {
            note(
                "the target may evict keys, or hides KEYSPACE LIST, so a key that it lacks is copied whole when it is written",
            );
        }
        self.commit()?;
        position.database = snapshot::load(self.task, file, self.journal, self.state)?;
        self.task.progress().full_copies += 1;
        (self.epoch, self.received, self.position) = (epoch, position.offset, Some(position));
        self.are_libraries_stale = true;
        self.indexes.doubt(self.state);
        self.commit().map(drop)
    }

    fn take(&mut self, command: Arguments) -> Result<(), Stop> {
        let is = |name: &[u8]| command.get(0).is_some_and(|found| found.eq_ignore_ascii_case(name));
        match self.transaction.take() {
            None if is(b"MULTI") => self.transaction = Some(Vec::new()),
            None => self.add_unit([command])?,
            Some(commands) if is(b"EXEC") => self.add_unit(commands)?,
            Some(mut commands) => {
                commands.push(command);
                self.transaction = Some(commands);
            }
        }
        Ok(())
    }

    /// Ends the unit that was just parsed. The stream has then selected `database`.
    fn advance(&mut self, database: u64) -> Result<(), Stop> {
        let position = self.position.as_mut().expect("a stream follows a snapshot");
        (position.offset, position.database) = (self.received - self.input.len() as u64, database);
        let size = self.batch.size;
        if std::mem::take(&mut self.is_torn) || size.is_full() || size.divided >= self.window.moves() {
            self.copies_moves |= size.is_full_of_moves();
            self.commit()?;
            self.publish();
        }
        self.write_due_copies()
    }

    /// Whether the command's success can be assumed if its reply is lost. Some commands can outgrow the target's limits.
    fn is_proven(&self, entry: &Entry) -> bool {
        let Some((_, command)) = entry.replayed() else { return entry.expected_reply().is_none() };
        entry.expected_reply().is_none()
            && self.proven.contains(&shape(command))
            && !matches!(
                command.spec().name,
                "append" | "setrange" | "setbit" | "bitfield" | "restore" | "eval"
            )
    }

    /// The dirty keys after the batch, if its replies are lost.
    fn assume(&self, batch: &Encoded) -> Dirty {
        let mut assumed = self.dirty.clone();
        for entry in &batch.entries {
            assumed.account(self.task, &self.layout, entry, !self.is_proven(entry));
        }
        assumed
    }

    /// Puts the keys that a later run must copy into the state, and the position unless they are too many.
    fn record_position(&mut self, batch: &Encoded) {
        let left_out = self.task.progress().left_out.len();
        let is_few = (self.dirty.len() + left_out) * DIRTY_KEY_BYTES <= MAX_STORED_DIRTY_BYTES;
        let mut keys = Vec::new();
        if is_few {
            keys.extend(self.assume(batch).iter().cloned());
        }
        self.stored_counts = (keys.len(), left_out);
        if is_few && !NodeBug::ImportForgetsRefusedKey.is_planted() {
            keys.extend(self.task.retried_keys());
        }
        let bytes: usize = keys.iter().map(|(_, key)| key.len() + DIRTY_KEY_BYTES).sum();
        let fits = is_few && bytes <= MAX_STORED_DIRTY_BYTES;
        self.state.position = self.position.clone().filter(|_| fits && !self.is_torn);
        self.state.dirty = if fits { keys } else { Vec::new() };
    }

    fn commit(&mut self) -> Result<Committed, Stop> {
        let batch = self.take_batch()?;
        self.record_position(&batch);
        let outcome = self.journal.commit(self.task, &batch.commands, self.state)?;
        let is_write = |entry: &&Entry| entry.replayed().is_some() || matches!(entry, Entry::Skip(_));
        self.task.progress().writes += batch.entries.iter().filter(is_write).count() as u64;
        let committed = match outcome {
            Outcome::Replies(replies) => Committed::Confirmed(self.account(&batch, &replies)?),
            Outcome::RepliesLost => {
                self.dirty = self.assume(&batch);
                Committed::RepliesLost
            }
            Outcome::Refused(reason) => {
                self.recover(&batch, &reason)?;
                Committed::Refused(reason)
            }
        };
        self.dirty.advance(self.position.as_ref().map_or(0, |position| position.offset));
        Ok(committed)
    }

    /// Returns the keys whose copies have failed, each with its error.
    fn account(&mut self, batch: &Encoded, mut replies: &[Value]) -> Result<Vec<(Key, String)>, Stop> {
        let mut has_reported = false;
        let mut failed_copies = Vec::new();
        for entry in &batch.entries {
            let own = replies.split_off(..entry.replies()).unwrap_or_default();
            let error = own.iter().find_map(error_in);
            match (entry, entry.replayed(), &error) {
                (_, Some((_, command)), None) => _ = self.proven.insert(shape(command)),
                (_, Some((_, command)), Some(error)) => {
                    let reason =
                        format!("the target refused {}: {error}", command.spec().name.to_uppercase());
                    if command.keys().next().is_none() {
                        return Err(Stop::NeedsFullCopy(reason));
                    }
                    if self.dirty.len() == 0 && !std::mem::replace(&mut has_reported, true) {
                        note(format!("{reason}; its keys are copied instead"));
                    }
                }
                (Entry::Copy(database, command), _, Some(error)) => {
                    let key = command.keys().next().unwrap_or_default().to_vec();
                    failed_copies.push(((*database, key), error.clone()));
                }
                (Entry::Select, _, Some(error)) => {
                    return Err(Stop::NeedsFullCopy(format!("SELECT failed: {error}")));
                }
                _ => {}
            }
            let is_unexpected = entry.expected_reply().is_some_and(|expected| own.first() != Some(expected));
            self.dirty.account(self.task, &self.layout, entry, error.is_some() || is_unexpected);
        }
        Ok(failed_copies)
    }

    /// The target refused a whole batch. Its keys are copied instead, which names the key if the refusal persists.
    fn recover(&mut self, batch: &Encoded, reason: &str) -> Result<(), Stop> {
        let concerns_all = ["OOM", "DISKFULL", "NOPERM"].iter().any(|code| reason.contains(code));
        if batch.commands.count == 0 || (concerns_all && !denies_key(reason)) {
            return Err(permanent(format!("the target refuses writes: {reason}")).into());
        }
        // A keyspace may have been created.
        self.layout = self.task.retry(|| Layout::read(&mut self.journal.link, self.journal.database))?;
        for entry in &batch.entries {
            match entry {
                // A batch of copies has nothing else, and their keys are dirty already.
                Entry::Copy(..) => return Ok(()),
                Entry::Replay(_, command) if command.keys().next().is_none() => {
                    return Err(Stop::NeedsFullCopy(format!("the target refused a transaction: {reason}")));
                }
                _ => self.dirty.account(self.task, &self.layout, entry, true),
            }
        }
        note(format!("the target refused a transaction: {reason}; its keys are copied instead"));
        self.commit().map(drop)
    }
}
