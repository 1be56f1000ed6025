//! Measures the main thread's turns. A turn is all that the thread does between two polls for I/O, so it is how long a heartbeat may wait.
//!
//! The state is thread-local because the runtime's hooks take no argument.

use std::cell::Cell;

use keypact_front::host::driver_figures::LongestTurn;

use crate::platform::clock;

/// Reading the CPU clock is a system call, so it is done at most this often. A turn's CPU time may be too high by as much.
const CPU_READING_INTERVAL_NS: u64 = 1_000_000;

thread_local! {
    static BEGAN_NS: Cell<u64> = const { Cell::new(0) };
    /// When the CPU clock was last read, and its value.
    static CPU_READING: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
    static LONGEST: Cell<LongestTurn> = const { Cell::new(LongestTurn { wall_ns: 0, cpu_ns: 0 }) };
}

/// Forgets all turns, including the current one so far.
pub(crate) fn reset() {
    begin();
    CPU_READING.set((BEGAN_NS.get(), clock::thread_cpu_ns()));
    LONGEST.set(LongestTurn { wall_ns: 0, cpu_ns: 0 });
}

pub(crate) fn longest() -> LongestTurn {
    LONGEST.get()
}

/// When the current turn began.
#[inline]
pub(crate) fn began_ns() -> u64 {
    BEGAN_NS.get()
}

/// The thread has woken up.
pub(super) fn begin() {
    BEGAN_NS.set(clock::now_ns());
}

/// The thread is about to poll. Unless it sleeps, the next turn begins now.
pub(super) fn end() {
    let now_ns = clock::now_ns();
    let wall_ns = now_ns.saturating_sub(BEGAN_NS.replace(now_ns));
    let (mut longest, (read_at_ns, cpu_before_ns)) = (LONGEST.get(), CPU_READING.get());
    let mut cpu_ns = wall_ns;
    if now_ns.saturating_sub(read_at_ns) >= CPU_READING_INTERVAL_NS {
        let cpu_now_ns = clock::thread_cpu_ns();
        CPU_READING.set((now_ns, cpu_now_ns));
        cpu_ns = cpu_ns.min(cpu_now_ns.saturating_sub(cpu_before_ns));
    }
    (longest.wall_ns, longest.cpu_ns) = (longest.wall_ns.max(wall_ns), longest.cpu_ns.max(cpu_ns));
    LONGEST.set(longest);
}

/// Ends the turn, and resumes after the runtime has polled for I/O.
pub(crate) async fn yield_now() {
    end();
    tokio::task::yield_now().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_within_a_turn_counts_as_wall_time_only() {
        reset();
        std::thread::sleep(std::time::Duration::from_millis(30));
        end();
        let LongestTurn { wall_ns, cpu_ns } = longest();
        assert!(wall_ns >= 30_000_000 && cpu_ns < wall_ns / 2, "{wall_ns} {cpu_ns}");
        let until_ns = clock::thread_cpu_ns() + cpu_ns + 2_000_000;
        while clock::thread_cpu_ns() < until_ns {}
        end();
        assert!(longest().cpu_ns > cpu_ns && longest().wall_ns >= wall_ns);
        reset();
        assert_eq!((longest().wall_ns, longest().cpu_ns), (0, 0));
    }
}
