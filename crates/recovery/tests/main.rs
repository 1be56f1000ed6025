//! The integration tests of this crate, linked as one binary. Only `adapters` has its own.

mod laws;
mod scripts;
mod transfer;
