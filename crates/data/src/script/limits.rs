//! Limits of a script, and the budget that enforces them while it runs.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed};

use keypact_resp::ErrorReply;

/// Longest script or library. Compilation cannot be interrupted.
pub(super) const MAX_SOURCE_BYTES: usize = 1 << 20;
/// Largest heap of the interpreter.
pub(super) const MAX_HEAP_BYTES: usize = 128 << 20;
/// Largest reply, encoded document, or total of writes and messages.
pub(super) const MAX_OUTPUT_BYTES: usize = 32 << 20;
/// Most values that one library function returns, as in Lua 5.1.
pub(super) const MAX_RESULTS: usize = 8000;
/// What one interpreter step counts for when there is no clock.
const STEP_NS: u64 = 100;

/// How long a script may run.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    time_ms: u64,
    extended_ms: u64,
    clock: Option<fn() -> u64>,
}

impl Default for Limits {
    /// 150 ms, and 1 s for a second attempt. Time is estimated by counting interpreter steps, which is deterministic.
    fn default() -> Limits {
        Limits { time_ms: 150, extended_ms: 1_000, clock: None }
    }
}

impl Limits {
    /// Measures time with a monotonic clock that counts nanoseconds.
    #[must_use]
    pub fn with_clock(self, clock: fn() -> u64) -> Limits {
        Limits { clock: Some(clock), ..self }
    }

    /// Sets the time limit. A script blocks its node, so keep this well below the election timeout.
    #[must_use]
    pub fn with_time_ms(self, time_ms: u64) -> Limits {
        Limits { time_ms, ..self }
    }

    /// Whether a [second attempt](super::Attempt::Second) has more time than the first.
    pub fn allows_second_attempt(&self) -> bool {
        self.extended_ms > self.time_ms
    }
}

/// The limit that stopped a script.
#[derive(Clone, Copy)]
pub(super) enum Exceeded {
    Time = 1,
    Memory = 2,
    Output = 3,
}

/// Shared by the interpreter's interrupt and the library functions. Once a limit is exceeded every later check
/// fails, so `pcall` cannot keep a script alive.
pub(super) struct Budget {
    limits: Limits,
    is_extended: AtomicBool,
    started_ns: AtomicU64,
    checked_ns: AtomicU64,
    longest_gap_ns: AtomicU64,
    exceeded: AtomicU8,
}

impl Budget {
    pub(super) fn new(limits: Limits) -> Budget {
        let zero = || AtomicU64::new(0);
        Budget {
            limits,
            is_extended: AtomicBool::new(false),
            started_ns: zero(),
            checked_ns: zero(),
            longest_gap_ns: zero(),
            exceeded: AtomicU8::new(0),
        }
    }

    pub(super) fn now_ns(&self) -> u64 {
        self.limits.clock.map_or_else(|| self.checked_ns.load(Relaxed) + STEP_NS, |clock| clock())
    }

    /// Chooses between the time limits of a first and a second attempt.
    pub(super) fn extend(&self, is_extended: bool) {
        self.is_extended.store(is_extended, Relaxed);
    }

    fn time_ms(&self) -> u64 {
        if self.is_extended.load(Relaxed) { self.limits.extended_ms } else { self.limits.time_ms }
    }

    pub(super) fn restart(&self) {
        let now_ns = self.now_ns();
        self.started_ns.store(now_ns, Relaxed);
        self.checked_ns.store(now_ns, Relaxed);
        self.longest_gap_ns.store(0, Relaxed);
        self.exceeded.store(0, Relaxed);
    }

    /// The longest gap between two checks is not charged: a short script must not fail because the operating
    /// system descheduled the process once.
    pub(super) fn check(&self) -> mlua::Result<()> {
        let now_ns = self.now_ns();
        // A coarse clock has usually not moved.
        if now_ns == self.checked_ns.load(Relaxed) && self.exceeded.load(Relaxed) == 0 {
            return Ok(());
        }
        let gap_ns =
            now_ns.saturating_sub(self.checked_ns.load(Relaxed)).max(self.longest_gap_ns.load(Relaxed));
        self.checked_ns.store(now_ns, Relaxed);
        self.longest_gap_ns.store(gap_ns, Relaxed);
        let used_ns = now_ns.saturating_sub(self.started_ns.load(Relaxed) + gap_ns);
        if self.exceeded.load(Relaxed) != 0 || used_ns / 1_000_000 >= self.time_ms() {
            return Err(self.exceed(Exceeded::Time));
        }
        Ok(())
    }

    /// Checks the time, and the size of something that is built outside the interpreter's heap.
    pub(super) fn check_output(&self, bytes: usize) -> mlua::Result<()> {
        if bytes > MAX_OUTPUT_BYTES { Err(self.exceed(Exceeded::Output)) } else { self.check() }
    }

    /// Stops the script. The first limit is the one reported.
    pub(super) fn exceed(&self, limit: Exceeded) -> mlua::Error {
        if self.exceeded.load(Relaxed) == 0 {
            self.exceeded.store(limit as u8, Relaxed);
        }
        mlua::Error::runtime("script limit exceeded")
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.exceeded.load(Relaxed) == Exceeded::Time as u8
    }

    /// The client's error, if a limit was exceeded.
    pub(super) fn failure(&self) -> Option<ErrorReply> {
        let limit = match self.exceeded.load(Relaxed) {
            0 => return None,
            1 => format!("time limit of {} ms", self.time_ms()),
            2 => format!("memory limit of {} MiB", MAX_HEAP_BYTES >> 20),
            _ => format!("output limit of {} MiB", MAX_OUTPUT_BYTES >> 20),
        };
        Some(ErrorReply::err(format!("Script exceeded the {limit}; none of its writes were applied")))
    }
}
