//! Long links: passing deltas on, and repairing only what is not in flight.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_ordering::clock::DotContext;
use keypact_protocol::{NodeId, Sink};

use super::change::Replicated;
use super::config::ns;
use super::links::{Link, Links};
use super::{Ask, Body, Gossip};

/// The rounds allowed for syncs and queues. More than a repair within a region takes, so that one comes first.
const SLACK_ROUNDS: u64 = 3;

/// Events that a distant peer lacks, and is expected to receive.
#[derive(Debug)]
struct Repair {
    missing: DotContext,
    since_ns: u64,
    /// Otherwise another replica should send them.
    is_own: bool,
}

/// A replica's state for its long links. Empty if it has none.
#[derive(Debug, Default)]
pub(super) struct Relay {
    pub(super) links: Option<Links>,
    /// The new deltas of the message that is being applied, and their writers.
    received: Vec<Bytes>,
    writers: Vec<NodeId>,
    /// Earlier local versions with their times, oldest first and at least a round apart.
    history: VecDeque<(u64, DotContext)>,
    repairs: BTreeMap<NodeId, Repair>,
}

impl Relay {
    /// Messages of other views are refused, so nothing is in flight.
    pub(super) fn enter_view(&mut self) {
        self.history.clear();
        self.repairs.clear();
    }

    pub(super) fn is_long(&self, peer: NodeId) -> bool {
        self.links.as_ref().is_some_and(|links| links.is_long(peer))
    }

    pub(super) fn note_received(&mut self, events: &DotContext, delta: &Bytes) {
        if self.links.is_some() {
            self.received.push(delta.clone());
            self.writers.extend(events.spans().map(|span| span.replica.life().0));
        }
    }
}

impl<L: Replicated> Gossip<L> {
    /// Describes the members, this one included, in the order of the view. If they span regions or include edges, the links replace
    /// `push_to` and `fan_out`.
    #[doc(hidden)]
    pub fn set_links(&mut self, members: Vec<Link>) {
        self.relay.links = Links::new(self.config.id, self.config.group, members);
    }

    /// How long after an event was applied here a digest may lack it although nothing was lost; for `None`, any peer's digest.
    ///
    /// The event's path to the peer takes at most a round trip (the triangle inequality), and the digest half of one. The rest is for jitter.
    pub(super) fn flight_ns(&self, peer: Option<NodeId>) -> u64 {
        let round_trip_ns = self.relay.links.as_ref().map_or(0, |links| links.longest_round_trip_ns(peer));
        ns(self.config.interval_ms).saturating_mul(SLACK_ROUNDS).saturating_add(2 * round_trip_ns)
    }

    pub(super) fn remember_version(&mut self, now_ns: u64) {
        let is_outdated = |(at_ns, version): &(u64, DotContext)| {
            now_ns.saturating_sub(*at_ns) >= ns(self.config.interval_ms) && *version != self.version
        };
        if self.relay.links.is_none() || !self.relay.history.back().is_none_or(is_outdated) {
            return;
        }
        let (before_ns, history) = (now_ns.saturating_sub(self.flight_ns(None)), &mut self.relay.history);
        history.push_back((if history.is_empty() { 0 } else { now_ns }, self.version.clone()));
        while history.get(1).is_some_and(|(at_ns, _)| *at_ns <= before_ns) {
            history.pop_front();
        }
    }

    /// The events that should have reached a distant peer before it sent this digest.
    pub(super) fn overdue_at(&self, peer: NodeId, version: &DotContext, now_ns: u64) -> DotContext {
        let before_ns = now_ns.saturating_sub(self.flight_ns(Some(peer)));
        let earlier = self.relay.history.iter().rfind(|(at_ns, _)| *at_ns <= before_ns);
        let overdue = earlier.map(|(_, own)| own.difference(version)).unwrap_or_default();
        assert!(self.version.contains_all(&overdue), "a version only grows within a view");
        overdue
    }

    /// Whether to send a peer what its digest lacks. Over a long link one repair is in flight at a time, and replicas other than the
    /// relay step in only if the peer makes no progress.
    pub(super) fn claim_repair(
        &mut self,
        peer: NodeId,
        version: &DotContext,
        missing: &DotContext,
        now_ns: u64,
    ) -> bool {
        let Some(links) = self.relay.links.as_ref().filter(|it| !missing.is_empty() && it.is_long(peer))
        else {
            self.relay.repairs.remove(&peer);
            return !missing.is_empty();
        };
        let patience_ns =
            |repair: &Repair| self.flight_ns(Some(peer)).saturating_mul(if repair.is_own { 1 } else { 2 });
        let earlier = self.relay.repairs.get(&peer);
        let is_own = match earlier.filter(|repair| !version.meets(&repair.missing)) {
            None => links.repairs_first(peer) || earlier.is_some_and(|repair| repair.is_own),
            Some(repair) if now_ns.saturating_sub(repair.since_ns) < patience_ns(repair) => return false,
            Some(_) => true,
        };
        self.relay.repairs.insert(peer, Repair { missing: missing.clone(), since_ns: now_ns, is_own });
        assert!(self.relay.repairs.len() < self.view.members.len(), "only peers are repaired");
        is_own
    }

    /// Sends the new deltas of a message to their next hops. If they were passed on to here, acknowledges them to their writers.
    pub(super) fn pass_on(&mut self, from: NodeId, answer: bool, out: &mut impl Sink<Self>) {
        let (deltas, mut writers) =
            (core::mem::take(&mut self.relay.received), core::mem::take(&mut self.relay.writers));
        let Some(links) = self.relay.links.as_ref().filter(|_| !deltas.is_empty()) else { return };
        let answers = if answer { self.answers_wanted() } else { 0 };
        for (peer, answer) in links.recipients(Some(from), answers) {
            let body = Body::Deltas { stamp: self.clock.last(), deltas: deltas.clone(), answer };
            // Early: the deltas are durable at their writers, and the message claims nothing about this disk.
            out.send_early(peer, self.message(body));
        }
        writers.retain(|node| {
            answers > 0 && ![from, self.config.id].contains(node) && self.view.row(*node).is_some()
        });
        writers.sort_unstable();
        writers.dedup();
        for writer in writers {
            self.send_digest(writer, Ask::No, out);
        }
    }
}
