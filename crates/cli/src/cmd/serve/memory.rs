//! The allocator.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns free pages to the system. mimalloc does that by itself only while the program allocates, so an idle node would keep them.
#[allow(unsafe_code, reason = "mimalloc has no safe wrapper for this call")]
pub(super) fn release() {
    // SAFETY: it has no preconditions, and touches only memory that is free.
    unsafe { libmimalloc_sys::mi_collect(false) }
}
