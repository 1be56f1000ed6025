//! The only hash table that a deterministic node may use.

/// A hash table with a fixed seed: the same inputs give the same table.
pub type Table<K, V> = hashbrown::HashMap<K, V, foldhash::fast::FixedState>;
