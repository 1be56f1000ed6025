//! Copies the source, follows its feeds, and decides what to do when either is interrupted.

mod copy;

use std::io;
use std::time::Duration;

use keypact_client::feed::{Batch, Change};
use keypact_client::internal::CatchUp;
use keypact_node::internal::NodeBug;
use keypact_node::internal::sorted::SortedMap;

use super::apply::Missing;
use super::indexes::Indexes;
use super::keyspaces::Keyspaces;
use super::monitor::Monitor;
use super::periodic::Copied;
use super::standby::Standby;
use super::state::Stage;
use super::{FinishRequest, Stop, UNFINISHED};
use crate::feeds::copier::Copier;
use crate::feeds::{Error, Keyspace, Source, StandingOffer};
use crate::host::{Instant, thread};
use crate::import::progress::Phase;
use crate::import::task::{Complaints, PATIENCE};
use crate::libraries;
use crate::link::permanent;
use crate::output::note;

/// Transactions in one read. The source also ends a reply after about 4 MiB.
const READ_COUNT: usize = 10_000;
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
    libraries: Option<SortedMap<String, Vec<u8>>>,
    has_warned_of_libraries: bool,
    indexes: Indexes,
    offer: StandingOffer,
    copier: Copier<Copied>,
}

impl<'a> Run<'a> {
    pub(super) fn new(
        source: Source,
        standby: Standby,
        monitor: &'a Monitor,
        request: FinishRequest,
        offer: StandingOffer,
        copy_every: Duration,
    ) -> Run<'a> {
        Run {
            indexes: Indexes::new(standby.server.database),
            source,
            standby,
            monitor,
            request,
            missing: Missing::default(),
            needs_copy: false,
            libraries: None,
            has_warned_of_libraries: false,
            offer,
            copier: Copier::new(copy_every),
        }
    }

    /// Returns why the target had not caught up at the end, or `None` if it had. Unless it `only_pauses`, it then hands the target over.
    pub(super) fn run(&mut self, only_pauses: bool) -> io::Result<Option<String>> {
        self.claim()?;
        let mut is_last_copy = false;
        loop {
            match self.follow_and_finish(only_pauses) {
                Ok(obstacle) => return Ok(obstacle),
                Err(Stop::Failed(error)) => return Err(self.explain(error)),
                Err(Stop::StateChanged) => {
                    self.monitor.withdraw_position();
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
                    thread::sleep(COPY_PAUSE);
                }
                Err(Stop::BatchFull | Stop::Incomplete(_)) => {
                    unreachable!("they are handled where they arise")
                }
            }
        }
    }

    /// Why the target is no complete copy, even if it has caught up.
    pub(super) fn complaint(&self) -> Option<String> {
        self.standby.state.skipped.complaint(&self.standby.allowed_missing)
    }

    fn report_skipped(&self) {
        self.monitor.record_skipped(self.standby.state.skipped.causes(), self.complaint().is_none());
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
        self.standby.may_lack_indexes = true;
        Ok(())
    }

    fn follow_and_finish(&mut self, only_pauses: bool) -> Result<Option<String>, Stop> {
        let outcome = self.catch_up();
        self.copier.reset();
        let obstacle = match outcome {
            Ok(()) => None,
            Err(Stop::Incomplete(reason)) => {
                self.monitor.record_skipped(self.standby.state.skipped.causes(), false);
                Some(reason)
            }
            Err(stop) => return Err(stop),
        };
        self.standby.discard();
        if only_pauses {
            return Ok(obstacle);
        }
        self.monitor.enter(Phase::Finishing);
        self.standby.finish().map(|()| obstacle)
    }

    /// Returns once the target has every write that the source had acknowledged at the request to finish.
    fn catch_up(&mut self) -> Result<(), Stop> {
        if !self.needs_copy {
            self.standby.resume()?;
            if self.standby.state.skipped.has_unknown_keys() {
                return Err(Stop::NeedsCopy("more keys were left out than the target lists".to_owned()));
            }
            if self.standby.can_hold_skipped(&self.missing) {
                return Err(Stop::NeedsCopy("the target may now hold keys that were left out".to_owned()));
            }
        }
        if self.needs_copy || self.standby.state.cursor.is_none() {
            self.copy()?;
        }
        self.check(false)?;
        let (selection, mut checked_at, mut catch_up) =
            (self.selection(), Instant::now(), CatchUp::default());
        let mut cursor = self.standby.state.cursor.clone().expect("a copy has ended");
        self.report_skipped();
        self.monitor.record_applied(0, &selection, &cursor);
        self.monitor.enter(Phase::Following);
        loop {
            let is_catching_up = self.request.is_made() && !catch_up.is_done();
            if is_catching_up && catch_up.needs_barrier() {
                let (keyspaces, barrier) = self.ask(|source| source.barrier(&selection))?;
                self.uncovered_change(keyspaces).map_or(Ok(()), |reason| Err(Stop::NeedsCopy(reason)))?;
                catch_up.set_barrier(Some(&barrier));
            }
            let batch = self.apply_batch(&selection, &cursor, !is_catching_up)?;
            let changes = batch.transactions.iter().map(|transaction| transaction.changes.len()).sum();
            self.report_skipped();
            self.monitor.record_applied(changes, &selection, &batch.cursor);
            catch_up.observe(&batch);
            cursor = batch.cursor;
            let has_read_all =
                catch_up.is_done() || (self.request.is_made() && NodeBug::StandbyEndsEarly.is_planted());
            let has_caught_up = self.advance_periodic_copies()? && has_read_all;
            if has_caught_up || checked_at.elapsed() >= CHECK_INTERVAL {
                self.check(has_caught_up)?;
                checked_at = Instant::now();
            }
            if has_caught_up {
                return Ok(());
            }
        }
    }

    fn ask<T>(&mut self, mut attempt: impl FnMut(&mut Source) -> Result<T, Error>) -> Result<T, Stop> {
        ask(&self.request, || attempt(&mut self.source))
    }

    fn selection(&self) -> String {
        self.standby.state.keyspaces.selection(self.standby.server.database)
    }

    /// Reads and commits the transactions after the cursor. The target stores the next cursor, unless a copy in place is running.
    fn apply_batch(&mut self, selection: &str, cursor: &str, may_block: bool) -> Result<Batch, Stop> {
        let mut count = READ_COUNT;
        let block: &[&[u8]] = if may_block { &[b"BLOCK", BLOCK_MS] } else { &[] };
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
        self.standby.state.cursor = self.standby.seen.is_none().then(|| batch.cursor.clone());
        if let Some(time_ms) = batch.transactions.iter().map(|transaction| transaction.time_ms()).max() {
            self.standby.state.last_change_ms = self.standby.state.last_change_ms.max(Some(time_ms));
            self.standby.commit()?;
        }
        Ok(batch)
    }

    /// Returns how many fit into one transaction of the target. A single one always does, if need be in parts.
    fn add_transactions(&mut self, batch: &Batch) -> Result<usize, Stop> {
        self.standby.batch.is_divisible = batch.transactions.len() == 1 || self.standby.seen.is_some();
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
    fn check(&mut self, is_last: bool) -> Result<(), Stop> {
        if self.offer.is_due() && !self.request.is_made() {
            let only = self.standby.server.database;
            // After an error the offer is due again, and the feeds are followed meanwhile.
            self.offer.make(&mut self.source, |row| only.is_none_or(|only| only == row.database)).ok();
        }
        self.check_keyspaces()?;
        self.monitor.record_keyspaces(&self.standby.state.keyspaces, self.copier.schedule.covered());
        self.standby.commit()?;
        self.mirror_libraries()?;
        self.mirror_indexes(is_last)
    }

    fn uncovered_change(&self, current: Vec<Keyspace>) -> Option<String> {
        let only = self.standby.server.database;
        self.standby.state.keyspaces.uncovered_change(&Keyspaces::new(current, only), only.is_none())
    }

    fn check_keyspaces(&mut self) -> Result<(), Stop> {
        let listed = self.ask(Source::keyspaces)?;
        if self.uncovered_change(listed).is_none() {
            return Ok(());
        }
        // The node's catalog may be older than the target's state, which is no reason for a new copy.
        let latest = self.ask(Source::latest_keyspaces)?;
        self.uncovered_change(latest).map_or(Ok(()), |reason| Err(Stop::NeedsCopy(reason)))
    }

    fn mirror_indexes(&mut self, is_last: bool) -> Result<(), Stop> {
        let are_in_use =
            self.source.index_revision().number.is_some() || !self.standby.state.indexes.is_empty();
        if std::mem::take(&mut self.standby.may_lack_indexes) && are_in_use {
            self.indexes.mark_stale();
        }
        let wanted = ask(&self.request, || self.indexes.read(&mut self.source, is_last))?;
        wanted.map_or(Ok(()), |wanted| self.indexes.write(&wanted, &mut self.standby))
    }

    fn mirror_libraries(&mut self) -> Result<(), Stop> {
        let listed = self.ask(|source| match source.call(&[b"FUNCTION", b"LIST", b"WITHCODE"]) {
            Err(error @ Error::Refused(_)) => Ok(Err(error)),
            reply => reply.map(|reply| Ok(libraries::parse(&reply))),
        })?;
        match listed {
            Ok(wanted) if self.libraries.as_ref() != Some(&wanted) => {
                ask(&self.request, || self.indexes.probe(&mut self.source))?;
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
}

/// Repeats a request while the source is unavailable.
fn ask<T>(request: &FinishRequest, mut attempt: impl FnMut() -> Result<T, Error>) -> Result<T, Stop> {
    let (mut first_failure, mut complaints) = (None, Complaints::default());
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(Error::Unavailable(_)) if request.has_waited(&mut first_failure, PATIENCE) => {
                return Err(Stop::Incomplete("the source did not answer".to_owned()));
            }
            Err(Error::Unavailable(error)) => complaints.pause("source", &error),
            Err(error) if error.is_gap() || error.has_code("NOFEED") => {
                return Err(Stop::NeedsCopy(format!("the feed cannot continue ({error})")));
            }
            Err(error) => return Err(permanent(format!("source: {error}")).into()),
        }
    }
}
