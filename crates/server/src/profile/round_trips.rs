//! Round-trip times to the other nodes, from probes that their main threads answer.

use std::collections::{BTreeMap, VecDeque};

use keypact_node::Traffic;
use keypact_protocol::NodeId;

use super::gather::Message;
use crate::admin::console::send_to_profiles;
use crate::platform::clock;
use crate::runtime::Core;

/// Peers that are probed each second, so that the cost does not grow with the cluster.
const PROBES_PER_TICK: usize = 2;
/// The least of this many readings counts: queues and busy threads only ever add to one.
const READINGS_MAX: usize = 8;

#[derive(Default)]
pub(super) struct RoundTrips {
    readings_ns: BTreeMap<NodeId, VecDeque<u64>>,
    next_peer: usize,
}

impl RoundTrips {
    pub(super) fn record(&mut self, peer: NodeId, elapsed_ns: u64) {
        let readings = self.readings_ns.entry(peer).or_default();
        readings.truncate(READINGS_MAX - 1);
        readings.push_front(elapsed_ns);
    }

    /// Node ids with microseconds.
    pub(super) fn all(&self) -> Vec<(u64, u64)> {
        let least = |(peer, readings): (&NodeId, &VecDeque<u64>)| {
            Some((peer.0, readings.iter().min()?.div_ceil(1_000)))
        };
        self.readings_ns.iter().filter_map(least).collect()
    }
}

pub(super) fn probe(core: &mut Core, peer: NodeId, traffic: Traffic) {
    send_to_profiles(
        core,
        peer,
        traffic,
        Message::Probe { sent_ns: clock::now_ns(), is_bulk: traffic == Traffic::Bulk },
    );
}

/// Runs once a second.
pub(super) fn probe_some(core: &mut Core) {
    let peers: Vec<NodeId> = core.node.live_peers().filter(|_| core.node.shares_profiles()).collect();
    let trips = &mut core.tasks.profiles.round_trips;
    trips.readings_ns.retain(|peer, _| peers.contains(peer));
    trips.next_peer = (trips.next_peer + PROBES_PER_TICK) % peers.len().max(1);
    for &peer in peers.iter().cycle().skip(trips.next_peer).take(PROBES_PER_TICK.min(peers.len())) {
        probe(core, peer, Traffic::Control);
    }
}
