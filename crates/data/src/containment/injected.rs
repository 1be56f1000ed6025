//! Panics that tests cause on purpose. Only a build with the feature `plant` has an input that leads to one.

/// Whether this build has them.
pub const ARE_BUILT: bool = cfg!(any(test, feature = "plant"));

/// The text on which [`panic_on`] panics.
pub const WORD: &str = "keypactinjectedpanic";

pub(super) const MESSAGE: &str = "an injected panic";

/// Panics if the text is [`WORD`], as a library with a bug for one input would.
#[inline(always)]
pub fn panic_on(text: &[u8]) {
    if ARE_BUILT && text == WORD.as_bytes() {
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
