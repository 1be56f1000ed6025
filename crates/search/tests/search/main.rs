//! Tests of indexes and queries, without a node.

mod aggregates;
mod costs;
mod definitions;
mod fields;
mod harness;
mod hybrid;
mod memory;
mod queries;
mod ranking;
mod recall;
mod shapes;
mod syntax;
mod vectors;
