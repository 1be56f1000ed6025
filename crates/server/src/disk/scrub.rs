//! Reads the files of the data directory in the background, and has the node replace those that are damaged.
//!
//! A thread verifies one file after another at a limited rate. Once a second, a task reminds the node of each damaged file, until that
//! is replaced. After each checkpoint, the thread reads some of the values that it refers to. Their replicas see that damage by themselves.

use std::collections::BTreeMap;
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use keypact_data::internal::spill::{SpillArea, ValueScrub};
use keypact_storage::scrub::{CONFIRMATION_DELAY, FeedExtents, Findings, LogExtent, NeededFile, Scrub};
use keypact_storage::{FileDisk, RateLimit};

use crate::Options;

/// The rate is applied to so many bytes at a time. Opening a file counts as much.
const STEP_BYTES: u64 = 64 << 10;

/// The main thread's handle. The scrubs end when it is dropped.
#[derive(Debug)]
pub(crate) struct Scrubber {
    scrub: Arc<Scrub<FileDisk>>,
    _stop: Sender<()>,
}

impl Scrubber {
    pub(crate) fn spawn(
        disk: FileDisk,
        log: Arc<Mutex<LogExtent>>,
        feeds: FeedExtents,
        area: Option<SpillArea>,
        options: &Options,
    ) -> io::Result<Scrubber> {
        let scrub = Arc::new(Scrub::new(disk, log, feeds));
        let (sender, stop) = channel();
        if options.scrub_bytes_per_second > 0 {
            let interval = Duration::from_millis(options.scrub_interval_ms);
            let began = Instant::now();
            let worker = Worker {
                scrub: Arc::clone(&scrub),
                stop,
                rate: RateLimit::new(options.scrub_bytes_per_second, STEP_BYTES),
                began,
                reviewed: began,
                unpaced_bytes: 0,
                is_stopped: false,
            };
            std::thread::Builder::new()
                .name("scrub".to_owned())
                .spawn(move || worker.run(interval, area.as_ref()))?;
        }
        Ok(Scrubber { scrub, _stop: sender })
    }

    pub(crate) fn findings(&self) -> Findings {
        self.scrub.findings().clone()
    }
}

struct Worker {
    scrub: Arc<Scrub<FileDisk>>,
    stop: Receiver<()>,
    rate: RateLimit,
    began: Instant,
    reviewed: Instant,
    unpaced_bytes: u64,
    is_stopped: bool,
}

impl Worker {
    /// Recovery has just read most files, so the first pass waits too.
    fn run(mut self, interval: Duration, area: Option<&SpillArea>) {
        let scrub = Arc::clone(&self.scrub);
        let mut values = BTreeMap::<_, ValueScrub>::new();
        while self.pause(interval) {
            scrub.pass(|file| {
                if self.pace(STEP_BYTES)
                    && scrub.suspects(file, &mut |bytes| self.pace(bytes))
                    && self.pause(CONFIRMATION_DELAY)
                    && let Some(error) = scrub.confirm(file, &mut |bytes| self.pace(bytes))
                {
                    tracing::error!(file = file.name(), ?error, "a file is damaged; replacing it");
                }
                if let (NeededFile::Checkpoint(group, id), Some(area)) = (file, area) {
                    let read = |visit: &mut dyn FnMut(&[u8]) -> bool| scrub.read_checkpoint(group, id, visit);
                    values.entry(group).or_default().take_turn(area, &mut |bytes| self.pace(bytes), read);
                }
            });
        }
    }

    fn review(&mut self) {
        self.reviewed = Instant::now();
        self.scrub.review(|file| tracing::info!(file = file.name(), "replaced a damaged file"));
    }

    /// Returns false once the node has stopped.
    fn pace(&mut self, bytes: u64) -> bool {
        self.unpaced_bytes += bytes;
        if self.unpaced_bytes >= STEP_BYTES {
            let bytes = std::mem::take(&mut self.unpaced_bytes);
            self.scrub.findings().bytes += bytes;
            let wait_ns = self.rate.permit(self.began.elapsed().as_nanos() as u64, bytes);
            self.pause(Duration::from_nanos(wait_ns));
        }
        !self.is_stopped
    }

    /// Waits, and notices meanwhile which damaged files were replaced. Returns false once the node has stopped.
    fn pause(&mut self, mut left: Duration) -> bool {
        loop {
            let has_damage = !self.scrub.findings().damaged.is_empty();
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
