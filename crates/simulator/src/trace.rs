//! The trace hash, coverage counters, and panic capture.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

/// An order-sensitive, non-cryptographic rolling hash. A world feeds it its events, so the same seed and code
/// always give the same value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TraceHash(u64);

impl Default for TraceHash {
    fn default() -> Self {
        TraceHash(0x51_7c_c1_b7_27_22_0a_95)
    }
}

impl TraceHash {
    /// Mixes `value` into the hash.
    #[inline]
    pub fn add(&mut self, value: u64) {
        // Two odd multipliers and a rotation are cheap and make the hash order-sensitive.
        let mixed = (self.0 ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed.rotate_left(29).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    }

    /// Mixes `bytes` and their length into the hash.
    pub fn add_bytes(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        for word in words {
            self.add(u64::from_le_bytes(*word));
        }
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        self.add(u64::from_le_bytes(last));
        self.add(bytes.len() as u64);
    }

    /// Returns the hash of everything added so far.
    #[must_use]
    pub fn value(self) -> u64 {
        self.0 ^ (self.0 >> 32)
    }
}

/// Named coverage counters of situations that a scenario should sometimes reach. A counter that is 0 after
/// many seeds shows that its situation is untested.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Counters(BTreeMap<&'static str, u64>);

impl Counters {
    /// Adds `count` to the counter `name`. Adding 0 creates the counter, so that it appears in reports.
    pub fn add(&mut self, name: &'static str, count: u64) {
        *self.0.entry(name).or_default() += count;
    }

    /// Returns the counter `name`, or 0 if it does not exist.
    #[must_use]
    pub fn of(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    /// Iterates over all counters, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.0.iter().map(|(name, count)| (*name, *count))
    }

    /// Adds every counter of `other` to the one of the same name.
    pub fn merge(&mut self, other: &Counters) {
        for (name, count) in other.iter() {
            self.add(name, count);
        }
    }
}

thread_local! {
    static CATCHING: Cell<bool> = const { Cell::new(false) };
    static CAUGHT: RefCell<String> = const { RefCell::new(String::new()) };
}

static HOOK: Once = Once::new();

/// Runs `body`, catching a panic without printing it.
///
/// # Errors
/// The panic's message and source location.
pub(crate) fn catch<T>(body: impl FnOnce() -> T) -> Result<T, String> {
    HOOK.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !CATCHING.get() {
                return previous(info);
            }
            let what = info.payload_as_str().unwrap_or("(no message)");
            let place =
                info.location().map_or_else(String::new, |at| format!(", {}:{}", at.file(), at.line()));
            CAUGHT.set(format!("{what}{place}"));
        }));
    });
    let outer = CATCHING.replace(true);
    // All callers discard or merely print the state that a panic left inconsistent.
    let result = panic::catch_unwind(AssertUnwindSafe(body));
    CATCHING.set(outer);
    result.map_err(|_| CAUGHT.take())
}
