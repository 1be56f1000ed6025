//! All integration tests of this crate, linked as one binary.

mod scripts;
mod two_phase_commit_scripts;
