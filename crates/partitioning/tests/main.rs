//! All integration tests of this crate, linked as one binary.

mod interpreter;
mod laws;
mod refusals;
mod scripts;
