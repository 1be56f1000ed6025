//! Limits of a script, and the budget that enforces them while it runs.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize};

use keypact_resp::ErrorReply;

use super::host::{Attempt, Environment};
use crate::account::meter::{self, Part};
use crate::command::refusal::TOO_LARGE;
use crate::disk::lock::{Lock, lock};

/// Longest script or library. Compilation cannot be interrupted.
pub(super) const MAX_SOURCE_BYTES: usize = 1 << 20;
/// Most values that one library function returns, as in Lua 5.1.
pub(super) const MAX_RESULTS: usize = 8000;
/// The interpreter's heap, without a [`Capacity`]. Cached code may occupy half of this.
pub(super) const STANDARD_HEAP_BYTES: usize = 128 << 20;
/// A reply, an encoded document, or the total of writes and messages, without a [`Capacity`].
const STANDARD_OUTPUT_BYTES: usize = 32 << 20;
/// What a brief attempt may allocate and produce. This also bounds the library functions that cannot be interrupted.
const BRIEF_BYTES: usize = 2 << 20;
/// The estimated time of compiling one byte of source.
pub const COMPILE_NS_PER_BYTE: u64 = 250;
/// What one interpreter step counts for when there is no clock.
const STEP_NS: u64 = 100;
/// The clock is read at every so many checks.
const CHECKS_PER_READING: u64 = 8;
/// The same for the size of a metered heap.
const CHECKS_PER_HEAP_READING: u64 = 8 * CHECKS_PER_READING;
/// A step that is expected to take less than this is not worth reading the clock for.
const SHORT_STEP_NS: u64 = 50_000;
/// An error within this distance of the heap's limit is taken for a failed allocation.
const HEAP_MARGIN_BYTES: usize = 1 << 20;
const MS: u64 = 1_000_000;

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

    /// Sets the time limit.
    #[must_use]
    pub fn with_time_ms(self, time_ms: u64) -> Limits {
        Limits { time_ms, ..self }
    }

    /// The time limit.
    #[doc(hidden)]
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Whether a [second attempt](super::Attempt::Second) has more time than the first.
    pub fn allows_second_attempt(&self) -> bool {
        self.extended_ms > self.time_ms
    }
}

/// The limits of a node that has workers. A first attempt is then brief, and the first request of a second attempt gets all of this and
/// the whole time limit.
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    /// The time of a brief attempt.
    pub brief_ns: u64,
    /// The interpreter's heap.
    pub heap_bytes: usize,
    /// The encoded writes of one request.
    pub write_bytes: usize,
    /// Larger effects are staged in parts of this size.
    pub part_bytes: usize,
}

/// The limits of one request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowance {
    time_ns: u64,
    /// `None` stands for [`BRIEF_BYTES`] more than is in use.
    heap_bytes: Option<usize>,
    output_bytes: usize,
    pub(super) write_bytes: usize,
    /// A request that exceeds a limit gets no reply and is left for a second attempt.
    pub(super) postpones: bool,
}

impl Allowance {
    pub(super) fn standard(time_ms: u64) -> Allowance {
        Allowance {
            time_ns: time_ms.saturating_mul(MS),
            heap_bytes: Some(STANDARD_HEAP_BYTES),
            output_bytes: STANDARD_OUTPUT_BYTES,
            write_bytes: 0,
            postpones: false,
        }
    }

    pub(super) fn of(limits: &Limits, environment: &dyn Environment, is_first_request: bool) -> Allowance {
        let (attempt, entry_bytes) = (environment.attempt(), environment.value_limits().max_entry_bytes());
        match environment.capacity() {
            None => Allowance {
                write_bytes: entry_bytes,
                postpones: attempt == Attempt::First,
                ..Allowance::standard(if attempt == Attempt::Second {
                    limits.extended_ms
                } else {
                    limits.time_ms
                })
            },
            Some(capacity) if attempt != Attempt::First && is_first_request => Allowance {
                heap_bytes: Some(capacity.heap_bytes),
                output_bytes: capacity.heap_bytes,
                write_bytes: capacity.write_bytes,
                ..Allowance::standard(limits.time_ms)
            },
            Some(capacity) => Allowance {
                time_ns: capacity.brief_ns.min(limits.time_ms.saturating_mul(MS)),
                heap_bytes: None,
                output_bytes: BRIEF_BYTES,
                write_bytes: BRIEF_BYTES.min(capacity.write_bytes),
                postpones: true,
            },
        }
    }

    /// Whether a step that cannot be interrupted may begin.
    pub(super) fn admits(&self, cost_ns: impl FnOnce() -> u64) -> bool {
        !self.is_brief() || cost_ns() <= self.time_ns
    }

    pub(super) fn is_brief(&self) -> bool {
        self.heap_bytes.is_none()
    }

    pub(super) fn heap_bytes(&self, used_bytes: usize) -> usize {
        self.heap_bytes.unwrap_or(used_bytes + BRIEF_BYTES)
    }
}

/// What stopped a script.
#[derive(Clone, Copy)]
pub(super) enum Exceeded {
    Time = 1,
    Memory = 2,
    Output = 3,
    Killed = 4,
    /// A command was refused for resources, or the account lacks memory for anything but the heap.
    Resources = 5,
    /// Its [segment](super::segment) has ended. This is no failure.
    Suspended = 6,
}

/// States of [`Budget::kill_switch`].
const DISARMED: u8 = 0;
const ARMED: u8 = 1;
const KILLED: u8 = 2;

/// Stops the first request of an engine's next or current batch, from any thread. See [`Engine::arm`](super::Engine::arm).
pub struct KillSwitch(pub(super) Arc<Budget>);

impl KillSwitch {
    /// Returns whether the request had not ended yet. If so, it applies nothing.
    pub fn kill(&self) -> bool {
        self.0.kill_switch.compare_exchange(ARMED, KILLED, SeqCst, SeqCst).is_ok()
    }

    /// Whether the request has neither ended nor been killed.
    pub fn is_armed(&self) -> bool {
        self.0.kill_switch.load(SeqCst) == ARMED
    }
}

/// Shared by the interpreter's interrupt and the library functions. Once a limit is exceeded every later check
/// fails, so `pcall` cannot keep a script alive. Only `kill_switch` is used by two threads at once.
#[derive(Default)]
pub(super) struct Budget {
    clock: Option<fn() -> u64>,
    time_ns: AtomicU64,
    heap_bytes: AtomicUsize,
    output_bytes: AtomicUsize,
    is_brief: AtomicBool,
    checks: AtomicU64,
    started_ns: AtomicU64,
    checked_ns: AtomicU64,
    longest_gap_ns: AtomicU64,
    exceeded: AtomicU8,
    kill_switch: AtomicU8,
    /// It is set while the limit of the heap follows the job's reservation.
    metered_heap: Lock<Option<MeteredHeap>>,
    is_metered: AtomicBool,
}

/// The allocator rounds a long string up by as much as a quarter, which the interpreter does not see.
fn with_rounding(heap_bytes: usize) -> usize {
    heap_bytes + heap_bytes / 4
}

fn without_rounding(reserved_bytes: usize) -> usize {
    reserved_bytes / 5 * 4
}

/// An interpreter whose heap is charged to the job's meter.
struct MeteredHeap {
    lua: mlua::WeakLua,
    /// Its size when the request began.
    first_bytes: usize,
    bytes_max: usize,
}

impl Budget {
    pub(super) fn new(limits: &Limits) -> Budget {
        Budget { clock: limits.clock, ..Budget::default() }
    }

    pub(super) fn now_ns(&self) -> u64 {
        self.clock.map_or_else(|| self.checks.load(Relaxed) * STEP_NS, |clock| clock())
    }

    pub(super) fn restart(&self, allowance: &Allowance, now_ns: u64, used_bytes: usize) {
        self.time_ns.store(allowance.time_ns, Relaxed);
        self.heap_bytes.store(allowance.heap_bytes(used_bytes), Relaxed);
        self.output_bytes.store(allowance.output_bytes, Relaxed);
        self.is_brief.store(allowance.is_brief(), Relaxed);
        self.started_ns.store(now_ns, Relaxed);
        self.checked_ns.store(now_ns, Relaxed);
        self.longest_gap_ns.store(0, Relaxed);
        self.exceeded.store(0, Relaxed);
        self.is_metered.store(false, Relaxed);
    }

    /// Charges the heap of the request that has just begun to the job's meter.
    pub(super) fn meter_heap(&self, lua: &mlua::Lua) {
        let bytes_max = self.heap_bytes.load(Relaxed);
        *lock(&self.metered_heap) =
            Some(MeteredHeap { lua: lua.weak(), first_bytes: lua.used_memory(), bytes_max });
        self.is_metered.store(true, Relaxed);
        // A failure is recorded, and ends the script at its first check.
        _ = self.follow_heap(0);
    }

    #[inline]
    pub(super) fn is_metered(&self) -> bool {
        self.is_metered.load(Relaxed)
    }

    /// Charges the meter for the heap, and lets that grow into what is reserved. The script is about to allocate `expected_bytes`.
    ///
    /// The interpreter cannot ask for memory, so the reservation stays ahead by as much as the heap has grown. If the script allocates
    /// more than that at once, it is undone and runs again with a larger reservation.
    #[inline(never)]
    pub(super) fn follow_heap(&self, expected_bytes: usize) -> mlua::Result<()> {
        let heap = lock(&self.metered_heap);
        let Some((heap, lua)) = heap.as_ref().and_then(|heap| Some((heap, heap.lua.try_upgrade()?))) else {
            return Ok(());
        };
        let used_bytes = lua.used_memory();
        let grown_bytes = used_bytes.saturating_sub(heap.first_bytes + BRIEF_BYTES);
        if !meter::hold(Part::Heap, with_rounding(grown_bytes)) {
            return Err(self.exceed(Exceeded::Memory));
        }
        let spare_bytes = meter::reserve_spare(with_rounding(grown_bytes + expected_bytes))
            .map_or(usize::MAX, without_rounding);
        let limit_bytes = (used_bytes + BRIEF_BYTES).saturating_add(spare_bytes).min(heap.bytes_max);
        self.heap_bytes.store(limit_bytes, Relaxed);
        lua.set_memory_limit(limit_bytes).map(drop)
    }

    /// Tells the meter if the script has failed because its heap has met the end of the reservation.
    pub(super) fn end_metering(&self) {
        let Some(heap) = lock(&self.metered_heap).take() else { return };
        let limit_bytes = self.heap_bytes.swap(heap.bytes_max, Relaxed);
        if self.exceeded.load(Relaxed) == Exceeded::Memory as u8 && limit_bytes < heap.bytes_max {
            meter::exhaust();
        }
    }

    #[inline]
    pub(super) fn check(&self) -> mlua::Result<()> {
        let checks = self.checks.load(Relaxed) + 1;
        self.checks.store(checks, Relaxed);
        match checks.is_multiple_of(CHECKS_PER_READING) || self.exceeded.load(Relaxed) != 0 {
            true => self.check_time(),
            false => Ok(()),
        }
    }

    /// Where running out of time is an error, the longest gap between two readings is not charged: a short script must not fail because
    /// the operating system descheduled the process once.
    #[inline(never)]
    fn check_time(&self) -> mlua::Result<()> {
        if self.kill_switch.load(Relaxed) == KILLED {
            return Err(self.exceed(Exceeded::Killed));
        }
        let now_ns = self.now_ns();
        let gap_ns =
            now_ns.saturating_sub(self.checked_ns.load(Relaxed)).max(self.longest_gap_ns.load(Relaxed));
        self.checked_ns.store(now_ns, Relaxed);
        self.longest_gap_ns.store(gap_ns, Relaxed);
        let excused_ns = if self.is_brief.load(Relaxed) { 0 } else { gap_ns };
        let used_ns = now_ns.saturating_sub(self.started_ns.load(Relaxed) + excused_ns);
        if self.exceeded.load(Relaxed) != 0 || used_ns >= self.time_ns.load(Relaxed) {
            return Err(self.exceed(Exceeded::Time));
        }
        if self.is_metered() && self.checks.load(Relaxed).is_multiple_of(CHECKS_PER_HEAP_READING) {
            return self.follow_heap(0);
        }
        Ok(())
    }

    /// Called before a step that cannot be interrupted. Ends a brief attempt if it has too little time left for the step.
    #[inline]
    pub(super) fn expect(&self, cost_ns: impl FnOnce() -> u64) -> mlua::Result<()> {
        if !self.is_brief.load(Relaxed) {
            return Ok(());
        }
        let cost_ns = cost_ns();
        let used_ns = if cost_ns < SHORT_STEP_NS {
            0
        } else {
            self.now_ns().saturating_sub(self.started_ns.load(Relaxed))
        };
        match used_ns.saturating_add(cost_ns) > self.time_ns.load(Relaxed) {
            true => Err(self.exceed(Exceeded::Time)),
            false => Ok(()),
        }
    }

    /// Called for every error in a script. When the stack cannot grow, Luau raises ordinary errors, such as "too many results to unpack".
    /// The script must not get to see them, or it would commit the writes that it has made so far.
    pub(super) fn check_heap(&self, used_bytes: usize) -> mlua::Result<()> {
        match used_bytes + HEAP_MARGIN_BYTES > self.heap_bytes.load(Relaxed) {
            true => Err(self.exceed(Exceeded::Memory)),
            false => Ok(()),
        }
    }

    /// Checks the time, and the size of the output.
    #[inline]
    pub(super) fn check_size(&self, bytes: usize) -> mlua::Result<()> {
        if bytes > self.output_bytes.load(Relaxed) {
            Err(self.exceed(Exceeded::Output))
        } else {
            self.check()
        }
    }

    /// The same for something that is being built outside the interpreter's heap, which a meter is charged for.
    #[inline]
    pub(super) fn check_output(&self, bytes: usize) -> mlua::Result<()> {
        self.check_size(bytes)?;
        if bytes > BRIEF_BYTES && self.is_metered() && !meter::hold(Part::Buffer, bytes) {
            return Err(self.exceed(Exceeded::Resources));
        }
        Ok(())
    }

    /// Stops the script. The first limit is the one reported.
    pub(super) fn exceed(&self, limit: Exceeded) -> mlua::Error {
        if self.exceeded.load(Relaxed) == 0 {
            self.exceeded.store(limit as u8, Relaxed);
        }
        mlua::Error::runtime("script limit exceeded")
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.exceeded.load(Relaxed) == Exceeded::Suspended as u8
    }

    /// Lets the request go on after one of its scripts was [suspended](Exceeded::Suspended).
    pub(super) fn end_suspension(&self) {
        if self.is_suspended() {
            self.exceeded.store(0, Relaxed);
        }
    }

    pub(super) fn arm(&self) {
        self.kill_switch.store(ARMED, SeqCst);
    }

    /// From now on a kill comes too late. Returns the client's error if one came in time.
    pub(super) fn disarm(&self) -> Option<ErrorReply> {
        // A request that waits for memory will run again, and can be killed until then.
        if self.kill_switch.load(Relaxed) == DISARMED || meter::is_contended() {
            return None;
        }
        let is_killed = self.kill_switch.swap(DISARMED, SeqCst) == KILLED;
        is_killed.then_some(KILLED_REPLY)
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.exceeded.load(Relaxed) == Exceeded::Time as u8
    }

    /// The client's error, if a limit was exceeded.
    #[inline]
    pub(super) fn failure(&self) -> Option<ErrorReply> {
        (self.exceeded.load(Relaxed) != 0).then(|| self.describe_failure())
    }

    #[cold]
    fn describe_failure(&self) -> ErrorReply {
        let limit = match self.exceeded.load(Relaxed) {
            1 => format!("time limit of {} ms", self.time_ns.load(Relaxed) / MS),
            2 => format!("memory limit of {} MiB", self.heap_bytes.load(Relaxed) >> 20),
            3 => format!("output limit of {} MiB", self.output_bytes.load(Relaxed) >> 20),
            4 => return KILLED_REPLY,
            _ => return TOO_LARGE,
        };
        // Under a meter, the limits on the heap and the output are what the node can spare.
        let is_for_memory = self.is_metered() && self.exceeded.load(Relaxed) != Exceeded::Time as u8;
        let code = if is_for_memory { "OOM" } else { "ERR" };
        ErrorReply::new(code, format!("Script exceeded the {limit}; none of its writes were applied"))
    }
}

const KILLED_REPLY: ErrorReply =
    ErrorReply::fixed("ERR", "Script killed by user with SCRIPT KILL; none of its writes were applied");
