//! Decides what each command of the stream becomes at the target.

use keypact_data::{Command, Family, Place};
use keypact_resp::Arguments;

use super::{Replay, Stop, streams};
use crate::import::batch::{Entry, Size, keys, written_keys};
use crate::import::deadlines::has_duration;
use crate::import::layout::{DATABASES, Layout};
use crate::import::snapshot::purge;
use crate::import::task::{End, Key};
use crate::indexes::logged::{Logged, deletes_documents};
use crate::link::{Pipeline, bytes, items, number, permanent};

/// Payloads of this type and later ones can hold field deadlines, which a copy postpones.
const FIRST_TYPE_WITH_DEADLINES: u8 = 22;
const MAX_ARGUMENTS: usize = 1 << 20;

enum Action {
    Replay(u64, Command, Size),
    Copy(Vec<Key>),
    /// One database, or all.
    Purge(Option<u64>),
    Swap(u64, u64),
}

/// What a filter selects depends on the source's version, and differs between Redis and Valkey.
fn has_json_filter(command: &Command) -> bool {
    let has_filter = |key_at: usize| command.argument(key_at + 1).is_some_and(|path| path.contains(&b'?'));
    command.spec().family() == Family::Json && command.key_indices().any(has_filter)
}

impl Replay<'_> {
    /// Adds a command, or a transaction's commands. They are committed together unless they exceed the target's limits.
    pub(super) fn add_unit(&mut self, commands: impl IntoIterator<Item = Arguments>) -> Result<(), Stop> {
        let mut database = self.position.as_ref().map_or(0, |position| position.database);
        let (mut actions, mut total) = (Vec::new(), Size::default());
        let mut has_uncounted_reads = false;
        for command in commands {
            streams::track_reads(&command, &mut has_uncounted_reads);
            match streams::split(&command) {
                Some(commands) => {
                    for command in commands {
                        actions.extend(self.translate(command, &mut database)?);
                    }
                }
                None => actions.extend(self.translate(command, &mut database)?),
            }
        }
        self.state.has_uncounted_reads |= has_uncounted_reads;
        for action in &actions {
            if let Action::Replay(_, _, size) = action {
                total = total.plus(*size);
            }
        }
        if self.batch.size.plus(total).is_too_large(&self.layout) {
            self.commit()?;
        }
        for action in actions {
            match action {
                Action::Replay(database, command, size) => {
                    if self.batch.size.plus(size).is_too_large(&self.layout) {
                        self.tear()?;
                    }
                    let entry = match size.divided {
                        0 => Entry::Replay(database, command),
                        _ => Entry::Move(database, command, None),
                    };
                    self.batch.push(entry, size);
                }
                Action::Copy(keys) => self.batch.skip(keys),
                Action::Purge(database) => {
                    self.tear().and_then(|()| Ok(purge(self.task, database, self.journal, self.state)?))?
                }
                Action::Swap(first, second) => self.swap(first, second)?,
            }
        }
        self.advance(database)
    }

    /// Commits in the middle of a unit.
    fn tear(&mut self) -> Result<(), Stop> {
        self.is_torn = true;
        self.commit().map(drop)
    }

    fn translate(&mut self, arguments: Arguments, database: &mut u64) -> Result<Option<Action>, Stop> {
        let name = arguments.get(0).unwrap_or_default();
        let is_any = |names: &[&str]| names.iter().any(|other| name.eq_ignore_ascii_case(other.as_bytes()));
        let database_at = |at| {
            let found = arguments.get(at).and_then(number::<u64>);
            found.ok_or_else(|| permanent("the replication stream has an invalid database number"))
        };
        if is_any(&["ping", "replconf", "publish", "spublish", "script", "pfcount"]) {
            return Ok(None);
        } else if is_any(&["select"]) {
            *database = database_at(1)?;
            return Ok(None);
        } else if is_any(&["function"]) {
            self.are_libraries_stale = true;
            return Ok(None);
        } else if deletes_documents(&arguments) {
            return Err(Stop::NeedsFullCopy("the source dropped an index with its documents".to_owned()));
        } else if let Some(logged) = Logged::of(name) {
            self.indexes.observe(logged, &arguments, self.state);
            return Ok(None);
        } else if is_any(&["swapdb"]) {
            return Ok(Some(Action::Swap(database_at(1)?, database_at(2)?)));
        } else if is_any(&["flushall"]) {
            return Ok(self.flush(self.task.options.database));
        } else if is_any(&["flushdb"]) {
            return Ok(self.flush(Some(*database)));
        } else if is_any(&["restore-asking", "trimslots", "sflush", "cluster"])
            && self.task.shard.first_slot().is_some()
        {
            return Err(Stop::End(End::Resharded));
        }
        let action = match Command::parse(arguments.clone()) {
            Ok(command) if command.keys().next().is_some() => self.translate_write(command, *database),
            _ if !self.task.follows(*database) => return Ok(None),
            _ => Some(Action::Copy(self.ask_for_keys(&arguments, *database)?)),
        };
        let is_beyond = |database: u64| database >= DATABASES && self.task.follows(database);
        match &action {
            Some(Action::Copy(keys)) if keys.iter().any(|key| is_beyond(key.0)) => {
                // Without a position, the next run does not stop at the same command.
                self.tear()?;
                let last = DATABASES - 1;
                Err(permanent(format!("the source wrote to a database above {last}, which Keypact lacks"))
                    .into())
            }
            _ => Ok(action),
        }
    }

    fn translate_write(&mut self, command: Command, database: u64) -> Option<Action> {
        // A node may delete the keys of a slot after it has moved, when another shard has already copied them.
        if !command.keys().next().is_some_and(|key| self.task.owns(database, key)) {
            return None;
        }
        let is_replayable = |(database, key, _): (u64, &[u8], bool)| {
            database < DATABASES
                && self.task.follows(database)
                && self.layout.is_transactional(database, key)
                && !self.task.progress().left_out.contains(database, key)
        };
        let (name, size) = (command.spec().name, Size::of(database, &command, &self.layout));
        let source_ms = if has_duration(name, command.arguments()) {
            self.source.now_ms().ok().flatten()
        } else {
            Some(0)
        };
        // The order of `SORT ALPHA` depends on the source's locale, and its patterns read keys that it does not name.
        let needs_copy = name == "sort"
            || has_json_filter(&command)
            || source_ms.is_none()
            || command.spec().foreign_format().is_some()
            || (name == "restore"
                && command.argument(3).and_then(<[u8]>::first) >= Some(&FIRST_TYPE_WITH_DEADLINES))
            || command.spec().place() != Place::Partition
            || command.arguments().len() > MAX_ARGUMENTS
            || (self.copies_moves && size.moves > 0)
            || size.is_too_large(&self.layout);
        if needs_copy || !keys(database, &command).all(is_replayable) {
            let written: Vec<Key> =
                written_keys(database, &command).filter(|key| self.task.follows(key.0)).collect();
            return (!written.is_empty()).then_some(Action::Copy(written));
        }
        let rewritten = self.state.postponed.rewrite_at(name, command.arguments(), source_ms?);
        let command = rewritten.and_then(|arguments| Command::parse(arguments).ok()).unwrap_or(command);
        Some(Action::Replay(database, command, size))
    }

    /// For a command that Keypact lacks.
    fn ask_for_keys(&mut self, command: &Arguments, database: u64) -> Result<Vec<Key>, Stop> {
        let mut request = Pipeline::default();
        request.push(&[&b"COMMAND"[..], b"GETKEYS"].into_iter().chain(command.iter()).collect::<Vec<_>>());
        let name = command.get(0).unwrap_or_default().escape_ascii();
        loop {
            self.task.check_cancelled()?;
            match self.complaints.tolerate(self.source.exchange(&request))? {
                Some(replies) if !items(&replies[0]).is_empty() => {
                    return Ok(items(&replies[0])
                        .iter()
                        .map(|key| (database, bytes(key).to_vec()))
                        .collect());
                }
                Some(_) => {
                    let reason =
                        format!("the source ran {name}, which Keypact lacks and whose keys are unknown");
                    return Err(Stop::NeedsFullCopy(reason));
                }
                None if self.task.has_given_up() => return Err(Stop::End(End::Unreachable)),
                None => {}
            }
        }
    }

    fn flush(&mut self, database: Option<u64>) -> Option<Action> {
        self.indexes.doubt(self.state);
        if database.is_some_and(|database| database >= DATABASES || !self.task.follows(database)) {
            return None;
        }
        // Their next copy finds them gone, unless the source has written them again.
        for key in self.task.left_out_keys() {
            self.dirty.mark(&self.layout, key);
        }
        // One shard of a cluster must leave the keys of the others.
        if !self.layout.is_all_transactional || self.task.shard.first_slot().is_some() {
            return Some(Action::Purge(database));
        }
        let command =
            Command::from_parts(&[if database.is_some() { &b"FLUSHDB"[..] } else { b"FLUSHALL" }]).ok()?;
        let database = database.unwrap_or(self.journal.database);
        let size = Size::of(database, &command, &self.layout);
        Some(Action::Replay(database, command, size))
    }

    /// `SWAPDB` cannot be repeated and cannot share a transaction with the position, so any doubt leads to a full copy.
    fn swap(&mut self, first: u64, second: u64) -> Result<(), Stop> {
        if first == second || !(self.task.follows(first) || self.task.follows(second)) {
            return Ok(());
        }
        self.tear()?;
        let needs_full_copy = |reason: &str| Stop::NeedsFullCopy(format!("the source ran SWAPDB, {reason}"));
        if self.task.options.database.is_some()
            || !self.layout.is_all_transactional
            || self.dirty.unordered().next().is_some()
        {
            return Err(needs_full_copy("which cannot be replayed"));
        }
        self.journal.swap(first, second).map_err(|error| needs_full_copy(&format!("and {error}")))?;
        self.indexes.doubt(self.state);
        self.dirty.swap(first, second);
        self.task.progress().left_out.swap(first, second);
        self.layout = self.task.retry(|| Layout::read(&mut self.journal.link, self.journal.database))?;
        // They name their databases as these were at the time of reading.
        self.copies.clear();
        self.check_evictable()
    }
}
