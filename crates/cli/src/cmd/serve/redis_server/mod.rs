//! `keypact redis-server`: one node that takes the place of a Redis server, with its arguments, log lines and exit codes.
//!
//! The node runs on the main thread. A second thread prepares it, lets the clients in, and then writes the RDB files that they ask for.

mod dump;
mod log;
mod node;
mod preparation;
mod process;
mod sockets;
mod store;

use std::ffi::OsString;
use std::path::Path;

use clap::Args;
use keypact_data::describe::REDIS_VERSION;

use self::log::Log;
use self::process::Launcher;
use crate::failure::Failure;
use crate::output::{note, say};
use crate::redis_config::{Directives, Startup};

const COMMAND: &str = "redis-server";
/// A program whose name contains one of these acts as that command.
const PROGRAM_NAMES: [&str; 2] = [COMMAND, "valkey-server"];
/// The default of `protected-mode`, for containers whose command cannot be changed.
const PROTECTED_MODE_VARIABLE: &str = "KEYPACT_PROTECTED_MODE";

const AFTER: &str = "\
Examples:
  keypact redis-server --port 6380 --save \"\"        starts empty, and leaves nothing behind
  keypact redis-server /etc/redis/redis.conf --requirepass secret
  echo \"port 6380\" | keypact redis-server -
  keypact redis-server --keypact-http 127.0.0.1:7201      with the console

A link or a copy of this program that is named redis-server or valkey-server acts as this command.
Each setting of `keypact serve` is a directive with the prefix keypact-, and a variable: --keypact-hold-ms or KEYPACT_HOLD_MS.
Without a password, clients of other hosts are refused, unless --protected-mode or KEYPACT_PROTECTED_MODE is no.
Exit codes: 0 stopped; 1 it could not start, or has failed.";

/// Run one node in place of a Redis server, with its flags and its redis.conf
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct RedisServer {
    /// A configuration file or - for standard input, then any directives as --NAME VALUE..; or --version
    #[arg(allow_hyphen_values = true, trailing_var_arg = true, value_name = "ARGUMENT")]
    arguments: Vec<OsString>,
}

/// The command line of this process, with the command spelled out if the program's name stands for it.
pub(crate) fn command_line() -> Vec<OsString> {
    let mut given: Vec<OsString> = std::env::args_os().collect();
    let program = given.first().and_then(|path| Path::new(path).file_name()).unwrap_or_default();
    if PROGRAM_NAMES.iter().any(|name| program.to_string_lossy().contains(name)) {
        given.splice(..1, ["keypact".into(), COMMAND.into()]);
    }
    given
}

impl RedisServer {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let first = self.arguments.first().and_then(|argument| argument.to_str());
        if matches!(first, Some("-v" | "--version")) {
            say(version());
            return Ok(());
        }
        if cfg!(feature = "plant") {
            return Err(Failure::wrong(keypact_server::ServeError::Planted));
        }
        let is_daemon = first == Some(process::DAEMON_FLAG);
        let directives =
            if is_daemon { process::inherited_directives() } else { Directives::read(&self.arguments) };
        let directives = directives.map_err(bad_configuration)?;
        let is_protected = is_protected_by_default().map_err(bad_configuration)?;
        let startup = Startup::new(&directives, is_protected).map_err(bad_configuration)?;
        let launcher = Launcher::of(&startup, is_daemon);
        if startup.daemonizes && matches!(launcher, Launcher::Foreground) {
            return process::start_daemon(&directives);
        }
        let log = enter_directory(&startup).and_then(|()| Log::install(&startup)).map_err(|problem| {
            launcher.report_failure(&problem);
            bad_configuration(problem)
        })?;
        match node::run(startup, &log, &launcher) {
            Ok(()) => {
                log.finish("Keypact is now ready to exit, bye bye...");
                Ok(())
            }
            Err(Failure { text, .. }) => {
                log.finish(&text);
                launcher.report_failure(&text);
                // On standard output, the log has told the user already.
                Err(Failure::wrong(if log.has_file() { text } else { String::new() }))
            }
        }
    }
}

/// Fixtures take the first number for the version of Redis.
fn version() -> String {
    let (bits, release) = (usize::BITS, env!("CARGO_PKG_VERSION"));
    format!(
        "Redis server v={REDIS_VERSION} sha=00000000:0 malloc=mimalloc bits={bits} build=keypact-{release}"
    )
}

fn bad_configuration(problem: String) -> Failure {
    note(format!("*** FATAL CONFIG FILE ERROR (Keypact {}) ***", env!("CARGO_PKG_VERSION")));
    Failure::wrong(problem)
}

fn is_protected_by_default() -> Result<bool, String> {
    let value = std::env::var_os(PROTECTED_MODE_VARIABLE).unwrap_or_default();
    match value.to_string_lossy().trim().to_ascii_lowercase().as_str() {
        "" | "yes" | "true" | "on" | "1" => Ok(true),
        "no" | "false" | "off" | "0" => Ok(false),
        _ => Err(format!("{PROTECTED_MODE_VARIABLE} must be yes or no")),
    }
}

/// As in Redis, all other paths are relative to `dir`.
fn enter_directory(startup: &Startup) -> Result<(), String> {
    let directory = &startup.directory;
    std::env::set_current_dir(directory).map_err(|error| format!("'dir': {}: {error}", directory.display()))
}
