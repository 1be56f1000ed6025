//! Ordered collections and a sort that are cheap to compile.
//!
//! The compiler optimizes a copy of `BTreeMap` for each pair of key and value types, and a copy of `sort` for each comparison.
//! Each copy is thousands of instructions long. [`SortedMap`], [`SortedSet`] and [`CompactSort`] give the same results with
//! a small part of that code.
//!
//! Use them by default. Use a B-tree where the size grows with the number of keys or channels, and where each command adds or
//! removes a large entry among many.

mod chunks;
mod entry;
mod iter;
mod map;
mod set;

pub use entry::Entry;
pub use keypact_data::internal::CompactSort;
pub use map::SortedMap;
pub use set::SortedSet;

#[cfg(test)]
mod tests;
