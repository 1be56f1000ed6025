//! Everything that depends on the operating system.
//!
//! `linux.rs` and `ring.rs` hold the Linux-only calls. Other Unix systems take the portable path, and so does Linux with
//! `KEYPACT_PORTABLE=1`.

pub(crate) mod clock;
pub(crate) mod descriptors;
#[cfg(target_os = "linux")]
mod linux;
pub(crate) mod listen;
pub(crate) mod memory;
pub(crate) mod random;
#[cfg(target_os = "linux")]
mod ring;
pub(crate) mod sockets;
pub(crate) mod synthetic;

use std::io;
use std::net::TcpListener;
use std::sync::LazyLock;
use std::time::Duration;

use keypact_front::platform::{Platform, ProcessUsage};
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl};
use tokio::net::TcpStream;

/// Requested length of each listener's accept queue. The system may cap it (`somaxconn`).
pub(crate) const LISTEN_BACKLOG: i32 = 4_096;

/// Whether Linux-only calls are avoided.
#[must_use]
pub fn is_portable() -> bool {
    static IS_PORTABLE: LazyLock<bool> = LazyLock::new(keypact_storage::is_portable);
    *IS_PORTABLE
}

/// `None` where the system does not report it.
pub(crate) fn usage() -> Option<ProcessUsage> {
    #[cfg(target_os = "linux")]
    if !is_portable() {
        return linux::usage();
    }
    None
}

/// Lets the process's other threads run before the calling one. Does nothing where a priority applies to the whole process.
pub(crate) fn lower_thread_priority() {
    #[cfg(target_os = "linux")]
    if !is_portable()
        && let Err(error) = linux::lower_thread_priority()
    {
        tracing::debug!(%error, "cannot lower a thread's priority");
    }
}

/// How much of a socket's output the other side has yet to acknowledge. `None` where the system does not report it.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "only Linux has SIOCOUTQ"))]
pub(crate) fn unacknowledged_bytes(stream: &TcpStream) -> Option<u64> {
    #[cfg(target_os = "linux")]
    if !is_portable() {
        return linux::unacknowledged_bytes(stream);
    }
    None
}

/// Makes a listener non-blocking and lengthens its accept queue, which the standard library leaves at 128.
pub(crate) fn prepare_listener(listener: &TcpListener) -> io::Result<()> {
    rustix::net::listen(listener, LISTEN_BACKLOG)?;
    listener.set_nonblocking(true)
}

/// Sends TCP keepalive probes after `idle`, and breaks the connection if three go unanswered.
pub(crate) fn set_keepalive(stream: &TcpStream, idle: Duration) -> io::Result<()> {
    set_socket_keepalive(stream, true)?;
    set_tcp_keepidle(stream, idle)?;
    set_tcp_keepintvl(stream, (idle / 3).max(Duration::from_secs(1)))?;
    Ok(set_tcp_keepcnt(stream, 3)?)
}

/// Has the system break a peer connection that is dead for about `timeout_ms`. This covers peers that send no probes.
pub(crate) fn prepare_peer(stream: &TcpStream, timeout_ms: u64) -> io::Result<()> {
    stream.set_nodelay(true)?;
    #[cfg(target_os = "linux")]
    if !is_portable() {
        linux::set_user_timeout(stream, timeout_ms)?;
    }
    set_keepalive(stream, Duration::from_secs((timeout_ms / 2_000).max(1)))
}

/// The operating system, as the front end sees it.
pub(crate) struct System;

impl Platform for System {
    fn now_ns(&self) -> u64 {
        clock::now_ns()
    }

    fn wall(&self) -> Duration {
        clock::wall()
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        random::fill(bytes);
    }

    fn usage(&self) -> Option<ProcessUsage> {
        usage()
    }
}
