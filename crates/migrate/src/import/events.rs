//! Follows a source that refuses `PSYNC`: scans it, then copies again each key that a keyspace event names.
//!
//! Events are lost with their connection, so each new subscription starts with a scan. So does any other gap in them, which `audit`
//! finds. A copy can be repeated, so no position is stored.

mod audit;
mod setting;
mod subscription;

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use super::copier::{Copier, Urgency};
use super::indexes::Indexes;
use super::layout::Layout;
use super::state::ImportState;
use super::task::{Complaints, End, Key, Task};
use crate::host::{Instant, thread};
use crate::journal::Journal;
use crate::libraries;
use crate::link::{Link, Pipeline, integer};
use crate::meter::{Meter, Pace, lead};
use crate::output::{counted, note};
use crate::topology::scan_all;
use audit::{Gap, Reading};
use keypact_node::internal::NodeBug;
use subscription::{IDLE_WAIT, Inbox, listen, lock};

const AUDIT_INTERVAL: Duration = Duration::from_millis(200);
/// For consumer groups and function libraries.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For a source whose setting can be checked only by writing to it.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Some operators run `CONFIG SET` all the time. A copy for that reason waits this many times as long as the last one took.
const REST_PER_COPY: u32 = 4;

/// The state of one subscription.
struct Round<'a> {
    epoch: u64,
    inbox: &'a Mutex<Inbox>,
    /// Whether the events are known to be on, and every gap in them would be noticed.
    is_verified: bool,
    reading: Reading,
    may_have_changed_groups: bool,
    /// Large keys that wait for the source's rest to end, each with the number of events up to which it is right.
    waiting: BTreeMap<Key, u64>,
    applied: u64,
    probed_at: Instant,
}

pub(super) struct Scanner<'a> {
    task: &'a Task,
    journal: &'a mut Journal,
    state: &'a mut ImportState,
    source: Link,
    copier: Copier<'a>,
    indexes: Indexes,
    has_warned: bool,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(
        task: &'a Task,
        journal: &'a mut Journal,
        state: &'a mut ImportState,
        layout: &Layout,
    ) -> Self {
        let copier = Copier::new(task, layout.max_argument_bytes);
        Scanner {
            source: task.source(),
            task,
            journal,
            state,
            copier,
            indexes: Indexes::new(task),
            has_warned: false,
        }
    }

    pub(super) fn run(mut self) -> io::Result<End> {
        self.task.allow_full_copy(self.state)?;
        self.task.progress().is_scanning = true;
        (self.state.position, self.state.dirty) = (None, Vec::new());
        // Only the replication stream names new aliases.
        self.state.aliases.take_if(|known| known.is_empty());
        self.journal.store(self.task, self.state)?;
        let mut complaints = Complaints::default();
        while !self.task.has_given_up() {
            self.task.check_cancelled()?;
            let followed = self.subscribe();
            self.task.progress().is_connected = false;
            if complaints.tolerate(followed)? == Some(true) {
                setting::restore(&mut self.source, self.state);
                return Ok(End::CaughtUp);
            }
        }
        Ok(End::Unreachable)
    }

    /// Returns `true` once it has caught up, and `false` after a gap in the events.
    fn subscribe(&mut self) -> io::Result<bool> {
        self.source.disconnect();
        self.copier.disconnect();
        let are_on = setting::enable(self.task, &mut self.source, self.journal, self.state)?;
        self.state.begin_full_copy(self.task)?;
        self.journal.store(self.task, self.state)?;
        let (peer, hears_flushes) = subscription::subscribe(&self.source)?;
        let reading = Reading::read(&mut self.source)?;
        let (task, inbox, is_done) = (self.task, Mutex::default(), AtomicBool::new(false));
        let epoch = task.progress().begin_epoch();
        task.progress().is_connected = true;
        let mut round = Round {
            epoch,
            inbox: &inbox,
            is_verified: are_on && reading.has_statistics() && (hears_flushes || !reading.is_replica()),
            reading,
            may_have_changed_groups: false,
            waiting: BTreeMap::new(),
            applied: 0,
            probed_at: Instant::now(),
        };
        thread::scope(|scope| {
            let listener = scope.spawn(|| {
                listen(task, peer, &inbox, &is_done).inspect_err(|_| lock(&inbox).is_closed = true)
            });
            let followed = self.follow(&mut round);
            is_done.store(true, Relaxed);
            let listened = listener.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            if followed? { Ok(true) } else { listened.map(|()| false) }
        })
    }

    /// Returns `true` once it has caught up, and `false` if a new subscription is needed.
    fn follow(&mut self, round: &mut Round<'_>) -> io::Result<bool> {
        let started = Instant::now();
        self.copy_all()?;
        self.copy_indexes(round)?;
        let rests_until = Instant::now() + started.elapsed() * REST_PER_COPY;
        let (mut audited_at, mut polled_at, mut gap) = (None::<Instant>, Instant::now(), None);
        while !lock(round.inbox).is_closed {
            self.task.check_cancelled()?;
            if audited_at.is_none_or(|at| at.elapsed() >= AUDIT_INTERVAL) {
                gap = self.audit(round)?.into_iter().chain(gap).min();
                audited_at = Some(Instant::now());
            }
            if let Some(gap) = gap.filter(|gap| *gap != Gap::Unsure && !self.task.request.is_made()) {
                self.task.progress().in_doubt_since.get_or_insert_with(Instant::now);
                if gap != Gap::Reconfigured || Instant::now() >= rests_until {
                    note(format!("{}; all keys are copied again", gap.reason()));
                    return Ok(false);
                }
            }
            let has_applied = self.apply_events(round)?;
            if self.task.has_caught_up() {
                self.finish(round, gap)?;
                return self.copy_indexes(round).map(|()| true);
            }
            if polled_at.elapsed() >= POLL_INTERVAL {
                self.poll(round)?;
                polled_at = Instant::now();
            }
            if !has_applied {
                thread::sleep(IDLE_WAIT);
            }
        }
        Ok(false)
    }

    /// Returns whether there were any.
    fn apply_events(&mut self, round: &mut Round<'_>) -> io::Result<bool> {
        let mut inbox = lock(round.inbox);
        let (mut keys, events) = (std::mem::take(&mut inbox.keys), inbox.events);
        drop(inbox);
        self.task.progress().pending_keys = (keys.len() + round.waiting.len()) as u64;
        match self.copier.is_resting() {
            true => keys.retain(|key| !round.waiting.contains_key(key)),
            false => keys.extend(std::mem::take(&mut round.waiting).into_keys()),
        }
        let waiting = self.copier.copy(&keys.into_iter().collect::<Vec<_>>(), Urgency::Paced)?;
        round.waiting.extend(waiting.into_iter().map(|key| (key, round.applied)));
        let mut progress = self.task.progress();
        progress.record_applied(round.epoch, events, round.waiting.values().min().copied());
        progress.writes += events - round.applied;
        progress.pending_keys = round.waiting.len() as u64;
        Ok(std::mem::replace(&mut round.applied, events) != events)
    }

    fn audit(&mut self, round: &mut Round<'_>) -> io::Result<Option<Gap>> {
        let before = std::mem::replace(&mut round.reading, Reading::read(&mut self.source)?);
        round.may_have_changed_groups |= round.reading.may_have_changed_groups(&before);
        if round.reading.may_have_changed_indexes(&before) {
            self.indexes.mark_stale();
        }
        let is_flushed = lock(round.inbox).is_flushed;
        Ok(is_flushed
            .then_some(Gap::Replaced)
            .or(round.reading.gap_since(&before).filter(|_| !NodeBug::ImportMissesEvents.is_planted())))
    }

    /// Copies what changes without events.
    fn poll(&mut self, round: &mut Round<'_>) -> io::Result<()> {
        if std::mem::take(&mut round.may_have_changed_groups) {
            lock(round.inbox).keys.extend(self.copier.streams().cloned());
        }
        if round.probed_at.elapsed() >= PROBE_INTERVAL {
            self.probe(round)?;
        }
        if self.state.postponed.is_any() {
            self.journal.keep_alive(self.task, self.state)?;
        }
        self.indexes.copy_if_stale(self.task, self.journal, self.state)?;
        self.copy_libraries()
    }

    fn copy_indexes(&mut self, round: &Round<'_>) -> io::Result<()> {
        if round.reading.may_have_search() {
            self.indexes.mark_stale();
        }
        self.indexes.copy_if_stale(self.task, self.journal, self.state)
    }

    /// Fails if the events are off, since this user cannot turn them on.
    fn probe(&mut self, round: &mut Round<'_>) -> io::Result<()> {
        if round.is_verified && !round.reading.has_setting() {
            round.is_verified = setting::probe(self.task, &mut self.source)?;
        }
        round.probed_at = Instant::now();
        Ok(())
    }

    /// Every event up to the request to finish has been taken.
    fn finish(&mut self, round: &mut Round<'_>, earlier: Option<Gap>) -> io::Result<()> {
        let gap = self.audit(round)?.or(earlier);
        // No event says that the target has become able to hold them.
        self.copier.copy(&self.task.retried_keys(), Urgency::Now)?;
        let has_probe_failed = self.probe(round).is_err();
        let unverified = "the source may not report every change";
        match gap.map(Gap::reason).or((has_probe_failed || !round.is_verified).then_some(unverified)) {
            Some(reason) => {
                note(format!("{reason}, so all keys are copied once more"));
                self.copy_all()
            }
            None => {
                let streams = self.copier.streams().map(|key| (key.clone(), round.applied));
                round.waiting.extend(streams);
                self.copier.copy(&round.waiting.keys().cloned().collect::<Vec<_>>(), Urgency::Now)?;
                self.copy_libraries()
            }
        }
    }

    fn copy_libraries(&mut self) -> io::Result<()> {
        match libraries::list(&mut self.source)? {
            Ok(wanted) => {
                let has_same_names = wanted.keys().eq(&self.state.libraries);
                self.task.retry(|| {
                    libraries::mirror(&wanted, &mut self.journal.link, &mut self.state.libraries)
                })?;
                if has_same_names { Ok(()) } else { self.journal.store(self.task, self.state) }
            }
            Err(error) => {
                if !std::mem::replace(&mut self.has_warned, true) {
                    note(format!("warning: function libraries are not copied: {error}"));
                }
                Ok(())
            }
        }
    }

    /// Deletes the target's keys that the source lacks, and copies all others.
    fn copy_all(&mut self) -> io::Result<()> {
        let task = self.task;
        scan_all(&task.options.target, task.options.database, |_, database, mut keys| {
            keys.retain(|key| task.owns(database, key));
            let mut checks = Pipeline::default();
            keys.iter().for_each(|key| checks.push(&[b"EXISTS", key]));
            // A cluster has only database 0.
            let found = match task.shard.first_slot().is_some() && database > 0 {
                true => Vec::new(),
                false => self.source.require_all(database, &checks)?,
            };
            let mut deletions = Pipeline::default();
            let is_missing = |(at, _): &(usize, _)| found.get(*at).and_then(integer) != Some(1);
            keys.iter().enumerate().filter(is_missing).for_each(|(_, key)| deletions.push(&[b"UNLINK", key]));
            task.retry(|| self.journal.link.require_all(database, &deletions)).map(drop)
        })?;
        let mut source = task.source();
        let databases = source.databases(task.options.database)?;
        let (meter, mut pace, mut read) = (Meter::default(), Pace::new(), 0);
        let mut count = Pipeline::default();
        count.push(&[b"DBSIZE"]);
        for database in &databases {
            // A source that refuses it only lacks the percentage.
            let replies = source.require_all(*database, &count).unwrap_or_default();
            meter.expect(replies.first().and_then(integer).map_or(0, i64::unsigned_abs));
        }
        for database in databases {
            source.scan(database, &[], |_, keys| {
                if pace.is_due() {
                    note(format!("{}{} copied", lead(meter.percent()), counted(read, "key")));
                }
                read += keys.len();
                meter.advance(keys.len() as u64);
                let keys: Vec<Key> = keys.into_iter().map(|key| (database, key)).collect();
                self.copier.copy(&keys, Urgency::Now).map(drop)
            })?;
        }
        task.progress().full_copies += 1;
        self.copy_libraries()
    }
}
