//! Tests of the binary, in one executable so that they are compiled and linked once.

mod commands;
mod edges;
mod faults;
#[expect(dead_code, reason = "the tests use a part of the demo's clients")]
#[path = "../../src/load/mod.rs"]
mod load;
mod members;
mod programs;
mod support;
mod up;
