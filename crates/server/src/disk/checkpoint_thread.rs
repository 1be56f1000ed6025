//! Checkpoints' own thread: writes them, reads them for peers, takes those that come from peers; at a limited rate, so that the log's
//! syncs need not wait behind many megabytes.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keypact_data::internal::spill::{ExpandError, LinkedFiles};
use keypact_node::Event;
use keypact_node::internal::CheckpointLinks;
use keypact_protocol::{GroupId, NodeId, SnapshotChunk};
use keypact_storage::checkpoint_jobs::{CheckpointJobs, Received};
use keypact_storage::{Checkpoints, Disk, Folder, RateLimit, StorageError};
use tokio::sync::mpsc;

use crate::settings::DEFAULT_CHECKPOINT_RATE;

/// A job that writes waits until the disk has this much space.
const JOB_BYTES: u64 = 2 << 20;
const SPACE_POLL: Duration = Duration::from_millis(100);
/// Bytes that may be written at once.
const BURST_BYTES: u64 = 256 << 10;

/// Reads that may wait; for more the node is told that they failed, and asks again later.
const READS: usize = 128;
/// Answers that may wait for the node; then the thread waits.
pub(crate) const ANSWERS: usize = 64;

/// What the node asks. Each is answered, except the rewrite of the small files that this thread owns.
#[derive(Debug)]
pub(crate) enum Job {
    Begin { group: GroupId, meta: Bytes },
    Chunk { group: GroupId, bytes: Bytes },
    Finish { group: GroupId, files: Option<LinkedFiles> },
    Read { group: GroupId, to: NodeId, chunk: u32 },
    Incoming { group: GroupId, chunk: SnapshotChunk },
    Delete { group: GroupId },
    RaiseFormat { version: u32 },
    RewriteSmallFiles,
}

/// An answer for the node, or what ends it.
pub(crate) type Answer = Result<Event, StorageError>;

/// The node's end.
#[derive(Debug)]
pub(crate) struct CheckpointThread {
    jobs: Option<Sender<Job>>,
    /// Reads that wait.
    reads: Arc<AtomicUsize>,
    /// See [`CheckpointThread::hurry`].
    hurries: Arc<AtomicBool>,
    /// See [`CheckpointThread::speed_up`].
    speedup: Arc<AtomicU64>,
    has_default_rate: bool,
    is_rewriting: Arc<AtomicBool>,
    files: Arc<AtomicUsize>,
    /// Jobs that are queued or running.
    unfinished: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

impl CheckpointThread {
    /// Starts the thread; at most `bytes_per_second` are written on average. Writing pauses while `directory` is full.
    pub(crate) fn spawn<D>(
        checkpoints: Checkpoints<D>,
        links: CheckpointLinks,
        folder: Folder<D>,
        directory: Option<PathBuf>,
        bytes_per_second: u64,
        answers: mpsc::Sender<Answer>,
    ) -> io::Result<CheckpointThread>
    where
        D: Disk + Send + 'static,
        D::File: Send + Sync,
    {
        let (jobs, queue) = channel();
        let reads = Arc::new(AtomicUsize::new(0));
        let hurries = Arc::new(AtomicBool::new(false));
        let speedup = Arc::new(AtomicU64::new(1));
        let is_rewriting = Arc::new(AtomicBool::new(false));
        let files = Arc::new(AtomicUsize::new(0));
        let unfinished = Arc::new(AtomicUsize::new(0));
        let writer = Writer {
            checkpoints: CheckpointJobs::new(checkpoints),
            links,
            folder,
            directory,
            files: files.clone(),
            unfinished: unfinished.clone(),
            rate: RateLimit::new(bytes_per_second, BURST_BYTES),
            began: Instant::now(),
            later: Vec::new(),
            reads: reads.clone(),
            hurries: hurries.clone(),
            speedup: speedup.clone(),
            is_rewriting: is_rewriting.clone(),
            answers,
        };
        let thread =
            std::thread::Builder::new().name("checkpoint".to_owned()).spawn(move || writer.run(&queue))?;
        Ok(CheckpointThread {
            jobs: Some(jobs),
            reads,
            hurries,
            speedup,
            has_default_rate: bytes_per_second == DEFAULT_CHECKPOINT_RATE,
            is_rewriting,
            files,
            unfinished,
            thread: Some(thread),
        })
    }

    /// Queues a job. The node bounds their number.
    pub(crate) fn ask(&self, job: Job) {
        self.unfinished.fetch_add(1, Ordering::Relaxed);
        // If the thread has ended, the node learns it from the closed channel of answers.
        let _ = self.jobs.as_ref().expect("open until it is dropped").send(job);
    }

    /// Has the directory's version, its identity and the list of checkpoints written again, unless that is already queued.
    pub(crate) fn rewrite_small_files(&self) {
        if !self.is_rewriting.swap(true, Ordering::Relaxed) {
            self.ask(Job::RewriteSmallFiles);
        }
    }

    /// Whether all jobs are done. The rate may still delay their answers.
    pub(crate) fn is_idle(&self) -> bool {
        self.unfinished.load(Ordering::Acquire) == 0
    }

    /// How many files the checkpoints keep open.
    pub(crate) fn open_files(&self) -> usize {
        self.files.load(Ordering::Relaxed)
    }

    /// Whether checkpoints are written as fast as the disk takes them: until one is done the log can't get shorter.
    pub(crate) fn hurry(&self, hurries: bool) {
        self.hurries.store(hurries, Ordering::Relaxed);
    }

    /// Lets writes exceed the default rate by this factor. A rate that the operator has chosen always holds.
    pub(crate) fn speed_up(&self, factor: u64) {
        if self.has_default_rate {
            self.speedup.store(factor, Ordering::Relaxed);
        }
    }

    /// Asks for a chunk for a peer, unless too many such wait; whether it was asked for.
    pub(crate) fn read(&self, group: GroupId, to: NodeId, chunk: u32) -> bool {
        if self.reads.load(Ordering::Relaxed) >= READS {
            return false;
        }
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.ask(Job::Read { group, to, chunk });
        true
    }
}

impl Drop for CheckpointThread {
    /// The folder's lock lives as long as the thread: it must be gone when whoever dropped this goes on.
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Writer<D: Disk> {
    checkpoints: CheckpointJobs<D>,
    links: CheckpointLinks,
    folder: Folder<D>,
    directory: Option<PathBuf>,
    rate: RateLimit,
    began: Instant,
    /// Answers that the rate holds back.
    later: Vec<(Instant, Event)>,
    reads: Arc<AtomicUsize>,
    hurries: Arc<AtomicBool>,
    speedup: Arc<AtomicU64>,
    is_rewriting: Arc<AtomicBool>,
    files: Arc<AtomicUsize>,
    unfinished: Arc<AtomicUsize>,
    answers: mpsc::Sender<Answer>,
}

impl<D: Disk> Writer<D> {
    fn run(mut self, jobs: &Receiver<Job>) {
        loop {
            self.answer_due();
            self.files.store(self.checkpoints.open_files(), Ordering::Relaxed);
            let next = self.later.iter().map(|(at, _)| *at).min();
            let job = match next {
                Some(at) => jobs.recv_timeout(at.saturating_duration_since(Instant::now())),
                None => jobs.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            match job {
                Ok(job) if !self.wait_for_space(&job) => return,
                Ok(job) => {
                    if let Err(error) = self.take(job) {
                        // If nobody listens the node is stopping anyway.
                        let _ = self.answers.blocking_send(Err(error));
                        return;
                    }
                    self.unfinished.fetch_sub(1, Ordering::Release);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// A failed write would stop the node, which can still serve reads. Returns false if it stops meanwhile.
    fn wait_for_space(&self, job: &Job) -> bool {
        let directory =
            self.directory.as_ref().filter(|_| !matches!(job, Job::Read { .. } | Job::Delete { .. }));
        while directory.is_some_and(|path| {
            super::space::measure(path).is_ok_and(|usage| usage.available_bytes < JOB_BYTES)
        }) {
            if self.answers.is_closed() {
                return false;
            }
            std::thread::sleep(SPACE_POLL);
        }
        true
    }

    fn answer_due(&mut self) {
        let now = Instant::now();
        let (due, later): (Vec<_>, Vec<_>) = self.later.drain(..).partition(|(at, _)| *at <= now);
        self.later = later;
        due.into_iter().for_each(|(_, input)| self.answer(input));
    }

    fn answer(&self, input: Event) {
        let _ = self.answers.blocking_send(Ok(input));
    }

    /// Answers at once, but after all delayed answers: a late one could be mistaken for that of another snapshot or replica.
    fn answer_in_order(&mut self, input: Event) {
        std::mem::take(&mut self.later).into_iter().for_each(|(_, delayed)| self.answer(delayed));
        self.answer(input);
    }

    /// Answers once so many bytes may have been written.
    fn answer_at_rate(&mut self, bytes: usize, input: Event) {
        if self.hurries.load(Ordering::Relaxed) {
            return self.answer_in_order(input);
        }
        let now = Instant::now();
        let now_ns = u64::try_from(now.duration_since(self.began).as_nanos()).unwrap_or(u64::MAX);
        match self.rate.permit(now_ns, bytes as u64 / self.speedup.load(Ordering::Relaxed)) {
            0 => self.answer(input),
            wait_ns => self.later.push((now + Duration::from_nanos(wait_ns), input)),
        }
    }

    /// Reads a chunk of the snapshot that the group's checkpoint stands for.
    fn read(
        &mut self,
        group: GroupId,
        to: NodeId,
        number: u32,
    ) -> Result<Option<SnapshotChunk>, ExpandError<StorageError>> {
        let checkpoints = &self.checkpoints;
        if self.links.files(group).is_none() {
            return checkpoints.read(group, number).map_err(ExpandError::Checkpoint);
        }
        let expanded =
            self.links.read(group, to, number, &mut |index| checkpoints.read_bytes(group, index))?;
        Ok(expanded.and_then(|(bytes, is_last)| checkpoints.as_snapshot_chunk(group, number, bytes, is_last)))
    }

    fn take(&mut self, job: Job) -> Result<(), StorageError> {
        match job {
            Job::Begin { group, meta } => {
                self.checkpoints.begin(group, &meta)?;
                self.answer(Event::CheckpointChunkWanted(group));
            }
            Job::Chunk { group, bytes } => {
                self.checkpoints.write(group, &bytes)?;
                self.answer_at_rate(bytes.len(), Event::CheckpointChunkWanted(group));
            }
            Job::Finish { group, files } => {
                let files = files.map(|files| self.links.prepare(files)).transpose().map_err(sync_failure)?;
                self.checkpoints.finish(group)?;
                self.links.on_replaced(group, files);
                self.answer(Event::Checkpointed(group));
            }
            Job::Read { group, to, chunk } => {
                self.reads.fetch_sub(1, Ordering::Relaxed);
                let chunk = self.read(group, to, chunk).unwrap_or_else(|error| {
                    // What the node has in memory is sound: it lives on, and writes another.
                    tracing::error!(%group, ?error, "cannot read a checkpoint; writing a new one");
                    self.answer(Event::LogLong(group));
                    None
                });
                self.answer(Event::CheckpointRead { group, to, chunk });
            }
            Job::Incoming { group, chunk } => match self.checkpoints.receive(group, &chunk)? {
                Received::Written => {
                    if chunk.last {
                        self.links.on_replaced(group, None);
                    }
                    self.answer_at_rate(
                        chunk.bytes.len(),
                        Event::IncomingTaken { group, chunk: chunk.chunk },
                    );
                }
                Received::Ignored => {}
                Received::Refused(error) => tracing::warn!(%group, %error, "abandoned a peer's snapshot"),
            },
            Job::Delete { group } => {
                self.checkpoints.delete(group)?;
                self.links.on_replaced(group, None);
                self.answer_in_order(Event::CheckpointDeleted(group));
            }
            Job::RewriteSmallFiles => {
                self.checkpoints.write_inventory()?;
                self.folder.rewrite()?;
                self.is_rewriting.store(false, Ordering::Relaxed);
            }
            Job::RaiseFormat { version } => {
                self.folder.raise_version(version)?;
                self.answer(Event::FormatRaised(version));
            }
        }
        Ok(())
    }
}

fn sync_failure(reason: String) -> StorageError {
    StorageError::Io {
        operation: "sync",
        file: String::from("a spill file"),
        source: io::Error::other(reason),
    }
}

#[cfg(test)]
mod tests;
