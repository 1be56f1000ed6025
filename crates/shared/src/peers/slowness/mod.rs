//! Finds out whether this node is much slower than the others (`docs/decisions/0096-slow-nodes.md`).
//!
//! A node cannot time its own links, so its peers do. Each ping echoes an earlier one, and states the sender's sync time. A node also
//! compares its [stalls](super::stalls) with those that its peers report.
//!
//! ```text
//! each peer: is the node slow, absolutely and against the rest? ── vote ──▶ the node: a majority, and not just busy? ──▶ its breaker
//! ```
//!
//! Only liveness depends on this. An open breaker starts the same handovers as a planned stop.

mod breaker;
mod samples;

use breaker::Breaker;
use keypact_catalog::Catalog;
use keypact_protocol::NodeId;
use keypact_support::units::MS;
pub use samples::Samples;

use super::Peers;
use crate::api::options::NodeOptions;
use crate::wire::slowness::{Symptom, Timings};

/// A slow node's delay is at least this multiple of the others' median.
const FACTOR: u64 = 4;
/// Measurements and votes count for this many rounds.
const FRESH_ROUNDS: u64 = 15;
/// Shorter timeouts do not make the breaker any quicker.
const ROUND_NS_MIN: u64 = 100 * MS;
/// A process that uses this share of a core is late because it has work, which would make its successor just as late.
const BUSY_PERCENT: u64 = 20;
/// The shortest period over which that share is measured.
const CPU_PERIOD_NS: u64 = 500 * MS;
/// A throttled process loses at least this share of its time to stalls.
const THROTTLED_PERCENT: u64 = 40;

/// What is known of one peer's speed since its connections last closed.
#[derive(Debug, Default)]
pub(super) struct PeerSpeed {
    /// The sending time less the arrival time of its slowest unanswered ping. The others may have arrived between two stalls.
    unanswered_offset_ms: Option<i64>,
    round_trips: Samples,
    /// The round trip that is due to distance.
    baseline_ms: Option<u64>,
    /// Its last timings, and when they arrived.
    report: Option<(Timings, u64)>,
    /// This node's vote on it.
    vote: Option<Symptom>,
}

impl PeerSpeed {
    fn report_since(&self, since_ns: u64) -> Option<Timings> {
        self.report.filter(|(_, at_ns)| *at_ns >= since_ns).map(|(timings, _)| timings)
    }

    /// By how much its round trips exceed the baseline, with a quarter of that for jitter.
    fn delay_ms(&self, since_ns: u64) -> Option<u64> {
        let baseline_ms = self.baseline_ms?;
        Some(self.round_trips.median_ms(since_ns)?.saturating_sub(baseline_ms + baseline_ms / 4))
    }
}

/// What this node knows of its own speed.
#[derive(Debug)]
pub(super) struct OwnSpeed {
    threshold_ms: u64,
    fresh_ns: u64,
    breaker: Breaker,
    /// How late its rounds begin.
    lateness: Samples,
    sync_ms: Option<u64>,
    cpu_clock: Option<fn() -> u64>,
    /// When that clock was last read, and its value.
    cpu_reading: (u64, u64),
    is_busy: bool,
    overdue_until_ns: u64,
    /// Changes whenever the set of impaired nodes may have.
    revision: u64,
}

impl OwnSpeed {
    pub(super) fn new(options: &NodeOptions) -> OwnSpeed {
        let round_ns = ROUND_NS_MIN.max(options.config.election_timeout_ms * MS / 3);
        OwnSpeed {
            threshold_ms: options.slow_node_ms,
            fresh_ns: FRESH_ROUNDS * round_ns,
            breaker: Breaker::new(round_ns),
            lateness: Samples::default(),
            sync_ms: None,
            cpu_clock: options.cpu_clock,
            cpu_reading: (0, 0),
            is_busy: false,
            overdue_until_ns: 0,
            revision: 0,
        }
    }

    fn measure_cpu(&mut self, now_ns: u64) {
        let (read_ns, before_ns) = self.cpu_reading;
        if let Some(clock) = self.cpu_clock.filter(|_| now_ns >= read_ns + CPU_PERIOD_NS) {
            self.cpu_reading = (now_ns, clock());
            self.is_busy =
                self.cpu_reading.1.saturating_sub(before_ns) >= (now_ns - read_ns) / 100 * BUSY_PERCENT;
        }
    }
}

/// The median of all delays but the longest, rounded up. With a single delay it is that one, which then cannot stand out.
fn typical_ms(delays_ms: impl Iterator<Item = u64>) -> u64 {
    let mut delays_ms: Vec<u64> = delays_ms.collect();
    delays_ms.sort_unstable();
    delays_ms.get(delays_ms.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

impl Peers {
    /// Why the breaker of this node or of a peer is open.
    pub fn slowness(&self, id: NodeId) -> Option<Symptom> {
        if id == self.own {
            return self.speed.breaker.symptom();
        }
        self.peers.get(&id)?.speed.report?.0.slowness
    }

    /// Whether the node is slow or has an overdue job, so that it would hand a leadership straight back.
    pub fn is_impaired(&self, id: NodeId) -> bool {
        let has_overdue_job = match self.peers.get(&id).and_then(|peer| peer.speed.report) {
            Some((timings, _)) => timings.has_overdue_job,
            None => id == self.own && self.speed.overdue_until_ns > 0,
        };
        has_overdue_job || self.slowness(id).is_some()
    }

    /// Changes whenever [`Peers::is_impaired`] does.
    pub fn impairment_revision(&self) -> u64 {
        self.speed.revision
    }

    /// Tells the peers until this time that a local job is overdue.
    pub fn report_overdue_job(&mut self, until_ns: u64) {
        let was_overdue = self.speed.overdue_until_ns > 0;
        self.speed.overdue_until_ns = until_ns;
        if !was_overdue {
            self.speed.revision += 1;
        }
    }

    pub(super) fn timings_for(&mut self, id: NodeId, now_ns: u64) -> Timings {
        let peer = self.peers.get_mut(&id).map(|peer| &mut peer.speed);
        let vote = peer.as_ref().and_then(|peer| peer.vote);
        let offset_ms = peer.and_then(|peer| peer.unanswered_offset_ms.take());
        Timings {
            sent_ms: now_ns / MS,
            echo_ms: offset_ms.map(|offset_ms| (now_ns / MS).saturating_add_signed(offset_ms)),
            sync_ms: self.speed.sync_ms,
            vote,
            slowness: self.speed.breaker.symptom(),
            has_overdue_job: self.speed.overdue_until_ns > 0,
        }
    }

    pub fn record_timings(&mut self, id: NodeId, timings: Timings, now_ns: u64) {
        let was_impaired = self.is_impaired(id);
        let peer = &mut self.peers.entry(id).or_default().speed;
        let offset_ms = timings.sent_ms.wrapping_sub(now_ns / MS).cast_signed();
        peer.unanswered_offset_ms = Some(peer.unanswered_offset_ms.map_or(offset_ms, |it| it.min(offset_ms)));
        if let Some(echo_ms) = timings.echo_ms {
            peer.round_trips.record((now_ns / MS).saturating_sub(echo_ms), now_ns);
        }
        peer.report = Some((timings, now_ns));
        if self.is_impaired(id) != was_impaired {
            self.speed.revision += 1;
        }
    }

    /// A peer that has disconnected is no longer known to be impaired.
    pub(super) fn forget_impairment(&mut self, id: NodeId) {
        if self.is_impaired(id) {
            self.speed.revision += 1;
        }
    }

    /// Takes this node's own measurements for a round that begins `late_ns` late.
    pub fn measure_own_speed(&mut self, late_ns: u64, syncs: &Samples, now_ns: u64) {
        let own = &mut self.speed;
        own.lateness.record(late_ns / MS, now_ns);
        // Writes that wait for a very slow disk leave long gaps between the samples, on the other disks too. But a disk that
        // has been idle since its slow syncs may have recovered.
        let report = self.delays.of(self.own);
        let may_have_recovered = report.synced_ms > 0 && report.syncing_ms == 0;
        let gap_ms = if may_have_recovered { 0 } else { 2 * self.delays.longest_sync_ms() };
        let fresh_ns = own.fresh_ns + gap_ms * MS;
        own.sync_ms = syncs.median_ms(now_ns.saturating_sub(fresh_ns));
        own.measure_cpu(now_ns);
        if (1..=now_ns).contains(&own.overdue_until_ns) {
            (own.overdue_until_ns, own.revision) = (0, own.revision + 1);
        }
    }

    /// Decides which peers this node finds slow. O(peers · log peers).
    pub fn vote_on_peers(&mut self, catalog: &Catalog, now_ns: u64) {
        let own = &self.speed;
        let since_ns = now_ns.saturating_sub(self.speed.fresh_ns);
        for (id, peer) in &mut self.peers {
            // The route to another region may change. Within a region, a delay that lasts is still a fault.
            let is_local = catalog.locations().region_of(*id) == catalog.locations().region_of(self.own);
            let known_ms = peer.speed.baseline_ms.filter(|_| is_local).unwrap_or(u64::MAX);
            peer.speed.baseline_ms = peer.round_trip.estimate_ns().map(|ns| known_ms.min(ns / MS));
        }
        let members =
            || self.peers.iter().filter(|(id, _)| !self.may_be_absent(**id)).map(|(_, it)| &it.speed);
        // This node's own stalls lengthen its measurements, and not all of them equally.
        let usual_delay_ms = typical_ms(members().filter_map(|peer| peer.delay_ms(since_ns)))
            .max(own.lateness.median_ms(since_ns).unwrap_or(0));
        let usual_sync_ms =
            typical_ms(members().filter_map(|peer| peer.report_since(since_ns)?.sync_ms).chain(own.sync_ms));
        // When all disks turn slow, their medians rise one after the other.
        let nodes = || self.others().filter(|id| !self.may_be_absent(*id)).chain([self.own]);
        let usual_sync_ms = usual_sync_ms.max(self.delays.sync_ms(nodes(), nodes().count().div_ceil(2)));
        let stands_out = |ms: u64, usual_ms: u64| {
            own.threshold_ms > 0 && ms >= own.threshold_ms.max(usual_ms.saturating_mul(FACTOR))
        };
        for (id, peer) in &mut self.peers {
            let delay_ms = peer.speed.delay_ms(since_ns).unwrap_or(0);
            let sync_ms = peer.speed.report_since(since_ns).and_then(|timings| timings.sync_ms).unwrap_or(0);
            // A late main thread is also late to start a sync, and to notice its end.
            let symptoms = [
                (Symptom::Disk, stands_out(sync_ms.saturating_sub(2 * delay_ms), usual_sync_ms)),
                (
                    Symptom::Responses,
                    stands_out(delay_ms, usual_delay_ms) && !self.overlay.relayed().contains_key(id),
                ),
            ];
            peer.speed.vote = symptoms.into_iter().find(|(_, holds)| *holds).map(|(symptom, _)| symptom);
        }
    }

    /// What a majority of the nodes that share groups with this one finds slow about it, unless its work explains that. The slow
    /// nodes must remain a minority.
    pub fn verdict_of_peers(&self, now_ns: u64) -> Option<Symptom> {
        let since_ns = now_ns.saturating_sub(self.speed.fresh_ns);
        let voters = || self.neighbors.difference(&self.edges);
        let report = |id: &NodeId| self.peers.get(id)?.speed.report_since(since_ns);
        let reports = || voters().filter_map(report);
        let nodes = voters().count() + 1;
        let stalled = |id: NodeId| u64::from(self.delays.of(id).stalled_percent);
        let is_slow = |id: NodeId| {
            report(&id).is_some_and(|timings| timings.slowness.is_some()) || stalled(id) >= THROTTLED_PERCENT
        };
        let slow = voters().filter(|id| is_slow(**id)).count() + 1;
        if self.speed.threshold_ms == 0 || 2 * slow >= nodes {
            return None;
        }
        let is_upheld = |symptom: &Symptom| {
            2 * reports().filter(|timings| timings.vote == Some(*symptom)).count() > nodes
                && !(self.speed.is_busy && *symptom == Symptom::Responses)
        };
        // On a busy machine, all of its nodes stall.
        let runs_freely = |id: &&NodeId| self.is_alive(**id) && FACTOR * stalled(**id) <= stalled(self.own);
        if stalled(self.own) >= THROTTLED_PERCENT && 2 * voters().filter(runs_freely).count() > nodes {
            return Some(Symptom::Responses);
        }
        [Symptom::Disk, Symptom::Responses].into_iter().find(is_upheld)
    }

    /// Gives a round's verdict to the breaker. Returns whether that has opened or closed.
    pub fn record_verdict(&mut self, verdict: Option<Symptom>, now_ns: u64) -> bool {
        let before = self.speed.breaker.symptom();
        self.speed.breaker.record(verdict, now_ns);
        let has_changed = self.speed.breaker.symptom() != before;
        self.speed.revision += u64::from(has_changed);
        has_changed
    }
}
