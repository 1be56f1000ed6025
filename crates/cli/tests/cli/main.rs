//! Tests of the binary, in one executable so that they are compiled and linked once.

mod commands;
mod edges;
mod faults;
#[path = "../../src/load/mod.rs"]
mod load;
mod members;
mod programs;
mod support;
mod up;
