//! Units of measurement.

/// Nanoseconds per millisecond.
pub const MS: u64 = 1_000_000;
