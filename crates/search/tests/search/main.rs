//! Tests of indexes and queries, without a node.

mod aggregates;
mod definitions;
mod harness;
mod memory;
mod queries;
mod ranking;
mod syntax;
