//! Notices that a node's wall clock differs from the cluster's time, as `keypact_clock_ahead_seconds` measures it.

use keypact_protocol::Context;
use keypact_support::units::MS;

use super::{Case, Fields, Report};
use crate::Node;

const SKEW_MAX_MS: u64 = 1_000;
/// The cluster's time takes a few rounds of pings to follow a pause, a start or a step of all clocks.
const PATIENCE_NS: u64 = 5_000 * MS;
/// An observation is sent whenever it changes, so the figure leaves out the jitter.
const RESOLUTION_MS: u64 = 100;

#[derive(Debug, Default)]
pub(super) struct ClockWatch {
    skewed_since_ns: Option<u64>,
}

impl ClockWatch {
    pub(super) fn observe(&mut self, node: &Node, context: Context) -> Option<Report> {
        let ahead_ms = node.clock_ahead_ms(context);
        let skew_ms = self.lasting_skew_ms(ahead_ms, context.now_ns)?;
        let case = if ahead_ms > 0 { Case::ClockAhead } else { Case::ClockBehind };
        Some(Report::of_node(
            case,
            Fields { nodes: only_other_witness(node), ..Fields::measured(skew_ms, SKEW_MAX_MS) },
        ))
    }

    fn lasting_skew_ms(&mut self, ahead_ms: i64, now_ns: u64) -> Option<u64> {
        let skew_ms = ahead_ms.unsigned_abs();
        if skew_ms <= SKEW_MAX_MS {
            self.skewed_since_ns = None;
            return None;
        }
        let since_ns = *self.skewed_since_ns.get_or_insert(now_ns);
        let rounded_ms = (skew_ms + RESOLUTION_MS / 2) / RESOLUTION_MS * RESOLUTION_MS;
        (now_ns >= since_ns + PATIENCE_NS).then_some(rounded_ms.max(SKEW_MAX_MS + RESOLUTION_MS))
    }
}

/// Of two clocks, either may be the wrong one. The list is empty in a larger cluster.
fn only_other_witness(node: &Node) -> Vec<u64> {
    let topology = node.shared.catalog.topology();
    let others = node.shared.peers.others().filter(|peer| topology.counts_for_majority(*peer));
    let others: Vec<u64> = others.map(|peer| peer.0).collect();
    if others.len() == 1 { others } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_skew_of_over_a_second_that_lasts_counts() {
        let mut watch = ClockWatch::default();
        for (second, ahead_ms, expected) in [
            (0, 60_000, None),
            (4, 1_000, None),
            (5, -60_003, None),
            (9, -60_003, None),
            (10, -59_998, Some(60_000)),
            (11, 1_001, Some(1_100)),
            (12, 0, None),
        ] {
            assert_eq!(watch.lasting_skew_ms(ahead_ms, second * 1_000 * MS), expected, "second {second}");
        }
    }
}
