//! All integration tests of this crate, linked as one binary.

mod adapters;
mod laws;
mod scripts;
mod transfer;
