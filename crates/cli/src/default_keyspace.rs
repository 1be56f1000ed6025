//! The policy that `init` and `up` give keyspace `default`.

use keypact_node::{Policy, Reads};

use crate::cmd::keyspace::PolicyArgs;
use crate::failure::Failure;

/// The heading of the policy flags in `--help`.
pub(crate) const HEADING: &str = "Policy of keyspace `default` in a new cluster";

/// The node setting `reads`, and the policy unless that setting expresses all the given flags.
///
/// # Errors
/// The flags are not a valid policy for so many nodes.
pub(crate) fn from_flags(flags: &PolicyArgs, nodes: usize) -> Result<(Reads, Option<Policy>), Failure> {
    let reads = flags.reads.as_deref().and_then(Reads::from_name);
    let words = flags.words();
    let only_reads = reads.is_some() && words.len() == 2;
    let reads = reads.unwrap_or(Reads::Lease);
    if words.is_empty() || only_reads {
        return Ok((reads, None));
    }
    let invalid = |error| Failure::cannot(format!("keyspace default: {error}"));
    let policy = Policy::parse(&words).map_err(invalid)?;
    policy.clone().for_cluster(nodes).map_err(invalid)?;
    Ok((reads, Some(policy)))
}
