//! The Unix socket for local clients, and its file.
//!
//! Invariant: the only file that is ever removed is a socket on which nothing listens.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, RawMode};
use rustix::io::{Errno, FdFlags, fcntl_setfd, ioctl_fionbio};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketType};

use crate::{ServeError, platform};

/// The size of `sun_path`, without the zero byte that clients put at its end.
const PATH_BYTES_MAX: usize = if cfg!(target_os = "linux") { 107 } else { 103 };

/// The settings `unixsocket` and `unixsocketperm`.
#[derive(Clone, Debug)]
pub struct UnixSocket {
    /// Where the socket's file is created.
    pub path: PathBuf,
    /// The permission bits of that file. With 0, the umask decides.
    pub mode: u16,
}

impl UnixSocket {
    /// Checks the path's length, and that no other file or server is in the way.
    ///
    /// # Errors
    /// A sentence that names the path and its problem.
    pub fn check(&self) -> Result<(), ServeError> {
        is_stale(&self.path).map(drop).map_err(|error| self.refusal(&error))
    }

    /// The listener is non-blocking. It must be closed before the file is dropped.
    pub(crate) fn listen(&self) -> Result<(UnixListener, SocketFile), ServeError> {
        let file = SocketFile(self.path.clone());
        let listener = self.bind().map_err(|error| self.refusal(&error))?;
        tracing::info!(path = ?self.path, "listening on the Unix socket");
        Ok((listener, file))
    }

    fn bind(&self) -> io::Result<UnixListener> {
        remove_if_stale(&self.path)?;
        let socket = new_socket()?;
        if self.mode != 0 {
            // Linux creates the file with this mode, less the umask. Other systems refuse the call.
            let _ = rustix::fs::fchmod(&socket, Mode::from_raw_mode(RawMode::from(self.mode)));
        }
        rustix::net::bind(&socket, &address(&self.path)?)?;
        if self.mode != 0 {
            fs::set_permissions(&self.path, Permissions::from_mode(self.mode.into()))?;
        }
        // This comes last, so that nobody can connect before the permissions apply.
        rustix::net::listen(&socket, platform::LISTEN_BACKLOG)?;
        Ok(socket.into())
    }

    fn refusal(&self, error: &io::Error) -> ServeError {
        let source = io::Error::new(error.kind(), format!("{}: {error}", self.path.display()));
        ServeError::System { operation: "listen on the Unix socket", source }
    }
}

/// Removes the socket's file when it is dropped, unless a server listens there.
pub(crate) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The next start replaces a file that stays.
        let _ = remove_if_stale(&self.0);
    }
}

fn new_socket() -> io::Result<OwnedFd> {
    let socket = rustix::net::socket(AddressFamily::UNIX, SocketType::STREAM, None)?;
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    ioctl_fionbio(&socket, true)?;
    Ok(socket)
}

/// A path below the working directory may fit only in its relative form.
fn address(path: &Path) -> io::Result<SocketAddrUnix> {
    let directory = std::env::current_dir().unwrap_or_default();
    let forms = [path, path.strip_prefix(directory).unwrap_or(path)];
    let Some(fitting) = forms.into_iter().find(|form| form.as_os_str().len() <= PATH_BYTES_MAX) else {
        let bytes = path.as_os_str().len();
        let problem =
            format!("the path is too long: it has {bytes} bytes, and the limit is {PATH_BYTES_MAX}");
        return Err(io::Error::new(ErrorKind::InvalidInput, problem));
    };
    Ok(SocketAddrUnix::new(fitting)?)
}

/// Whether a server that has ended has left its socket at the path. It is an error if anything else is there.
fn is_stale(path: &Path) -> io::Result<bool> {
    let address = address(path)?;
    let found = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        found => found?,
    };
    if !found.file_type().is_socket() {
        let problem = "this file is not a socket; move it away, or choose another path";
        return Err(io::Error::new(ErrorKind::AlreadyExists, problem));
    }
    match rustix::net::connect(new_socket()?, &address) {
        Err(Errno::CONNREFUSED) => Ok(true),
        // The second case is a server whose accept queue is full.
        Ok(()) | Err(Errno::AGAIN) => {
            let problem = "it is in use by another server; stop that, or choose another path";
            Err(io::Error::new(ErrorKind::AddrInUse, problem))
        }
        Err(error) => Err(error.into()),
    }
}

fn remove_if_stale(path: &Path) -> io::Result<()> {
    if is_stale(path)? { fs::remove_file(path) } else { Ok(()) }
}
