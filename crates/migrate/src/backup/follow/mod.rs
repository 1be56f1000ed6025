//! `keypact backup --follow`.
//!
//! One thread adds the feed to the newest full backup. When the next is due, a second takes it and a third adds the feed to that one,
//! and the first ends once the new backup is complete. This thread starts and ends them, and the periodic copies of the keyspaces
//! without a feed.

mod comparison;
mod copies;
mod recorder;
mod report;
mod succession;
mod tail;
mod target;

use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use keypact_backup::Location;
use keypact_backup::internal::{Encoding, Protection, Series};
use serde_json::json;

use self::report::{Report, reader_name};
use self::succession::{ReaderList, Watch};
use self::tail::{Contact, Halt, StoredCursor};
use self::target::{Claim, Followed, NO_FEED, Target, is_missed_keyspace};
use super::session::Error;
use super::summary::Summary;
use crate::failure::Failure;
use crate::feeds::{FeedOffer, Source, StandingOffer};
use crate::finish::FinishRequest;
use crate::host::thread::{self, JoinHandle};
use crate::host::{self, Instant};
use crate::output::note;
use crate::server::Server;

const POLL: Duration = Duration::from_millis(25);
/// Full backups that fail, or that the feed does not continue for long, are spaced out up to this.
const PAUSE_MAX: Duration = Duration::from_secs(60);
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// The command must end even if a new keyspace appears at the start of every full backup.
const LAST_ATTEMPTS_MAX: u32 = 4;

pub struct Options {
    pub source: Server,
    /// The directory or URL, as the user has given it.
    pub target: OsString,
    pub protection: Protection,
    pub compresses: bool,
    /// The bytes of a full backup to read per second, or 0 for no limit.
    pub rate: u64,
    pub offer: FeedOffer,
    /// The age at which a full backup gets a successor, or zero for never.
    pub full_every: Duration,
    /// How long a moment stays restorable. With `None`, nothing is deleted.
    pub keep: Option<Duration>,
    /// How often the target's list of the cluster's named readers is updated, or zero to keep none.
    pub readers_every: Duration,
    pub json: bool,
}

/// A full backup in progress.
struct Next {
    thread: JoinHandle<Result<Followed, Error>>,
    claim: Claim,
    stored: StoredCursor,
    /// Whether it began after the request to finish, so that another follows only if it has missed a keyspace.
    is_last: bool,
}

struct Follower<'a> {
    options: &'a Options,
    source: Source,
    offer: StandingOffer,
    target: Arc<Target>,
    report: Report,
    /// The name of its named reader.
    reader: String,
    readers: ReaderList,
    watch: Watch,
    current: Option<Followed>,
    next: Option<Next>,
    /// Deleting a day's files can take minutes, and no periodic copy may wait for that.
    pruning: Option<JoinHandle<()>>,
    last_number: u64,
    /// The full backups that have begun after the request to finish.
    last_attempts: u32,
    /// No full backup starts before this.
    not_before: Instant,
    pause: Duration,
}

/// Runs until the request to finish. It opens the target once the cluster has answered, and passes the request to `on_start` once
/// it will ask the user nothing more.
pub fn run(
    options: &Options,
    open_target: impl FnOnce() -> Result<Location, keypact_backup::Error>,
    on_start: impl FnOnce(FinishRequest) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let encoding = Encoding::new(options.compresses, &options.protection)?;
    let mut source = Source::new(&options.source);
    source.greet()?;
    check_access(&mut source)?;
    let series = Series::new(open_target()?);
    let _lock = series.lock()?;
    let (cluster, copy_every) = (source.cluster_id().to_owned(), options.offer.copy_every);
    let request = FinishRequest::default();
    let target =
        Target { series, cluster, encoding, rate: options.rate, copy_every, request: request.clone() };
    let reader = reader_name(&options.target);
    let latest = target.latest(&mut source, &reader)?;
    let offer = options.offer.make(&mut source, |_| true)?.ok_or_else(|| Failure::cannot(NO_FEED))?;
    on_start(request.clone())?;
    let current = latest
        .map(|(number, backup)| target.resume(number, backup, &options.protection, source.duplicate()))
        .transpose()?;
    let mut follower = Follower {
        options,
        source,
        offer,
        last_number: target.series.numbers()?.last().copied().unwrap_or(0),
        target: Arc::new(target),
        report: Report::new(&options.target, options.json),
        reader,
        readers: ReaderList::new(options.readers_every),
        watch: Watch::new(),
        current: current.flatten(),
        next: None,
        pruning: None,
        last_attempts: 0,
        not_before: Instant::now(),
        pause: PAUSE_MIN,
    };
    follower.prune();
    let outcome = loop {
        match follower.step(request.time()) {
            Ok(false) => thread::sleep(POLL),
            outcome => break outcome.map(drop),
        }
    };
    follower.report.forget_copy(&mut follower.source);
    if let Some(pruning) = follower.pruning {
        pruning.join().ok();
    }
    outcome
}

fn check_access(source: &mut Source) -> Result<(), Failure> {
    source.patiently(Source::keyspaces)?;
    match source.patiently(|source| source.call(&[b"BACKUP", b"CATALOG", u64::MAX.to_string().as_bytes()])) {
        Err(error) if error.has_code("NOPERM") => {
            Err(Failure::cannot(format!("{error}; a followed backup needs +backup, +feed and %R~*")))
        }
        reply => Ok(reply.map(drop)?),
    }
}

impl Follower<'_> {
    /// Returns whether the command is done. `signalled_at` is the time of the request to finish.
    fn step(&mut self, signalled_at: Option<Instant>) -> Result<bool, Failure> {
        let must_stop = signalled_at.is_some();
        if let Some(next) = self.next.take_if(|next| next.thread.is_finished()) {
            let taken = next
                .thread
                .join()
                .map_err(|_| Failure::cannot("the thread of the full backup has panicked"))?;
            self.on_full(taken, next.is_last)?;
        }
        self.switch_to_successor()?;
        if let Some(current) = &self.current {
            self.readers.update(&self.target, current.number, &self.reader, &mut self.source)?;
        }
        let mut last_copy = None;
        if let Some(Followed { copies, .. }) = &mut self.current {
            copies.advance(&self.target, &mut self.source, signalled_at);
            last_copy = signalled_at.and_then(|time| copies.outcome(time));
        }
        // An unfinished full backup is of no use while the one before is up to date. The next run deletes it.
        if let Some(current) =
            self.current.take_if(|current| last_copy.is_some() || current.tail.has_halted())
        {
            let (age, is_after_signal) =
                (current.began.elapsed(), signalled_at.is_some_and(|time| current.was_taken_after(time)));
            match current.tail.catch_up() {
                // A restore would choose a full backup that is getting its manifest, so that one must catch up too.
                Ok(_) if self.next.as_ref().is_some_and(|next| !next.claim.make()) => return Ok(false),
                Ok(status) => {
                    status
                        .map(|status| self.report.stopped(&status, &current.copies, &mut self.source))
                        .transpose()?;
                    return last_copy.transpose().map(|_| true);
                }
                // The full backup itself has everything up to the signal.
                Err(Halt::NeedsFull(_)) if is_after_signal => return Ok(true),
                Err(halt) => self.on_halt(halt, age)?,
            }
        }
        let every = self.options.full_every;
        let is_old = |current: &Followed| !must_stop && !every.is_zero() && current.age() >= every;
        if let Some(pruning) = self.pruning.take_if(|pruning| pruning.is_finished()) {
            pruning.join().ok();
        }
        // Pruning would delete an unfinished full backup.
        let may_start =
            self.next.is_none() && self.pruning.is_none() && (must_stop || Instant::now() >= self.not_before);
        if may_start && self.current.as_ref().is_none_or(is_old) {
            self.start_full(must_stop);
        } else if self.next.is_none() && !must_stop && self.offer.is_due() {
            // After an error the offer is due again.
            self.offer.make(&mut self.source, |_| true).ok();
        }
        if let Some(next) = &self.next {
            self.report.retain_changes(&next.stored.get(), &mut self.source);
        }
        if let Some(current) = &self.current
            && let Some(status) = current.tail.status()
        {
            self.report.progress(&status, &current.copies, &mut self.source, self.next.is_some())?;
        }
        Ok(false)
    }

    /// Leaves the current full backup as it is once a successor has replaced the cluster, so that the next one is of that.
    fn switch_to_successor(&mut self) -> Result<(), Failure> {
        let contact = self.current.as_ref().map_or(Contact::Kept, |current| current.tail.contact());
        if contact == Contact::Kept || self.next.is_some() {
            return Ok(());
        }
        let Some(source) = self.watch.find(&self.options.source, &self.target, &self.reader, contact) else {
            return Ok(());
        };
        if let Some(current) = self.current.take() {
            current.tail.abandon();
        }
        self.report.clear();
        succession::announce(&self.target.cluster, source.cluster_id());
        self.offer.forget_keyspaces();
        self.target = Arc::new(self.target.for_cluster(source.cluster_id())?);
        self.source = source;
        self.report = Report::new(&self.options.target, self.options.json);
        self.watch = Watch::new();
        self.pause = PAUSE_MIN;
        self.not_before = Instant::now();
        Ok(())
    }

    fn start_full(&mut self, is_last: bool) {
        self.report.clear();
        // A backup has the keys of a keyspace without a feed too, so a failed offer must not prevent the last one.
        let is_offered = self.offer.make(&mut self.source, |_| true).is_ok();
        self.last_attempts += u32::from(is_last);
        let may_repeat = !is_last || (is_offered && self.last_attempts < LAST_ATTEMPTS_MAX);
        let offer = may_repeat.then(|| self.offer.clone());
        self.last_number += 1;
        let number = self.last_number;
        let target = Arc::clone(&self.target);
        let source = self.source.duplicate();
        let claim = Claim::default();
        let stored = StoredCursor::default();
        let (own_claim, own_stored) = (claim.clone(), stored.clone());
        let thread = thread::spawn(move || target.take_full(number, source, offer, &own_claim, own_stored));
        self.next = Some(Next { thread, claim, stored, is_last });
    }

    fn on_full(&mut self, taken: Result<Followed, Error>, is_last: bool) -> Result<(), Failure> {
        let followed = match taken {
            Ok(followed) => followed,
            Err(error)
                if self.current.is_some() || (!is_last && may_pass(&error)) || is_missed_keyspace(&error) =>
            {
                note(format!("the full backup failed: {error}; trying again"));
                // The node may answer, and still be cut off from the others.
                self.source.move_to_next_node();
                self.back_off();
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        };
        let summary = Summary { extra: json!({ "event": "full" }), ..Summary::new(&followed.manifest) };
        summary.print("backed up", followed.began.elapsed(), self.options.json)?;
        // Catching up makes the two ranges of time overlap. Whatever halts the old one is the new one's to report.
        if let Some(previous) = self.current.replace(followed) {
            previous.tail.catch_up().ok();
        }
        self.prune();
        Ok(())
    }

    fn on_halt(&mut self, halt: Halt, age: Duration) -> Result<(), Failure> {
        self.report.clear();
        match halt {
            Halt::NeedsFull(reason) => note(format!("warning: {reason}; taking a new full backup")),
            Halt::Unavailable(error) => return Err(Failure::cannot(format!("cannot catch up: {error}"))),
            Halt::Failed(failure) => return Err(failure),
        }
        if age > PAUSE_MAX {
            self.pause = PAUSE_MIN;
        }
        self.back_off();
        Ok(())
    }

    fn back_off(&mut self) {
        self.not_before = Instant::now() + self.pause;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
    }

    fn prune(&mut self) {
        // The time of the slowest partition keeps the most, and this host's clock must agree, so that no single clock that is ahead
        // deletes anything. Without the cluster's time, the old backups stay until the next call.
        let oldest_ms = self.options.keep.and_then(|keep| {
            let now_ms = self.source.lag("*", "$").ok()?.complete_ms.min(host::wall_ms());
            Some(now_ms.saturating_sub(keep.as_millis() as u64))
        });
        let target = Arc::clone(&self.target);
        self.pruning = Some(thread::spawn(move || {
            if let Err(error) = target.prune(oldest_ms.unwrap_or(0)) {
                note(format!("warning: old files are left: {error}"));
            }
        }));
    }
}

/// Whether a later attempt at a full backup may succeed.
fn may_pass(error: &Error) -> bool {
    let is_busy =
        matches!(error, Error::Refused(reply) if reply.message.contains("backups can run at a time"));
    error.is_transient() || error.is_failover() || error.has_code("LOADING") || is_busy
}
