//! Turns huge pages off for the whole process until `main` knows where the heap is. The standard library allocates before that.

#![allow(
    unsafe_code,
    reason = "only a constructor runs before the first allocation, and its calls have no safe wrappers"
)]

use std::sync::atomic::{AtomicBool, Ordering};

static IS_SUSPENDED: AtomicBool = AtomicBool::new(false);

#[used]
// SAFETY: the function does not allocate or panic, and needs nothing that the standard library sets up for `main`.
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = suspend_huge_pages;

/// A choice of the operator, through the parent process or the allocator's variable, is left as it is.
extern "C" fn suspend_huge_pages() {
    // SAFETY: the name is a C string, and no other thread exists yet.
    let has_variable = !unsafe { libc::getenv(c"MIMALLOC_ALLOW_THP".as_ptr()) }.is_null();
    if !has_variable && prctl(libc::PR_GET_THP_DISABLE, 0) == 0 {
        prctl(libc::PR_SET_THP_DISABLE, 1);
        IS_SUSPENDED.store(true, Ordering::Relaxed);
    }
}

pub(super) fn allow_huge_pages() {
    if IS_SUSPENDED.load(Ordering::Relaxed) {
        prctl(libc::PR_SET_THP_DISABLE, 0);
    }
}

fn prctl(request: libc::c_int, value: libc::c_ulong) -> libc::c_int {
    const UNUSED: libc::c_ulong = 0;
    // SAFETY: this module's requests take only numbers.
    unsafe { libc::prctl(request, value, UNUSED, UNUSED, UNUSED) }
}
