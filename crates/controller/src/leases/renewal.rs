//! Keeps this node's lease on the catalog.
//!
//! The catalog's leader renews it. Once half of it has passed, the node also compares its catalog with those of the *witnesses*, the nodes
//! that could lead, and fetches what it lacks. So neither an election nor a hung disk leaves it behind the nodes that it reaches.
//!
//! A node that has just started or was stalled has not yet read what others have sent. It falls back on its own catalog only after it has
//! run without interruption for [`SETTLING_NS`]. While it is cut off, stalls only suspend that count, so that they cannot hold its commands for ever.

use keypact_catalog::{CatalogLease, Feature, Member};
use keypact_protocol::NodeId;
use keypact_router::Services;
use keypact_shared::peers::inquiry::Retry;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;
use serde::{Deserialize, Serialize};

use crate::controller::{MILLISECOND_NS, SECOND_NS};
use crate::message::{Message, send_catalog};

/// Enough to open the connections to the peers again, and to hear from them.
const SETTLING_NS: u64 = SECOND_NS;
/// Renewals overlap, so that a lost one does not end the lease.
const RENEWALS_PER_LEASE: u64 = 4;
/// The pause between two fetches, either of which may bring a whole catalog.
const FETCH_PAUSE_NS: u64 = 2 * SECOND_NS;

/// Variants are encoded by position: only append.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Comparison {
    Ask {
        boot_id: u64,
        asked_ns: u64,
    },
    Answer {
        boot_id: u64,
        position: Position,
    },
    /// Asks for the entries after this index.
    Fetch {
        index: u64,
    },
}

/// How far a witness's catalog was, some time after `asked_ns` in the [lease time](keypact_shared::env::lease_clock) of the node that asked.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Position {
    asked_ns: u64,
    index: u64,
    /// Whether a leader has confirmed that catalog since the witness started. A restart can take it back to an earlier index.
    is_confirmed: bool,
}

impl Position {
    fn local(cx: &Services<'_>, asked_ns: u64) -> Position {
        let is_confirmed = cx.leases().catalog_confirmed_ns().is_some();
        Position { asked_ns, index: cx.catalog().applied_index(), is_confirmed }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Renewal {
    confirmation: Retry,
    comparison: Retry,
    /// Until this time it compares catalogs although its lease is fresh, because commands wait for that.
    comparing_until_ns: u64,
    fetch: Retry,
    /// The applied index at the last fetch.
    fetched_index: u64,
    positions: SortedMap<NodeId, Position>,
    /// If [`Renewal::advance`] is not called again before this time, the node was stalled.
    running_until_ns: u64,
    running_since_ns: u64,
    /// The time of that last call.
    advanced_ns: u64,
    /// Whether it had neither a lease nor answers from a majority of the witnesses at that last call.
    is_cut_off: bool,
    /// When the lease was last extended.
    extended_ns: u64,
}

impl Renewal {
    /// Whether it is time to ask the catalog's leader for a confirmation.
    pub(crate) fn poll(&mut self, cx: &Services<'_>) -> bool {
        self.confirmation.is_due(cx.now_ns())
            && lease_ns(cx).is_some_and(|ns| self.confirmation.poll(cx.now_ns(), ns / RENEWALS_PER_LEASE))
    }

    /// A pause that the monotonic clock has missed is a stall too.
    pub(crate) fn note_missed_time(&mut self, missed_ns: u64) {
        self.running_until_ns = self.running_until_ns.saturating_sub(missed_ns);
    }

    /// Makes the next request for a confirmation due at once.
    pub(crate) fn hasten(&mut self) {
        self.confirmation = Retry::default();
    }

    /// While an external store confirms nothing, a waiting command needs the witnesses' answers at once. Returns whether that is so.
    pub(crate) fn hasten_comparison(&mut self, cx: &Services<'_>) -> bool {
        let is_silent = cx.options().external_catalog
            && cx.leases().catalog_confirmed_ns().is_none_or(|at_ns| at_ns + SETTLING_NS / 2 < cx.now_ns());
        if is_silent {
            self.comparison = Retry::default();
            self.comparing_until_ns = cx.now_ns() + SETTLING_NS;
        }
        is_silent
    }

    pub(crate) fn receive(&mut self, cx: &mut Services<'_>, from: NodeId, comparison: Comparison) {
        match comparison {
            Comparison::Ask { boot_id, asked_ns } => {
                let position = Position::local(cx, asked_ns);
                Message::Comparison(Comparison::Answer { boot_id, position }).send(cx, from);
            }
            Comparison::Answer { boot_id, position } => {
                let is_later = self.positions.get(&from).is_none_or(|it| it.asked_ns < position.asked_ns);
                // A node that has missed a swap would nearly always learn of it here, before it needs the fence.
                if boot_id == cx.boot_id() && is_later && !NodeBug::SwapMissed.is_planted() {
                    self.positions.insert(from, position);
                }
            }
            Comparison::Fetch { index } if index < cx.catalog().applied_index() => {
                send_catalog(cx, from, index, &mut None);
            }
            Comparison::Fetch { .. } => {}
        }
    }

    /// Updates the lease. It must follow the batch's confirmations, and run at least once in each tick.
    pub(crate) fn advance(&mut self, cx: &mut Services<'_>, knows_leader: bool) {
        let Some(lease_ns) = lease_ns(cx) else { return };
        if let Some(requested_ns) = cx.leases().catalog.requested_ns {
            let lease_ns = if NodeBug::CatalogLeaseNeverEnds.is_planted() { u64::MAX / 4 } else { lease_ns };
            self.extend(cx, requested_ns + lease_ns);
        }
        if !cx.catalog().supports(Feature::CatalogLeases) {
            return;
        }
        let now_ns = cx.now_ns();
        let stalled_ns = now_ns.saturating_sub(self.advanced_ns);
        self.advanced_ns = now_ns;
        if now_ns >= self.running_until_ns {
            self.running_since_ns =
                if self.is_cut_off { now_ns.min(self.running_since_ns + stalled_ns) } else { now_ns };
        }
        self.running_until_ns = now_ns + lease_ns / 2;
        if cx.leases().catalog.until_ns < self.running_until_ns || now_ns < self.comparing_until_ns {
            self.compare(cx, lease_ns);
            self.catch_up(cx, knows_leader);
        } else {
            self.positions.clear();
        }
        let has_settled =
            now_ns >= self.running_since_ns + SETTLING_NS || NodeBug::StallSkipsSettling.is_planted();
        let may_fall_back = has_settled && self.furthest_ahead(cx).is_none();
        let patience_ns = (cx.options().config.hold_ms * MILLISECOND_NS).max(SETTLING_NS);
        let lease = &mut cx.leases_mut().catalog;
        lease.is_long_over = now_ns >= lease.until_ns + SETTLING_NS;
        self.is_cut_off = now_ns >= lease.until_ns && self.positions.len() <= lease.silent.len();
        let waiting_since_ns = self.running_since_ns.max(self.extended_ns).max(lease.until_ns);
        let is_refusing = now_ns >= waiting_since_ns + patience_ns;
        lease.fallback_until_ns = if may_fall_back { self.running_until_ns } else { 0 };
        lease.refusing_until_ns = if is_refusing { self.running_until_ns } else { 0 };
    }

    /// Lets the lease last until this lease time.
    fn extend(&mut self, cx: &mut Services<'_>, lease_time_ns: u64) {
        if cx.leases_mut().extend(lease_time_ns) {
            self.extended_ns = cx.now_ns();
        }
    }

    fn compare(&mut self, cx: &mut Services<'_>, lease_ns: u64) {
        let now_ns = cx.lease_time_ns();
        let mut witnesses = witnesses(cx);
        self.positions.insert(cx.id(), Position::local(cx, now_ns));
        self.positions.retain(|node, it| witnesses.contains(node) && now_ns < it.asked_ns + 2 * lease_ns);
        if self.comparison.poll(now_ns, lease_ns / RENEWALS_PER_LEASE) {
            let question = Message::Comparison(Comparison::Ask { boot_id: cx.boot_id(), asked_ns: now_ns });
            for &node in &witnesses {
                if node != cx.id() && cx.peers().is_reachable(node) {
                    question.send(cx, node);
                }
            }
        }
        witnesses.retain(|node| !self.positions.contains_key(node));
        // An external store can fail while all nodes run. If they all answer, any leader is among them, and has recorded a lease.
        let confirmed = self.positions.values().filter(|position| position.is_confirmed).count();
        if cx.options().external_catalog
            && witnesses.is_empty()
            && 2 * confirmed > self.positions.len()
            && self.furthest_ahead(cx).is_none()
            && let Some(asked_ns) = self.positions.values().map(|position| position.asked_ns).min()
        {
            self.extend(cx, asked_ns + lease_ns);
            cx.leases_mut().record_comparison(asked_ns);
        }
        cx.leases_mut().catalog.silent = witnesses;
    }

    fn catch_up(&mut self, cx: &mut Services<'_>, knows_leader: bool) {
        let Some(source) = self.furthest_ahead(cx) else { return };
        // A leader must apply its own entries to learn their results, and it sends them to its subscribers unasked.
        let is_subscriber = !cx.options().external_catalog && !cx.catalog().is_voter(cx.id());
        if crate::controller::led_term(cx).is_some() || (is_subscriber && knows_leader) {
            return;
        }
        let index = cx.catalog().applied_index();
        if self.fetched_index != index {
            self.fetched_index = index;
            self.fetch = Retry::default();
        }
        // Right after a start or a stall, the entries are usually on their way.
        let has_waited = cx.now_ns() >= self.running_since_ns + SETTLING_NS / 2;
        if has_waited && self.fetch.poll(cx.now_ns(), FETCH_PAUSE_NS) {
            Message::Comparison(Comparison::Fetch { index }).send(cx, source);
        }
    }

    /// The witness with the newest catalog, if that is newer than this node's.
    fn furthest_ahead(&self, cx: &Services<'_>) -> Option<NodeId> {
        let (node, position) = self.positions.iter().max_by_key(|(_, it)| (it.index, it.asked_ns))?;
        (position.index > cx.catalog().applied_index()).then_some(*node)
    }
}

/// A new edge knows what it is before the catalog does.
fn lease_ns(cx: &Services<'_>) -> Option<u64> {
    CatalogLease::length_ns(cx.catalog(), cx.id()).filter(|_| !cx.options().location.is_edge())
}

fn witnesses(cx: &Services<'_>) -> Vec<NodeId> {
    let catalog = cx.catalog();
    let is_external = cx.options().external_catalog;
    let may_lead = |node: &NodeId| is_external || catalog.is_voter(*node);
    catalog.data_nodes().map(Member::node_id).filter(may_lead).collect()
}
