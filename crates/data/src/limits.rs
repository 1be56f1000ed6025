//! The limits on the size of values.

/// The longest argument of earlier releases. It is still the limit for keys, and for commands that store nothing.
pub const PLAIN_VALUE_BYTES: usize = 16 << 20;

/// What commands may make a partition hold. Part of its state, as it decides which commands fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Length of one value, in bytes; at most [`Limits::MAX_VALUE_BYTES`].
    pub max_value_bytes: u32,
}

impl Limits {
    /// The most that can be set: 512 MiB.
    pub const MAX_VALUE_BYTES: u32 = 512 * 1024 * 1024;

    /// What surely fits a log entry, which has 64 KiB of room beside the largest value.
    pub(crate) fn max_entry_bytes(self) -> usize {
        self.max_value_bytes as usize + (32 << 10)
    }

    /// The longest string that a write may produce. A limit that was chosen for the partition applies to every write.
    #[inline]
    pub(crate) fn string_bytes(self, is_extended: bool) -> usize {
        match self.max_value_bytes as usize {
            PLAIN_VALUE_BYTES if is_extended => Limits::MAX_VALUE_BYTES as usize,
            bytes => bytes,
        }
    }
}

impl Default for Limits {
    /// Values of 16 MiB.
    fn default() -> Limits {
        Limits { max_value_bytes: 16 * 1024 * 1024 }
    }
}
