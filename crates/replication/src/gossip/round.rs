//! Anti-entropy rounds: exchanging digests, and sending the deltas that they show to be missing.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_crdt::Delta;
use keypact_ordering::clock::{DotContext, HybridStamp};
use keypact_protocol::{Context, NodeId, Plant, Sink, Wire, planted};

use super::change::{Change, Replicated};
use super::config::ns;
use super::{Ask, Body, Gossip, Timer};

/// The random number generator and idle backoff that schedule rounds.
#[derive(Debug)]
pub(super) struct Pace {
    /// The generator's state, seeded anew at each start.
    random: u64,
    /// The number of consecutive rounds without changes.
    quiet: u32,
}

impl Pace {
    pub(super) fn new(seed: u64) -> Pace {
        Pace { random: seed, quiet: 0 }
    }

    /// Returns 64 random bits (SplitMix64).
    pub(super) fn draw(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        assert!(bound > 0, "the range is not empty");
        ((u128::from(self.draw()) * bound as u128) >> 64) as usize
    }

    /// Resets the backoff after a change, so that rounds return to the base interval.
    pub(super) fn reset_backoff(&mut self) {
        self.quiet = 0;
    }
}

impl<L: Replicated> Gossip<L> {
    pub(super) fn begin_rounds(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        // A random phase keeps replicas that start together from gossiping in lockstep.
        let phase_ns = self.pace.draw() % ns(self.config.interval_ms).max(1);
        out.set_timer(Timer::Round, now_ns.saturating_add(phase_ns));
    }

    pub(super) fn on_round_timer(&mut self, context: Context, out: &mut impl Sink<Self>) {
        let interval_ms = self.config.interval_ms.saturating_mul(1 << self.pace.quiet.min(16));
        let idle = interval_ms >= self.config.idle_interval_ms;
        let interval_ms = interval_ms.min(self.config.idle_interval_ms);
        assert!(interval_ms >= self.config.interval_ms, "backoff never shortens the interval");
        out.set_timer(Timer::Round, context.now_ns.saturating_add(ns(interval_ms)));
        self.pace.quiet += u32::from(!idle);
        self.counters.idle_rounds += u64::from(idle);
        self.expire_transfers(context.now_ns);
        if self.row().is_none() {
            return;
        }
        self.counters.rounds += 1;
        if L::STREAMED && idle && self.peers_are_current() {
            self.recent.clear();
        }
        let ask = if self.serving && !self.wants_acknowledgement() { Ask::Back } else { Ask::Always };
        let peers = match self.incoming.as_ref().map(|incoming| incoming.from).or(self.streams.source()) {
            // Continue with the current sender. Another peer would start the same transfer again.
            Some(source) if source == self.config.id => Vec::new(),
            Some(source) => Vec::from([source]),
            None => match &self.relay.links {
                Some(links) => links.digest_recipients(self.counters.rounds),
                None => self.pick_peers(self.config.fan_out),
            },
        };
        for peer in peers {
            self.send_digest(peer, ask, out);
        }
    }

    fn peers_are_current(&self) -> bool {
        let is_absent = |node| self.relay.links.as_ref().is_some_and(|links| links.is_absent_edge(node));
        let mut peers =
            self.view.members.iter().filter(|row| row.node != self.config.id && !is_absent(row.node));
        peers.all(|row| self.progress.peer(row.node).is_some_and(|known| known.contains_all(&self.version)))
    }

    /// Sends this replica's version once it is durable, so that it never claims events that a crash could
    /// lose.
    pub(super) fn send_digest(&mut self, peer: NodeId, ask: Ask, out: &mut impl Sink<Self>) {
        assert!(self.row().is_some() && peer != self.config.id, "a member sends digests to others");
        self.counters.digests += 1;
        let body = Body::Digest { version: self.version.clone(), serving: self.serving, ask };
        if planted(Plant::GossipDigestEarly) {
            return out.send_early(peer, self.message(body));
        }
        out.send(peer, self.message(body));
    }

    /// `count` distinct random peers, or all peers if there are fewer. O(count²).
    pub(super) fn pick_peers(&mut self, count: usize) -> Vec<NodeId> {
        let own = self.view.place(self.config.id);
        let others = self.view.members.len() - usize::from(own.is_some());
        let nth = |at: usize| at + usize::from(own.is_some_and(|own| at >= own));
        let mut places: Vec<usize> = Vec::new();
        if count >= others {
            places.extend((0..others).map(nth));
        }
        while places.len() < count.min(others) {
            let place = nth(self.pace.below(others));
            if !places.contains(&place) {
                places.push(place);
            }
        }
        let peers: Vec<NodeId> = places.into_iter().map(|place| self.view.members[place].node).collect();
        assert!(!peers.contains(&self.config.id), "a replica is not its own peer");
        assert!(peers.len() == count.min(others), "enough peers were picked");
        peers
    }

    pub(super) fn on_digest(
        &mut self,
        from: NodeId,
        version: &DotContext,
        serving: bool,
        ask: Ask,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        self.confirm(from, version, out);
        if !self.serving && serving && self.target.is_none() {
            self.target = Some(version.clone());
            self.serve_if_caught_up(out);
        }
        if L::STREAMED {
            self.progress.record(from, version);
        }
        let they_lack = if self.relay.is_long(from) {
            self.overdue_at(from, version, context.now_ns)
        } else if L::STREAMED {
            self.progress
                .overdue(&self.version, context.now_ns, ns(self.config.interval_ms))
                .difference(version)
        } else {
            self.version.difference(version)
        };
        let we_lack = !self.version.contains_all(version);
        if !they_lack.is_empty() || we_lack {
            self.pace.reset_backoff();
        }
        self.close_transfer(from, version);
        if self.claim_repair(from, version, &they_lack, context.now_ns) {
            self.send_missing(from, version, &they_lack, context.now_ns, out);
        }
        assert!(!they_lack.meets(version), "missing events are not in the digest");
        let asks_back = match ask {
            Ask::No => false,
            Ask::Back => we_lack,
            Ask::Always => true,
        };
        if asks_back {
            self.send_digest(from, Ask::No, out);
        }
    }

    /// Sends a peer the events that it lacks: as the original deltas if all are cached, and otherwise as a
    /// transfer.
    fn send_missing(
        &mut self,
        to: NodeId,
        version: &DotContext,
        missing: &DotContext,
        now_ns: u64,
        out: &mut impl Sink<Self>,
    ) {
        let rotation = self.pace.draw() as usize % missing.span_count().max(1);
        let Some((deltas, all)) = self.recent.cover(missing, self.config.budget_bytes, rotation) else {
            return self.send_transfer(to, version, now_ns, out);
        };
        assert!(all || !deltas.is_empty(), "a truncated answer is not empty");
        self.counters.deltas_sent += deltas.len() as u64;
        self.counters.cut_to_budget += u64::from(!all);
        let body = Body::Deltas { stamp: self.clock.last(), deltas, answer: !all };
        out.send(to, self.message(body));
    }

    /// Logs a peer's delta that the state has received.
    pub(super) fn log_delta(&mut self, events: &DotContext, bytes: Bytes, out: &mut impl Sink<Self>) {
        self.version = self.state.version();
        self.recent.insert(events, bytes.clone());
        self.relay.note_received(events, &bytes);
        self.write_applied(bytes.clone(), 0, out);
        self.deliver_or_hold(self.index, Change::Join(bytes), None, None, out);
        assert!(self.held.len() <= self.config.held_max, "capacity was checked");
        self.counters.deltas_applied += 1;
        self.pace.reset_backoff();
    }

    pub(super) fn on_deltas(
        &mut self,
        from: NodeId,
        stamp: HybridStamp,
        deltas: Vec<Bytes>,
        answer: bool,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        self.observe(stamp, context.wall_ms);
        let is_complete = self.apply_deltas(deltas, out);
        self.pass_on(from, answer, out);
        if !is_complete {
            return;
        }
        self.serve_if_caught_up(out);
        if answer {
            self.send_digest(from, Ask::No, out);
        }
    }

    /// Returns whether none was refused.
    fn apply_deltas(&mut self, deltas: Vec<Bytes>, out: &mut impl Sink<Self>) -> bool {
        for bytes in deltas {
            if self.held.len() >= self.config.held_max {
                // A later round repairs the dropped deltas.
                self.counters.refused_full += 1;
                return false;
            }
            let Ok(delta) = L::Delta::decode(bytes.clone()) else {
                self.counters.refused_undecodable += 1;
                return false;
            };
            let events = delta.events();
            if self.version.contains_all(&events) {
                self.counters.redundant += 1;
                continue;
            }
            self.streams.mirror(&delta);
            self.state.apply(delta);
            self.log_delta(&events, bytes, out);
        }
        true
    }
}
