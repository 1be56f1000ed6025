//! The questions that checks ask of the record. Each margin follows from a timeout of the nodes.

use std::collections::BTreeSet;

use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, SECOND_NS};

use super::record::{Fault, FaultRecord, Period, Scope, last_gap_ns};
use crate::clients::Span;

/// Elections have ended and leases are renewed this long after a fault. It is the bound that the probes enforce.
const RECOVERY_NS: u64 = 3 * SECOND_NS;
/// After that, a command from before can hold its locks until its deadline of 4 s.
const SETTLING_NS: u64 = RECOVERY_NS + 4 * SECOND_NS;
/// Nodes hear each other this long after their link works again. The manual has commands wait as long after a start or a stall.
const CONTACT_NS: u64 = SECOND_NS;
/// A node must notice a stall of half its lease, and the longest lease has 2 s.
const STALL_NS: u64 = SECOND_NS + DRIFT_NS;
/// More than a clock gains or loses in a few seconds.
const DRIFT_NS: u64 = 10 * MILLISECOND_NS;
/// A renewal may wait for a tick of 100 ms, and then takes four trips.
const RENEWAL_NS: u64 = 200 * MILLISECOND_NS;
/// A node sets its time back only if that is more than `clock_skew_bound_ms`, which is 500, ahead of some clock. The rest allows for drift.
const REBASE_SPREAD_MS: u64 = 400;

impl FaultRecord {
    /// Whether a fault or an operation touched the scope or the catalog during the call, or so recently that they may not have settled.
    pub(in crate::cluster::swarm) fn has_disturbed(&self, scope: &Scope, call: Span) -> bool {
        let scope = self.with_catalog(scope);
        // Neither the first start of the nodes nor a change that has ended leaves a command behind.
        let leaves_locks = |fault: &Fault| !matches!(fault, Fault::Change(_)) && scope.is_touched_by(fault);
        self.has_any(call.sent_ns.saturating_sub(RECOVERY_NS), call.now_ns, |fault| {
            scope.is_touched_by(fault)
        }) || self.has_any(call.sent_ns.saturating_sub(SETTLING_NS).max(1), call.now_ns, leaves_locks)
    }

    /// The beginning of the faults that had not settled when the call was sent. A node may not have learned of any change since then.
    fn unsettled_since_ns(&self, scope: &Scope, call: Span) -> u64 {
        self.last_calm_ns(&self.with_catalog(scope), SETTLING_NS, call.sent_ns, call.now_ns)
    }

    /// Whether one of the scope's feeds may have started again after a reader began, at `reader.sent_ns`.
    pub(in crate::cluster::swarm) fn may_have_restarted_feed(&self, scope: &Scope, reader: Span) -> bool {
        let is_restart = |fault: &Fault| matches!(fault, Fault::FeedRestart(_)) && scope.is_touched_by(fault);
        self.has_any(self.unsettled_since_ns(scope, reader), reader.now_ns, is_restart)
    }

    /// Whether a scan may have lost a replica that it reads from. The catalog and other keyspaces have no part in that.
    pub(in crate::cluster::swarm) fn may_have_interrupted(&self, scope: &Scope, scan: Span) -> bool {
        let is_move = |fault: &Fault| matches!(fault, Fault::Change(_)) && scope.is_touched_by(fault);
        let since_ns = scan.sent_ns.saturating_sub(RECOVERY_NS);
        self.has_any(since_ns, scan.now_ns, |fault| scope.is_touched_by(fault))
            || self.has_any(self.unsettled_since_ns(scope, scan), scan.now_ns, is_move)
    }

    /// Whether an injected panic may have kept a partition of the scope's keyspaces stopped during the call. A stop lasts until the
    /// operator's refusal has an effect. The operator repeats that request meanwhile, so the cluster does not settle before then.
    pub(in crate::cluster::swarm) fn may_have_stopped(&self, scope: &Scope, call: Span) -> bool {
        let is_panic = |fault: &Fault| matches!(fault, Fault::Panic(_)) && scope.is_touched_by(fault);
        // Most seeds have no panic, and the first question is much cheaper.
        self.has_any(0, call.now_ns, is_panic)
            && self.has_any(self.unsettled_since_ns(&self.whole_cluster(), call), call.now_ns, is_panic)
    }

    /// Whether the wall clocks have differed or jumped enough for a partition to rebase its times. The clock of `outvoted` does not count.
    pub(in crate::cluster::swarm) fn may_have_rebased(&self, outvoted: Option<NodeId>) -> bool {
        self.clock_spread_ms(outvoted) > REBASE_SPREAD_MS
    }

    /// Whether any node may have been unable to reach one of the scope's nodes at or after `since_ns`.
    pub(in crate::cluster::swarm) fn may_be_unreachable(&self, scope: &Scope, since_ns: u64) -> bool {
        self.has_any(since_ns.saturating_sub(CONTACT_NS), self.latest_ns(), |fault| match fault {
            // A node that starts or resumes has yet to hear from the others.
            Fault::Down(_) | Fault::Paused(_) | Fault::Excluded(_) => true,
            Fault::Link(from, to) => scope.nodes.contains(from) || scope.nodes.contains(to),
            _ => false,
        })
    }

    /// Whether a node may not have known the cluster's time at or after `since_ns`: it has started, and not reached all others for a while since.
    pub(in crate::cluster::swarm) fn may_lack_time(&self, since_ns: u64, now_ns: u64) -> bool {
        self.has_any(self.last_connected_ns(since_ns, now_ns), now_ns, |fault| {
            matches!(fault, Fault::Down(_))
        })
    }

    /// How far the node's time may be behind because it runs on from where it stopped. That is how long the node has been down since it last
    /// reached all others for a while.
    pub(in crate::cluster::swarm) fn time_lost_ns(&self, node: NodeId, now_ns: u64) -> u64 {
        let connected_ns = self.last_connected_ns(now_ns, now_ns);
        self.periods(now_ns, |fault| *fault == Fault::Down(node))
            .iter()
            // Before its first start, a node has no time to run on from.
            .filter(|period| period.from_ns > 0 && period.until_ns >= connected_ns)
            .map(|period| period.until_ns.saturating_sub(period.from_ns))
            .sum()
    }

    /// How far a node may have been behind at or after `since_ns` because it confirmed its time by a late frame. Such a node has caught up
    /// once all nodes have been connected for a while.
    pub(in crate::cluster::swarm) fn time_delay_ns(&self, since_ns: u64, now_ns: u64) -> u64 {
        self.delays.longest_ns(self.last_connected_ns(since_ns, now_ns))
    }

    /// The latest time, up to `at_ns`, at which all nodes had been connected for long enough to hear each other.
    fn last_connected_ns(&self, at_ns: u64, now_ns: u64) -> u64 {
        let separates = |fault: &Fault| {
            matches!(fault, Fault::Down(_) | Fault::Paused(_) | Fault::Excluded(_) | Fault::Link(..))
        };
        last_gap_ns(self.periods(now_ns, separates), CONTACT_NS, at_ns)
    }

    /// Whether a node may have answered the call without a change of the catalog that was requested at `change_ns` and acknowledged before
    /// the call. For that it must be cut off, its lease must have ended, and it must have waited after its last start or stall.
    pub(in crate::cluster::swarm) fn may_lack_catalog(
        &self,
        node: NodeId,
        lease_ns: u64,
        change_ns: u64,
        call: Span,
    ) -> bool {
        let scope = self.with_catalog(&Scope { nodes: [node].into(), keyspaces: BTreeSet::new() });
        let calm_ns = |at_ns| self.last_calm_ns(&scope, RECOVERY_NS, at_ns, call.now_ns);
        // A node renews its lease after a quarter of it.
        let lease_left_ns = lease_ns * 3 / 4 - RENEWAL_NS;
        let has_lease = call.now_ns < calm_ns(call.now_ns) + lease_left_ns;
        let is_waiting = |period: &Period| {
            (period.until_ns..period.until_ns + CONTACT_NS - DRIFT_NS).contains(&call.now_ns)
        };
        // A stall does not restart the wait of a node that was cut off already.
        let is_first_stall = |period: &Period| {
            let before_ns = period.from_ns - 1;
            period.until_ns >= before_ns + STALL_NS && calm_ns(before_ns) == before_ns
        };
        // The reply may have been on its way while the node restarted, but it never takes as long as a stall.
        let starts = self.periods(call.now_ns, |fault| *fault == Fault::Down(node));
        let stalls = self.periods(call.now_ns, |fault| *fault == Fault::Paused(node));
        let must_wait = starts.iter().any(|period| period.from_ns < call.sent_ns && is_waiting(period))
            || stalls.iter().any(|period| is_waiting(period) && is_first_stall(period));
        !has_lease && !must_wait && self.was_cut_off(node, &scope, change_ns, call.now_ns)
    }

    /// Whether a fault other than its own absence kept the node from a voter, recently enough that it may not have heard of the change.
    fn was_cut_off(&self, node: NodeId, scope: &Scope, change_ns: u64, now_ns: u64) -> bool {
        let mut since_ns = change_ns.saturating_sub(CONTACT_NS);
        // A paused node hears nothing.
        for pause in self.periods(now_ns, |fault| *fault == Fault::Paused(node)).iter().rev() {
            if pause.until_ns >= since_ns {
                since_ns = since_ns.min(pause.from_ns.saturating_sub(CONTACT_NS));
            }
        }
        self.has_any(since_ns, now_ns, |fault| match fault {
            Fault::Link(from, to) => (*from == node || *to == node) && scope.is_touched_by(fault),
            Fault::Excluded(_) => scope.is_touched_by(fault),
            Fault::Down(peer) | Fault::Paused(peer) => *peer != node && scope.is_touched_by(fault),
            _ => false,
        })
    }
}
