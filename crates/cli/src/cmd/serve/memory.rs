//! The allocator.

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys::{mi_malloc, mi_realloc};
use mimalloc::MiMalloc;

/// mimalloc, through its plain functions where they suffice. [`MiMalloc`] always calls those for a given alignment, which are slower.
struct Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Every block consists of whole machine words.
const BLOCK_ALIGNMENT: usize = size_of::<usize>();

#[allow(unsafe_code, reason = "the trait of allocators is unsafe")]
// SAFETY: each call goes to mimalloc, which frees and resizes a block whichever function has allocated it. Only layouts that every block
// satisfies go to the plain functions.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the trait's contract.
        unsafe {
            if layout.align() <= BLOCK_ALIGNMENT {
                mi_malloc(layout.size()).cast()
            } else {
                MiMalloc.alloc(layout)
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the trait's contract.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller keeps the trait's contract.
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller keeps the trait's contract.
        unsafe {
            if layout.align() <= BLOCK_ALIGNMENT {
                mi_realloc(block.cast(), bytes).cast()
            } else {
                MiMalloc.realloc(block, layout, bytes)
            }
        }
    }
}

/// Lets a node tell the allocator of its needs.
pub(super) fn attach(options: &mut keypact_server::Options) {
    options.release_memory = Some(release);
    options.purge_memory = Some(purge);
    options.share_memory = Some(share);
    options.on_first_load = Some(crate::pages::use_huge_pages);
}

/// Returns free pages to the system. mimalloc does that by itself only while the program allocates, so an idle node would keep them.
#[allow(unsafe_code, reason = "mimalloc has no safe wrapper for this call")]
fn release() {
    // SAFETY: it has no preconditions, and touches only memory that is free.
    unsafe { libmimalloc_sys::mi_collect(false) }
}

/// Also returns the pages that were freed a moment ago, by any thread.
#[allow(unsafe_code, reason = "mimalloc has no safe wrapper for this call")]
fn purge() {
    // SAFETY: as for `release`.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

/// Leaves the pages in which this thread frees blocks to all threads. Otherwise, a job on another worker could not use the gaps that
/// one job has left between the elements of its reply.
#[allow(unsafe_code, reason = "libmimalloc-sys does not declare this public function of mimalloc")]
fn share() {
    // SAFETY: this is the signature in `mimalloc.h`, and the function has no preconditions.
    unsafe extern "C" {
        safe fn mi_thread_set_in_threadpool();
    }
    mi_thread_set_in_threadpool();
}
