//! Reads the files of the data directory in the background, and has the node replace those that are damaged.
//!
//! A thread verifies one file after another at a limited rate. Once a second, a task reminds the node of each damaged file, until that
//! is replaced.

use std::collections::BTreeSet;
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use keypact_storage::scrub::{Extents, FeedExtents, LogExtent, NeededFile, SmallFile, needed_files};
use keypact_storage::{FileDisk, RateLimit};

use crate::Options;

/// A file that is being replaced is no longer listed after this long.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(500);
/// The rate is applied to so many bytes at a time. Opening a file counts as much.
const STEP_BYTES: u64 = 64 << 10;

/// What the scrubs have found since the start.
#[derive(Clone, Debug, Default)]
pub(crate) struct Findings {
    pub(crate) passes: u64,
    pub(crate) bytes: u64,
    pub(crate) damaged: BTreeSet<NeededFile>,
    pub(crate) repaired: u64,
}

/// The main thread's handle. The scrubs end when it is dropped.
#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    findings: Arc<Mutex<Findings>>,
    _stop: Option<Sender<()>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Scrubber {
    pub(crate) fn spawn(
        disk: FileDisk,
        log: Arc<Mutex<LogExtent>>,
        feeds: FeedExtents,
        options: &Options,
    ) -> io::Result<Scrubber> {
        let (findings, (sender, stop)) = (Arc::default(), channel());
        if options.scrub_bytes_per_second > 0 {
            let (rate, interval) = (
                RateLimit::new(options.scrub_bytes_per_second, STEP_BYTES),
                Duration::from_millis(options.scrub_interval_ms),
            );
            let (began, findings) = (Instant::now(), Arc::clone(&findings));
            let worker = Worker {
                disk,
                log,
                feeds,
                findings,
                stop,
                rate,
                began,
                reviewed: began,
                unpaced_bytes: 0,
                is_stopped: false,
            };
            std::thread::Builder::new().name("scrub".to_owned()).spawn(move || worker.run(interval))?;
        }
        Ok(Scrubber { findings, _stop: Some(sender) })
    }

    pub(crate) fn findings(&self) -> Findings {
        lock(&self.findings).clone()
    }
}

struct Worker {
    disk: FileDisk,
    log: Arc<Mutex<LogExtent>>,
    feeds: FeedExtents,
    findings: Arc<Mutex<Findings>>,
    stop: Receiver<()>,
    rate: RateLimit,
    began: Instant,
    reviewed: Instant,
    unpaced_bytes: u64,
    is_stopped: bool,
}

impl Worker {
    /// Recovery has just read every file, so the first pass waits too.
    fn run(mut self, interval: Duration) {
        while self.pause(interval) {
            // These come first, because one of them lists the checkpoints.
            SmallFile::ALL.into_iter().for_each(|file| self.scrub(NeededFile::Small(file)));
            self.needed().into_iter().flatten().for_each(|file| self.scrub(file));
            lock(&self.findings).passes += 1;
        }
    }

    fn extents(&self) -> Extents {
        Extents { log: lock(&self.log).clone(), feeds: self.feeds.clone() }
    }

    fn needed(&self) -> Option<Vec<NeededFile>> {
        needed_files(&self.disk, &self.extents())
    }

    fn scrub(&mut self, file: NeededFile) {
        if !self.pace(STEP_BYTES) || lock(&self.findings).damaged.contains(&file) {
            return;
        }
        let verify = |worker: &mut Worker| {
            file.verify(&worker.disk.clone(), &worker.extents(), &mut |bytes| worker.pace(bytes))
        };
        let is_needed = |worker: &Worker| {
            matches!(file, NeededFile::Small(_)) || worker.needed().is_some_and(|files| files.contains(&file))
        };
        if verify(self).is_err()
            && is_needed(self)
            && self.pause(CONFIRMATION_DELAY)
            && let Err(error) = verify(self)
            && is_needed(self)
        {
            tracing::error!(file = file.name(), ?error, "a file is damaged; replacing it");
            lock(&self.findings).damaged.insert(file);
        }
    }

    /// Notices which damaged files were replaced. The main thread reads the findings, so they are not locked while the disk is read.
    fn review(&mut self) {
        self.reviewed = Instant::now();
        let needed = self.needed();
        let is_replaced = |file: &NeededFile| match file {
            NeededFile::Small(_) => file.verify(&self.disk, &self.extents(), &mut |_| true).is_ok(),
            _ => needed.as_ref().is_some_and(|needed| !needed.contains(file)),
        };
        let damaged = lock(&self.findings).damaged.clone();
        for file in damaged.into_iter().filter(is_replaced) {
            tracing::info!(file = file.name(), "replaced a damaged file");
            let mut findings = lock(&self.findings);
            findings.damaged.remove(&file);
            findings.repaired += 1;
        }
    }

    /// Returns false once the node has stopped.
    fn pace(&mut self, bytes: u64) -> bool {
        self.unpaced_bytes += bytes;
        if self.unpaced_bytes >= STEP_BYTES {
            let bytes = std::mem::take(&mut self.unpaced_bytes);
            lock(&self.findings).bytes += bytes;
            let wait_ns = self.rate.permit(self.began.elapsed().as_nanos() as u64, bytes);
            self.pause(Duration::from_nanos(wait_ns));
        }
        !self.is_stopped
    }

    /// Waits, and notices meanwhile which damaged files were replaced. Returns false once the node has stopped.
    fn pause(&mut self, mut left: Duration) -> bool {
        loop {
            let has_damage = !lock(&self.findings).damaged.is_empty();
            let step = if has_damage { left.min(CONFIRMATION_DELAY) } else { left };
            self.is_stopped = self.stop.recv_timeout(step) != Err(RecvTimeoutError::Timeout);
            left -= step;
            if has_damage && self.reviewed.elapsed() >= CONFIRMATION_DELAY {
                self.review();
            }
            if self.is_stopped || left.is_zero() {
                return !self.is_stopped;
            }
        }
    }
}
