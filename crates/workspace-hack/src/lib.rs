//! Gives each dependency one set of features, so that `cargo run`, `cargo test` and `cargo test -p CRATE` share their builds.
//!
//! Cargo compiles a dependency, and all that depends on it, once for each set of features, and the set depends on which packages and
//! targets a command selects. This crate has no code. Its manifest asks for all features that any of those commands would enable. It is a
//! default member of the workspace and a dev-dependency of every crate, so neither a published crate nor an installed binary depends on it.
//!
//! `cargo xtask verify --only sharing` names the features that are missing.
