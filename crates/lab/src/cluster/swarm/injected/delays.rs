//! How late the frames were from which nodes have taken the cluster's time.
//!
//! A clock that arrives late seems to be behind. So a node that starts may confirm a time that is too early by that delay, and then leap
//! forward at a faster frame. A node that knows the time already does not fall behind like that, so its frames are left out.

use std::collections::{BTreeMap, VecDeque};

use keypact_protocol::NodeId;
use keypact_simulator::SECOND_NS;

use super::record::{Frame, Period};

/// A frame that takes longer is forgotten, and excuses nothing.
const KEPT_NS: u64 = 10 * SECOND_NS;

#[derive(Default)]
pub(in crate::cluster::swarm) struct Delays {
    /// By receiver, the recent frames, oldest first. One that has arrived stays, because the network may repeat it.
    recent: BTreeMap<NodeId, VecDeque<Frame>>,
    /// The trip of the slowest frame in each step of a node that lacked the time.
    trips: Vec<Period>,
}

impl Delays {
    pub(super) fn sent(&mut self, to: NodeId, frame: Frame) {
        let recent = self.recent.entry(to).or_default();
        while recent.front().is_some_and(|old| old.sent_ns + KEPT_NS < frame.sent_ns) {
            recent.pop_front();
        }
        recent.push_back(frame);
    }

    /// Takes a step that the node began without a confirmed time, and in which these frames arrived, each with its sender and fingerprint.
    pub(in crate::cluster::swarm) fn stepped_unconfirmed(
        &mut self,
        node: NodeId,
        frames: &[(NodeId, u64)],
        now_ns: u64,
    ) {
        let Some(recent) = self.recent.get(&node) else { return };
        // Of equal frames the last one counts, so that a lost one does not make its repeat seem late.
        let slowest = frames
            .iter()
            .filter_map(|arrived| recent.iter().rfind(|frame| (frame.from, frame.fingerprint) == *arrived))
            .map(|frame| frame.sent_ns)
            .min();
        self.trips.extend(slowest.map(|from_ns| Period { from_ns, until_ns: now_ns }));
    }

    /// The longest trip that ended at or after `since_ns`, or 0.
    pub(super) fn longest_ns(&self, since_ns: u64) -> u64 {
        let trips = self.trips.iter().filter(|trip| trip.until_ns >= since_ns);
        trips.map(|trip| trip.until_ns.saturating_sub(trip.from_ns)).max().unwrap_or(0)
    }
}
