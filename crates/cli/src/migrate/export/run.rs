//! Copies the source, follows its feeds, and decides what to do when either is interrupted.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use keypact_client::feed::{Batch, Change, ScanPage};

use super::apply::Missing;
use super::keyspaces::Keyspaces;
use super::monitor::Monitor;
use super::standby::Standby;
use super::state::Stage;
use super::{FinishRequest, NO_FEED, Stop, UNFINISHED};
use crate::feeds::{Error, Source};
use crate::migrate::follow::deadlines::Postponed;
use crate::migrate::follow::layout::Layout;
use crate::migrate::follow::progress::Phase;
use crate::migrate::follow::task::{Complaints, PATIENCE};
use crate::migrate::link::{field, info_field, integer, is_permanent, permanent, text};
use crate::migrate::target::is_fatal;
use crate::migrate::topology::Topology;
use crate::migrate::{Transfer, libraries, scan};
use crate::output::note;

/// Transactions in one read. The source also ends a reply after about 4 MiB.
const READ_COUNT: usize = 10_000;
const SCAN_COUNT: &[u8] = b"5000";
/// Also how long a signal may go unnoticed.
const BLOCK_MS: &[u8] = b"200";
/// How often the keyspaces, the function libraries and an idle target are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Between copies, so that a cause that persists does not keep both sides busy.
const COPY_PAUSE: Duration = Duration::from_millis(200);

pub(super) struct Run<'a> {
    source: Source,
    standby: Standby,
    monitor: &'a Monitor,
    request: FinishRequest,
    missing: Missing,
    needs_copy: bool,
    /// Those that the target is known to have.
    libraries: Option<BTreeMap<String, Vec<u8>>>,
    has_warned_of_libraries: bool,
    /// The source's time after the request to finish.
    goal_ms: Option<i64>,
}

impl<'a> Run<'a> {
    pub(super) fn new(
        source: Source,
        standby: Standby,
        monitor: &'a Monitor,
        request: FinishRequest,
    ) -> Run<'a> {
        Run {
            source,
            standby,
            monitor,
            request,
            missing: Missing::default(),
            needs_copy: false,
            libraries: None,
            has_warned_of_libraries: false,
            goal_ms: None,
        }
    }

    /// Returns whether the target caught up before it was handed over.
    pub(super) fn run(mut self) -> io::Result<bool> {
        self.claim()?;
        let mut is_last_copy = false;
        loop {
            match self.follow_and_finish() {
                Ok(has_caught_up) => return Ok(has_caught_up),
                Err(Stop::Failed(error)) => return Err(self.explain(error)),
                Err(Stop::StateChanged) => {
                    // The flag was for what the target held at the start. An application may have moved there since.
                    self.standby.replace = false;
                    self.claim()?;
                    note("the target has lost its latest writes; continuing from what it has");
                }
                // Otherwise a cause that persists, such as a feed that is too small, would never let it finish.
                Err(Stop::NeedsCopy(reason)) if is_last_copy => {
                    return Err(self.explain(io::Error::other(format!("could not catch up: {reason}"))));
                }
                Err(Stop::NeedsCopy(reason)) => {
                    is_last_copy = self.request.is_made();
                    note(format!("{reason}; all keys are copied again"));
                    self.standby.discard();
                    self.needs_copy = true;
                    std::thread::sleep(COPY_PAUSE);
                }
                Err(Stop::BatchFull | Stop::SourceSilent) => {
                    unreachable!("they are handled where they arise")
                }
            }
        }
    }

    fn explain(&mut self, error: io::Error) -> io::Error {
        self.standby.discard();
        let state = &self.standby.state;
        match state.stage == Stage::Following && state.postponed.is_any() {
            true => io::Error::other(format!("{error}. {UNFINISHED}")),
            false => error,
        }
    }

    fn claim(&mut self) -> io::Result<()> {
        self.standby.claim()?;
        self.missing = self.standby.ask(Missing::read)?;
        (self.needs_copy, self.libraries) = (false, None);
        Ok(())
    }

    fn follow_and_finish(&mut self) -> Result<bool, Stop> {
        let has_caught_up = match self.catch_up() {
            Ok(()) => true,
            Err(Stop::SourceSilent) => false,
            Err(stop) => return Err(stop),
        };
        self.standby.discard();
        self.monitor.enter(Phase::Finishing);
        self.standby.finish().map(|()| has_caught_up)
    }

    /// Returns once the target has every change that the source had at the request to finish.
    fn catch_up(&mut self) -> Result<(), Stop> {
        if !self.needs_copy {
            self.standby.resume()?;
        }
        if self.needs_copy || self.standby.state.cursor.is_none() {
            self.copy()?;
        }
        self.check()?;
        let (selection, mut checked_at) = (self.selection(), Instant::now());
        self.monitor.record_applied(0, &selection, &self.cursor());
        self.monitor.enter(Phase::Following);
        loop {
            if self.request.is_made() && self.goal_ms.is_none() {
                let info = text(&self.ask(|source| source.call(&[b"INFO", b"server"]))?);
                let time_us =
                    info_field(&info, "server_time_usec").and_then(|digits| digits.parse::<i64>().ok());
                self.goal_ms = Some(time_us.map_or(i64::MAX, |time_us| time_us / 1_000));
            }
            let is_drained = self.apply_batch(&selection)?;
            let has_caught_up = match self.goal_ms {
                Some(goal_ms) => is_drained || self.complete_ms(&selection)? > goal_ms,
                None => false,
            };
            if has_caught_up || checked_at.elapsed() >= CHECK_INTERVAL {
                self.check()?;
                checked_at = Instant::now();
            }
            if has_caught_up {
                return Ok(());
            }
        }
    }

    /// Repeats a request while the source is unavailable.
    fn ask<T>(&mut self, mut attempt: impl FnMut(&mut Source) -> Result<T, Error>) -> Result<T, Stop> {
        let (mut first_failure, mut complaints) = (None, Complaints::default());
        loop {
            match attempt(&mut self.source) {
                Ok(value) => return Ok(value),
                Err(Error::Unavailable(_)) if self.request.has_waited(&mut first_failure, PATIENCE) => {
                    return Err(Stop::SourceSilent);
                }
                Err(Error::Unavailable(error)) => complaints.pause("source", &error),
                Err(error) if error.is_gap() || error.has_code("NOFEED") => {
                    return Err(Stop::NeedsCopy(format!("the feed cannot continue ({error})")));
                }
                Err(error) => return Err(permanent(format!("source: {error}")).into()),
            }
        }
    }

    fn selection(&self) -> String {
        self.standby.state.keyspaces.selection(self.standby.server.database)
    }

    fn cursor(&self) -> String {
        self.standby.state.cursor.clone().expect("a copy has ended")
    }

    /// The source's time before which the target has all changes.
    fn complete_ms(&mut self, selection: &str) -> Result<i64, Stop> {
        let cursor = self.cursor();
        let lag =
            self.ask(|source| source.call(&[b"FEED", b"LAG", selection.as_bytes(), cursor.as_bytes()]))?;
        Ok(integer(field(&lag, "complete_ms")).unwrap_or(0))
    }

    /// Reads and commits the next transactions. Returns whether there were none.
    fn apply_batch(&mut self, selection: &str) -> Result<bool, Stop> {
        let (cursor, mut count) = (self.cursor(), READ_COUNT);
        let block: &[&[u8]] = if self.goal_ms.is_none() { &[b"BLOCK", BLOCK_MS] } else { &[] };
        let batch = loop {
            let limit = count.to_string();
            let (selection, cursor, limit) = (selection.as_bytes(), cursor.as_bytes(), limit.as_bytes());
            let read: [&[u8]; 7] = [b"FEED", b"READ", selection, cursor, b"ALLKEYS", b"COUNT", limit];
            let batch: Batch = self.ask(|source| source.fetch(&[&read[..], block].concat()))?;
            // Only a reply has a cursor, so a smaller batch takes another read.
            match self.add_transactions(&batch)? {
                fitting if fitting == batch.transactions.len() => break batch,
                fitting => count = fitting.max(1),
            }
            self.standby.discard();
        };
        self.standby.state.cursor = Some(batch.cursor.clone());
        if let Some(time_ms) = batch.transactions.iter().map(|transaction| transaction.time_ms()).max() {
            self.standby.state.last_change_ms = self.standby.state.last_change_ms.max(Some(time_ms));
            self.standby.commit()?;
        }
        let changes = batch.transactions.iter().map(|transaction| transaction.changes.len()).sum();
        self.monitor.record_applied(changes, selection, &batch.cursor);
        Ok(batch.transactions.is_empty())
    }

    /// Returns how many fit into one transaction of the target. A single one always does, if need be in parts.
    fn add_transactions(&mut self, batch: &Batch) -> Result<usize, Stop> {
        self.standby.batch.is_divisible = batch.transactions.len() == 1;
        for (index, transaction) in batch.transactions.iter().enumerate() {
            match self.add(&transaction.changes) {
                Err(Stop::BatchFull) => return Ok(index),
                result => result?,
            }
        }
        Ok(batch.transactions.len())
    }

    fn add(&mut self, changes: &[Change]) -> Result<(), Stop> {
        let mut has_checked = false;
        for run in changes.chunk_by(|first, second| {
            (&first.keyspace, first.database) == (&second.keyspace, second.database)
        }) {
            let (name, database) = (&run[0].keyspace, u64::from(run[0].database));
            match self.standby.state.keyspaces.get(name) {
                Some(known) if known.has_feed && known.database == database => {}
                _ if std::mem::replace(&mut has_checked, true) => {}
                _ => self.check_keyspaces()?,
            }
        }
        self.standby.add(changes, &self.missing)
    }

    /// Looks for the changes that no feed has, and finds out if the target has restarted without its data.
    fn check(&mut self) -> Result<(), Stop> {
        self.check_keyspaces()?;
        self.standby.commit()?;
        self.mirror_libraries()
    }

    fn check_keyspaces(&mut self) -> Result<(), Stop> {
        let (only, known) = (self.standby.server.database, self.standby.state.keyspaces.clone());
        let change = |current| known.uncovered_change(&Keyspaces::new(current, only), only.is_none());
        if change(self.ask(Source::keyspaces)?).is_none() {
            return Ok(());
        }
        // The node's catalog may be older than the target's state, and a new copy empties the target.
        change(self.ask(Source::latest_keyspaces)?).map_or(Ok(()), |reason| Err(Stop::NeedsCopy(reason)))
    }

    fn mirror_libraries(&mut self) -> Result<(), Stop> {
        let listed = self.ask(|source| match source.call(&[b"FUNCTION", b"LIST", b"WITHCODE"]) {
            Err(error @ Error::Refused(_)) => Ok(Err(error)),
            reply => reply.map(|reply| Ok(libraries::parse(&reply))),
        })?;
        match listed {
            Ok(wanted) if self.libraries.as_ref() != Some(&wanted) => {
                let mut copied = self.standby.state.libraries.clone();
                self.standby.ask(|target| libraries::mirror(&wanted, target, &mut copied))?;
                (self.standby.state.libraries, self.libraries) = (copied, Some(wanted));
                return self.standby.commit();
            }
            Err(error) if !std::mem::replace(&mut self.has_warned_of_libraries, true) => {
                note(format!("warning: function libraries are not copied: {error}"));
            }
            _ => {}
        }
        Ok(())
    }

    /// Replaces all keys of the target.
    fn copy(&mut self) -> Result<(), Stop> {
        let only = self.standby.server.database;
        let keyspaces = Keyspaces::new(self.ask(Source::keyspaces)?, only);
        if keyspaces.names(true).is_empty() {
            return Err(permanent(NO_FEED).into());
        }
        self.standby.layout = self.standby.ask(|target| Layout::read(target, only.unwrap_or(0)))?;
        for (name, entry) in keyspaces.iter().filter(|(_, entry)| entry.has_feed) {
            self.standby.require_transactions(entry.database, &keyspaces.prefix(name, entry.database))?;
        }
        // An outdated target is worth more than an empty one, so it is kept until the source can be read.
        let selection = keyspaces.selection(only);
        self.ask(|source| source.call(&[b"FEED", b"READ", selection.as_bytes(), b"$", b"ALLKEYS"]))?;
        for database in keyspaces.databases_copied_once() {
            self.ask(|source| {
                source.call(&[b"SELECT", database.to_string().as_bytes()])?;
                source.call(&[b"DBSIZE"])
            })?;
        }
        self.monitor.begin_copy();
        self.clear_target(keyspaces)?;
        // First, so that the feed's cursor does not age meanwhile.
        self.copy_keyspaces_without_feed()?;
        let mut scan_cursor = "0".to_owned();
        while self.standby.state.cursor.is_none() {
            let (selection, cursor) = (selection.as_bytes(), scan_cursor.as_bytes());
            let scan: [&[u8]; 7] = [b"FEED", b"SCAN", selection, cursor, b"ALLKEYS", b"COUNT", SCAN_COUNT];
            let page: ScanPage = self.ask(|source| source.fetch(&scan))?;
            self.add(&page.changes)?;
            self.standby.state.cursor = page.feed_cursor;
            self.standby.commit()?;
            self.monitor.record_copied(page.changes.len());
            scan_cursor = page.scan_cursor;
        }
        self.needs_copy = false;
        Ok(())
    }

    fn clear_target(&mut self, keyspaces: Keyspaces) -> Result<(), Stop> {
        let standby = &mut self.standby;
        (standby.state.stage, standby.state.cursor, standby.batch.is_divisible) =
            (Stage::Following, None, true);
        standby.commit()?;
        for database in standby.ask(|target| target.databases(standby.server.database))? {
            standby.clear(database)?;
            standby.commit()?;
        }
        let state = &mut standby.state;
        (state.keyspaces, state.postponed, state.last_change_ms) = (keyspaces, Postponed::default(), None);
        state.missing_operations.clear();
        standby.commit()
    }

    /// Their deadlines stay as they are, since no change will delete their keys.
    fn copy_keyspaces_without_feed(&mut self) -> Result<(), Stop> {
        let (standby, server) = (&self.standby, self.source.server());
        let (keyspaces, databases) =
            (&standby.state.keyspaces, standby.state.keyspaces.databases_copied_once());
        if databases.is_empty() {
            return Ok(());
        }
        note(format!("copying the keyspaces without a feed once: {}", keyspaces.names(false).join(", ")));
        let is_wanted = |database, key: &[u8]| {
            keyspaces.is_copied_once(database, key) && !standby.is_state_key(database, key)
        };
        let copied = Transfer::open(standby.server.clone(), true)
            .map_err(|error| ("target", error))
            .and_then(|transfer| {
                transfer.run(|writer| {
                    for link in Topology::discover(server)?.links(server) {
                        let mut peer = link.dial()?;
                        for database in &databases {
                            writer.enter(*database)?;
                            scan::copy_database(&mut peer, *database, writer, |key| {
                                is_wanted(*database, key)
                            })?;
                        }
                    }
                    Ok(())
                })
            });
        match copied {
            Ok(report) if report.failed == 0 => Ok(()),
            Ok(report) => Err(permanent(format!("{} not copied; see above", report.failed)).into()),
            Err((side, error)) => {
                let reason = format!("{side}: {error}");
                let persists =
                    is_permanent(&error) || is_fatal(&error.to_string()) || reason.contains("NOPERM");
                Err(if persists { permanent(reason).into() } else { Stop::NeedsCopy(reason) })
            }
        }
    }
}
