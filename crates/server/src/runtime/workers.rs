//! The threads for long work. The node decides when its jobs run, so they never queue here: each gets an idle thread or a new one. The
//! front end's tasks, such as parsing large commands and freeing large replies, use the same threads.
//!
//! The main thread owns the list of idle threads. It shares no lock with a worker, which has a lower priority and could be preempted while
//! holding one. Workers are never joined: a job writes nothing that must last, so shutdown need not wait for it.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use keypact_front::connection::work::{Work, WorkResult};
use keypact_node::internal::{Job, JobId};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::{Options, platform};

/// Twice the usual stack of a main thread. Only the pages that are used take memory.
const STACK_BYTES: usize = 16 << 20;
/// A thread that is idle for this long exits.
const IDLE_NS: u64 = 60_000_000_000;
/// The allocator keeps what other threads have freed until the thread that allocated it asks for its release.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// Most of what a task allocates is freed soon after. So an idle thread asks after this long, and then at growing intervals.
const FIRST_RELEASE_PAUSE: Duration = Duration::from_millis(5);

/// What a task has produced.
pub(crate) enum Done {
    Job(JobId),
    Front(WorkResult),
    Panicked,
}

enum Task {
    Node(Job),
    Front(Work),
}

impl Task {
    fn run(self) -> Done {
        let run = || match self {
            Task::Node(job) => Done::Job(job.run()),
            Task::Front(work) => Done::Front(work()),
        };
        catch_unwind(AssertUnwindSafe(run)).unwrap_or(Done::Panicked)
    }
}

/// The only way to reach a thread, which exits when this is dropped. It travels with the task and returns with the result.
struct Handle(Sender<(Task, Handle)>);

/// What a worker reports.
pub(super) struct Finished {
    done: Done,
    /// `None` if the task ran on the main thread.
    thread: Option<Handle>,
}

pub(crate) struct Workers {
    /// With the time at which each became idle, oldest first.
    idle: Vec<(Handle, u64)>,
    /// The front end's tasks that have not started: at most one for each connection, and garbage.
    waiting: VecDeque<Task>,
    /// How many more of the front end's tasks may run.
    free_slots: usize,
    results: UnboundedSender<Finished>,
    release_memory: Option<fn()>,
    share_memory: Option<fn()>,
    /// Whether tasks run at once on the main thread, so that their instructions are counted.
    pub(super) is_inline: bool,
}

impl Workers {
    /// The channel holds at most one result for each running task.
    pub(super) fn new(options: &Options) -> (Workers, UnboundedReceiver<Finished>) {
        let (results, receiver) = unbounded_channel();
        let workers = Workers {
            idle: Vec::new(),
            waiting: VecDeque::new(),
            free_slots: options.worker_count(),
            results,
            release_memory: options.release_memory,
            share_memory: options.share_memory,
            is_inline: false,
        };
        (workers, receiver)
    }

    /// Starts a job of the node.
    pub(super) fn spawn(&mut self, job: Job) {
        self.start(Task::Node(job));
    }

    /// Runs a task of the server, after those that came before it.
    pub(crate) fn run(&mut self, work: Work) {
        self.waiting.push_back(Task::Front(work));
        self.start_waiting();
    }

    fn start_waiting(&mut self) {
        if let Some(task) = self.waiting.pop_front_if(|_| self.free_slots > 0) {
            self.free_slots -= 1;
            self.start(task);
        }
    }

    fn start(&mut self, task: Task) {
        if self.is_inline {
            return self.run_here(task);
        }
        match self.idle.pop().map_or_else(|| self.start_thread(), |(thread, _)| Ok(thread)) {
            Ok(thread) => {
                let is_sent = thread.0.clone().send((task, thread)).is_ok();
                assert!(is_sent, "a thread lives as long as its handle");
            }
            Err(error) => {
                tracing::warn!(%error, "cannot start a worker thread; the job runs on the main thread");
                self.run_here(task);
            }
        }
    }

    fn run_here(&self, task: Task) {
        // The node may be stopping.
        let _ = self.results.send(Finished { done: task.run(), thread: None });
    }

    fn start_thread(&self) -> io::Result<Handle> {
        let (sender, tasks) = channel();
        let results = self.results.clone();
        let Workers { release_memory, share_memory, .. } = *self;
        let thread = std::thread::Builder::new().name("worker".to_owned()).stack_size(STACK_BYTES);
        thread.spawn(move || {
            if let Some(share_memory) = share_memory {
                share_memory();
            }
            work(&tasks, &results, release_memory);
        })?;
        Ok(Handle(sender))
    }

    /// Takes a thread back, and returns its result.
    pub(super) fn finish(&mut self, Finished { done, thread }: Finished, now_ns: u64) -> Done {
        self.idle.extend(thread.map(|thread| (thread, now_ns)));
        if matches!(done, Done::Front(_)) {
            self.free_slots += 1;
            self.start_waiting();
        }
        done
    }

    pub(super) fn stop_idle_threads(&mut self, now_ns: u64) {
        self.idle.retain(|(_, since_ns)| now_ns.saturating_sub(*since_ns) < IDLE_NS);
    }
}

fn work(tasks: &Receiver<(Task, Handle)>, results: &UnboundedSender<Finished>, release_memory: Option<fn()>) {
    platform::lower_thread_priority();
    let mut released = Instant::now();
    let mut pause = RELEASE_INTERVAL;
    loop {
        let is_due = match tasks.recv_timeout(pause) {
            Ok((task, thread)) => {
                // The node may have stopped.
                let _ = results.send(Finished { done: task.run(), thread: Some(thread) });
                pause = FIRST_RELEASE_PAUSE;
                released.elapsed() >= RELEASE_INTERVAL
            }
            Err(RecvTimeoutError::Timeout) => {
                pause = (pause + pause / 4).min(RELEASE_INTERVAL);
                true
            }
            Err(RecvTimeoutError::Disconnected) => return,
        };
        if let Some(release_memory) = release_memory.filter(|_| is_due) {
            release_memory();
            released = Instant::now();
        }
    }
}
