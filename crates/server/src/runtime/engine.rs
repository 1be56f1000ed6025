//! The thread that owns sockets, parsing, protocol and replies: one tokio `LocalRuntime`, whose tasks call the node directly.
//!
//! A task with input for the node, from a client's socket or from a peer, records it and marks the node as touched. The first such task
//! wakes the task that runs batches. The runtime runs tasks in the order in which they were woken, and one poll of the operating system wakes
//! all that are ready before any of them runs. So the batch comes after all of them, without a timer and without counting.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use keypact_console::backend::Request;
use keypact_console::probes::Question;
use keypact_front::cores::metrics;
use keypact_front::dispatch::stop::{PlannedStop, STOP_POLL_NS};
use keypact_front::figures::report::Report;
use keypact_node::Event;
use keypact_storage::StorageError;
use tokio::sync::{Notify, mpsc};
use tokio::task::{AbortHandle, spawn_local};

use super::gathering::{self, Wait};
use super::workers::Finished;
use super::{Core, Done, turns};
use crate::disk::Answer;
use crate::peer::Credentials;
use crate::platform::clock;
use crate::shutdown::StopCause;
use crate::{ServeError, Shutdown};

/// A leader that expects more writes polls for this long before it sleeps.
const AWAKE_NS: u64 = 50_000;
/// Once a turn is this long, sockets and timers are polled before the next batch.
const LONG_TURN_NS: u64 = 1_000_000;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// The connections that maintenance visits before it lets other tasks run.
const SWEEP_CONNECTIONS: usize = 1_024;

/// What all tasks of the node's thread share.
pub(crate) struct Engine {
    pub(crate) credentials: Credentials,
    pub(crate) core: RefCell<Core>,
    is_touched: Cell<bool>,
    touched: Notify,
    /// When the timer task will look next; `u64::MAX`: when it is notified.
    armed_ns: Cell<u64>,
    rearm: Notify,
    failure: RefCell<Option<ServeError>>,
    failed: Notify,
    /// `SHUTDOWN` triggers this one, because the one that the caller of `run` holds may be shared with other nodes.
    stop_by_client: Shutdown,
}

impl Engine {
    pub(crate) fn new(core: Core, credentials: Credentials) -> Rc<Engine> {
        Rc::new(Engine {
            credentials,
            core: RefCell::new(core),
            is_touched: Cell::new(false),
            touched: Notify::new(),
            armed_ns: Cell::new(u64::MAX),
            rearm: Notify::new(),
            failure: RefCell::new(None),
            failed: Notify::new(),
            stop_by_client: Shutdown::new(),
        })
    }

    /// The node and its world, once all tasks have ended.
    pub(crate) fn into_core(self) -> Core {
        self.core.into_inner()
    }

    /// There is something for a batch.
    #[inline]
    pub(crate) fn touch(&self) {
        if !self.is_touched.replace(true) {
            self.touched.notify_one();
        }
    }

    /// Puts an input into the inbox.
    pub(crate) fn input(&self, input: Event) {
        self.core.borrow_mut().front.host.inbox.push(input);
        self.touch();
    }

    /// The node can't go on.
    pub(crate) fn fail(&self, error: ServeError) {
        self.failure.borrow_mut().get_or_insert(error);
        self.failed.notify_one();
    }

    /// Starts a task. If it panics, which is a bug, the node stops: it does not go on with half of itself.
    pub(crate) fn spawn(
        self: &Rc<Self>,
        name: &'static str,
        task: impl Future<Output = ()> + 'static,
    ) -> AbortHandle {
        self.spawn_boxed(name, Box::pin(task))
    }

    /// Tokio's code for a task is large, and is compiled for each type of future.
    fn spawn_boxed(
        self: &Rc<Self>,
        name: &'static str,
        task: Pin<Box<dyn Future<Output = ()>>>,
    ) -> AbortHandle {
        let guard = PanicGuard { engine: self.clone(), name };
        spawn_local(async move {
            let _guard = guard;
            task.await;
        })
        .abort_handle()
    }

    /// Waits until the node can't go on.
    pub(crate) async fn failure(&self) -> ServeError {
        loop {
            if let Some(error) = self.failure.borrow_mut().take() {
                return error;
            }
            self.failed.notified().await;
        }
    }

    /// Starts the task that runs batches, and those that wake it. Other threads notify `news`.
    pub(super) fn start_event_loop(self: &Rc<Self>, news: Arc<Notify>) {
        self.spawn("batches", self.clone().run_batches());
        self.spawn("timer", self.clone().run_timer());
        self.spawn("maintenance", self.clone().maintain());
        self.spawn("threads", self.clone().follow_threads(news));
        if self.core.borrow().setup.options.gateway {
            self.spawn("gateway", self.clone().watch_attachment());
        }
    }

    /// Runs batches until the node fails.
    async fn run_batches(self: Rc<Self>) {
        loop {
            self.touched.notified().await;
            self.is_touched.set(false);
            if self.failure.borrow().is_some() {
                return;
            }
            let result = self.core.borrow_mut().batch();
            if let Err(error) = result {
                return self.fail(error);
            }
            let wait = self.core.borrow().gathering.wait;
            if self.after_batch() {
                // Otherwise one busy client could keep peers and timers waiting.
                turns::yield_now().await;
            } else if wait != Wait::Sleep {
                if wait == Wait::Pause && !self.is_touched.get() {
                    std::thread::sleep(gathering::PAUSE);
                }
                self.stay_awake().await;
            }
        }
    }

    /// Runs a batch if there is input or a timer is due, for a caller that takes the place of the event loop. Returns whether it did.
    pub(super) fn run_due_batch(self: &Rc<Self>) -> Result<bool, ServeError> {
        if let Some(error) = self.failure.take() {
            return Err(error);
        }
        let (is_touched, now_ns) = (self.is_touched.replace(false), clock::now_ns());
        if !is_touched && self.core.borrow().wake_at_ns() > now_ns {
            return Ok(false);
        }
        self.core.borrow_mut().fire_timer(now_ns);
        self.core.borrow_mut().batch()?;
        self.after_batch();
        Ok(true)
    }

    /// Does what a batch has asked for. Returns whether other tasks must run before the next one.
    fn after_batch(self: &Rc<Self>) -> bool {
        if self.core.borrow().io().has_new_roster {
            self.follow_roster();
        }
        self.spawn_client_tasks();
        self.spawn_link_tasks();
        let core = self.core.borrow();
        if core.front.stopping.is_requested {
            self.stop_by_client.stop();
        }
        let io = core.io();
        let has_work = core.front.host.world.clients.has_work() || io.links.has_work();
        if has_work || !core.front.host.inbox.is_empty() || io.io_threads.has_work() {
            self.touch();
        }
        if core.wake_at_ns() < self.armed_ns.get() {
            self.rearm.notify_one();
        }
        has_work || core.batch_ended_ns.saturating_sub(turns::began_ns()) > LONG_TURN_NS
    }

    /// Once a second: frees idle memory, and follows the limit on it.
    pub(super) async fn maintain(self: Rc<Self>) {
        loop {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            let ids = self.core.borrow().front.host.world.clients.ids();
            for slice in ids.chunks(SWEEP_CONNECTIONS) {
                self.core.borrow_mut().front.sweep(slice);
                tokio::task::yield_now().await;
            }
            let core = &mut *self.core.borrow_mut();
            let now_ns = clock::now_ns();
            core.io_mut().workers.stop_idle_threads(now_ns);
            // A container can be resized while it runs.
            if let Some(bytes) = crate::platform::memory::limit_bytes() {
                core.front.cores.set_memory_limit(&mut core.front.host, bytes);
            }

            core.purger.follow(core.front.host.node.options());
            core.front.host.inbox.shrink_to(1_024);
            if let Some(release_memory) = core.setup.options.release_memory {
                release_memory();
            }
            self.touch();
        }
    }

    /// Looks at the sockets for a moment instead of going to sleep: clients that were just answered are about to ask again, and each that
    /// had to wake this thread would pay for it.
    async fn stay_awake(&self) {
        let until_ns = clock::now_ns() + AWAKE_NS;
        while !self.is_touched.get() && clock::now_ns() < until_ns {
            turns::yield_now().await;
        }
    }

    /// Wakes the node when it wants to be woken. One timer for the whole node, which is set anew only for an earlier wish: a later one is
    /// found when the timer fires.
    pub(crate) async fn run_timer(self: Rc<Self>) {
        loop {
            let wish_ns = self.core.borrow().wake_at_ns();
            self.armed_ns.set(wish_ns);
            let now_ns = clock::now_ns();
            if wish_ns <= now_ns {
                // Sockets are looked at first. A node that works in slices has its next wish due when a slice ends, and would read from no
                // peer until `BATCH_TASKS` of them are done.
                turns::yield_now().await;
                self.core.borrow_mut().fire_timer(now_ns);
                self.armed_ns.set(u64::MAX);
                self.touch();
                self.rearm.notified().await;
                continue;
            }
            let sleep = async {
                match wish_ns {
                    u64::MAX => pending().await,
                    _ => tokio::time::sleep(Duration::from_nanos(wish_ns - now_ns)).await,
                }
            };
            tokio::select! {
                () = sleep => {}
                () = self.rearm.notified() => {}
            }
        }
    }

    /// Runs a batch whenever the log thread or an I/O thread has news.
    pub(crate) async fn follow_threads(self: Rc<Self>, news: Arc<Notify>) {
        loop {
            news.notified().await;
            self.touch();
        }
    }

    /// Takes the answers of the checkpoint thread or of the feed thread.
    pub(crate) async fn receive_disk_answers(self: Rc<Self>, mut answers: mpsc::Receiver<Answer>) {
        loop {
            match answers.recv().await {
                Some(Ok(input)) => self.input(input),
                Some(Err(error)) => return self.fail(error.into()),
                None => return self.fail(StorageError::Failed.into()),
            }
        }
    }

    /// Takes the workers' results. A job that panicked stops the node, as a task does.
    pub(super) async fn receive_job_results(self: Rc<Self>, mut results: mpsc::UnboundedReceiver<Finished>) {
        while let Some(finished) = results.recv().await {
            let core = &mut *self.core.borrow_mut();
            match core.io_mut().workers.finish(finished, clock::now_ns()) {
                Done::Job(job) => core.front.host.inbox.push(Event::JobDone(job)),
                Done::Front(result) => core.front.finish_work(result),
                Done::Panicked => return self.fail(ServeError::Panicked { task: "worker" }),
            }
            self.touch();
        }
    }

    /// Connects the node to etcd, if its catalog is there. The thread ends with the node's runtime.
    pub(crate) fn start_etcd(self: &Rc<Self>) -> io::Result<()> {
        let core = &mut *self.core.borrow_mut();
        let Some(config) = core.setup.options.etcd.clone() else { return Ok(()) };
        let applied_index = core.front.host.node.catalog().applied_index();
        let (requests, mut events) = crate::etcd::spawn(config, &core.setup.identity, applied_index)?;
        core.io_mut().etcd = Some(requests);
        let engine = self.clone();
        self.spawn("etcd", async move {
            while let Some(event) = events.recv().await {
                engine.input(Event::CatalogStore(event));
            }
            engine.fail(ServeError::Panicked { task: "etcd" });
        });
        Ok(())
    }

    /// Waits for `shutdown`, for a client's `SHUTDOWN` or for a surplus core's retirement, and then until the node may end.
    pub(super) async fn stop_on_request(&self, shutdown: &Shutdown, acceptors: &[AbortHandle]) {
        let is_surplus = self.core.borrow().setup.options.is_surplus_core();
        let cause = tokio::select! {
            () = shutdown.asked() => StopCause::Caller,
            () = self.stop_by_client.asked() => StopCause::Client,
            () = self.retirement(), if is_surplus => StopCause::Retirement,
        };
        shutdown.record_cause(cause);
        let supervisor = self.core.borrow().setup.options.supervisor.clone();
        if let (StopCause::Client, Some(supervisor)) = (cause, &supervisor) {
            supervisor.announce_shutdown();
        }
        let mut stop = PlannedStop::begin(&mut self.core.borrow_mut().front);
        if supervisor.is_some() {
            stop.await_siblings();
        }
        while !stop.advance(&mut self.core.borrow_mut().front) {
            if !stop.accepts_clients() {
                acceptors.iter().for_each(AbortHandle::abort);
            }
            if let Some(supervisor) = supervisor.as_ref().filter(|_| stop.is_serving_siblings()) {
                supervisor.announce_drained();
                if supervisor.is_released() {
                    stop.leave_siblings();
                }
            }
            self.touch();
            tokio::time::sleep(Duration::from_nanos(STOP_POLL_NS)).await;
        }
    }

    /// Answers the console, and has the front end take its samples.
    pub(super) async fn serve_console(self: Rc<Self>, mut requests: mpsc::Receiver<Request>) {
        let console = self.core.borrow().io().console.clone();
        let mut ticks = tokio::time::interval(MAINTENANCE_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        loop {
            let request = tokio::select! {
                _ = ticks.tick() => None,
                Some(request) = requests.recv() => Some(request),
            };
            let front = &mut self.core.borrow_mut().front;
            console.close_finished(front);
            match request {
                Some(request) => console.answer(front, request),
                None => front.tick(),
            }
            self.touch();
        }
    }

    /// Answers the admin HTTP thread with reports.
    pub(crate) async fn answer_http(self: Rc<Self>, mut questions: mpsc::Receiver<Question>) {
        while let Some(question) = questions.recv().await {
            let front = &mut self.core.borrow_mut().front;
            let report = match &question.viewer {
                Some(viewer) => Report::for_viewer(&front.sources(), viewer),
                None => Report::of(&front.sources()),
            };
            // Whoever asked may have gone.
            let _ = question.answer.send(Box::new(report));
            if let Some(siblings) = question.siblings.filter(|_| metrics::covers_service(&front.host)) {
                front.cores.scrapes.start(&mut front.host, Box::new(|texts| _ = siblings.send(texts)));
                self.touch();
            }
        }
    }
}

/// Notifies the engine of a task that panicked.
struct PanicGuard {
    engine: Rc<Engine>,
    name: &'static str,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.engine.fail(ServeError::Panicked { task: self.name });
        }
    }
}
