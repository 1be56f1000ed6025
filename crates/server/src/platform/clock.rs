//! The two clocks of a [`Context`].

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keypact_protocol::Context;
use rustix::time::{ClockId, Timespec, clock_gettime};

use super::synthetic;

/// Monotonic nanoseconds.
pub(crate) fn now_ns() -> u64 {
    #[cfg(target_os = "linux")]
    if !super::is_portable() {
        return nanoseconds(super::linux::boot_time());
    }
    synthetic::now_ns().unwrap_or_else(|| nanoseconds(clock_gettime(ClockId::Monotonic)))
}

/// The CPU time of the calling thread, in nanoseconds. A system call.
pub(crate) fn thread_cpu_ns() -> u64 {
    cpu_ns(ClockId::ThreadCPUTime)
}

/// The CPU time of all threads, in nanoseconds. A system call.
pub(crate) fn process_cpu_ns() -> u64 {
    cpu_ns(ClockId::ProcessCPUTime)
}

/// Work takes no virtual time.
fn cpu_ns(clock: ClockId) -> u64 {
    if synthetic::is_on() { 0 } else { nanoseconds(clock_gettime(clock)) }
}

fn nanoseconds(time: Timespec) -> u64 {
    let seconds = u64::try_from(time.tv_sec).expect("the machine was started in the past");
    let nanoseconds = u64::try_from(time.tv_nsec).expect("nanoseconds are positive");
    seconds * 1_000_000_000 + nanoseconds
}

/// Time since the Unix epoch.
pub(crate) fn wall() -> Duration {
    synthetic::wall().unwrap_or_else(|| SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// Unix milliseconds.
pub(crate) fn wall_ms() -> u64 {
    u64::try_from(wall().as_millis()).unwrap_or(u64::MAX)
}

/// Both clocks. Sample them only after the inputs that they apply to have arrived.
pub(crate) fn context() -> Context {
    // In this order, a stall between the two cannot make the wall clock seem ahead.
    let wall_ms = wall_ms();
    Context { now_ns: now_ns(), wall_ms }
}
