//! The log's own thread: writes and syncs what the node gathered, while the node goes on.
//!
//! One batch is with the thread at a time; what comes meanwhile gathers into the next. So one sync serves all that came while the one
//! before was under way, and each batch costs two wake-ups: this thread's (none if it is still busy preparing) and the node's.
//!
//! Invariant: after an error nothing is written and nothing more is called durable (fail-stop).

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use keypact_front::host::driver_figures::LogFigures;
use keypact_front::statistics::histogram::Log2;
use keypact_node::Event;
use keypact_protocol::Lsn;
use keypact_storage::scrub::LogExtent;
use keypact_storage::{Batch, Disk, StorageError, Wal};
use tokio::sync::Notify;

/// Without a batch for this long the log counts as idle, and says in itself what is durable.
const IDLE: Duration = Duration::from_millis(10);
/// How much is prepared ahead at a time, bytes.
const AHEAD_BYTES: u64 = 256 << 10;
/// A busy log prepares ahead once per so many bytes written, at most: a quarter of a segment is enough to make the next.
const AHEAD_EVERY_BYTES: u64 = 64 << 10;
/// And at least so often per segment, however short: an old one is dropped, and a new one begun, filled and named.
const AHEAD_PER_SEGMENT: u64 = 8;

/// What the node's thread reads without waiting.
#[derive(Debug, Default)]
struct Progress {
    durable: AtomicU64,
    /// Total length of the log, bytes.
    bytes: AtomicU64,
    /// The thread is gone.
    ended: AtomicBool,
}

/// The two calls that [purge](Wal::begin_purge) the log.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PurgeStep {
    Begin,
    Finish,
}

#[derive(Debug, Default)]
struct Slot {
    todo: Option<Batch>,
    done: Vec<Batch>,
    drop_before: Option<Lsn>,
    purge: Option<PurgeStep>,
    purge_result: Option<Event>,
    is_marker_damaged: bool,
    is_space_scarce: bool,
    stop: bool,
    ended: Option<Result<(), StorageError>>,
    syncs: Log2,
    sync_us: Log2,
}

#[derive(Debug)]
struct Shared {
    slot: Mutex<Slot>,
    work: Condvar,
    progress: Progress,
    /// What the files must hold, for scrubs.
    extent: Arc<Mutex<LogExtent>>,
    /// Tells the node's thread that something is new.
    news: Arc<Notify>,
}

impl Shared {
    fn slot(&self) -> MutexGuard<'_, Slot> {
        self.slot.lock().expect("neither thread panics while it holds the slot")
    }
}

/// The node's end of the log's thread.
#[derive(Debug)]
pub(crate) struct LogThread {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    /// Whether a batch was submitted and not taken back: asked in every batch of the node, so not under the lock.
    under_way: bool,
    /// The same for a step of a purge.
    is_purging: bool,
    is_preallocating_fully: bool,
}

impl LogThread {
    /// Starts the thread. `news` is notified whenever a batch is durable or the log has failed.
    pub(crate) fn spawn<D>(wal: Wal<D>, news: Arc<Notify>) -> io::Result<LogThread>
    where
        D: Disk + Send + 'static,
        D::File: Send,
    {
        let progress = Progress {
            durable: AtomicU64::new(wal.durable().0),
            bytes: AtomicU64::new(wal.len_bytes()),
            ended: AtomicBool::new(false),
        };
        let shared = Arc::new(Shared {
            slot: Mutex::default(),
            work: Condvar::new(),
            progress,
            extent: Arc::default(),
            news,
        });
        let ahead_every = AHEAD_EVERY_BYTES.min(wal.segment_bytes() / AHEAD_PER_SEGMENT);
        let writer = Writer {
            wal,
            shared: shared.clone(),
            ahead_every,
            written_since_ahead: 0,
            is_noted: false,
            is_ahead: false,
        };
        let thread =
            std::thread::Builder::new().name("log".to_owned()).spawn(move || writer.run_guarded())?;
        Ok(LogThread {
            shared,
            thread: Some(thread),
            under_way: false,
            is_purging: false,
            is_preallocating_fully: false,
        })
    }

    /// Everything up to here is on disk.
    pub(crate) fn durable(&self) -> Lsn {
        Lsn(self.shared.progress.durable.load(Ordering::Acquire))
    }

    pub(crate) fn extent(&self) -> Arc<Mutex<LogExtent>> {
        Arc::clone(&self.shared.extent)
    }

    /// Length of the log, bytes.
    pub(crate) fn len_bytes(&self) -> u64 {
        self.shared.progress.bytes.load(Ordering::Relaxed)
    }

    /// Whether a batch is with the thread.
    pub(crate) fn is_busy(&self) -> bool {
        self.under_way
    }

    /// Hands over a batch; the one before was taken back. `drop_before`: records before it are no longer needed.
    pub(crate) fn submit(&mut self, batch: Batch, drop_before: Option<Lsn>) {
        assert!(!self.under_way, "one batch at a time");
        assert!(!batch.is_empty(), "an empty batch is not worth a sync");
        self.under_way = true;
        let mut slot = self.shared.slot();
        assert!(slot.todo.is_none(), "the batch before was taken");
        slot.todo = Some(batch);
        slot.drop_before = drop_before.or(slot.drop_before);
        drop(slot);
        self.shared.work.notify_one();
    }

    /// The batch that is written, for its memory to be used again; `None` while one is under way or none was submitted.
    pub(crate) fn take_back(&mut self) -> Option<Batch> {
        if !self.under_way {
            return None;
        }
        let batch = self.shared.slot().done.pop();
        self.under_way = batch.is_none();
        batch
    }

    pub(crate) fn purge(&mut self, step: PurgeStep) {
        assert!(!std::mem::replace(&mut self.is_purging, true), "one step at a time");
        self.shared.slot().purge = Some(step);
        self.shared.work.notify_one();
    }

    /// Has the file that records the log's length written again.
    pub(crate) fn rewrite_marker(&self) {
        self.shared.slot().is_marker_damaged = true;
        self.shared.work.notify_one();
    }

    /// See [`Wal::preallocate_fully`]. Only the first call has an effect.
    pub(crate) fn preallocate_fully(&mut self) {
        if self.is_preallocating_fully {
            return;
        }
        self.is_preallocating_fully = true;
        self.shared.slot().is_space_scarce = true;
        self.shared.work.notify_one();
    }

    pub(crate) fn take_purge_result(&mut self) -> Option<Event> {
        let event = self.is_purging.then(|| self.shared.slot().purge_result.take())??;
        self.is_purging = false;
        Some(event)
    }

    /// Whether the thread is gone, so that nothing more will be durable.
    pub(crate) fn has_ended(&self) -> bool {
        self.shared.progress.ended.load(Ordering::Acquire)
    }

    /// Whether the thread is done with all that it was given.
    pub(crate) fn is_idle(&self) -> bool {
        !self.is_busy() || !self.shared.slot().done.is_empty() || self.has_ended()
    }

    /// Why the thread ended.
    pub(crate) fn failure(&self) -> StorageError {
        match self.shared.slot().ended.take() {
            Some(Err(error)) => error,
            Some(Ok(())) | None => StorageError::Failed,
        }
    }

    pub(crate) fn figures(&self) -> LogFigures {
        let slot = self.shared.slot();
        LogFigures { batch_bytes: slot.syncs.clone(), sync_us: slot.sync_us.clone(), bytes: self.len_bytes() }
    }

    /// Ends the log cleanly: what was submitted is written, everything is durable and the log says so.
    pub(crate) fn close(mut self) -> Result<(), StorageError> {
        self.shared.slot().stop = true;
        self.shared.work.notify_one();
        if let Some(thread) = self.thread.take() {
            // A panic there is reported by `ended`.
            let _ = thread.join();
        }
        self.shared.slot().ended.take().unwrap_or(Err(StorageError::Failed))
    }
}

impl Drop for LogThread {
    /// The folder's lock lives as long as the thread: it must be gone when whoever dropped this goes on.
    fn drop(&mut self) {
        let Some(thread) = self.thread.take() else { return };
        if let Ok(mut slot) = self.shared.slot.lock() {
            slot.stop = true;
        }
        self.shared.work.notify_one();
        let _ = thread.join();
    }
}

struct Writer<D: Disk> {
    wal: Wal<D>,
    shared: Arc<Shared>,
    ahead_every: u64,
    written_since_ahead: u64,
    /// Whether the log itself says what is durable.
    is_noted: bool,
    /// Whether nothing is left to prepare.
    is_ahead: bool,
}

enum Next {
    Write(Batch, Option<Lsn>),
    Purge(PurgeStep),
    RewriteMarker,
    PreallocateFully,
    Idle,
    Stop,
}

/// Reports the end of the thread, also if it is by a panic.
struct Ending(Arc<Shared>, Option<Result<(), StorageError>>);

impl Drop for Ending {
    fn drop(&mut self) {
        let result = self.1.take().unwrap_or(Err(StorageError::Failed));
        if let Ok(mut slot) = self.0.slot.lock() {
            slot.ended = Some(result);
        }
        self.0.progress.ended.store(true, Ordering::Release);
        self.0.news.notify_one();
    }
}

impl<D: Disk> Writer<D> {
    fn run_guarded(mut self) {
        let mut ending = Ending(self.shared.clone(), None);
        let result = self.run();
        let result = result.and_then(|()| self.wal.close().map(drop));
        ending.1 = Some(result);
    }

    fn run(&mut self) -> Result<(), StorageError> {
        loop {
            self.shared.extent.lock().expect("no thread panics while it holds the extent").update(&self.wal);
            match self.next() {
                Next::Write(batch, drop_before) => {
                    if let Some(lsn) = drop_before {
                        self.wal.drop_before(lsn);
                    }
                    self.write(batch)?;
                }
                Next::Purge(step) => self.purge(step)?,
                Next::RewriteMarker => self.wal.rewrite_extent()?,
                Next::PreallocateFully => {
                    self.wal.preallocate_fully();
                    self.is_ahead = false;
                }
                Next::Idle => {
                    self.wal.note_durable()?;
                    self.is_noted = true;
                }
                Next::Stop => return Ok(()),
            }
            self.prepare_ahead()?;
        }
    }

    fn next(&self) -> Next {
        let mut slot = self.shared.slot();
        loop {
            if let Some(step) = slot.purge.take() {
                return Next::Purge(step);
            }
            if std::mem::take(&mut slot.is_marker_damaged) {
                return Next::RewriteMarker;
            }
            if std::mem::take(&mut slot.is_space_scarce) {
                return Next::PreallocateFully;
            }
            if let Some(batch) = slot.todo.take() {
                return Next::Write(batch, slot.drop_before.take());
            }
            if slot.stop {
                return Next::Stop;
            }
            slot = if self.is_noted {
                self.shared.work.wait(slot).expect("neither thread panics while it holds the slot")
            } else {
                let (slot, timeout) = self
                    .shared
                    .work
                    .wait_timeout(slot, IDLE)
                    .expect("neither thread panics while it holds the slot");
                if timeout.timed_out() && slot.todo.is_none() && !slot.stop {
                    return Next::Idle;
                }
                slot
            };
        }
    }

    fn write(&mut self, mut batch: Batch) -> Result<(), StorageError> {
        let bytes = batch.len_bytes() as u64;
        let len_before = self.wal.len_bytes();
        let last = batch.last_lsn().expect("a batch that was submitted has records");
        while !batch.is_written() {
            let began = Instant::now();
            self.wal.write(&mut batch)?;
            let durable = self.wal.sync()?;
            let took_us = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
            self.shared.progress.durable.store(durable.0, Ordering::Release);
            self.shared.slot().sync_us.record(took_us);
            if !batch.is_written() {
                self.shared.news.notify_one();
            }
        }
        assert_eq!(self.wal.durable(), last, "a batch is durable when it is written and synced");
        self.shared.progress.bytes.store(self.wal.len_bytes(), Ordering::Relaxed);
        // This includes the padding, which is most of what small batches take.
        self.written_since_ahead += self.wal.len_bytes().saturating_sub(len_before);
        self.is_noted = false;
        self.is_ahead = false;
        let mut slot = self.shared.slot();
        slot.syncs.record(bytes);
        slot.done.push(batch);
        drop(slot);
        self.shared.news.notify_one();
        Ok(())
    }

    fn purge(&mut self, step: PurgeStep) -> Result<(), StorageError> {
        let event = match step {
            PurgeStep::Begin => Event::PurgeBegun(self.wal.begin_purge()?),
            PurgeStep::Finish => self.wal.finish_purge().map(|()| Event::PurgeFinished)?,
        };
        self.is_ahead = false;
        self.shared.progress.bytes.store(self.wal.len_bytes(), Ordering::Relaxed);
        self.shared.slot().purge_result = Some(event);
        self.shared.news.notify_one();
        Ok(())
    }

    /// Prepares space for the next frames: all of it when idle, a piece at a time when busy.
    fn prepare_ahead(&mut self) -> Result<(), StorageError> {
        while !self.is_ahead {
            if !self.is_noted && self.written_since_ahead < self.ahead_every {
                return Ok(());
            }
            self.written_since_ahead = 0;
            self.is_ahead = if self.is_noted {
                self.wal.prepare_ahead(AHEAD_BYTES)?
            } else {
                self.wal.prepare_while_busy(AHEAD_BYTES)?
            };
            let slot = self.shared.slot();
            if slot.todo.is_some() || slot.stop {
                return Ok(());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
