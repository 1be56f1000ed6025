//! All integration tests of this crate, linked as one binary.

mod checkpoints;
mod hostile;
mod log;
mod lost_files;
mod machine;
mod real_files;
