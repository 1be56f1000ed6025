//! Cluster-wide invariant checks for simulation tests, which can observe all nodes at once. Each check keeps
//! its own state, separate from that of the code under test.

mod distinct_hosts;
mod moved_once;
mod one_owner;

use alloc::string::String;

pub use distinct_hosts::DistinctHosts;
pub use moved_once::MovedOnce;
pub use one_owner::OneOwner;

/// A violated invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InvariantViolation {
    /// The invariant's name, in kebab case.
    pub property: &'static str,
    /// A description of the offending state.
    pub detail: String,
}
