//! `keypact serve`: one node, in this process, until it is asked to stop.

mod first_start;
mod gateway;
mod join;
mod logger;
mod memory;
mod rejoin;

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
use keypact_server::{Identity, ServeError, Shutdown};

use self::logger::Logger;
use crate::config::{self, Config};
use crate::failure::Failure;
use crate::output::counted;
use crate::signals;

const AFTER: &str = "\
Examples:
  keypact serve --config cluster/node-1/keypact.toml
  keypact serve --dir data --advertise db1:7001 --bootstrap
  keypact serve --dir data --advertise db2:7001 --join db1:7001 --join-token-file token
  keypact serve --dir state --gateway --join db1:7001,db2:7001 --join-token-file token

Each setting is also a key of the configuration file and a variable: --hold-ms is hold_ms and KEYPACT_HOLD_MS. A flag overrides a variable, \
which overrides the file. Pass secrets as variables or files: other local users can see flags.
If a variable was exported for commands such as `keypact status`, the file takes precedence.
A node that other machines can reach needs the cluster's password, such as in KEYPACT_PASSWORD.
--join and --bootstrap are ignored once the data directory holds a node, so the same command restarts it.
SIGTERM and Ctrl-C stop it cleanly. Exit codes: 0 stopped; 2 invalid settings, a port or directory in use, or it could not join; 3 a disk \
failure or damaged data; 70 a bug.";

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
}

impl Serve {
    pub(crate) fn run(self) -> Result<(), Failure> {
        if cfg!(feature = "plant") {
            return Err(Failure::cannot(
                "this binary was built with injected bugs, for `keypact sim --plant` only: it does not serve data",
            ));
        }
        let config = self.load()?;
        let identity = stored_identity(&config)?;
        if config.options.gateway {
            gateway::check(&config, identity.as_ref())?;
        }
        let logger =
            Logger::install().map_err(|error| Failure::cannot(format!("cannot start the log: {error}")))?;
        handle_panics(logger.clone());
        config.secret_files.iter().for_each(|path| crate::private::restrict(path));
        for variable in &config.ignored_variables {
            tracing::warn!(%variable, "ignoring a variable that is set for commands such as `keypact status`");
        }
        let shutdown = Shutdown::new();
        let is_signalled = Arc::default();
        stop_on_signals(&shutdown, Arc::clone(&is_signalled), logger.clone())?;
        if self.stop_with_stdin {
            stop_with_stdin(&shutdown)?;
        }
        let result = self.serve(config, identity, &shutdown, &is_signalled);
        // Through the logger, so that a stalled standard error cannot keep the process from ending.
        logger
            .finish(&result.as_ref().map_or_else(|failure| format!("error: {}", failure.text), Clone::clone));
        result.map(drop).map_err(|failure| Failure { text: String::new(), ..failure })
    }

    fn load(&self) -> Result<Config, Failure> {
        let mut config = config::load_with(self.config.as_deref(), &self.settings.with_environment()?)?;
        config.options.release_memory = Some(memory::release);
        config.options.purge_memory = Some(memory::purge);
        Ok(config)
    }

    /// Returns the last line of the log.
    fn serve(
        &self,
        mut config: Config,
        mut identity: Option<Identity>,
        shutdown: &Shutdown,
        is_signalled: &AtomicBool,
    ) -> Result<String, Failure> {
        // A restart for a spill file may be the one that finds a damaged checkpoint, so each kind has its own time.
        let mut repaired: [Option<std::time::Instant>; 2] = [None; 2];
        loop {
            if config.options.gateway {
                gateway::empty_directory(&mut config)?;
            }
            match self.serve_once(config, identity.take(), shutdown, is_signalled)? {
                Ending::Stopped(line) => return Ok(line),
                Ending::Detached => {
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
                    if error.is_damage() && !rejoin::run(self.load()?, &old, is_signalled).map_err(refused)? {
                        return Ok("stopped before joining again".to_owned());
                    }
                    config = self.load()?;
                    identity = stored_identity(&config)?;
                }
            }
        }
    }

    fn serve_once(
        &self,
        mut config: Config,
        identity: Option<Identity>,
        shutdown: &Shutdown,
        is_signalled: &AtomicBool,
    ) -> Result<Ending, Failure> {
        let identity = match identity {
            Some(identity) => identity,
            None => match first_start::run(&mut config, self.port, is_signalled)? {
                Some(identity) => identity,
                None => return Ok(Ending::Stopped("stopped before joining a cluster".to_owned())),
            },
        };
        let (own, advertise) = (identity.me(), &config.first_start.advertise);
        if advertise.as_ref().is_some_and(|address| *address != own.resp)
            || self.port.is_some_and(|port| !own.resp.ends_with(&format!(":{port}")))
        {
            return Err(Failure::cannot(format!(
                "node {} is at {}, and a node's address cannot change: correct --advertise or --port",
                own.id, own.resp
            )));
        }
        if self.config.is_none() || advertise.is_some() {
            first_start::default_listeners(&mut config.settings.bind, own);
        }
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
            own.id,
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

fn stop_on_signals(
    shutdown: &Shutdown,
    is_signalled: Arc<AtomicBool>,
    logger: Logger,
) -> Result<(), Failure> {
    let shutdown = shutdown.clone();
    signals::watch(move |name| {
        if is_signalled.swap(true, Ordering::Relaxed) {
            logger.finish(&format!("{name} again: ending at once"));
            process::exit(1);
        }
        shutdown.stop();
    })
}

fn stop_with_stdin(shutdown: &Shutdown) -> Result<(), Failure> {
    let shutdown = shutdown.clone();
    let waiting = move || {
        let mut input = std::io::stdin().lock();
        let mut bytes = [0; 256];
        while matches!(input.read(&mut bytes), Ok(1..)) {}
        shutdown.stop();
        thread::sleep(ORPHAN_LIMIT);
        process::exit(1);
    };
    let started = thread::Builder::new().name("stdin".to_owned()).spawn(waiting);
    started.map(drop).map_err(|error| Failure::cannot(format!("cannot watch standard input: {error}")))
}
