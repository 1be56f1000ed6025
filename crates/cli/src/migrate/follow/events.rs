//! Follows a source that refuses `PSYNC`: scans it, then copies again each key that a keyspace event names.
//!
//! Events are lost with their connection, so each new subscription starts with a scan. A copy can be repeated, so no position is stored.

mod setting;

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use keypact_resp::ValueParser;

use super::feed::{SAMPLE_INTERVAL, SILENCE_LIMIT};
use super::layout::Layout;
use super::recopy;
use super::state::State;
use super::task::{Complaints, End, Key, Task};
use crate::migrate::journal::Journal;
use crate::migrate::libraries;
use crate::migrate::link::{
    LIMITS, Link, Pipeline, bytes, error_in, info_field, integer, item, number, permanent, text,
};
use crate::migrate::meter::{Meter, Pace, lead};
use crate::migrate::peer::Peer;
use crate::migrate::topology::scan_all;
use crate::output::{counted, note};

const IDLE_WAIT: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Commands that change many keys without an event.
const BULK_COMMANDS: [&str; 3] = ["flushall", "flushdb", "swapdb"];
/// Commands that change a consumer group without an event.
const GROUP_COMMANDS: [&str; 6] = ["xreadgroup", "xack", "xackdel", "xnack", "xclaim", "xautoclaim"];

/// What one subscription has received.
#[derive(Default)]
struct Inbox {
    keys: BTreeSet<Key>,
    events: u64,
    is_closed: bool,
}

fn lock(inbox: &Mutex<Inbox>) -> MutexGuard<'_, Inbox> {
    inbox.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Receives events until `is_done`. The reply to a `PING` follows all earlier events, which makes it a sample of the source's progress.
fn listen(task: &Task, mut peer: Peer, inbox: &Mutex<Inbox>, is_done: &AtomicBool) -> io::Result<()> {
    let (mut input, mut parser) = (BytesMut::new(), ValueParser::new(LIMITS));
    let (mut pinged_at, mut awaits_pong, mut read_at) = (Instant::now(), false, Instant::now());
    peer.set_timeout(IDLE_WAIT)?;
    while !is_done.load(Relaxed) {
        if !awaits_pong && pinged_at.elapsed() >= SAMPLE_INTERVAL {
            (pinged_at, awaits_pong) = (Instant::now(), true);
            peer.send(&[b"PING"])?;
        }
        if peer.read_into(&mut input)? {
            read_at = Instant::now();
        } else if read_at.elapsed() > SILENCE_LIMIT {
            return Err(io::Error::other("the server does not answer"));
        }
        let mut inbox = lock(inbox);
        while let Some(message) = parser.next(&mut input).map_err(io::Error::other)? {
            error_in(&message).map_or(Ok(()), |error| Err(io::Error::other(error)))?;
            if bytes(item(&message, 0)) != b"pmessage" {
                task.progress().record_sample(pinged_at, inbox.events);
                awaits_pong = false;
            } else if let Some(database) =
                event_database(bytes(item(&message, 2))).filter(|db| task.follows(*db))
            {
                inbox.keys.insert((database, bytes(item(&message, 3)).to_vec()));
                inbox.events += 1;
            }
        }
    }
    Ok(())
}

fn event_database(channel: &[u8]) -> Option<u64> {
    number(channel.strip_prefix(b"__keyevent@")?.split(|byte| *byte == b'_').next()?)
}

/// How often the commands without events have run.
#[derive(Clone, PartialEq)]
struct Calls {
    bulk: Vec<String>,
    groups: Vec<String>,
}

impl Calls {
    /// `None` if the source has no command statistics.
    fn read(source: &mut Link) -> io::Result<Option<Calls>> {
        let info = text(&source.call(&[b"INFO", b"commandstats"])?);
        let calls =
            |name: &&str| info_field(&info, &format!("cmdstat_{name}")).unwrap_or_default().to_owned();
        let (bulk, groups) =
            (BULK_COMMANDS.iter().map(calls).collect(), GROUP_COMMANDS.iter().map(calls).collect());
        Ok(info.contains("cmdstat_").then_some(Calls { bulk, groups }))
    }
}

pub(super) struct Scanner<'a> {
    task: &'a Task,
    journal: &'a mut Journal,
    state: &'a mut State,
    layout: Layout,
    source: Link,
    streams: BTreeSet<Key>,
    has_warned: bool,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(
        task: &'a Task,
        journal: &'a mut Journal,
        state: &'a mut State,
        layout: Layout,
    ) -> Self {
        Scanner {
            source: task.source(),
            task,
            journal,
            state,
            layout,
            streams: BTreeSet::new(),
            has_warned: false,
        }
    }

    pub(super) fn run(mut self) -> io::Result<End> {
        self.task.allow_full_copy(self.state)?;
        self.task.progress().is_scanning = true;
        (self.state.position, self.state.dirty) = (None, Vec::new());
        self.journal.store(self.task, self.state)?;
        let mut complaints = Complaints::default();
        while !self.task.has_given_up() {
            self.task.check_cancelled()?;
            let followed = self.subscribe();
            self.task.progress().is_connected = false;
            if complaints.tolerate(followed)?.is_some() {
                setting::restore(&mut self.source, self.state);
                return Ok(End::CaughtUp);
            }
        }
        Ok(End::Unreachable)
    }

    fn subscribe(&mut self) -> io::Result<()> {
        self.source.disconnect();
        let is_verified = setting::enable(self.task, &mut self.source, self.journal, self.state)?;
        let mut peer = self.source.dial()?;
        peer.call(&[b"PSUBSCRIBE", b"__keyevent@*__:*"])?
            .map_err(|error| permanent(format!("the source refuses PSUBSCRIBE: {error}")))?;
        let (task, inbox, is_done) = (self.task, Mutex::default(), AtomicBool::new(false));
        let epoch = task.progress().begin_epoch();
        task.progress().is_connected = true;
        std::thread::scope(|scope| {
            let listener = scope.spawn(|| {
                listen(task, peer, &inbox, &is_done).inspect_err(|_| lock(&inbox).is_closed = true)
            });
            let followed = self.follow(epoch, &inbox, is_verified);
            is_done.store(true, Relaxed);
            let listened = listener.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            if followed? { Ok(()) } else { listened }
        })
    }

    /// Returns `true` once it has caught up, and `false` if the subscription has ended.
    fn follow(&mut self, epoch: u64, inbox: &Mutex<Inbox>, is_verified: bool) -> io::Result<bool> {
        let mut calls = Calls::read(&mut self.source)?;
        self.copy_all()?;
        let (mut polled_at, mut applied) = (Instant::now(), 0);
        loop {
            self.task.check_cancelled()?;
            let mut guard = lock(inbox);
            let (keys, events, is_closed) = (std::mem::take(&mut guard.keys), guard.events, guard.is_closed);
            drop(guard);
            if is_closed {
                return Ok(false);
            }
            self.task.progress().pending_keys = keys.len() as u64;
            self.copy(&keys.into_iter().collect::<Vec<_>>())?;
            let mut progress = self.task.progress();
            progress.record_applied(epoch, events);
            (progress.writes, progress.pending_keys) = (progress.writes + events - applied, 0);
            drop(progress);
            let is_last = self.task.has_caught_up();
            if is_last && !(is_verified && calls.is_some()) {
                note("the source may not report every change, so all keys are copied once more");
                return self.copy_all().map(|()| true);
            }
            if is_last || polled_at.elapsed() >= POLL_INTERVAL {
                calls = self.poll(calls.as_ref(), is_last)?;
                polled_at = Instant::now();
            }
            if is_last {
                return Ok(true);
            }
            if std::mem::replace(&mut applied, events) == events {
                std::thread::sleep(IDLE_WAIT);
            }
        }
    }

    /// Copies what changes without events.
    fn poll(&mut self, before: Option<&Calls>, is_last: bool) -> io::Result<Option<Calls>> {
        let now = Calls::read(&mut self.source)?;
        match before.zip(now.as_ref()) {
            Some((before, now)) if before.bulk != now.bulk => self.copy_all()?,
            // A blocked `XREADGROUP` is not counted until it returns.
            Some((before, now)) if before.groups == now.groups && !is_last => {}
            _ => self.copy(&self.streams.iter().cloned().collect::<Vec<_>>())?,
        }
        self.copy_libraries().map(|()| now)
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
                self.copy(&keys.into_iter().map(|key| (database, key)).collect::<Vec<_>>())
            })?;
        }
        task.progress().full_copies += 1;
        self.copy_libraries()
    }

    fn copy(&mut self, keys: &[Key]) -> io::Result<()> {
        for keys in recopy::parts(keys) {
            let dumps = recopy::read(&mut self.source, keys)?;
            let commands = recopy::commands(&dumps, self.layout.max_argument_bytes, None)?;
            recopy::write(self.task, &mut self.journal.link, &dumps, &commands)?;
            keys.iter().for_each(|key| _ = self.streams.remove(key));
            let streams = commands.iter().filter(|(_, command)| command.get(0) == Some(b"XSETID"));
            self.streams.extend(streams.map(|(index, _)| keys[*index].clone()));
            self.task.progress().recopied_keys += keys.len() as u64;
        }
        Ok(())
    }
}
