//! What the wall clocks of the cluster's nodes say about the time.
//!
//! A clock is kept as an *offset*: its Unix time minus this node's monotonic clock, in nanoseconds. The time that a message takes makes
//! a peer's offset too small, never too large.

use keypact_protocol::{Context, NodeId};
use keypact_support::sorted::{CompactSort, SortedMap};
use keypact_support::units::MS;
use smallvec::SmallVec;

/// A reading that differs by less from the last one can wait for the next round.
const JITTER_NS: u64 = 5 * MS;

type Offsets = SmallVec<[i64; 16]>;

#[inline]
pub(super) fn offset_ns(unix_ns: u64, now_ns: u64) -> i64 {
    unix_ns.min(i64::MAX.unsigned_abs()).wrapping_sub(now_ns).cast_signed()
}

#[inline]
pub(super) fn wall_offset_ns(context: Context) -> i64 {
    offset_ns(context.wall_ms.saturating_mul(MS), context.now_ns)
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    offset_ns: i64,
    /// The greatest offset that any delay of the message could explain.
    greatest_ns: i64,
    /// The clock may be set at any moment, so the reading counts only until then.
    valid_until_ns: u64,
    /// When the last probe that the peer has answered was sent.
    probed_ns: Option<u64>,
}

/// While the wrong clocks are a minority, the true time is between `earliest_ns` and `latest_ns`, apart from the messages' delays.
#[derive(Clone, Copy, Debug)]
pub(super) struct Interval {
    /// A majority has reached this.
    pub(super) earliest_ns: i64,
    /// Half of the clocks, and more than one of two, have reached this. It exceeds `earliest_ns` only if their number is even.
    pub(super) plausible_ns: i64,
    /// A majority has not passed this.
    pub(super) latest_ns: i64,
    /// The same, however late the messages were.
    pub(super) proven_latest_ns: i64,
    /// All of three or more clocks were heard, so both ends lie among the right ones.
    pub(super) is_complete: bool,
}

/// The *witnesses* are all nodes but gateways and edges. The cores of a service share a clock, so only the first is one.
#[derive(Debug)]
pub(super) struct Witnesses {
    own: NodeId,
    members: Vec<NodeId>,
    readings: SortedMap<NodeId, Reading>,
    validity_ns: u64,
}

impl Witnesses {
    pub(super) fn new(own: NodeId, validity_ns: u64) -> Witnesses {
        Witnesses { own, members: Vec::new(), readings: SortedMap::new(), validity_ns }
    }

    pub(super) fn set_members(&mut self, members: impl Iterator<Item = NodeId>) {
        self.members.clear();
        self.members.extend(members);
    }

    pub(super) fn is_alone(&self) -> bool {
        self.members == [self.own]
    }

    /// An edge may have been away for weeks, so a witness learns the time only from other witnesses.
    pub(super) fn trusts(&self, peer: NodeId) -> bool {
        self.members.contains(&peer) || !self.members.contains(&self.own)
    }

    pub(super) fn invalidate_all(&mut self) {
        self.readings.values_mut().for_each(|reading| reading.valid_until_ns = 0);
    }

    pub(super) fn heard(&self) -> impl Iterator<Item = NodeId> {
        self.readings.keys().copied()
    }

    /// Takes a peer's wall clock with the monotonic time of its arrival. Returns whether that is news.
    pub(super) fn record(&mut self, peer: NodeId, clock: Context) -> bool {
        let probed_ns = self.readings.get(&peer).and_then(|reading| reading.probed_ns);
        let new = Reading {
            offset_ns: wall_offset_ns(clock),
            // The peer has read its clock after it answered the probe.
            greatest_ns: probed_ns.map_or(i64::MAX, |now_ns| wall_offset_ns(Context { now_ns, ..clock })),
            valid_until_ns: clock.now_ns.saturating_add(self.validity_ns),
            probed_ns,
        };
        let old = self.readings.insert(peer, new).filter(|old| clock.now_ns < old.valid_until_ns);
        old.is_none_or(|old| old.offset_ns.abs_diff(new.offset_ns) > JITTER_NS)
    }

    pub(super) fn record_echo(&mut self, peer: NodeId, sent_ns: u64) {
        self.readings.entry(peer).and_modify(|reading| reading.probed_ns = Some(sent_ns));
    }

    pub(super) fn invalidate(&mut self, peer: NodeId) {
        self.readings.entry(peer).and_modify(|reading| reading.valid_until_ns = 0);
    }

    pub(super) fn forget(&mut self, peer: NodeId) {
        self.readings.remove(&peer);
    }

    /// `None` without current readings of a majority.
    pub(super) fn interval(&self, own: Context) -> Option<Interval> {
        let sorted = |field: fn(&Reading) -> i64| {
            let offset_of = |node: &NodeId| match *node == self.own {
                true => Some(wall_offset_ns(own)),
                false => self.readings.get(node).filter(|it| own.now_ns < it.valid_until_ns).map(field),
            };
            let mut offsets: Offsets = self.members.iter().filter_map(offset_of).collect();
            offsets.compact_sort();
            offsets
        };
        let offsets = sorted(|reading| reading.offset_ns);
        let majority = self.members.len() / 2 + 1;
        let half = if self.members.len() > 2 { self.members.len().div_ceil(2) } else { majority };
        Some(Interval {
            earliest_ns: offsets[offsets.len().checked_sub(majority)?],
            plausible_ns: offsets[offsets.len() - half],
            latest_ns: offsets[majority - 1],
            proven_latest_ns: sorted(|reading| reading.greatest_ns)[majority - 1],
            is_complete: offsets.len() == self.members.len() && offsets.len() > 2,
        })
    }

    /// The two middle ones of all clocks that were ever heard, and this node's. They are the same if their number is odd.
    pub(super) fn medians_ns(&self, own: Context) -> [i64; 2] {
        let peers = self.readings.values().map(|reading| reading.offset_ns);
        let mut offsets: Offsets = peers.chain([wall_offset_ns(own)]).collect();
        offsets.compact_sort();
        [offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]]
    }
}
