//! What the replicas and features of a node share of its memory, its disk and its time.

pub mod budgets;
pub mod capacity;
pub mod memory;
