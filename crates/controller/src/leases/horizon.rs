//! Computes, for a new leader of the catalog, when the leases of its predecessors have expired (`docs/decisions/0101-lease-horizon.md`).
//!
//! Invariant: a lease of a chain member or a leader ends within the *horizon* of a promise that a quorum of the catalog's voters has made
//! to the leader that granted it. Any other quorum has a voter that made the promise, so the latest horizon among a quorum's earlier
//! promises bounds all such leases.

use keypact_catalog::{CATALOG, Feature};
use keypact_coordination::raft::{Promise, Raft, Seat};
use keypact_protocol::NodeId;
use keypact_router::Services;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use crate::groups::failover::{LEASE_NS, lease_ns_at};
use crate::message::Message;

/// Voters that are close to each other make short promises, which are too short for a distant replica.
const LEAST_ROUND_TRIPS: u64 = 2;
const MILLION: u64 = 1_000_000;

/// The time from the beginning of a promise to its horizon. `longest_ms` is the cluster's longest round trip.
fn span_ns(promise: Promise, longest_ms: u64) -> u64 {
    promise.duration_ns.max(LEAST_ROUND_TRIPS * longest_ms * MS).saturating_add(LEASE_NS)
}

/// By how much another clock may differ over this duration.
fn drift_ns(cx: &Services<'_>, duration_ns: u64) -> u64 {
    duration_ns.div_ceil(MILLION).saturating_mul(cx.options().config.drift_bound_ppm)
}

/// The longest lease that the catalog's leader may grant for a request that has arrived by now.
///
/// [`LEASE_NS`] is always within a horizon, because the grant leaves only under a promise that lasts beyond the request.
pub(crate) fn grant_limit_ns(cx: &Services<'_>) -> u64 {
    // An external catalog has no voters, and each of its leaders waits for a whole lease.
    let Some(raft) = cx.raft(CATALOG) else { return u64::MAX };
    let horizon_ns = raft
        .promise_of_quorum()
        .map_or(0, |promise| promise.since_ns + span_ns(promise, cx.peers().durable_distance_ms()));
    horizon_ns.saturating_sub(cx.now_ns()).max(LEASE_NS)
}

#[derive(Debug, Default)]
pub(crate) struct Horizon {
    /// The index of the catalog's membership, and since when this node has seen it in a cluster whose leaders all limit their grants.
    membership: Option<(u64, u64)>,
    /// The term of the last report that this node has sent, and its receiver.
    reported: Option<(u64, NodeId)>,
    /// Each voter's last report: its term, and the promise by this node's clock.
    promises: SortedMap<NodeId, (u64, Promise)>,
}

impl Horizon {
    /// Follows the catalog's membership, and reports this voter's earlier promise once in each term.
    pub(crate) fn tick(&mut self, cx: &mut Services<'_>) {
        let Some(raft) = cx.raft(CATALOG).filter(|_| cx.catalog().supports(Feature::LeaseHorizons)) else {
            return;
        };
        if self.membership.is_none_or(|(index, _)| index != raft.membership_index()) {
            self.membership = Some((raft.membership_index(), cx.now_ns()));
        }
        // Among close nodes, an election ends so soon after the promises that a report would save nothing.
        if cx.catalog().distances().longest_ms() == 0 || raft.seat() != Some(Seat::Voter) {
            return;
        }
        // A report to the candidate arrives before its first entry has committed.
        let receiver = raft.leader().or_else(|| raft.durable_hard_state()?.voted_for);
        let (Some(receiver), Some(promise)) = (receiver, raft.promise_before_term()) else { return };
        let term = raft.term();
        if receiver != cx.id() && self.reported != Some((term, receiver)) {
            self.reported = Some((term, receiver));
            let age_ns = cx.now_ns().saturating_sub(promise.since_ns);
            Message::EarlierPromise { term, age_ns, duration_ns: promise.duration_ns }.send(cx, receiver);
        }
    }

    /// Takes a voter's report. Its time in transit makes the promise seem more recent, which is safe.
    pub(crate) fn take_report(
        &mut self,
        cx: &Services<'_>,
        from: NodeId,
        term: u64,
        age_ns: u64,
        duration_ns: u64,
    ) {
        if cx.raft(CATALOG).is_some_and(|raft| raft.term() == term) {
            let since_ns = cx.now_ns().saturating_sub(age_ns.saturating_sub(drift_ns(cx, age_ns)));
            self.promises.retain(|_, (known, _)| *known == term);
            self.promises.entry(from).or_insert((term, Promise { since_ns, duration_ns }));
        }
    }

    /// At the catalog's leader, just after [`Horizon::tick`]: when every lease of its predecessors has expired, if a quorum has reported.
    pub(crate) fn inherited_until_ns(&self, cx: &Services<'_>) -> Option<u64> {
        let raft = cx.raft(CATALOG)?;
        let (_, stable_ns) = self.membership?;
        let membership = raft.membership();
        let longest_ms = cx.catalog().distances().longest_ms();
        if longest_ms == 0 || membership.is_joint() {
            return None;
        }
        let after = |since_ns: u64, ns: u64| since_ns.saturating_add(ns).saturating_add(drift_ns(cx, ns));
        let voters = membership.members().iter().filter(|member| member.seat == Seat::Voter);
        let mut horizons_ns: Vec<u64> = voters
            .filter_map(|voter| self.earlier_promise(raft, voter.id))
            .map(|promise| after(promise.since_ns, span_ns(promise, longest_ms)))
            .collect();
        horizons_ns.sort_unstable();
        // These voters know nothing of the promises of an earlier membership, and an earlier release did not limit its grants. The
        // extension of an election timeout is shorter than the longest lease.
        let unknown_ns = cx.options().config.election_timeout_ms * MS + 2 * lease_ns_at(longest_ms);
        Some(after(stable_ns, unknown_ns).max(*horizons_ns.get(membership.quorum() - 1)?))
    }

    fn earlier_promise(&self, raft: &Raft, voter: NodeId) -> Option<Promise> {
        if voter == raft.config().id {
            return raft.promise_before_term();
        }
        self.promises.get(&voter).filter(|(term, _)| *term == raft.term()).map(|(_, promise)| *promise)
    }
}
