//! Removes the gateways that have been absent for a while. They come and go with their applications, and no operator follows that.

use keypact_catalog::CatalogCommand;
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;
use keypact_support::sorted::SortedMap;

use super::calls::{Call, Calls};
use crate::controller::SECOND_NS;

/// A removed gateway that still runs must close its clients' connections to join again, so this outlasts a short outage.
const ABSENCE_NS: u64 = 30 * SECOND_NS;

#[derive(Debug, Default)]
pub(super) struct Gateways {
    /// Since when each has been absent in this term, by id and incarnation.
    absent_since_ns: SortedMap<(u64, u64), u64>,
    calls: Vec<Call>,
}

impl Gateways {
    pub(super) fn tick(&mut self, cx: &mut Services<'_>, calls: &mut Calls) {
        let now_ns = cx.now_ns();
        let absent = cx.catalog().gateways().filter(|gateway| !cx.peers().is_alive(gateway.node_id()));
        self.absent_since_ns = absent
            .map(|gateway| (gateway.id, gateway.incarnation))
            .map(|key| (key, self.absent_since_ns.get(&key).copied().unwrap_or(now_ns)))
            .collect();
        if calls.any_running(&mut self.calls) {
            return;
        }
        for (&(node, incarnation), since_ns) in &self.absent_since_ns {
            if now_ns >= since_ns + ABSENCE_NS {
                cx.log(LogLevel::Info, "membership", None, format!("removing the absent gateway {node}"));
                self.calls.push(calls.propose(cx, &CatalogCommand::Dismiss { node, incarnation }.encode()));
            }
        }
    }
}
