//! Tests of indexes and queries, without a node.

mod harness;
mod queries;
