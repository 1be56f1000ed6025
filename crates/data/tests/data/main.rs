//! The crate's integration tests, in one binary.
#![allow(clippy::disallowed_macros, reason = "allocations are counted per thread")]

mod account;
mod allocations;
mod allowance;
mod bloom;
mod bulk;
mod commands;
mod cost;
mod differential;
mod document;
mod entries;
mod feed;
mod field_expiry;
mod golden;
mod json;
mod json_rules;
mod large;
mod linked;
mod moves;
mod once;
mod outcomes;
mod redis;
mod relocation;
mod replica;
mod replicas;
mod runs;
mod spill;
mod stored_users;
mod story;
mod stream_runs;
mod suggestions;
mod typed_replicas;
mod workload;
