//! The cluster's time, as this node knows it (`docs/decisions/0126-one-cluster-time.md`).
//!
//! It advances by the monotonic clock. It is raised to what a majority of the [witnesses](super::witnesses) has reached, and to the
//! times that frames carry. After a start it is only a lower bound, until a majority agrees or a peer that knows the time *confirms* it.
//!
//! Invariant: a confirmed time falls only if a majority of the wall clocks is more than twice the skew bound behind it.

use keypact_catalog::{Catalog, Feature};
use keypact_protocol::{Context, NodeId, Plant, planted};
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use super::witnesses::{Interval, Witnesses, offset_ns, wall_offset_ns};
use crate::api::config::NodeConfig;
use crate::wire::message::PeerMessage;
use crate::wire::{Frame, PeerFrame, Signal, Timestamp};

const ROUND_NS: u64 = 90 * MS;
/// The own clock counts as right if it is ahead of a majority by at most this and the distance, because the others' arrive late.
const TOLERANCE_MS: u64 = 20;
/// A time that is ahead is corrected after this many rounds. By then a node that was paused has read its old messages.
const ROUNDS_AHEAD: u32 = 3;
/// It then loses at most this much in each round, which exceeds any drift.
const SLEW_NS: i64 = 4 * MS.cast_signed();
/// Wall clocks are read in whole milliseconds.
const RESOLUTION_NS: i64 = 2 * MS.cast_signed();
/// Even the rarest pings come within this many election timeouts.
const VALIDITY_TIMEOUTS: u64 = 5;

/// Converts a node's clocks to the cluster's time. Each replica has a copy.
#[derive(Clone, Copy, Debug)]
pub struct TimeBase {
    offset_ns: i64,
    /// The own wall clock counts too, unless its offset exceeds this.
    own_limit_ns: i64,
    /// The latest time that was in use, in Unix nanoseconds.
    floor_ns: u64,
}

impl TimeBase {
    const OWN_CLOCK: TimeBase = TimeBase { offset_ns: i64::MIN, own_limit_ns: i64::MAX, floor_ns: 0 };
    pub const UNKNOWN: TimeBase = TimeBase { own_limit_ns: i64::MIN, ..TimeBase::OWN_CLOCK };

    #[inline]
    fn offset_at(self, own: Context) -> i64 {
        let own_ns = wall_offset_ns(own);
        if own_ns <= self.own_limit_ns { own_ns.max(self.offset_ns) } else { self.offset_ns }
    }

    #[inline]
    pub fn unix_ns(self, own: Context) -> u64 {
        own.now_ns.saturating_add_signed(self.offset_at(own)).max(self.floor_ns)
    }

    #[inline]
    pub fn unix_ms(self, own: Context) -> u64 {
        self.unix_ns(own) / MS
    }
}

/// What a node's time rests on. It only grows.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Evidence {
    None,
    /// A time in its own files, or in a peer's.
    Stored,
    /// A majority of clocks, which disagree.
    Disputed,
    Confirmed,
}

/// Which frames carry the time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Carriers {
    /// The cluster's version has neither such frames nor provisional deadlines.
    None,
    Pings,
    /// A change feed shows the times of writes, so they must follow every cause.
    All,
}

#[derive(Debug)]
pub struct ClusterClock {
    pub(super) witnesses: Witnesses,
    /// Never ahead of the true time, while the wrong clocks are a minority.
    known: TimeBase,
    /// The same, unless the node has to guess.
    base: TimeBase,
    revision: u64,
    evidence: Evidence,
    /// A peer's time beyond this offset contradicts the witnesses.
    ceiling_ns: i64,
    /// The witnesses support a peer's time up to this offset, however large the step to it is.
    plausible_ns: i64,
    bound_ns: i64,
    tolerance_ns: i64,
    carriers: Carriers,
    catalog_index: Option<u64>,
    next_round_ns: u64,
    rounds_ahead: u32,
    has_stepped: bool,
    /// The last offset of the own wall clock.
    own_ns: i64,
    /// That clock has jumped forward, as it does if the machine was suspended, and no other has been compared since.
    may_have_slept: bool,
    /// Whether the current round of pings carries the time, and whether a peer has lacked it since that began.
    stamps_round: bool,
    is_wanted: bool,
}

fn nanoseconds(ms: u64) -> i64 {
    i64::try_from(ms.saturating_mul(MS)).unwrap_or(i64::MAX)
}

/// Reading the time.
impl ClusterClock {
    #[inline]
    pub fn base(&self) -> TimeBase {
        self.base
    }

    /// Changes whenever [`ClusterClock::base`] may have.
    #[inline]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    #[inline]
    pub fn is_confirmed(&self) -> bool {
        self.evidence == Evidence::Confirmed
    }

    /// Whether a deadline that is counted from now must be provisional.
    #[inline]
    pub fn is_provisional(&self) -> bool {
        !self.is_confirmed() && self.carriers != Carriers::None
    }

    /// The same for gossip, which also takes writes without any peer after its monotonic clock has stood still.
    pub fn may_be_behind(&self) -> bool {
        self.is_provisional() || (self.may_have_slept && self.carriers != Carriers::None)
    }

    /// Whether a majority of the clocks is now at most the skew bound ahead of a confirmed time.
    pub fn is_witnessed(&self, own: Context) -> bool {
        let limit_ns = self.known.offset_ns.saturating_add(self.bound_ns);
        self.is_confirmed() && self.witnesses.interval(own).is_some_and(|it| it.latest_ns <= limit_ns)
    }

    /// A time that has certainly passed, or 0.
    pub fn passed_ms(&self) -> u64 {
        self.known.floor_ns / MS
    }

    /// An earlier and a later guess at an unconfirmed time.
    pub fn guesses_ms(&self, own: Context) -> [u64; 2] {
        self.witnesses.medians_ns(own).map(|offset_ns| TimeBase { offset_ns, ..self.base }.unix_ms(own))
    }

    /// How far the node's wall clock is ahead of the time; 0 while it has nothing to compare with.
    pub fn ahead_ms(&self, own: Context) -> i64 {
        let time_ms = if self.is_confirmed() { self.base.unix_ms(own) } else { self.guesses_ms(own)[0] };
        own.wall_ms.wrapping_sub(time_ms).cast_signed()
    }

    /// Adds the time to a frame that must carry it.
    #[inline]
    pub(super) fn stamp(&self, frame: PeerFrame) -> PeerFrame {
        let is_carrier = match &frame.0 {
            Frame::Signal(Signal::TimedPing { .. }) if !self.stamps_round => false,
            Frame::Signal(Signal::Ping { .. } | Signal::TimedPing { .. }) => self.carriers != Carriers::None,
            Frame::Message(PeerMessage::Heartbeats { .. })
            | Frame::Signal(_)
            | Frame::Advertisement(..)
            | Frame::Driver(_)
            | Frame::Overlay(_) => false,
            _ => self.carriers == Carriers::All,
        };
        if !is_carrier || self.evidence == Evidence::None {
            return frame;
        }
        let time = Timestamp { unix_ns: self.known.floor_ns, is_confirmed: !self.may_be_behind() };
        PeerFrame(Frame::Timed(time, Box::new(frame)))
    }
}

/// Keeping the time.
impl ClusterClock {
    pub(super) fn new(config: &NodeConfig) -> ClusterClock {
        ClusterClock {
            witnesses: Witnesses::new(config.id, VALIDITY_TIMEOUTS * config.election_timeout_ms * MS),
            known: TimeBase::UNKNOWN,
            base: TimeBase::OWN_CLOCK,
            revision: 0,
            evidence: Evidence::None,
            ceiling_ns: i64::MAX,
            plausible_ns: i64::MIN,
            bound_ns: nanoseconds(config.clock_skew_bound_ms),
            tolerance_ns: 0,
            carriers: Carriers::None,
            catalog_index: None,
            next_round_ns: 0,
            rounds_ahead: 0,
            has_stepped: false,
            own_ns: i64::MAX,
            may_have_slept: false,
            stamps_round: true,
            is_wanted: false,
        }
    }

    /// Whether the time was confirmed, or has stepped by more than the skew bound, since the last call.
    pub fn take_step(&mut self) -> bool {
        core::mem::take(&mut self.has_stepped)
    }

    /// Once all nodes know the time, it is enough that the rounds which reach every peer carry it.
    pub(super) fn begin_ping_round(&mut self, is_full: bool) {
        let is_wanted = core::mem::take(&mut self.is_wanted);
        self.stamps_round = is_full || is_wanted || self.may_be_behind() || self.carriers == Carriers::All;
    }

    /// Notes the present time, which the following frames carry.
    #[inline]
    pub fn advance(&mut self, own: Context) {
        let own_ns = wall_offset_ns(own);
        let has_jumped = own_ns > self.own_ns.saturating_add(self.bound_ns);
        self.own_ns = own_ns;
        if has_jumped {
            self.may_have_slept = true;
            self.witnesses.invalidate_all();
        }
        self.known.offset_ns = self.known.offset_at(own);
        self.known.floor_ns = self.known.unix_ns(own);
        self.base = if self.is_confirmed() { self.known } else { self.unconfirmed_base(own) };
        self.revision += 1;
        if planted(Plant::StampsUnbounded) {
            self.base = TimeBase::OWN_CLOCK;
        }
    }

    /// Without provisional deadlines, a stored time would shorten every new time to live, even if all clocks are right.
    #[cold]
    fn unconfirmed_base(&self, own: Context) -> TimeBase {
        let needed = if self.is_provisional() { Evidence::Stored } else { Evidence::Disputed };
        if self.evidence >= needed && !NodeBug::RestartTrustsOwnClock.is_planted() {
            return self.known;
        }
        let [offset_ns, _] = self.witnesses.medians_ns(own);
        TimeBase { offset_ns: offset_ns.max(self.known.offset_ns), ..self.known }
    }

    /// Takes the time of a peer's frame, or one from this node's files.
    pub fn observe(&mut self, from: NodeId, time: Timestamp, own: Context) {
        let offset_ns = offset_ns(time.unix_ns, own.now_ns);
        self.is_wanted |= !time.is_confirmed;
        match (self.is_confirmed(), time.is_confirmed) {
            (false, _) if !self.witnesses.trusts(from) => {}
            (false, true) => self.confirm(offset_ns),
            (false, false) => {
                self.evidence = self.evidence.max(Evidence::Stored);
                self.raise(offset_ns);
            }
            // The peer may have yet to notice that the clocks were set back. A large step needs the witnesses.
            _ if offset_ns > self.peer_limit_ns() => {}
            _ if NodeBug::TimeIgnoresCauses.is_planted() => {}
            _ => {
                if time.is_confirmed {
                    self.may_have_slept = false;
                }
                self.raise(offset_ns);
            }
        }
        self.advance(own);
    }

    /// The greatest offset to which a peer can raise a confirmed time.
    ///
    /// A peer that has counted other witnesses may be anywhere between the two middle clocks of an even number. No majority is behind it
    /// there, so it never comes back, and this node must follow.
    fn peer_limit_ns(&self) -> i64 {
        let supported_ns = self.known.offset_ns.max(self.plausible_ns);
        self.ceiling_ns.min(supported_ns.saturating_add(self.bound_ns))
    }

    fn raise(&mut self, offset_ns: i64) {
        self.has_stepped |= offset_ns > self.known.offset_ns.saturating_add(self.bound_ns);
        self.known.offset_ns = self.known.offset_ns.max(offset_ns);
    }

    fn is_far_ahead_of(&self, offset_ns: i64) -> bool {
        self.known.offset_ns > offset_ns.saturating_add(self.bound_ns.saturating_mul(2))
    }

    fn confirm(&mut self, offset_ns: i64) {
        // The stored time may be from before the clocks were set back.
        if self.is_far_ahead_of(offset_ns) {
            self.known = TimeBase::UNKNOWN;
        }
        self.raise(offset_ns);
        self.known.own_limit_ns = offset_ns.saturating_add(self.tolerance_ns);
        self.evidence = Evidence::Confirmed;
        self.has_stepped = true;
    }

    /// Raises the time to what a majority has reached, and confirms it if they agree.
    pub(super) fn consult_witnesses(&mut self, own: Context) -> Option<Interval> {
        let interval = self.witnesses.interval(own);
        self.ceiling_ns = i64::MAX;
        self.plausible_ns = interval.map_or(i64::MIN, |it| it.plausible_ns);
        if let Some(Interval { earliest_ns, latest_ns, is_complete, .. }) = interval {
            let is_agreed = is_complete || latest_ns.saturating_sub(earliest_ns) <= self.bound_ns;
            if is_agreed {
                self.may_have_slept = false;
            }
            if is_agreed && !self.is_confirmed() {
                self.confirm(earliest_ns);
            }
            self.evidence = self.evidence.max(Evidence::Disputed);
            self.raise(earliest_ns);
            let slack_ns =
                if NodeBug::TimeIgnoresCauses.is_planted() { self.bound_ns } else { self.tolerance_ns };
            self.known.own_limit_ns = earliest_ns.saturating_add(slack_ns);
            self.ceiling_ns = latest_ns.max(wall_offset_ns(own)).saturating_add(self.bound_ns);
        }
        if self.witnesses.is_alone() {
            self.known.own_limit_ns = i64::MAX;
        } else if self.known.own_limit_ns == i64::MAX {
            self.known.own_limit_ns = self.known.offset_ns;
        }
        self.advance(own);
        interval
    }

    #[inline]
    pub(super) fn is_round_due(&self, catalog: &Catalog, now_ns: u64) -> bool {
        now_ns >= self.next_round_ns || self.catalog_index != Some(catalog.applied_index())
    }

    /// Follows the catalog, and corrects the time in either direction.
    pub(super) fn run_round(&mut self, catalog: &Catalog, own: Context) {
        if self.catalog_index.replace(catalog.applied_index()) != Some(catalog.applied_index()) {
            let has_feed = catalog.topology().keyspaces().any(|keyspace| keyspace.policy.feed_bytes() > 0);
            self.carriers = match catalog.supports(Feature::ClusterTime) {
                true if has_feed => Carriers::All,
                true => Carriers::Pings,
                false => Carriers::None,
            };
            self.tolerance_ns =
                nanoseconds(TOLERANCE_MS + catalog.distances().longest_ms()).min(self.bound_ns);
        }
        let interval = self.consult_witnesses(own);
        if own.now_ns >= self.next_round_ns {
            self.next_round_ns = own.now_ns + ROUND_NS;
            match interval {
                Some(interval) => self.hold_back(interval, own),
                None => self.rounds_ahead = 0,
            }
        }
    }

    /// Corrects a time that is ahead of a majority: gradually after drift, and in one step after the clocks were set back.
    fn hold_back(&mut self, Interval { latest_ns, proven_latest_ns, .. }: Interval, own: Context) {
        let own_ns = wall_offset_ns(own);
        let time_ns = self.known.offset_ns;
        // Late messages make all other clocks seem behind, so the time does not drop below the own clock on its way down.
        let target_ns = match own_ns <= time_ns.saturating_add(self.tolerance_ns) {
            true => latest_ns.max(own_ns).saturating_add(RESOLUTION_NS),
            false => latest_ns.saturating_add(self.tolerance_ns),
        };
        let is_refuted = self.is_far_ahead_of(proven_latest_ns);
        let is_seconded = own_ns.abs_diff(latest_ns) <= self.bound_ns.unsigned_abs();
        let is_ahead = time_ns > target_ns || self.is_far_ahead_of(latest_ns);
        self.rounds_ahead = if is_ahead { self.rounds_ahead.saturating_add(1) } else { 0 };
        if self.rounds_ahead < ROUNDS_AHEAD {
            return;
        }
        if is_refuted || (is_seconded && self.is_far_ahead_of(latest_ns)) {
            self.known = TimeBase { offset_ns: latest_ns, floor_ns: 0, ..self.known };
            self.has_stepped = true;
        } else {
            self.known.offset_ns = target_ns.clamp(time_ns.saturating_sub(SLEW_NS), time_ns);
        }
        self.advance(own);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: i64 = 3_600_000;
    const TRUE_MS: u64 = 1_700_000_000_000;
    /// The error of the time that node 1 has confirmed at first.
    const FIRST_MS: i64 = -510;

    fn clocks(error_ms: i64) -> Context {
        Context { now_ns: 1_000 * MS, wall_ms: TRUE_MS.saturating_add_signed(error_ms) }
    }

    fn confirmed(error_ms: i64) -> Timestamp {
        Timestamp { unix_ns: clocks(error_ms).wall_ms * MS, is_confirmed: true }
    }

    /// The first row is seed 2185627496 of scenario `swarm`, in which a joining node took the time from the two latest clocks.
    #[test]
    fn a_peer_raises_the_time_by_a_large_step_only_as_far_as_half_of_the_clocks() {
        // The number of witnesses, the errors of those that node 1 hears with its own first, the peer's error, and whether it follows.
        let rows: [(u64, &[i64], i64, bool); 11] = [
            (4, &[989, 571, -994, -510], 571, true),
            (4, &[-510, 571, -994, 989], 571, true),
            (4, &[989, 571, -994], 571, true),
            // The delay of a ping makes the peer's clock seem earlier than its time.
            (4, &[989, 570, -994, -510], 571, true),
            (4, &[989, 571, -994, -510], 1_072, false),
            (4, &[-510, HOUR_MS, -510, -510], HOUR_MS, false),
            (4, &[HOUR_MS, -510, -510, -510], HOUR_MS, false),
            (4, &[-510, HOUR_MS, -510], HOUR_MS, false),
            (4, &[-510, HOUR_MS], HOUR_MS, false),
            (2, &[-510, HOUR_MS], HOUR_MS, false),
            (5, &[-510, HOUR_MS, HOUR_MS, -510, -510], HOUR_MS, false),
        ];
        for (witnesses, errors_ms, peer_ms, follows) in rows {
            let case = format!("{errors_ms:?} of {witnesses}, {peer_ms}");
            let own = clocks(errors_ms[0]);
            let mut clock = ClusterClock::new(&NodeConfig::new(NodeId(1), Vec::new()));
            clock.witnesses.set_members((1..=witnesses).map(NodeId));
            clock.observe(NodeId(2), confirmed(FIRST_MS), own);
            for (peer, error_ms) in (2..).zip(&errors_ms[1..]) {
                clock.witnesses.record(NodeId(peer), clocks(*error_ms));
            }
            clock.consult_witnesses(own);
            assert_eq!(clock.base().unix_ms(own), clocks(FIRST_MS).wall_ms, "{case}");

            clock.observe(NodeId(2), confirmed(peer_ms), own);
            let expected_ms = if follows { peer_ms } else { FIRST_MS };
            assert_eq!(clock.base().unix_ms(own), clocks(expected_ms).wall_ms, "{case}");
        }
    }
}
