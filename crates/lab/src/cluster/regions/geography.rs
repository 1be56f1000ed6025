//! One seed's regions, the delays between them, and policies that fit them.

use std::collections::BTreeMap;

use keypact_node::Location;
use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, Random};

use crate::clients::Controls;

/// The region with three nodes. One of them is node 1, which the administrator drains.
pub(super) const LARGE: &str = "us";
/// A region with one node.
pub(super) const SMALL: &str = "ap";
/// A region with nothing but an edge node.
pub(super) const EDGE: &str = "ship";
const VOTING: &[&str] = &[LARGE, SMALL, "eu", "sa"];
/// A seed's duration and cost grow with its longest round trip, so long ones are rare.
const ROUND_TRIPS_MS: [u64; 16] = [4, 4, 4, 4, 10, 10, 10, 10, 30, 30, 30, 30, 80, 80, 160, 400];

#[derive(Clone, Debug)]
pub(in crate::cluster) struct Geography {
    /// The regions that have voting nodes.
    pub(super) regions: &'static [&'static str],
    locations: Vec<Location>,
    /// The longest one, without jitter.
    round_trip_ns: u64,
}

/// The value of an option that lists regions.
fn list(regions: &[&str]) -> String {
    if regions.is_empty() { "none".to_owned() } else { regions.join(",") }
}

impl Geography {
    pub(in crate::cluster) fn draw(random: &mut Random) -> Geography {
        let regions = &VOTING[..random.pick(&[3, 3, 3, 3, 4])];
        let place = |region: &&str| Location::default().with_region(region).with_edge(*region == EDGE);
        let mut locations: Vec<Location> = regions.iter().chain(&[LARGE, LARGE, EDGE]).map(place).collect();
        if random.chance(300_000) {
            locations.push(place(&"eu").with_edge(random.chance(500_000)));
        }
        // An edge node with a low id founds the cluster as a voter.
        random.shuffle(&mut locations[1..]);
        Geography { regions, locations, round_trip_ns: random.pick(&ROUND_TRIPS_MS) * MILLISECOND_NS }
    }

    /// The same, with round trips of at most this length.
    pub(in crate::cluster) fn within(self, round_trip_ns: u64) -> Geography {
        Geography { round_trip_ns: self.round_trip_ns.min(round_trip_ns), ..self }
    }

    pub(in crate::cluster) fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        (1..=self.locations.len() as u64).map(NodeId)
    }

    pub(in crate::cluster) fn location(&self, node: NodeId) -> &Location {
        &self.locations[node.0 as usize - 1]
    }

    pub(super) fn nodes_in(&self, regions: &[&str]) -> Vec<NodeId> {
        self.nodes().filter(|node| regions.contains(&self.location(*node).region())).collect()
    }

    /// A time that suits one site, plus this many of the longest round trips.
    pub(in crate::cluster) fn stretch(&self, local_ns: u64, round_trips: u64) -> u64 {
        local_ns + round_trips * self.round_trip_ns
    }

    /// Draws a round trip for each pair of regions. A detour may be shorter than the direct link.
    pub(in crate::cluster) fn delay_links(&self, random: &mut Random, out: &mut dyn Controls) {
        let mut delays_ns = BTreeMap::new();
        let jitter_percent = random.pick(&[0, 5, 20]);
        for (from, to) in self.nodes().flat_map(|from| self.nodes().map(move |to| (from, to))) {
            let [a, b] = [from, to].map(|node| self.location(node).region());
            if a != b {
                let draw = || self.round_trip_ns / 2 * random.between(1, 4) / 4;
                let delay_ns = *delays_ns.entry((a.min(b), a.max(b))).or_insert_with(draw);
                let jitter_ns = delay_ns * jitter_percent / 100;
                out.set_link_delay(from, to, (delay_ns - jitter_ns, delay_ns + jitter_ns));
            }
        }
    }

    /// A value for each regional option. A drained node or the rest of a policy may still rule them out.
    pub(in crate::cluster) fn draw_options(
        &self,
        home: Option<&'static str>,
        is_gossip: bool,
        random: &mut Random,
    ) -> String {
        let home = home.or_else(|| random.chance(750_000).then(|| random.pick(self.regions)));
        let is_restricted = random.chance(500_000);
        let mut allowed = [self.regions, &[EDGE]].concat();
        allowed.retain(|region| {
            !is_restricted || *region == LARGE || home == Some(*region) || random.chance(400_000)
        });
        let mut readers = allowed.clone();
        readers.retain(|_| random.chance(300_000));
        // In a gossip keyspace, a region of readers has no members.
        readers.retain(|region| !is_gossip || *region != LARGE);
        let survive = match random.below(3) {
            0 | 1 if home == Some(LARGE) && random.chance(700_000) => "zone",
            0 | 1 if allowed.iter().filter(|region| **region != EDGE).count() >= 3 => "region",
            _ => "none",
        };
        format!(
            "HOME {} REGIONS {} SURVIVE {survive} READERS {} MAXSTALENESS {}",
            list(home.as_slice()),
            list(if is_restricted { &allowed } else { &[] }),
            list(&readers),
            if is_gossip { "none" } else { random.pick(&["none", "none", "0", "3000"]) }
        )
    }
}
