//! `keypact serve`: one node in this process, or a process for each of several cores, until it is asked to stop.

mod core;
mod first_start;
mod gateway;
mod join;
mod logger;
mod memory;
pub(crate) mod redis_server;
mod rejoin;
mod supervisor;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::Read;
use std::panic;
use std::path::PathBuf;
use std::process;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use clap::Args;
use keypact_node::Member;
use keypact_server::internal::{Dispatcher, StopCause, SupervisorLink};
use keypact_server::{Identity, ServeError, Shutdown};

use self::core::Slot;
use self::logger::Logger;
use self::supervisor::{StopRequests, Supervisor};
use crate::config::{self, Config, remembered};
use crate::failure::Failure;
use crate::output::counted;
use crate::{cores, owner, signals};

const AFTER: &str = "\
Examples:
  keypact serve --config cluster/node-1/keypact.toml
  keypact serve --dir data --advertise db1:7001 --bootstrap
  keypact serve --dir data --advertise db2:7001 --join db1:7001 --join-token-file token
  keypact serve --dir data --bootstrap --cores 4
  keypact serve --dir state --gateway --join db1:7001,db2:7001 --join-token-file token

Each setting is also a key of the configuration file and a variable: --hold-ms is hold_ms and KEYPACT_HOLD_MS. A flag overrides a variable, \
which overrides the file. Pass secrets as variables or files: other local users can see flags.
If a variable was exported for commands such as `keypact status`, the file takes precedence.
A node that other machines can reach needs the cluster's password, such as in KEYPACT_PASSWORD.
KEYPACT_LOG sets the level of the log: error, warn, info or debug.
--join and --bootstrap are ignored once the data directory holds a node, so the same command restarts it.
SIGTERM and Ctrl-C stop it cleanly. Exit codes: 0 stopped; 1 a second signal ended it at once, or it took too long to stop with \
--stop-with-stdin; 2 invalid settings, a port or directory in use, or it could not join; 3 a disk failure or damaged data; 70 a bug.";

/// How long a node may take to stop after its standard input closed. Its supervisor is gone, so nothing else would end it.
const ORPHAN_LIMIT: Duration = Duration::from_secs(8);

/// Run one node until it is stopped
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Serve {
    /// The node's configuration, TOML
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Client port of a new node that is to advertise the address by which it reaches --join, or else 127.0.0.1 [default: 7001]
    #[arg(long)]
    port: Option<u16>,
    #[command(flatten)]
    settings: config::Flags<true>,
    /// Stop cleanly when standard input closes
    #[arg(long)]
    stop_with_stdin: bool,
    /// Run as this core of a supervisor
    #[arg(long, hide = true, value_name = "NUMBER/COUNT")]
    core: Option<Slot>,
    #[arg(skip)]
    supervisor: Option<SupervisorLink>,
}

impl Serve {
    pub(crate) fn run(mut self) -> Result<(), Failure> {
        if cfg!(feature = "plant") {
            return Err(Failure::cannot(
                "this binary was built with injected bugs, for `keypact sim --plant` only: it does not serve data",
            ));
        }
        remembered::start_with(Vec::new());
        if self.is_core() {
            self.supervisor = core::attach()?;
        }
        let config = self.load()?;
        if !self.is_core() {
            crate::variables::check_node(&config)?;
        }
        owner::require_directory(&config.settings.folder)?;
        let has_cores = config.cores > 1 || !cores::stored(&config.settings.folder).is_empty();
        if config.options.gateway {
            gateway::check(&config, stored_identity(&config)?.as_ref())?;
        }
        let logger = Logger::install(self.core.map(|slot| slot.number))
            .map_err(|error| Failure::cannot(format!("cannot start the log: {error}")))?;
        handle_panics(logger.clone());
        let shutdown = Shutdown::new();
        let result = if has_cores && self.core.is_none() {
            self.supervise(config)
        } else {
            self.run_node(config, &shutdown, &logger)
        };
        // Through the logger, so that a stalled standard error cannot keep the process from ending.
        logger
            .finish(&result.as_ref().map_or_else(|failure| format!("error: {}", failure.text), Clone::clone));
        let code = match (result, shutdown.cause().filter(|_| self.core.is_some())) {
            (Err(failure), _) => failure.code,
            (Ok(_), Some(StopCause::Client)) => core::EXIT_SHUTDOWN,
            (Ok(_), Some(StopCause::Retirement)) => core::EXIT_RETIRED,
            (Ok(_), _) => return Ok(()),
        };
        Err(Failure { code, text: String::new() })
    }

    pub(crate) fn is_core(&self) -> bool {
        self.core.is_some()
    }

    /// The host's addresses follow from the identity of its first core, so the supervisor gets that before it starts any core.
    fn supervise(&self, mut config: Config) -> Result<String, Failure> {
        let requests = StopRequests::watch(self.stop_with_stdin)?;
        let directory = config.settings.folder.clone();
        supervisor::await_directories(&directory);
        let first = match stored_identity(&config) {
            Ok(None) => first_start::run(&mut config, self.port, requests.any())?,
            // The other cores can serve while the first one reports or repairs its damage.
            Err(damage) if damage.code == 3 => {
                Some(keypact_server::peek_identity(&directory).ok().flatten().ok_or(damage)?)
            }
            stored => stored?,
        };
        let Some(first) = first else { return Ok("stopped before joining a cluster".to_owned()) };
        self.configure_node(&mut config, first.me())?;
        cores::members(first.me(), config.cores)?;
        let bind = || Dispatcher::bind(&config.settings, &config.options, &first, remembered::all());
        let dispatcher = supervisor::await_ports(bind).map_err(|error| failure(&error))?;
        Supervisor::new(&directory, config.cores, dispatcher, requests)?.run()
    }

    /// Returns the last line of the log.
    fn run_node(&self, config: Config, shutdown: &Shutdown, logger: &Logger) -> Result<String, Failure> {
        config.secret_files.iter().for_each(|path| crate::private::restrict(path));
        for variable in &config.ignored_variables {
            tracing::warn!(%variable, "ignoring a variable that is set for commands such as `keypact status`");
        }
        let is_signalled = Arc::default();
        // A service manager may signal the cores as well as their supervisor, which alone counts the signals.
        stop_on_signals(shutdown, Arc::clone(&is_signalled), self.core.is_none().then(|| logger.clone()))?;
        if self.stop_with_stdin && self.core.is_none() {
            stop_with_stdin(shutdown)?;
        }
        self.serve(config, shutdown, &is_signalled)
    }

    fn load(&self) -> Result<Config, Failure> {
        let mut config = config::load_with(self.config.as_deref(), &self.settings.with_environment()?)?;
        memory::attach(&mut config.options);
        if let Some(supervisor) = &self.supervisor {
            config.options.set_supervisor(supervisor);
        }
        Ok(config)
    }

    fn serve(
        &self,
        mut config: Config,
        shutdown: &Shutdown,
        is_signalled: &AtomicBool,
    ) -> Result<String, Failure> {
        // A restart for a spill file may be the one that finds a damaged checkpoint, so each kind has its own time.
        let mut repaired: [Option<std::time::Instant>; 2] = [None; 2];
        loop {
            if config.options.gateway {
                gateway::empty_directory(&mut config)?;
            }
            match self.serve_once(config, shutdown, is_signalled)? {
                Ending::Stopped(line) => return Ok(line),
                Ending::Detached => {
                    // The cluster may have another join token by now.
                    remembered::start_with(Vec::new());
                    config = self.load()?;
                    // It has joined before, so its cluster is only unreachable, however long that lasts.
                    (config.options.gateway, config.first_start.join_timeout_ms) = (true, u64::MAX);
                }
                Ending::Repairable(error, old) => {
                    let last = repaired[usize::from(error.is_damage())].replace(std::time::Instant::now());
                    if last.is_some_and(|last| last.elapsed() < REPAIR_INTERVAL) {
                        return Err(failure(&error));
                    }
                    tracing::error!(%error, "repairing this node");
                    let refused = |reason: Failure| Failure {
                        text: format!("{error}\nThe node did not join again: {}", reason.text),
                        ..failure(&error)
                    };
                    if error.is_damage() && !self.rejoin(&old, is_signalled).map_err(refused)? {
                        return Ok("stopped before joining again".to_owned());
                    }
                    config = self.load()?;
                }
            }
        }
    }

    /// Returns false if the process was stopped first.
    fn rejoin(&self, old: &Identity, is_signalled: &AtomicBool) -> Result<bool, Failure> {
        let mut config = self.load()?;
        if self.core.is_some() {
            let Some(first) = core::await_first_core(&config, is_signalled) else { return Ok(false) };
            self.configure_node(&mut config, first.me())?;
        }
        rejoin::run(config, old, is_signalled)
    }

    /// Finds this node's identity, or gets it one, and completes its settings. Returns `None` if the process was stopped first.
    fn prepare(&self, config: &mut Config, is_signalled: &AtomicBool) -> Result<Option<Identity>, Failure> {
        let Some(slot) = self.core.filter(|slot| slot.number > 1) else {
            let identity = match stored_identity(config)? {
                None => first_start::run(config, self.port, is_signalled)?,
                stored => stored,
            };
            identity.iter().try_for_each(|identity| self.configure_node(config, identity.me()))?;
            return Ok(identity);
        };
        let Some(first) = core::await_first_core(config, is_signalled) else { return Ok(None) };
        self.configure_node(config, first.me())?;
        match stored_identity(config)? {
            Some(identity) if identity.cluster_id != first.cluster_id => Err(Failure::cannot(format!(
                "{} belongs to another cluster than core 1: move it away",
                config.settings.folder.display()
            ))),
            Some(identity) if slot.number > slot.count => {
                core::watch_for_removal(config, &identity)?;
                Ok(Some(identity))
            }
            None if core::await_admission(config, &first, slot, is_signalled)? => {
                first_start::run(config, None, is_signalled)
            }
            stored => Ok(stored),
        }
    }

    /// Checks the settings against the service's first or only node, and derives where this process listens.
    fn configure_node(&self, config: &mut Config, first: &Member) -> Result<(), Failure> {
        let advertise = &config.first_start.advertise;
        if advertise.as_ref().is_some_and(|address| *address != first.resp)
            || self.port.is_some_and(|port| !first.resp.ends_with(&format!(":{port}")))
        {
            return Err(Failure::cannot(format!(
                "node {} is at {}, and a node's address cannot change: correct --advertise or --port",
                first.id, first.resp
            )));
        }
        if self.config.is_none() || advertise.is_some() {
            first_start::default_listeners(&mut config.settings.bind, first);
        }
        let Some(Slot { number, count }) = self.core else { return Ok(()) };
        cores::configure(config, first, number, count)
    }

    fn serve_once(
        &self,
        mut config: Config,
        shutdown: &Shutdown,
        is_signalled: &AtomicBool,
    ) -> Result<Ending, Failure> {
        let Some(identity) = self.prepare(&mut config, is_signalled)? else {
            return Ok(Ending::Stopped("stopped before joining a cluster".to_owned()));
        };
        crate::pages::release_startup_code();
        let served = match keypact_server::run_with(config.settings, config.options, shutdown) {
            Err(error) if error.is_detached() => {
                tracing::warn!(%error, "joining again");
                return Ok(Ending::Detached);
            }
            Err(error)
                if error.is_spill_failure()
                    || (error.is_damage() && config.first_start.rejoin_if_damaged) =>
            {
                return Ok(Ending::Repairable(error, Box::new(identity)));
            }
            result => result.map_err(|error| failure(&error))?,
        };
        Ok(Ending::Stopped(format!(
            "node {} stopped as asked, after {} and {}",
            identity.node,
            counted(served.connections, "connection"),
            counted(served.commands, "command")
        )))
    }
}

/// How one run of the node has ended.
enum Ending {
    /// It was asked to stop. This is its last line.
    Stopped(String),
    /// A gateway must join again.
    Detached,
    Repairable(ServeError, Box<Identity>),
}

/// A disk that fails again within this time needs an operator.
const REPAIR_INTERVAL: std::time::Duration = std::time::Duration::from_secs(600);

fn failure(error: &ServeError) -> Failure {
    Failure { code: error.exit_code(), text: error.to_string() }
}

/// The identity in the data directory, which must be the configured node's: a directory mounted in another's place would vote twice.
fn stored_identity(config: &Config) -> Result<Option<Identity>, Failure> {
    let directory = &config.settings.folder;
    let shown = directory.display();
    if directory.is_file() {
        return Err(Failure::cannot(format!("{shown} is a file: `dir` must name the data directory")));
    }
    if directory.join("data/identity").exists() && !directory.join("identity").exists() {
        return Err(Failure::cannot(format!(
            "{shown} contains a node's data directory: pass --config {shown}, or set `dir` to {shown}/data"
        )));
    }
    let identity = keypact_server::identity_of(directory).map_err(|error| failure(&error))?;
    match identity.as_ref().zip(config.id) {
        Some((identity, id)) if identity.node != id => Err(Failure::cannot(format!(
            "the configuration is for node {id}, but {shown} holds node {}: correct `dir` or `id`",
            identity.node
        ))),
        _ => Ok(identity),
    }
}

/// Logs every panic. One that nothing contains leaves the node's whole state in doubt, so the process ends at once.
fn handle_panics(logger: Logger) {
    keypact_data::containment::enable();
    panic::set_hook(Box::new(move |panic| {
        // Resolving a backtrace can take seconds, in which the node would lose its leaderships. So only a fatal panic gets one.
        if keypact_data::containment::is_containing() {
            // The message may quote a user's value, so it is shortened and escaped.
            let report: String = panic.to_string().chars().take(1_000).collect();
            tracing::error!("contained a bug; please report it: {report:?}");
            return;
        }
        let trace = Some(Backtrace::capture()).filter(|trace| trace.status() == BacktraceStatus::Captured);
        let trace = trace.map_or_else(String::new, |trace| trace.to_string());
        logger.finish(&format!(
            "thread '{}' {panic}\n{trace}This is a bug, and the node stops. Start it again; if it stops again, keep a copy of its directory. \
             Please report the lines above.",
            thread::current().name().unwrap_or("unnamed"),
        ));
        process::abort();
    }));
}

/// With a logger, a second signal ends the process at once.
fn stop_on_signals(
    shutdown: &Shutdown,
    is_signalled: Arc<AtomicBool>,
    logger: Option<Logger>,
) -> Result<(), Failure> {
    let shutdown = shutdown.clone();
    signals::watch(move |name| {
        if is_signalled.swap(true, Ordering::Relaxed)
            && let Some(logger) = &logger
        {
            logger.finish(&format!("{name} again: ending at once"));
            process::exit(1);
        }
        shutdown.stop();
    })
}

fn stop_with_stdin(shutdown: &Shutdown) -> Result<(), Failure> {
    let shutdown = shutdown.clone();
    watch_stdin(move || {
        shutdown.stop();
        thread::sleep(ORPHAN_LIMIT);
        process::exit(1);
    })
}

/// Calls `on_close` on a thread of its own, once standard input has closed.
fn watch_stdin(on_close: impl FnOnce() + Send + 'static) -> Result<(), Failure> {
    let waiting = move || {
        let mut input = std::io::stdin().lock();
        let mut bytes = [0; 256];
        while matches!(input.read(&mut bytes), Ok(1..)) {}
        on_close();
    };
    let started = thread::Builder::new().name("stdin".to_owned()).spawn(waiting);
    started.map(drop).map_err(|error| Failure::cannot(format!("cannot watch standard input: {error}")))
}
