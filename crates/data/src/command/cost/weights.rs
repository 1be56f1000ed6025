//! The nanoseconds that basic steps take. The example `large` prints each command's estimate
//! next to its time.

/// Dispatching a command and making a small reply.
pub(crate) const COMMAND: f64 = 100.0;
/// Reading an argument that needs no lookup.
pub(crate) const WORD: f64 = 30.0;
/// Finding, adding or removing a key.
pub(crate) const KEY: f64 = 250.0;
/// Visiting a key in a scan of the key table.
pub(crate) const SCANNED_KEY: f64 = 150.0;
/// Copying a byte into new memory.
pub(crate) const BYTE: f64 = 0.5;
/// Freeing a byte of a string or of a tree's pages.
pub(crate) const FREED_BYTE: f64 = 0.06;
/// Visiting an item in order.
pub(crate) const SCANNED_ITEM: f64 = 8.0;
/// Adding an element to a reply.
pub(crate) const ITEM: f64 = 80.0;
/// Formatting a score.
pub(crate) const SCORE: f64 = 300.0;
/// Finding an item in a large tree.
pub(crate) const TREE_READ: f64 = 300.0;
/// Adding or removing an item anywhere in a large tree.
pub(crate) const TREE_WRITE: f64 = 600.0;
/// Setting a hash field's deadline, or removing a field that has one.
pub(crate) const FIELD_DEADLINE: f64 = 1500.0;
/// An item's share of sorting a large collection.
pub(crate) const SORTED_ITEM: f64 = 400.0;
/// Comparing a byte with an element of a glob pattern.
pub(crate) const GLOB_STEP: f64 = 0.7;
/// Merging or counting the registers of one HyperLogLog.
pub(crate) const SKETCH: f64 = 25_000.0;
/// Reading a byte of a large collection from disk.
pub(crate) const DISK_BYTE: f64 = 2.0;
/// Reading a run of a large collection from disk.
pub(crate) const RUN_ON_DISK: f64 = 100_000.0;
/// Loading a byte of snapshot records that may hold many small keys or items.
pub(crate) const LOADED_BYTE: f64 = 10.0;
