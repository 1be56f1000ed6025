//! What holds for all workloads of a mix at once.
//!
//! | property | must hold |
//! |---|---|
//! | `no-error-without-fault` | a call that is sent while the cluster is calm gets all its replies, and no `TRYAGAIN`, `CLUSTERDOWN` or `UNCERTAIN` |

use keypact_resp::Value;
use keypact_simulator::{ClientId, SECOND_NS, Violation};

use super::{Answer, require};
use crate::exemptions::Exemption;

/// While the cluster is calm, a client waits longer by a server's default `command_timeout_ms`.
pub(super) const CALM_PATIENCE_NS: u64 = 10 * SECOND_NS;

#[derive(Debug, Default)]
pub(super) struct Conditions {
    /// Whether there has been no fault, and none will begin before the calls that are sent now have ended.
    pub(super) is_calm: bool,
    pub(super) calm_calls_in_flight: u64,
    pub(super) calm_calls_checked: u64,
    /// The first client of the only workload that may act, if the others are held.
    pub(super) holder: Option<u32>,
    /// The wake-ups of the held clients, each with its token.
    pub(super) held: Vec<(ClientId, u64)>,
}

/// Whether a reply says that the cluster could not serve its command.
pub(crate) fn is_unavailable(reply: &Value) -> bool {
    matches!(reply, Value::Error(error) if matches!(&*error.code, "TRYAGAIN" | "CLUSTERDOWN" | "UNCERTAIN"))
}

/// Only a backup may fail because of another operation.
fn is_excused(name: &str, reply: &Value) -> bool {
    let Value::Error(error) = reply else { return false };
    let is_drained = name.starts_with("backup") && error.message.ends_with("during a drain");
    error.code == "TRYAGAIN" && Exemption::DrainedBackup.applies(is_drained)
}

impl Conditions {
    /// Checks the answer to commands with these names, which were sent while the cluster was calm.
    pub(super) fn check_calm_call(&mut self, names: &[&str], answer: &Answer) -> Result<(), Violation> {
        self.calm_calls_in_flight -= 1;
        self.calm_calls_checked += 1;
        for (name, reply) in names.iter().zip(&answer.replies).filter(|(_, reply)| is_unavailable(reply)) {
            require(is_excused(name, reply), "no-error-without-fault", || {
                format!("{name} got {reply:?}, in the call {names:?} of {} ms", answer.sent_ns / 1_000_000)
            })?;
        }
        Ok(())
    }
}
