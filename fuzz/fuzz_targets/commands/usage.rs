//! Measures the CPU time and the peak memory of a step, and compares them with its estimate.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use rustix::time::{ClockId, clock_gettime};

use crate::findings;

/// An estimate may be a third of the time. Coverage counters and a busy machine slow a step further.
const TIME_FACTOR: u64 = 30;
const TIME_MARGIN_NS: u64 = 20_000_000;
/// Estimates allow a nanosecond for filling two bytes, and a vector may be half empty while it is copied.
const BYTES_PER_NS: u64 = 8;
const MARGIN_BYTES: u64 = 4 << 20;
/// Commands and data are small here, so no estimate excuses more than these.
const NS_MAX: u64 = 3_000_000_000;
const BYTES_MAX: u64 = 256 << 20;

thread_local! {
    static LIVE_BYTES: Cell<isize> = const { Cell::new(0) };
    static PEAK_BYTES: Cell<isize> = const { Cell::new(0) };
}

fn count(bytes: isize) {
    LIVE_BYTES.set(LIVE_BYTES.get() + bytes);
    PEAK_BYTES.set(PEAK_BYTES.get().max(LIVE_BYTES.get()));
}

struct Counting;

// SAFETY: each method passes its call, and so its contract, on to the system's allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        unsafe { System.alloc(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size as isize - layout.size() as isize);
        unsafe { System.realloc(pointer, layout, size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

pub fn cpu_ns() -> u64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Runs a step. One without an estimate is held only to the absolute limits.
pub fn check<T>(name: &str, estimate_ns: Option<u64>, step: impl FnOnce() -> T) -> T {
    let before_bytes = LIVE_BYTES.get();
    PEAK_BYTES.set(before_bytes);
    let started_ns = cpu_ns();
    let result = step();
    let ns = cpu_ns() - started_ns;
    let bytes = (PEAK_BYTES.get() - before_bytes) as u64;
    let expected_ns = estimate_ns.unwrap_or(NS_MAX).min(NS_MAX);
    let failures = [
        (ns > NS_MAX, "takes too long"),
        (bytes > BYTES_MAX, "takes too much memory"),
        (ns > TIME_MARGIN_NS + TIME_FACTOR * expected_ns, "takes longer than estimated"),
        (bytes > MARGIN_BYTES + BYTES_PER_NS * expected_ns, "takes more memory than estimated"),
    ];
    if let Some((_, failure)) = failures.iter().find(|(has_failed, _)| *has_failed) {
        let details = format!("{} µs and {} KiB; expected {} µs", ns / 1000, bytes >> 10, expected_ns / 1000);
        findings::report(&format!("{name} {failure}"), &details);
    }
    result
}
