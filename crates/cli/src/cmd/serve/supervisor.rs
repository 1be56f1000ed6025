//! Runs one process for each core of a service, and starts again any that ends.
//!
//! A core is this same command with `--core`. It writes to the supervisor's standard error, and ends at once if the supervisor dies.
//! The supervisor takes no part in serving: the cores share their port and their state among themselves.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};
use std::{fs, io};

use keypact_node::internal::sorted::SortedMap;
use rustix::process::{Pid, Signal, kill_process};

use super::core::{EXIT_RETIRED, EXIT_SHUTDOWN};
use crate::failure::Failure;
use crate::output::counted;
use crate::{cores, signals};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A core is started again after this, and after twice as long each time that it ends soon after its start.
const BACK_OFF: Duration = Duration::from_millis(100);
const BACK_OFF_MAX: Duration = Duration::from_secs(5);
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// How often a core is tried whose settings or disk need an operator.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// How long the cores of a supervisor that has just ended may take to release their directories.
const RELEASE_LIMIT: Duration = Duration::from_secs(2);

/// What asks the service to stop.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    Signal,
    /// Standard input has closed.
    Orphaned,
}

struct Process {
    child: Option<Child>,
    /// When it was last started, or is to be started.
    start_at: Instant,
    back_off: Duration,
    starts: u64,
    /// The exit code of its last run, if that needs an operator.
    failure: Option<u8>,
}

impl Process {
    fn new() -> Process {
        Process { child: None, start_at: Instant::now(), back_off: BACK_OFF, starts: 0, failure: None }
    }

    /// Whether it has run for a while since its last failure.
    fn has_recovered(&self) -> bool {
        self.child.is_some() && self.start_at.elapsed() >= STABLE_AFTER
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
    program: PathBuf,
    directory: PathBuf,
    count: u8,
    /// By their numbers. Those above `count` run until the cluster has drained and removed them.
    cores: SortedMap<u8, Process>,
    stop_requests: Receiver<Request>,
}

impl Supervisor {
    /// With `stops_with_stdin`, the end of standard input counts as a signal.
    pub(super) fn new(directory: &Path, count: u8, stops_with_stdin: bool) -> Result<Supervisor, Failure> {
        let program = std::env::current_exe()
            .map_err(|error| Failure::cannot(format!("cannot locate the keypact executable: {error}")))?;
        let (requests, stop_requests) = channel();
        if stops_with_stdin {
            let requests = requests.clone();
            super::watch_stdin(move || _ = requests.send(Request::Orphaned))?;
        }
        signals::watch(move |_| _ = requests.send(Request::Signal))?;
        let numbers = (1..=count).chain(cores::stored(directory));
        let cores = numbers.map(|number| (number, Process::new())).collect();
        Ok(Supervisor { program, directory: directory.to_owned(), count, cores, stop_requests })
    }

    /// Returns the last line of the log.
    pub(super) fn run(mut self) -> Result<String, Failure> {
        self.await_directories();
        let (ending, signals) = loop {
            if let Some(ending) = self.review() {
                break (ending, 0);
            }
            if let Ok(request) = self.stop_requests.recv_timeout(POLL_INTERVAL) {
                break (Ok(()), u8::from(request == Request::Signal));
            }
        };
        self.stop(signals).and(ending)?;
        Ok(format!("{} stopped as asked", counted(self.count, "core")))
    }

    /// A directory that stays in use is reported by its core.
    fn await_directories(&self) {
        let is_in_use = |number: &u8| {
            let identity = keypact_server::identity_of(&cores::directory(&self.directory, *number));
            identity.is_err_and(|error| error.exit_code() == 2)
        };
        let began = Instant::now();
        while self.cores.keys().any(is_in_use) && began.elapsed() < RELEASE_LIMIT {
            std::thread::sleep(POLL_INTERVAL);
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
            match spawn(&self.program, *number, self.count) {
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
            match erase(&cores::directory(&self.directory, number)) {
                Ok(()) => {
                    tracing::info!(core = number, "the surplus core has left the cluster, and is erased")
                }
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

    /// Stops all cores cleanly. A second signal ends them at once. `signals` is how many have come so far.
    fn stop(&mut self, mut signals: u8) -> Result<(), Failure> {
        self.cores.values().for_each(|process| process.signal(Signal::TERM));
        let mut result = Ok(());
        while self.cores.values().any(|process| process.child.is_some()) {
            for (number, process) in &mut self.cores {
                if process.reap().is_some_and(|status| status.code() == Some(3)) {
                    result =
                        Err(Failure { code: 3, text: format!("core {number} failed, as it says above") });
                }
            }
            signals += u8::from(self.stop_requests.recv_timeout(POLL_INTERVAL) == Ok(Request::Signal));
            if signals > 1 {
                self.cores.values().for_each(|process| process.signal(Signal::KILL));
                return Err(Failure::wrong("a second signal: ending at once"));
            }
        }
        result
    }
}

fn spawn(program: &Path, number: u8, count: u8) -> io::Result<Child> {
    let mut command = Command::new(program);
    command.args(std::env::args_os().skip(1)).arg(format!("--core={number}/{count}"));
    // In a process group of its own, it does not get the terminal's Ctrl-C as well as the supervisor's signal.
    command.stdin(Stdio::piped()).process_group(0).spawn()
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
