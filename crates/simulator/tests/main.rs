//! All integration tests of this crate, linked as one binary.

mod primary;
mod scripts;
mod trace;
mod world;
