//! A follower's process. Its threads are real, but only one runs at a time, and only while the simulator waits for it.
//!
//! A thread runs until it waits for the host. The next is drawn from those that are ready. Time passes only when none is.

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::panic::resume_unwind;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use keypact_migrate::failure::Failure;
use keypact_migrate::finish::FinishRequest;
use keypact_migrate::host::{self, Event, Simulation, Socket, Stream};
use keypact_simulator::{MILLISECOND_NS, Random, Violation};

use super::socket::{Pipe, SimulatedSocket};

/// More turns without any passing time mean that a thread is spinning.
const TURNS_MAX: u32 = 100_000;

/// Takes the request that a signal would make.
pub(super) type OnStart = Box<dyn FnOnce(FinishRequest) -> Result<(), Failure> + Send>;
/// The main thread of a command.
pub(super) type Program = Box<dyn FnOnce(OnStart) -> Result<(), Failure> + Send>;

#[derive(Default)]
struct Thread {
    /// With its count when the wait began.
    event: Option<(Event, u64)>,
    deadline_ns: Option<u64>,
    turn: Arc<Condvar>,
}

impl Thread {
    fn is_ready(&self, now_ns: u64) -> bool {
        self.deadline_ns.is_some_and(|deadline_ns| deadline_ns <= now_ns)
            || self.event.as_ref().is_some_and(|(event, count)| event.count() != *count)
    }
}

struct ProcessState {
    now_ns: u64,
    random: Random,
    threads: BTreeMap<u64, Thread>,
    last_thread: u64,
    running: Option<u64>,
    /// Since the simulator last ran.
    turns: u32,
    is_killed: bool,
    defect: Option<Violation>,
    lines: Vec<(Stream, String)>,
    opened: Vec<Arc<Pipe>>,
}

struct Scheduler {
    state: Mutex<ProcessState>,
    /// Notified when the simulator may continue.
    idle: Condvar,
    /// What the process's wall clock shows at time 0.
    wall_start_ms: u64,
}

impl Scheduler {
    fn new(now_ns: u64, wall_start_ms: u64, random: Random) -> Arc<Scheduler> {
        let state = ProcessState {
            now_ns,
            random,
            threads: BTreeMap::new(),
            last_thread: 0,
            running: None,
            turns: 0,
            is_killed: false,
            defect: None,
            lines: Vec::new(),
            opened: Vec::new(),
        };
        Arc::new(Scheduler { state: Mutex::new(state), idle: Condvar::new(), wall_start_ms })
    }

    fn state(&self) -> MutexGuard<'_, ProcessState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives the turn to a thread that is ready, or else to the simulator.
    fn dispatch(&self, state: &mut ProcessState) {
        state.turns += 1;
        if state.turns > TURNS_MAX {
            let defect = Violation::new("follower-waits", "a thread spins without waiting");
            return self.kill(state, Some(defect));
        }
        let ready = state.threads.iter().filter(|(_, thread)| thread.is_ready(state.now_ns));
        let ready: Vec<u64> = ready.map(|(number, _)| *number).collect();
        if ready.is_empty() {
            state.running = None;
            self.idle.notify_one();
        } else {
            let number = state.random.pick(&ready);
            state.running = Some(number);
            state.threads[&number].turn.notify_one();
        }
    }

    /// All threads then unwind at once. Their order does not matter, since unwinding only closes sockets.
    fn kill(&self, state: &mut ProcessState, defect: Option<Violation>) {
        // The first defect is the cause, and later ones may follow from the unwinding.
        if !state.is_killed {
            state.is_killed = true;
            state.defect = defect;
        }
        for thread in state.threads.values() {
            thread.turn.notify_one();
        }
        self.idle.notify_one();
    }

    fn await_turn(&self, state: MutexGuard<'_, ProcessState>, thread: u64) {
        let turn = Arc::clone(&state.threads[&thread].turn);
        let state = turn.wait_while(state, |state| state.running != Some(thread) && !state.is_killed);
        if state.unwrap_or_else(PoisonError::into_inner).is_killed {
            unwind();
        }
    }
}

/// Ends a killed thread. One that is unwinding already can only be waiting for another to end.
fn unwind() {
    if std::thread::panicking() {
        std::thread::yield_now();
    } else {
        resume_unwind(Box::new(()));
    }
}

impl Simulation for Scheduler {
    fn now(&self) -> Duration {
        Duration::from_nanos(self.state().now_ns)
    }

    fn wall_ms(&self) -> u64 {
        self.wall_start_ms + self.state().now_ns / MILLISECOND_NS
    }

    fn random(&self) -> u64 {
        self.state().random.bits()
    }

    fn print(&self, stream: Stream, line: &str) {
        self.state().lines.push((stream, line.to_owned()));
    }

    fn connect(self: Arc<Self>, address: &str) -> io::Result<Box<dyn Socket>> {
        let pipe = Arc::new(Pipe::new(address));
        self.state().opened.push(Arc::clone(&pipe));
        Ok(Box::new(SimulatedSocket::new(pipe, self)))
    }

    fn wait(&self, event: Option<&Event>, deadline: Option<Duration>) {
        let mut state = self.state();
        if state.is_killed {
            drop(state);
            return unwind();
        }
        // Without a running thread, the caller is the simulator.
        let Some(number) = state.running else { return };
        let thread = state.threads.get_mut(&number).expect("the running thread has not ended");
        thread.event = event.map(|event| (event.clone(), event.count()));
        thread.deadline_ns = deadline.map(|deadline| deadline.as_nanos().try_into().unwrap_or(u64::MAX));
        self.dispatch(&mut state);
        self.await_turn(state, number);
    }

    fn add_thread(&self) -> u64 {
        let state = &mut *self.state();
        state.last_thread += 1;
        state.threads.insert(state.last_thread, Thread { deadline_ns: Some(0), ..Thread::default() });
        state.last_thread
    }

    fn begin_thread(&self, thread: u64) {
        self.await_turn(self.state(), thread);
    }

    fn end_thread(&self, thread: u64) {
        let state = &mut *self.state();
        state.threads.remove(&thread);
        if state.is_killed { self.idle.notify_one() } else { self.dispatch(state) }
    }

    fn abort(&self, panic: &(dyn Any + Send)) {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
        self.kill(&mut self.state(), Some(Violation::new("no-panic", text.unwrap_or("(no message)"))));
    }
}

/// What a process has done since it last ran.
pub(super) struct Activity {
    pub(super) lines: Vec<(Stream, String)>,
    pub(super) opened: Vec<Arc<Pipe>>,
    pub(super) exit: Option<Result<(), Failure>>,
}

/// Dropping it kills it.
pub(super) struct Process {
    scheduler: Arc<Scheduler>,
    /// Set once the program handles signals.
    request: Arc<OnceLock<FinishRequest>>,
    exit: Arc<Mutex<Option<Result<(), Failure>>>>,
}

impl Process {
    pub(super) fn start(program: Program, now_ns: u64, wall_start_ms: u64, random: Random) -> Process {
        let scheduler = Scheduler::new(now_ns, wall_start_ms, random);
        let process = Process { scheduler, request: Arc::default(), exit: Arc::default() };
        let handled = Arc::clone(&process.request);
        let exit = Arc::clone(&process.exit);
        process.spawn(move || {
            let result = program(Box::new(move |request| {
                handled.get_or_init(|| request);
                Ok(())
            }));
            *exit.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
        });
        process
    }

    fn spawn(&self, body: impl FnOnce() + Send + 'static) {
        host::within(self.scheduler.clone(), || drop(host::thread::spawn(body)));
    }

    /// Sends Ctrl-C, which takes effect at the next run. Returns `false`, and does nothing, if the program does not handle that yet.
    pub(super) fn interrupt(&self) -> bool {
        let Some(request) = self.request.get().cloned() else { return false };
        self.spawn(move || {
            let _ = request.make();
        });
        true
    }

    /// Runs the threads until all of them wait.
    pub(super) fn run(&self, now_ns: u64) -> Result<Activity, Violation> {
        let mut state = self.scheduler.state();
        state.now_ns = now_ns;
        state.turns = 0;
        self.scheduler.dispatch(&mut state);
        let state =
            self.scheduler.idle.wait_while(state, |state| state.running.is_some() && !state.is_killed);
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        if let Some(defect) = &state.defect {
            return Err(defect.clone());
        }
        let exit = self.exit.lock().unwrap_or_else(PoisonError::into_inner).take();
        Ok(Activity {
            lines: std::mem::take(&mut state.lines),
            opened: std::mem::take(&mut state.opened),
            exit,
        })
    }

    /// When a thread is next due.
    pub(super) fn deadline_ns(&self) -> Option<u64> {
        self.scheduler.state().threads.values().filter_map(|thread| thread.deadline_ns).min()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let mut state = self.scheduler.state();
        self.scheduler.kill(&mut state, None);
        drop(self.scheduler.idle.wait_while(state, |state| !state.threads.is_empty()));
    }
}

/// Runs a part of a command that has one thread and no sockets. It takes no time, and its output is discarded.
pub(super) fn run_silently<T>(body: impl FnOnce() -> T) -> T {
    host::within(Scheduler::new(0, 0, Random::new(0)), body)
}

#[cfg(test)]
mod tests {
    use keypact_migrate::output::note;

    use super::*;

    /// Starts threads that each print their number.
    fn order_of_threads(seed: u64) -> Vec<String> {
        let program: Program = Box::new(|_| {
            (0..6).for_each(|number| drop(host::thread::spawn(move || note(number.to_string()))));
            Ok(())
        });
        let activity = Process::start(program, 0, 0, Random::new(seed)).run(0).unwrap();
        assert!(matches!(activity.exit, Some(Ok(()))));
        activity.lines.into_iter().map(|(_, line)| line).collect()
    }

    #[test]
    fn the_seed_decides_the_order_of_the_threads() {
        assert_eq!(order_of_threads(1).len(), 6);
        assert_eq!(order_of_threads(1), order_of_threads(1));
        assert!((2..10).any(|seed| order_of_threads(seed) != order_of_threads(1)));
    }

    #[test]
    fn a_panic_in_any_thread_is_a_violation() {
        let program: Program = Box::new(|_| {
            drop(host::thread::spawn(|| panic!("on purpose")));
            Ok(())
        });
        let violation = Process::start(program, 0, 0, Random::new(1)).run(0).err();
        assert_eq!(violation, Some(Violation::new("no-panic", "on purpose")));
    }
}
