//! The outages of regions and edge nodes.

use std::ops::Range;

use keypact_simulator::{Counters, Outage, Random, SECOND_NS};

use super::geography::{EDGE, Geography, SMALL};
use crate::clients::Controls;

/// What clients must be able to do during an outage, if there is no other fault.
#[derive(Debug)]
pub(in crate::cluster) enum Promise {
    /// Write to each keyspace with `SURVIVE region`, from outside this region.
    Survival(&'static str, Range<u64>),
    /// Write to the gossip keyspace at the edge node.
    OfflineService(Range<u64>),
}

/// Schedules one outage after the other.
pub(in crate::cluster) struct Schedule<'a> {
    pub(in crate::cluster) geography: &'a Geography,
    /// When the last outage so far ends.
    pub(in crate::cluster) end_ns: u64,
    pub(in crate::cluster) counters: &'a mut Counters,
    pub(in crate::cluster) out: &'a mut dyn Controls,
}

impl Schedule<'_> {
    fn add(&mut self, counter: &'static str, outage: Outage, regions: &[&str], length_ns: u64) -> Range<u64> {
        self.counters.add(counter, 1);
        self.out.outage_at(self.end_ns, outage, self.geography.nodes_in(regions), length_ns);
        self.end_ns += length_ns;
        self.end_ns - length_ns..self.end_ns
    }

    /// A region with voters crashes or is cut off.
    pub(in crate::cluster) fn lose_region(&mut self, length_ns: u64, random: &mut Random) -> Promise {
        let region = random.pick(self.geography.regions);
        let (counter, outage) =
            random.pick(&[("region-lost", Outage::Down), ("region-cut-off", Outage::CutOff)]);
        Promise::Survival(region, self.add(counter, outage, &[region], length_ns))
    }

    pub(in crate::cluster) fn restart_edge_alone(&mut self) -> Promise {
        let length_ns = self.geography.stretch(3 * SECOND_NS, 10);
        let absence = self.add("edge-restarted-alone", Outage::CutOff, &[EDGE], length_ns);
        let crash_ns = absence.start + length_ns / 3;
        self.out.outage_at(crash_ns, Outage::Down, self.geography.nodes_in(&[EDGE]), SECOND_NS / 10);
        Promise::OfflineService(crash_ns..absence.end)
    }

    /// The only fault of a calm seed.
    pub(super) fn draw_single(&mut self, random: &mut Random) -> Promise {
        // The catalog's voters spread over the regions after the keyspaces are created.
        self.end_ns += self.geography.stretch(2 * SECOND_NS, 20);
        if random.chance(250_000) {
            return self.restart_edge_alone();
        }
        self.lose_region(self.geography.stretch(6 * SECOND_NS, 30), random)
    }

    /// Outages beside the random faults, under which nothing is promised.
    pub(super) fn draw_several(&mut self, random: &mut Random) {
        for _ in 0..2 {
            self.end_ns += self.geography.stretch(random.between(SECOND_NS / 2, SECOND_NS), 5);
            let length_ns = self.geography.stretch(random.between(SECOND_NS, 3 * SECOND_NS), 8);
            let region = random.pick(self.geography.regions);
            match random.below(8) {
                0 => {
                    self.restart_edge_alone();
                }
                // Replicas learn how far their leader is, but get no entries.
                1 | 2 => {
                    let congested = random.pick(&[EDGE, EDGE, region]);
                    self.add("region-congested", Outage::Congested, &[congested], length_ns);
                }
                // The asynchronous probe's reader copies writes that the failover discards.
                3 | 4 => {
                    let length_ns = self.geography.stretch(5 * SECOND_NS, 15);
                    self.add("leader-cut-off-with-reader", Outage::CutOff, &[SMALL, EDGE], length_ns);
                }
                _ => {
                    self.lose_region(length_ns, random);
                }
            }
        }
    }
}
