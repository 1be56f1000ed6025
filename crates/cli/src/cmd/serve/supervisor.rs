//! Runs one process for each core of a service, and starts again any that ends or hangs.
//!
//! A core is this same command with `--core`. It writes to the supervisor's standard error, and ends at once if the supervisor dies.
//! The supervisor gives it the settings and its clients' sockets. It reads no client's bytes, and the cores share their state as peers.

mod program;
mod stop_requests;
mod watchdog;

use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fs, io};

use keypact_node::internal::sorted::SortedMap;
use keypact_server::ServeError;
use keypact_server::internal::Dispatcher;
use rustix::process::{Pid, Signal, kill_process};

use self::program::Program;
pub(super) use self::program::adopt_supervisor_name;
pub(super) use self::stop_requests::StopRequests;
use self::watchdog::{HANG_LIMIT, Watchdog};
use super::core::{EXIT_RETIRED, EXIT_SHUTDOWN};
use crate::cores;
use crate::failure::Failure;
use crate::output::counted;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A core is started again after this, and after twice as long each time that it ends soon after its start.
const BACK_OFF: Duration = Duration::from_millis(100);
const BACK_OFF_MAX: Duration = Duration::from_secs(5);
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// How often a core is tried whose settings or disk need an operator.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// How long the cores of a supervisor that has just ended may take to release their directories.
const RELEASE_LIMIT: Duration = Duration::from_secs(2);

struct Process {
    child: Option<Child>,
    /// When it was last started, or is to be started.
    start_at: Instant,
    back_off: Duration,
    starts: u64,
    /// The exit code of its last run, if that needs an operator.
    failure: Option<u8>,
    watchdog: Watchdog,
    /// When its present process was killed because it hung.
    killed_at: Option<Instant>,
}

impl Process {
    fn new() -> Process {
        Process {
            child: None,
            start_at: Instant::now(),
            back_off: BACK_OFF,
            starts: 0,
            failure: None,
            watchdog: Watchdog::default(),
            killed_at: None,
        }
    }

    /// Whether it has run for a while since its last failure.
    fn has_recovered(&self) -> bool {
        self.child.is_some() && self.start_at.elapsed() >= STABLE_AFTER
    }

    fn is_hung(&mut self, silence: Duration) -> bool {
        let Some(child) = self.child.as_ref().filter(|_| self.killed_at.is_none()) else { return false };
        self.watchdog.is_hung(silence, || watchdog::waits_for_disk(child.id()))
    }

    /// Whether a stopping service waits for it. Even a killed process stays while its disk does not answer.
    fn is_awaited(&self) -> bool {
        self.child.is_some() && self.killed_at.is_none_or(|killed_at| killed_at.elapsed() < HANG_LIMIT)
    }

    fn signal(&self, signal: Signal) {
        if let Some(child) = &self.child {
            // It fails only if the process has just ended.
            let _ = kill_process(Pid::from_child(child), signal);
        }
    }

    /// Returns the exit status once the process has ended.
    fn reap(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        self.killed_at = None;
        Some(status)
    }

    /// Returns the time until the next start.
    fn schedule_restart(&mut self) -> Duration {
        if self.start_at.elapsed() >= STABLE_AFTER {
            self.back_off = BACK_OFF;
        }
        let delay = if self.failure.is_some() { RETRY_INTERVAL } else { self.back_off };
        self.back_off = (self.back_off * 2).min(BACK_OFF_MAX);
        self.start_at = Instant::now() + delay;
        delay
    }
}

pub(super) struct Supervisor {
    program: Program,
    directory: PathBuf,
    count: u8,
    /// By their numbers. Those above `count` run until the cluster has drained and removed them.
    cores: SortedMap<u8, Process>,
    dispatcher: Dispatcher,
    requests: StopRequests,
    /// The threads that delete the directories of removed cores.
    erasures: Vec<JoinHandle<()>>,
}

impl Supervisor {
    pub(super) fn new(
        directory: &Path,
        count: u8,
        dispatcher: Dispatcher,
        requests: StopRequests,
    ) -> Result<Supervisor, Failure> {
        let program = Program::locate()
            .map_err(|error| Failure::cannot(format!("cannot locate the keypact executable: {error}")))?;
        let numbers = (1..=count).chain(cores::stored(directory));
        let cores = numbers.map(|number| (number, Process::new())).collect();
        let directory = directory.to_owned();
        Ok(Supervisor { program, directory, count, cores, dispatcher, requests, erasures: Vec::new() })
    }

    /// Returns the last line of the log.
    pub(super) fn run(mut self) -> Result<String, Failure> {
        let ending = loop {
            if self.requests.has_any() || self.dispatcher.has_shutdown() {
                break Ok(());
            }
            if let Some(ending) = self.review() {
                break ending;
            }
            // A core that stops alone waits for no sibling, since those go on taking commands.
            self.dispatcher.release_drained_cores();
            self.dispatch();
        };
        self.stop().and(ending)?;
        Ok(format!("{} stopped as asked", counted(self.count, "core")))
    }

    /// Passes clients on for one interval, and then kills the cores that hang.
    fn dispatch(&mut self) {
        let began = Instant::now();
        while let Some(left) = POLL_INTERVAL.checked_sub(began.elapsed()) {
            self.dispatcher.turn(left);
        }
        for (number, process) in &mut self.cores {
            let silence = self.dispatcher.silence(*number);
            if process.is_hung(silence) {
                tracing::error!(core = number, ?silence, "a core does not respond, and is killed");
                process.signal(Signal::KILL);
                process.killed_at = Some(Instant::now());
            }
        }
    }

    /// Reaps the cores that have ended, and starts those that are due. Returns how the service ends, if it must.
    fn review(&mut self) -> Option<Result<(), Failure>> {
        for number in self.cores.keys().copied().collect::<Vec<_>>() {
            if let Some(status) = self.cores.get_mut(&number).and_then(Process::reap)
                && let Some(ending) = self.on_exit(number, status)
            {
                return Some(ending);
            }
        }
        let is_due = |process: &Process| process.child.is_none() && Instant::now() >= process.start_at;
        for (number, process) in self.cores.iter_mut().filter(|(_, process)| is_due(process)) {
            process.start_at = Instant::now();
            process.starts += 1;
            let input = self.dispatcher.connect(*number);
            match input.and_then(|input| self.program.spawn(*number, self.count, input)) {
                Ok(child) => {
                    tracing::info!(core = number, process = child.id(), "started a core");
                    process.child = Some(child);
                }
                Err(error) => {
                    let retry_in = process.schedule_restart();
                    tracing::error!(core = number, %error, ?retry_in, "cannot start a core");
                }
            }
        }
        None
    }

    fn on_exit(&mut self, number: u8, status: ExitStatus) -> Option<Result<(), Failure>> {
        let code = status.code().and_then(|code| u8::try_from(code).ok());
        if code == Some(EXIT_SHUTDOWN) {
            return Some(Ok(()));
        }
        if code == Some(EXIT_RETIRED) {
            self.cores.remove(&number);
            match start_erasing(&self.directory, number) {
                Ok(thread) => self.erasures.push(thread),
                Err(error) => {
                    tracing::warn!(core = number, %error, "cannot erase a surplus core's directory")
                }
            }
            return None;
        }
        let process = self.cores.get_mut(&number)?;
        process.failure = code.filter(|code| matches!(code, 2 | 3));
        // All cores have the same settings, so the first one speaks for them.
        let has_wrong_settings = number == 1 && process.starts == 1 && process.failure == Some(2);
        let restart_in = process.schedule_restart();
        if let Some(code) = process.failure.filter(|_| has_wrong_settings || !self.can_any_core_serve()) {
            return Some(Err(Failure { code, text: format!("core {number} cannot run, as it says above") }));
        }
        tracing::warn!(core = number, %status, ?restart_in, "a core has ended");
        None
    }

    fn can_any_core_serve(&self) -> bool {
        let with_nodes = cores::stored(&self.directory);
        let mut cores = self.cores.iter().filter(|(number, _)| **number == 1 || with_nodes.contains(number));
        cores.any(|(_, process)| process.failure.is_none() || process.has_recovered())
    }

    /// Stops all cores cleanly. A second signal ends them at once.
    fn stop(&mut self) -> Result<(), Failure> {
        self.dispatcher.begin_stop();
        for process in self.cores.values() {
            process.signal(Signal::TERM);
            // A core that someone has suspended would not see that signal.
            process.signal(Signal::CONT);
        }
        let mut result = Ok(());
        while self.cores.values().any(Process::is_awaited) {
            self.dispatch();
            for (number, process) in &mut self.cores {
                if process.reap().is_some_and(|status| status.code() == Some(3)) {
                    result =
                        Err(Failure { code: 3, text: format!("core {number} failed, as it says above") });
                }
            }
            if self.requests.has_second_signal() {
                self.cores.values().for_each(|process| process.signal(Signal::KILL));
                return Err(Failure::wrong("a second signal: ending at once"));
            }
        }
        // A panic of such a thread ends the process.
        self.erasures.drain(..).for_each(|thread| drop(thread.join()));
        result
    }
}

/// Gives the cores of a supervisor that has just ended time to release their directories. One that stays in use is reported later.
pub(super) fn await_directories(service: &Path) {
    let numbers: Vec<u8> = [1].into_iter().chain(cores::stored(service)).collect();
    let is_in_use = |number: &u8| {
        let identity = keypact_server::identity_of(&cores::directory(service, *number));
        identity.is_err_and(|error| error.exit_code() == 2)
    };
    let began = Instant::now();
    while numbers.iter().any(is_in_use) && began.elapsed() < RELEASE_LIMIT {
        thread::sleep(POLL_INTERVAL);
    }
}

/// Likewise for the ports, which the previous supervisor holds for a moment after its cores have ended.
pub(super) fn await_ports(
    bind: impl Fn() -> Result<Dispatcher, ServeError>,
) -> Result<Dispatcher, ServeError> {
    let began = Instant::now();
    loop {
        match bind() {
            Err(ServeError::Bind { source, .. } | ServeError::System { source, .. })
                if source.kind() == io::ErrorKind::AddrInUse && began.elapsed() < RELEASE_LIMIT =>
            {
                thread::sleep(POLL_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Erases on a thread of its own, because new clients would wait for the disk meanwhile.
fn start_erasing(service: &Path, number: u8) -> io::Result<JoinHandle<()>> {
    let directory = cores::directory(service, number);
    thread::Builder::new().name("erase".to_owned()).spawn(move || match erase(&directory) {
        Ok(()) => tracing::info!(core = number, "the surplus core has left the cluster, and is erased"),
        Err(error) => tracing::warn!(core = number, %error, "cannot erase a surplus core's directory"),
    })
}

/// Renames the directory first, so that a crash leaves no part of a node under a core's name.
fn erase(directory: &Path) -> io::Result<()> {
    let removed = directory.with_extension("removed");
    if removed.exists() {
        fs::remove_dir_all(&removed)?;
    }
    fs::rename(directory, &removed)?;
    fs::remove_dir_all(removed)
}
