//! Applies a primary's replication stream to the target, in transactions that also store the position.
//!
//! Invariant: at the stored position, every key that the stored state does not list as dirty equals the source's.

mod repair;
mod streams;
mod translate;

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use bytes::BytesMut;
use keypact_data::{Command, CommandId};
use keypact_resp::{Arguments, CommandParser, Value};

use super::batch::{Batch, Dirty, Entry};
use super::deadlines::Postponed;
use super::feed::{Feed, Message};
use super::layout::Layout;
use super::queue::Chunk;
use super::recopy::{Dump, cannot_copy};
use super::snapshot;
use super::state::{Position, State};
use super::task::{Complaints, End, Task};
use crate::migrate::journal::{Journal, Outcome};
use crate::migrate::link::{LIMITS, Link, error_in, permanent};
use crate::output::note;

const IDLE_WAIT: Duration = Duration::from_millis(20);
/// With more names of dirty keys, no position is stored, and a restart copies everything.
const MAX_STORED_DIRTY_BYTES: usize = 128 << 10;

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

pub(super) struct Replay<'a> {
    task: &'a Arc<Task>,
    journal: &'a mut Journal,
    state: &'a mut State,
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
    /// Fresh copies of dirty keys, each waiting for the stream to reach its offset.
    copies: VecDeque<(u64, Vec<Dump>)>,
    /// The commands and argument counts that the target has executed without an error.
    proven: BTreeSet<(CommandId, usize)>,
    are_libraries_stale: bool,
}

fn shape(command: &Command) -> (CommandId, usize) {
    (command.id(), command.arguments().len().min(16))
}

impl<'a> Replay<'a> {
    pub(super) fn new(
        task: &'a Arc<Task>,
        journal: &'a mut Journal,
        state: &'a mut State,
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
            batch: Batch::new(journal.database),
            dirty,
            copies: VecDeque::new(),
            proven: BTreeSet::new(),
            are_libraries_stale: true,
            task,
            journal,
            state,
            layout,
        }
    }

    pub(super) fn run(mut self) -> Stop {
        self.publish();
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
        let is_outdated = self.position != self.state.position || self.state.dirty.len() != self.dirty.len();
        if !self.batch.entries.is_empty() || (is_outdated && (is_idle || self.dirty.len() == 0)) {
            self.commit()?;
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

    fn publish(&self) {
        let mut progress = self.task.progress();
        progress.pending_keys = self.dirty.len() as u64;
        self.position.iter().for_each(|position| progress.record_applied(self.epoch, position.offset));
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
        (self.batch, self.dirty) = (Batch::new(self.journal.database), Dirty::default());
        self.copies.clear();
        self.state.postponed = Postponed::ALL;
        self.commit()?;
        position.database = snapshot::load(self.task, file, self.state)?;
        self.task.progress().full_copies += 1;
        (self.epoch, self.received, self.position) = (epoch, position.offset, Some(position));
        self.are_libraries_stale = true;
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
        if std::mem::take(&mut self.is_torn) || self.batch.size.is_full() {
            self.commit()?;
            self.publish();
        }
        self.write_due_copies()
    }

    /// Whether the command's success can be assumed if its reply is lost. Some commands can outgrow the target's limits.
    fn is_proven(&self, entry: &Entry) -> bool {
        let Entry::Replay(_, command) = entry else { return true };
        self.proven.contains(&shape(command))
            && !matches!(
                command.spec().name,
                "append" | "setrange" | "setbit" | "bitfield" | "restore" | "eval"
            )
    }

    /// Returns whether the batch was applied and its replies were seen.
    fn commit(&mut self) -> Result<bool, Stop> {
        let mut batch = std::mem::replace(&mut self.batch, Batch::new(self.journal.database));
        batch.select(self.journal.database);
        let mut assumed = self.dirty.clone();
        batch
            .entries
            .iter()
            .for_each(|entry| assumed.account(self.task, &self.layout, entry, !self.is_proven(entry)));
        let is_storable =
            assumed.iter().map(|(_, key)| key.len() + 8).sum::<usize>() <= MAX_STORED_DIRTY_BYTES;
        self.state.position = self.position.clone().filter(|_| is_storable && !self.is_torn);
        self.state.dirty = assumed.iter().filter(|_| is_storable).cloned().collect();
        let outcome = self.journal.commit(self.task, &batch.commands, self.state)?;
        let is_write = |entry: &&Entry| matches!(entry, Entry::Replay(..) | Entry::Skip(_));
        self.task.progress().writes += batch.entries.iter().filter(is_write).count() as u64;
        match outcome {
            Outcome::Replies(replies) => return self.account(&batch, &replies).map(|()| true),
            Outcome::RepliesLost => self.dirty = assumed,
            Outcome::Refused(reason) => self.recover(&batch, &reason)?,
        }
        Ok(false)
    }

    fn account(&mut self, batch: &Batch, replies: &[Value]) -> Result<(), Stop> {
        let (mut replies, mut has_reported) = (replies.iter(), false);
        for entry in &batch.entries {
            let error =
                if matches!(entry, Entry::Skip(_)) { None } else { replies.next().and_then(error_in) };
            match (entry, &error) {
                (Entry::Replay(_, command), None) => _ = self.proven.insert(shape(command)),
                (Entry::Replay(_, command), Some(error)) => {
                    let reason =
                        format!("the target refused {}: {error}", command.spec().name.to_uppercase());
                    if command.keys().next().is_none() {
                        return Err(Stop::NeedsFullCopy(reason));
                    }
                    if self.dirty.len() == 0 && !std::mem::replace(&mut has_reported, true) {
                        note(format!("{reason}; its keys are copied instead"));
                    }
                }
                (Entry::Copy(command), Some(error)) => return Err(self.copy_error(command, error)),
                (Entry::Select, Some(error)) => {
                    return Err(Stop::NeedsFullCopy(format!("SELECT failed: {error}")));
                }
                _ => {}
            }
            self.dirty.account(self.task, &self.layout, entry, error.is_some());
        }
        Ok(())
    }

    fn copy_error(&self, command: &Command, reason: &str) -> Stop {
        let name = command.keys().next().unwrap_or_default();
        let key = self.dirty.iter().find(|(_, key)| key == name).cloned();
        cannot_copy(&key.unwrap_or((0, name.to_vec())), reason).into()
    }

    /// The target refused a whole batch. Its keys are copied instead, which names the key if the refusal persists.
    fn recover(&mut self, batch: &Batch, reason: &str) -> Result<(), Stop> {
        if batch.commands.count == 0 || ["OOM", "DISKFULL", "NOPERM"].iter().any(|code| reason.contains(code))
        {
            return Err(permanent(format!("the target refuses writes: {reason}")).into());
        }
        // A keyspace may have been created.
        self.layout = self.task.retry(|| Layout::read(&mut self.journal.link, self.journal.database))?;
        for entry in &batch.entries {
            match entry {
                Entry::Copy(command) => return Err(self.copy_error(command, reason)),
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
