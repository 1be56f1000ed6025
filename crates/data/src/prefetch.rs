//! Asks the processor to load memory into its cache, without waiting for it.
//!
//! With many partitions, the state of a connection in one of them is rarely in the cache. Requesting that of several commands together
//! lets the misses overlap. Unlike a load, a request does not hold up the instructions behind it.

use std::collections::VecDeque;

const LINE_BYTES: usize = 64;

/// Requests all of a value, but not what it points to.
#[inline(always)]
pub fn value<T>(value: &T) {
    at(value);
}

/// Requests the first and the last line of a short string. Where there are no requests, it loads them, which still overlaps the misses.
#[inline(always)]
pub(crate) fn ends(bytes: &[u8]) {
    for byte in [bytes.first(), bytes.last()].into_iter().flatten() {
        if cfg!(target_arch = "x86_64") {
            line(byte);
        } else {
            std::hint::black_box(*byte);
        }
    }
}

/// Requests the first item of a queue. In a queue that was [rewound](pop_front), that is also where the next item will be.
#[inline(always)]
pub fn front<T>(queue: &VecDeque<T>) {
    if queue.capacity() > 0 {
        at(queue.as_slices().0.as_ptr());
    }
}

/// Removes a queue's first item. An emptied queue begins again at the start of its buffer, so that it keeps using the same cache lines.
#[inline(always)]
pub fn pop_front<T>(queue: &mut VecDeque<T>) {
    if queue.len() == 1 {
        queue.clear();
    } else {
        queue.pop_front();
    }
}

/// Requests the place of a `T`. The address need not be valid.
#[inline(always)]
pub(crate) fn at<T>(address: *const T) {
    let start = address.cast::<u8>();
    for offset in (0..size_of::<T>()).step_by(LINE_BYTES) {
        line(start.wrapping_add(offset));
    }
    line(start.wrapping_add(size_of::<T>().saturating_sub(1)));
}

#[cfg(target_arch = "x86_64")]
#[allow(unsafe_code, reason = "the standard library's safe wrapper is not stable")]
#[inline(always)]
fn line(address: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: Every x86-64 processor has the instruction. It changes no state of the program, and never faults.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) }
}

/// Stable Rust has no such intrinsic for other processors.
#[cfg(not(target_arch = "x86_64"))]
#[inline(always)]
fn line(_: *const u8) {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_emptied_queue_reuses_its_first_place() {
        let mut queue = VecDeque::from([1, 2]);
        let start = queue.as_slices().0.as_ptr();
        pop_front(&mut queue);
        assert_eq!(queue, [2]);
        pop_front(&mut queue);
        assert!(queue.is_empty());
        queue.push_back(3);
        assert_eq!(queue.as_slices().0.as_ptr(), start);
    }
}
