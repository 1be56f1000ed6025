//! The process as its launcher sees it: `daemonize`, `supervised` and `pidfile`.

use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{env, fs};

use crate::failure::Failure;
use crate::redis_config::{Directives, Startup};

/// The only argument of a daemon. It reads its directives from standard input.
pub(super) const DAEMON_FLAG: &str = "--keypact-daemon";
/// What a daemon tells its parent. Any other line is the reason why it has not started.
const READY: &str = "ready";
const SYSTEMD_VARIABLE: &str = "NOTIFY_SOCKET";

/// Who waits for the server to be ready.
#[derive(Clone)]
pub(super) enum Launcher {
    /// At most someone who reads the log.
    Foreground,
    /// The process that has started this daemon. It reads standard error.
    Parent,
    Systemd(PathBuf),
}

impl Launcher {
    pub(super) fn of(startup: &Startup, is_daemon: bool) -> Launcher {
        match env::var_os(SYSTEMD_VARIABLE).filter(|_| startup.notifies_systemd) {
            Some(socket) => Launcher::Systemd(socket.into()),
            None if is_daemon => Launcher::Parent,
            None => Launcher::Foreground,
        }
    }

    pub(super) fn report_ready(&self) {
        let result = match self {
            Launcher::Foreground => Ok(()),
            Launcher::Parent => writeln!(io::stderr(), "{READY}"),
            Launcher::Systemd(socket) => notify_systemd(socket.as_os_str()),
        };
        if let Err(error) = result {
            tracing::warn!(%error, "cannot tell the launcher that the server is ready");
        }
    }

    pub(super) fn report_failure(&self, problem: &str) {
        if matches!(self, Launcher::Parent) {
            // The parent is gone once the server has been ready.
            let _ = writeln!(io::stderr(), "{problem}");
        }
    }
}

fn notify_systemd(socket: &OsStr) -> io::Result<()> {
    let address = match socket.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1\n", &address).map(drop)
}

/// Starts this program again in the background, and returns once it is ready or has ended.
///
/// The daemon gets the directives and not the arguments, because a configuration from a pipe can be read only once.
pub(super) fn start_daemon(directives: &Directives) -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::wrong(format!("cannot start the daemon: {error}"));
    let mut command = Command::new(env::current_exe().map_err(failed)?);
    command.arg0(super::COMMAND).arg(DAEMON_FLAG);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut daemon = command.spawn().map_err(failed)?;
    let input = io::BufWriter::new(daemon.stdin.take().expect("it is piped"));
    serde_json::to_writer(input, directives).map_err(|error| failed(error.into()))?;
    let mut report = Vec::new();
    for line in BufReader::new(daemon.stderr.take().expect("it is piped")).lines() {
        match line.map_err(failed)? {
            line if line == READY => return Ok(()),
            line => report.push(line),
        }
    }
    let status = daemon.wait().map_err(failed)?;
    Err(Failure::wrong(format!("the daemon has not started ({status})\n{}", report.join("\n"))))
}

/// Detaches this daemon from its parent's terminal, and returns what the parent has read.
pub(super) fn inherited_directives() -> Result<Directives, String> {
    rustix::process::setsid().map_err(|error| format!("cannot start a session: {error}"))?;
    serde_json::from_reader(io::stdin().lock()).map_err(|_| format!("{DAEMON_FLAG} is not for users"))
}

/// The file is removed when this is dropped.
pub(super) struct PidFile(PathBuf);

impl PidFile {
    /// As in Redis, the server runs without the file if it cannot be written.
    pub(super) fn create(path: PathBuf) -> Result<PidFile, String> {
        match fs::write(&path, format!("{}\n", std::process::id())) {
            Ok(()) => Ok(PidFile(path)),
            Err(error) => Err(format!("Failed to write PID file {}: {error}", path.display())),
        }
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // The launcher may have removed it.
        let _ = fs::remove_file(&self.0);
    }
}
