//! All integration tests of this crate, linked as one binary.

mod checkpoints;
mod growth;
mod hostile;
mod log;
mod lost_files;
mod machine;
mod purge;
mod real_files;
