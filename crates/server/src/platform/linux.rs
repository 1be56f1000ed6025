//! Linux-only calls, except `io_uring`.

use std::io;
use std::os::fd::AsRawFd;

use keypact_front::platform::ProcessUsage;
use rustix::time::{ClockId, Timespec, clock_gettime};
use tokio::net::TcpStream;

/// A monotonic clock that keeps running in suspend, as leases require.
pub(super) fn boot_time() -> Timespec {
    clock_gettime(ClockId::Boottime)
}

/// Breaks the connection when sent data stays unacknowledged this long.
pub(super) fn set_user_timeout(stream: &TcpStream, timeout_ms: u64) -> io::Result<()> {
    Ok(rustix::net::sockopt::set_tcp_user_timeout(stream, u32::try_from(timeout_ms).unwrap_or(u32::MAX))?)
}

#[allow(unsafe_code, reason = "rustix has no safe wrapper for this request")]
pub(super) fn unacknowledged_bytes(stream: &TcpStream) -> Option<u64> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the descriptor is open, and this request, which sockets call SIOCOUTQ, writes one `int`.
    let result = unsafe { libc::ioctl(stream.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    u64::try_from(bytes).ok().filter(|_| result == 0)
}

/// On Linux each thread has its own nice value. Five more give it a third of a normal thread's weight.
pub(super) fn lower_thread_priority() -> io::Result<()> {
    Ok(rustix::process::nice(5).map(drop)?)
}

pub(super) fn usage() -> Option<ProcessUsage> {
    /// The unit of times in `/proc` (`USER_HZ`).
    const TICKS_PER_SECOND: f64 = 100.0;
    let resident_bytes = super::memory::resident_bytes()?;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // Fields 14 and 15; field 2, the name in parentheses, may contain spaces.
    let mut times = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut seconds = || Some(times.next()?.parse::<f64>().ok()? / TICKS_PER_SECOND);
    Some(ProcessUsage { resident_bytes, user_seconds: seconds()?, system_seconds: seconds()? })
}
