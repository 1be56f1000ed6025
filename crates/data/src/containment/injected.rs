//! Panics that tests cause on purpose. Only the test binary and the simulator have an input that leads to one.
//!
//! The simulator also learns here when a flush has run, even one whose reply was lost. No node reads that.

use core::cell::Cell;
use core::sync::atomic::{AtomicBool, Ordering};

/// The text on which [`panic_on`] panics.
pub const WORD: &str = "keypactinjectedpanic";

/// An evaluation that writes a key with this suffix panics in the middle of the store's edit, before the undo log has the old value.
pub const IN_EDIT: &str = "keypactpanicsinedit";
/// The undo of a key with this suffix panics.
pub const IN_UNDO: &str = "keypactpanicsinundo";
/// The expiry of a key with this suffix, or of its fields, panics after their removal.
pub const IN_EXPIRY: &str = "keypactpanicsinexpiry";

pub(crate) const MESSAGE: &str = "an injected panic";

pub(crate) static ARE_ALLOWED: AtomicBool = AtomicBool::new(cfg!(any(test, feature = "plant")));

thread_local! {
    static HAS_FLUSHED: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn note_flush() {
    HAS_FLUSHED.set(true);
}

/// Whether any partition has executed `FLUSHDB` or `FLUSHALL` on this thread since the last call.
#[must_use]
pub fn take_flush() -> bool {
    HAS_FLUSHED.take()
}

/// Gives this process the injected panics, whatever its build. The simulator calls it, and a server never does.
pub fn allow() {
    ARE_ALLOWED.store(true, Ordering::Relaxed);
}

/// Panics if the text is [`WORD`], as a library with a bug for one input would.
#[inline(always)]
pub fn panic_on(text: &[u8]) {
    if text == WORD.as_bytes() && ARE_ALLOWED.load(Ordering::Relaxed) {
        panic();
    }
}

/// Panics if the key has this suffix. Neither a read nor a plain write of a live key comes here.
#[inline(always)]
pub(crate) fn panic_on_key(key: &[u8], suffix: &str) {
    if ARE_ALLOWED.load(Ordering::Relaxed) && key.ends_with(suffix.as_bytes()) {
        panic();
    }
}

/// A server runs its panic hook, as it does for a real bug. Other processes unwind silently.
#[cold]
pub(crate) fn panic() -> ! {
    if super::is_enabled() {
        std::panic::panic_any(MESSAGE);
    }
    std::panic::resume_unwind(Box::new(MESSAGE))
}
