//! `keypact serve`: one node, in this process, until it is asked to stop.

mod logger;
mod memory;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::Read;
use std::panic;
use std::path::PathBuf;
use std::process;
use std::thread;
use std::time::Duration;

use clap::Args;
use keypact_server::{ServeError, Shutdown};

use self::logger::Logger;
use crate::config::{self, Config};
use crate::failure::Failure;
use crate::signals;

const AFTER: &str = "\
Examples:
  keypact serve --config cluster/node-1/keypact.toml
  KEYPACT_LOG=debug keypact serve --config keypact.toml
  KEYPACT_PASSWORD=... keypact serve --config keypact.toml

The folder must have been made by `keypact init`, `keypact up` or `keypact node add`: a node without identity never forms or joins a cluster.
SIGTERM and Ctrl-C stop it cleanly. Exit codes: 0 stopped as asked; 2 configuration, port, folder in use; 3 the disk; 70 a bug.";

/// A node whose standard input closed, and that has not stopped by then, ends without ceremony: whoever started it is gone, and
/// nobody else would.
const ORPHAN_LIMIT: Duration = Duration::from_secs(8);

/// Run one node until it is stopped
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Serve {
    /// The node's configuration, TOML
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Stop cleanly when standard input closes
    #[arg(long)]
    stop_with_stdin: bool,
}

impl Serve {
    pub(crate) fn run(self) -> Result<(), Failure> {
        if cfg!(feature = "plant") {
            return Err(Failure::cannot(
                "this binary was built with planted bugs, for `keypact sim --plant` only: it does not serve data",
            ));
        }
        let mut config = config::load(&self.config)?;
        check_identity(&config)?;
        let logger =
            Logger::install().map_err(|error| Failure::cannot(format!("cannot start the log: {error}")))?;
        end_on_panic(logger.clone());
        let shutdown = Shutdown::new();
        stop_on_signals(&shutdown, logger.clone())?;
        if self.stop_with_stdin {
            stop_with_stdin(&shutdown)?;
        }
        config.options.release_memory = Some(memory::release);
        let result = keypact_server::run_with(config.settings, config.options, &shutdown);
        // Through the logger, so that a stalled standard error cannot keep the process from ending.
        logger.finish(&match &result {
            Ok(served) => format!(
                "node {} stopped as asked, after {} connections and {} commands",
                config.id, served.connections, served.commands
            ),
            Err(error) => format!("error: {error}"),
        });
        result.map(drop).map_err(|error| Failure { code: error.exit_code(), text: String::new() })
    }
}

fn failure(error: &ServeError) -> Failure {
    Failure { code: error.exit_code(), text: error.to_string() }
}

/// The file and the folder must mean the same node: a folder mounted in another's place would vote twice.
fn check_identity(config: &Config) -> Result<(), Failure> {
    let folder = &config.settings.folder;
    if folder.is_file() {
        return Err(Failure::cannot(format!(
            "{} is a file: `dir` must name the data directory",
            folder.display()
        )));
    }
    match keypact_server::identity_of(folder).map_err(|error| failure(&error))? {
        Some(identity) if identity.node != config.id => Err(Failure::cannot(format!(
            "the configuration is for node {}, but {} holds node {}: correct `dir` or `id`",
            config.id,
            folder.display(),
            identity.node
        ))),
        // Without identity the server refuses by itself.
        _ => Ok(()),
    }
}

/// A panic is a bug, and what a node has in memory can't be trusted after one: the whole process ends at once.
fn end_on_panic(logger: Logger) {
    panic::set_hook(Box::new(move |panic| {
        let trace = Some(Backtrace::capture()).filter(|trace| trace.status() == BacktraceStatus::Captured);
        logger.finish(&format!(
            "thread '{}' {panic}\n{}This is a bug, and the node stops. Start it again; if it stops again, keep a copy of its directory. \
             Please report the lines above.",
            thread::current().name().unwrap_or("unnamed"),
            trace.map_or_else(String::new, |trace| trace.to_string())
        ));
        process::abort();
    }));
}

fn stop_on_signals(shutdown: &Shutdown, logger: Logger) -> Result<(), Failure> {
    let shutdown = shutdown.clone();
    let asked = std::sync::atomic::AtomicBool::new(false);
    signals::watch(move |name| {
        if asked.swap(true, std::sync::atomic::Ordering::Relaxed) {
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
