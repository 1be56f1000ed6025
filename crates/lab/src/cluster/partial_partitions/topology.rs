//! Which links are cut, and which nodes must be served nevertheless.

use keypact_protocol::NodeId;
use keypact_simulator::{Counters, Random};

/// Which links are left.
#[derive(Clone, Copy)]
enum Shape {
    AllButOne,
    Star,
    Line,
    /// One node keeps one link.
    Pendant,
    /// One node keeps none.
    Isolated,
    Random,
}

/// In which directions the other links are cut.
#[derive(Clone, Copy)]
enum Directions {
    Forward,
    Backward,
    Either,
    Both,
}

const SHAPES: [Shape; 6] =
    [Shape::AllButOne, Shape::Star, Shape::Line, Shape::Pendant, Shape::Isolated, Shape::Random];
const DIRECTIONS: [Directions; 5] =
    [Directions::Forward, Directions::Backward, Directions::Either, Directions::Both, Directions::Both];

#[derive(Clone, Debug)]
pub(in crate::cluster) struct Topology {
    nodes: u64,
    /// Each pair drops the frames from its first node to its second.
    cuts: Vec<(u64, u64)>,
}

impl Topology {
    pub(super) fn whole(nodes: u64) -> Topology {
        Topology { nodes, cuts: Vec::new() }
    }

    /// Some links are cut, and at most one node is disconnected, so that every group of three replicas keeps a majority.
    pub(in crate::cluster) fn draw(nodes: u64, random: &mut Random) -> Topology {
        loop {
            let mut order: Vec<u64> = (1..=nodes).collect();
            random.shuffle(&mut order);
            let shape = random.pick(&SHAPES);
            let directions = random.pick(&DIRECTIONS);
            let mut cuts = Vec::new();
            for (i, j) in (0..order.len()).flat_map(|j| (0..j).map(move |i| (i, j))) {
                let is_cut = match shape {
                    Shape::AllButOne => j == 1,
                    Shape::Star => i > 0,
                    Shape::Line => j > i + 1,
                    Shape::Pendant => i == 0 && j > 1,
                    Shape::Isolated => i == 0,
                    Shape::Random => random.chance(400_000),
                };
                if !is_cut {
                    continue;
                }
                let forward = (order[i], order[j]);
                let backward = (order[j], order[i]);
                match directions {
                    Directions::Forward => cuts.push(forward),
                    Directions::Backward => cuts.push(backward),
                    Directions::Either => cuts.push(random.pick(&[forward, backward])),
                    Directions::Both => cuts.extend([forward, backward]),
                }
            }
            let topology = Topology { nodes, cuts };
            if !topology.cuts.is_empty() && (1..=nodes).any(|node| topology.serves(node)) {
                return topology;
            }
        }
    }

    pub(in crate::cluster) fn cuts(&self) -> Vec<(NodeId, NodeId)> {
        self.cuts.iter().map(|&(from, to)| (NodeId(from), NodeId(to))).collect()
    }

    /// The nodes that `node` reaches over links that work in both directions, and the number of links to the farthest.
    fn component(&self, node: u64) -> (Vec<u64>, usize) {
        let works = |a, b| !self.cuts.contains(&(a, b)) && !self.cuts.contains(&(b, a));
        let mut reached = vec![node];
        let mut hops = 0;
        loop {
            let is_next =
                |other: &u64| !reached.contains(other) && reached.iter().any(|from| works(*from, *other));
            let next: Vec<u64> = (1..=self.nodes).filter(is_next).collect();
            if next.is_empty() {
                return (reached, hops);
            }
            reached.extend(next);
            hops += 1;
        }
    }

    /// Whether this node is connected to all others but one.
    pub(in crate::cluster) fn serves(&self, node: u64) -> bool {
        self.component(node).0.len() as u64 + 1 >= self.nodes
    }

    pub(super) fn count(&self, counters: &mut Counters) {
        let hops = (1..=self.nodes).map(|node| self.component(node).1).max();
        counters.add("one-relay", u64::from(hops == Some(2)));
        counters.add("several-relays", u64::from(hops > Some(2)));
        counters.add("one-way-link", self.cuts.iter().any(|&(a, b)| !self.cuts.contains(&(b, a))).into());
        counters.add("node-left-out", (1..=self.nodes).any(|node| !self.serves(node)).into());
    }
}
