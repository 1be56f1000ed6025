//! The allocator.

use mimalloc::{MiMalloc, sys};

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Lets a node tell the allocator of its needs.
pub(super) fn attach(options: &mut keypact_server::Options) {
    return_small_gaps();
    options.release_memory = Some(release);
    options.purge_memory = Some(purge);
    options.share_memory = Some(share);
}

/// By default, mimalloc returns only whole huge pages, and only after four times its delay. One key would then keep 2 MiB resident. An
/// operator's variables take precedence.
#[allow(unsafe_code, reason = "mimalloc has no safe wrapper for this call")]
fn return_small_gaps() {
    const PAGE_KIB: std::ffi::c_long = 4;
    // SAFETY: the function has no preconditions, and both options may change while the program runs.
    unsafe {
        sys::mi_option_set_default(sys::mi_option_arena_purge_min_size, PAGE_KIB);
        sys::mi_option_set_default(sys::mi_option_arena_purge_mult, 1);
    }
}

/// Returns free pages to the system. mimalloc does that by itself only while the program allocates, so an idle node would keep them.
fn release() {
    mimalloc::collect(false);
}

/// Also returns the pages that were freed a moment ago, by any thread.
fn purge() {
    mimalloc::collect(true);
}

/// Leaves the pages in which this thread frees blocks to all threads. Otherwise, a job on another worker could not use the gaps that
/// one job has left between the elements of its reply.
#[allow(unsafe_code, reason = "mimalloc has no safe wrapper for this call")]
fn share() {
    // SAFETY: the function has no preconditions.
    unsafe { sys::mi_thread_set_in_threadpool() }
}
