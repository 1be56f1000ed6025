//! Records in the catalog the round trips that the nodes have measured.

use keypact_catalog::{RecordChange, Update};
use keypact_protocol::NodeId;
use keypact_router::Services;
use keypact_shared::peers::distance_ms;
use keypact_support::sorted::SortedMap;

use super::calls::{Call, Calls};
use super::nodes::Nodes;

/// Keeps an entry small when there are many regions. The rest follows in the next.
const ROWS_PER_ENTRY: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Distances {
    /// Each node's latest round trips in milliseconds, by peer.
    reports: SortedMap<NodeId, SortedMap<u64, u64>>,
    /// The catalog revision at which the reports called for no change.
    checked: Option<u64>,
    calls: Vec<Call>,
}

impl Distances {
    pub(super) fn report(&mut self, from: NodeId, round_trips_ms: SortedMap<u64, u64>) {
        if self.reports.get(&from) != Some(&round_trips_ms) {
            self.reports.insert(from, round_trips_ms);
            self.checked = None;
        }
    }

    pub(super) fn tick(&mut self, cx: &mut Services<'_>, nodes: &Nodes, calls: &mut Calls) {
        self.reports.retain(|node, _| nodes.location(*node).is_some());
        if calls.any_running(&mut self.calls) || self.checked == Some(cx.catalog().revision()) {
            return;
        }
        let mut changes = self.changes(cx, nodes);
        changes.truncate(ROWS_PER_ENTRY);
        if changes.is_empty() {
            self.checked = Some(cx.catalog().revision());
        } else {
            self.calls.push(calls.propose(cx, &Update::Records(changes).encode()));
        }
    }

    /// The links that both ends have measured, each with the lower result.
    fn links(&self) -> impl Iterator<Item = (NodeId, NodeId, u64)> {
        self.reports.iter().flat_map(move |(a, report)| {
            report.range(..a.0).filter_map(move |(b, ms)| {
                Some((*a, NodeId(*b), *ms.min(self.reports.get(&NodeId(*b))?.get(&a.0)?)))
            })
        })
    }

    /// Two regions are as far apart as their nearest nodes. Edges count only for want of others. O(nodes²).
    fn changes(&self, cx: &Services<'_>, nodes: &Nodes) -> Vec<RecordChange> {
        let mut longest_ms = 0;
        let mut regions = SortedMap::new();
        for (a, b, ms) in self.links() {
            let Some((a, b)) = nodes.location(a).zip(nodes.location(b)) else { continue };
            let edges = u8::from(a.is_edge()) + u8::from(b.is_edge());
            if edges == 0 {
                longest_ms = distance_ms(ms).max(longest_ms);
            }
            let pair = (a.region().min(b.region()), a.region().max(b.region()));
            if !pair.0.is_empty() && pair.0 != pair.1 {
                let best = regions.entry(pair).or_insert((edges, ms));
                *best = (edges, ms).min(*best);
            }
        }
        cx.catalog().distances().changes(longest_ms, regions.into_iter().map(|(pair, (_, ms))| (pair, ms)))
    }
}
