//! The threads that run jobs. The node decides what runs when, so a job never queues here: it gets an idle thread or a new one.
//!
//! The main thread owns the list of idle threads. It shares no lock with a worker, which has a lower priority and could be preempted while
//! holding one. Workers are never joined: a job does no I/O, so shutdown need not wait for it.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use keypact_node::internal::{Job, JobId};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::platform;

/// Twice the usual stack of a main thread. Only the pages that are used take memory.
const STACK_BYTES: usize = 16 << 20;
/// A thread that is idle for this long exits.
const IDLE_NS: u64 = 60_000_000_000;
/// The allocator keeps what other threads have freed until the thread that allocated it asks for its release.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// The only way to reach a thread, which exits when this is dropped. It travels with the job and returns with the result.
struct Handle(Sender<(Job, Handle)>);

/// What a worker reports.
pub(super) struct Finished {
    /// `None` if the job panicked.
    job: Option<JobId>,
    thread: Handle,
}

pub(crate) struct Workers {
    /// With the time at which each became idle, oldest first.
    idle: Vec<(Handle, u64)>,
    results: UnboundedSender<Finished>,
    release_memory: Option<fn()>,
}

impl Workers {
    /// The channel holds at most one result for each thread.
    pub(super) fn new(release_memory: Option<fn()>) -> (Workers, UnboundedReceiver<Finished>) {
        let (results, receiver) = unbounded_channel();
        (Workers { idle: Vec::new(), results, release_memory }, receiver)
    }

    /// Starts a job. Returns it if the system refuses another thread.
    pub(super) fn spawn(&mut self, job: Job) -> Option<Job> {
        match self.idle.pop().map_or_else(|| self.start_thread(), |(thread, _)| Ok(thread)) {
            Ok(thread) => thread.0.clone().send((job, thread)).err().map(|unsent| unsent.0.0),
            Err(error) => {
                tracing::warn!(%error, "cannot start a worker thread; the job runs on the main thread");
                Some(job)
            }
        }
    }

    fn start_thread(&self) -> io::Result<Handle> {
        let (sender, jobs) = channel();
        let (results, release_memory) = (self.results.clone(), self.release_memory);
        let thread = std::thread::Builder::new().name("worker".to_owned()).stack_size(STACK_BYTES);
        thread.spawn(move || work(&jobs, &results, release_memory))?;
        Ok(Handle(sender))
    }

    /// Takes a thread back. Returns its job, or `None` if that panicked.
    pub(super) fn finish(&mut self, Finished { job, thread }: Finished, now_ns: u64) -> Option<JobId> {
        self.idle.push((thread, now_ns));
        job
    }

    pub(super) fn stop_idle_threads(&mut self, now_ns: u64) {
        self.idle.retain(|(_, since_ns)| now_ns.saturating_sub(*since_ns) < IDLE_NS);
    }
}

fn work(jobs: &Receiver<(Job, Handle)>, results: &UnboundedSender<Finished>, release_memory: Option<fn()>) {
    platform::lower_thread_priority();
    let mut released = Instant::now();
    loop {
        match jobs.recv_timeout(RELEASE_INTERVAL) {
            Ok((job, thread)) => {
                let job = catch_unwind(AssertUnwindSafe(|| job.run())).ok();
                // The node may have stopped.
                let _ = results.send(Finished { job, thread });
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if let Some(release_memory) = release_memory.filter(|_| released.elapsed() >= RELEASE_INTERVAL) {
            release_memory();
            released = Instant::now();
        }
    }
}
