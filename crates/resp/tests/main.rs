//! The integration tests of this crate, linked as one binary. Only `memory` has its own.

mod commands;
mod common;
mod oracle;
mod replies;
