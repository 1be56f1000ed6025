//! The simulated network: partitions, latency, loss and duplication.

use crate::{FaultCounts, FaultKind, Random, Swarm, Traffic};

/// All links of one world.
#[derive(Debug)]
pub(crate) struct Network {
    nodes: usize,
    /// `cuts[from * nodes + to]` counts the active faults that block this direction.
    cuts: Vec<u16>,
    /// Like `cuts`, for faults that block only one traffic class.
    class_cuts: Vec<[u16; 2]>,
    /// For each traffic class, whether any process has sent a message in it.
    classes_used: [bool; 2],
    /// The latest arrival time for each direction and traffic class, to keep ordered connections FIFO.
    last_arrival_ns: Vec<[u64; 2]>,
    /// The least and the greatest further delay of each direction that has one.
    delays_ns: Vec<Option<(u64, u64)>>,
    /// For each direction, the time before which no bulk message arrives.
    stalled_until_ns: Vec<u64>,
}

/// A network partition, as the (from, to) directions that it blocks.
pub(crate) type Cut = Vec<(usize, usize)>;

/// The fate of one message, with the arrival time of each copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    /// The message never arrives.
    Lost,
    /// The message arrives once.
    Once(u64),
    /// The message is duplicated.
    Twice(u64, u64),
}

impl Network {
    pub(crate) fn new(nodes: usize) -> Network {
        Network {
            nodes,
            cuts: vec![0; nodes * nodes],
            class_cuts: vec![[0; 2]; nodes * nodes],
            delays_ns: vec![None; nodes * nodes],
            stalled_until_ns: vec![0; nodes * nodes],
            classes_used: [false; 2],
            last_arrival_ns: vec![[0; 2]; nodes * nodes],
        }
    }

    /// Returns whether all traffic from `from` to `to` is blocked.
    #[inline]
    pub(crate) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts[from * self.nodes + to] > 0
    }

    /// Decides whether and when a message sent at `now_ns` arrives.
    #[inline]
    pub(crate) fn route(
        &mut self,
        now_ns: u64,
        (from, to): (usize, usize),
        traffic: Traffic,
        swarm: &Swarm,
        counts: &mut FaultCounts,
        random: &mut Random,
    ) -> Route {
        self.classes_used[traffic as usize] = true;
        if self.is_cut(from, to) || self.class_cuts[from * self.nodes + to][traffic as usize] > 0 {
            return Route::Lost;
        }
        // One draw decides loss, delay and duplication, since all three are rare.
        let dice = if swarm.loss_ppm | swarm.duplicate_ppm | swarm.reorder_ppm == 0 {
            u32::MAX
        } else {
            random.below(1_000_000) as u32
        };
        if dice < swarm.loss_ppm {
            counts.add(FaultKind::Loss);
            return Route::Lost;
        }
        let delayed = dice >= swarm.loss_ppm && dice < swarm.loss_ppm + swarm.reorder_ppm;
        let mut at_ns = now_ns + swarm.delay_min_ns + random.below(swarm.delay_spread_ns + 1);
        if let Some((least_ns, most_ns)) = self.delays_ns[from * self.nodes + to] {
            at_ns += random.between(least_ns, most_ns);
        }
        if traffic == Traffic::Bulk {
            at_ns = at_ns.max(self.stalled_until_ns[from * self.nodes + to]);
        }
        if delayed {
            counts.add(FaultKind::Reorder);
            at_ns += random.below(swarm.delay_tail_ns + 1);
        } else if swarm.ordered {
            let last = &mut self.last_arrival_ns[from * self.nodes + to][traffic as usize];
            at_ns = at_ns.max(*last);
            *last = at_ns;
        }
        let duplicated = dice != u32::MAX && 999_999 - dice < swarm.duplicate_ppm;
        if duplicated {
            counts.add(FaultKind::Duplicate);
            return Route::Twice(at_ns, at_ns + random.below(swarm.delay_tail_ns + 1));
        }
        Route::Once(at_ns)
    }

    pub(crate) fn set_delay(&mut self, (from, to): (usize, usize), delay_ns: (u64, u64)) {
        self.delays_ns[from * self.nodes + to] = Some(delay_ns);
    }

    pub(crate) fn stall(&mut self, (from, to): (usize, usize), until_ns: u64) {
        self.stalled_until_ns[from * self.nodes + to] = until_ns;
    }

    /// Blocks these directions until [`Network::mend`].
    pub(crate) fn cut(&mut self, cut: &Cut) {
        for (from, to) in cut {
            self.cuts[from * self.nodes + to] += 1;
        }
    }

    /// Ends a partition. Directions that another partition blocks stay blocked.
    pub(crate) fn mend(&mut self, cut: &Cut) {
        for (from, to) in cut {
            let count = &mut self.cuts[from * self.nodes + to];
            assert!(*count > 0, "a healed link was blocked");
            *count -= 1;
        }
    }

    /// Returns whether both traffic classes are in use, so that one can fail while the other works.
    pub(crate) fn has_two_classes(&self) -> bool {
        self.classes_used == [true; 2]
    }

    /// Starts (`change` = 1) or ends (-1) a partition of one traffic class, as when one of two connections is
    /// half-open.
    pub(crate) fn cut_class(&mut self, cut: &Cut, traffic: Traffic, change: i16) {
        for (from, to) in cut {
            let count = &mut self.class_cuts[from * self.nodes + to][traffic as usize];
            *count = count.checked_add_signed(change).expect("a healed link was blocked");
        }
    }

    /// Ends all partitions, except those of a single traffic class.
    pub(crate) fn mend_all(&mut self) {
        self.cuts.fill(0);
    }

    /// Draws a partition of this kind around `node`. It is empty if the cluster is too small.
    pub(crate) fn draw(&self, kind: FaultKind, node: usize, random: &mut Random) -> Cut {
        let mut order: Vec<usize> = (0..self.nodes).collect();
        random.shuffle(&mut order);
        let at = order.iter().position(|each| *each == node).expect("the node is in the cluster");
        order.swap(0, at);
        let pairs = |blocked: &dyn Fn(usize, usize) -> bool| {
            let mut cut = Cut::new();
            for (i, from) in order.iter().enumerate() {
                for (j, to) in order.iter().enumerate() {
                    if i != j && blocked(i, j) {
                        cut.push((*from, *to));
                    }
                }
            }
            cut
        };
        if self.nodes < 2 {
            return Cut::new();
        }
        match kind {
            FaultKind::Partition => {
                let left = if random.chance(500_000) { 1 } else { 1 + random.index(self.nodes - 1) };
                pairs(&|i, j| (i < left) != (j < left))
            }
            FaultKind::OneWay => {
                // Block one direction between the node and some others.
                let some = 1 + random.index(self.nodes - 1);
                if random.chance(500_000) {
                    pairs(&|i, j| i == 0 && j <= some)
                } else {
                    pairs(&|i, j| j == 0 && i <= some)
                }
            }
            FaultKind::Partial => pairs(&|i, j| i + j == 1),
            FaultKind::Chained => pairs(&|i, j| i.abs_diff(j) > 1),
            _ => unreachable!("{} is not a network partition", kind.name()),
        }
    }
}
