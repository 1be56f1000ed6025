//! Relocations in the simulator: the pace of their copies, the faults that aim at them, and the counters of what they reached.

use std::collections::{BTreeMap, BTreeSet};

use keypact_node::internal::RelocationState;
use keypact_node::{Node, NodeOptions, Replication};
use keypact_protocol::NodeId;
use keypact_simulator::{Counters, FaultKind, MILLISECOND_NS, Random, Swarm};

/// The chance that a node fails when it learns of a transition, and when that transition is a fence.
const TRANSITION_PPM: u32 = 15_000;
const FENCE_PPM: u32 = 80_000;
/// Some outages outlast the first fence.
const OUTAGE_NS_MAX: u64 = 1_500 * MILLISECOND_NS;

/// How fast nodes copy. A few keys would take no time, so most seeds spread them over many steps, between which clients write.
#[derive(Clone, Copy, Debug)]
pub(super) enum CopyPace {
    Default,
    Slow { turn_bytes: usize, pause_ms: u64 },
}

impl CopyPace {
    pub(super) fn draw(random: &mut Random) -> CopyPace {
        random.pick(&[
            CopyPace::Default,
            CopyPace::Slow { turn_bytes: 300, pause_ms: 10 },
            CopyPace::Slow { turn_bytes: 600, pause_ms: 25 },
            CopyPace::Slow { turn_bytes: 1_500, pause_ms: 60 },
        ])
    }

    pub(super) fn configure(self, options: &mut NodeOptions) {
        if let CopyPace::Slow { turn_bytes, pause_ms } = self {
            options.copy_turn_bytes = turn_bytes;
            options.copy_pause_ns = pause_ms * MILLISECOND_NS;
        }
    }
}

/// Which faults a machine suffers right after a transition. A fence is too short for many random faults to begin in it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AimedFaults {
    crashes: bool,
    outages: bool,
    /// The running time for which they go on.
    left_ns: u64,
}

impl AimedFaults {
    /// In half of the seeds, the kinds that the seed has anyway.
    pub(super) fn draw(swarm: &Swarm, random: &mut Random) -> AimedFaults {
        AimedFaults {
            crashes: swarm.faults.has(FaultKind::Crash),
            outages: swarm.faults.has(FaultKind::Partition) || swarm.faults.has(FaultKind::OneWay),
            left_ns: random.pick(&[0, swarm.safety_ns]),
        }
    }
}

/// Injects the aimed faults of one incarnation.
pub(super) struct Injector {
    random: Random,
    /// The newest transition that the node has seen.
    version: u64,
    /// The running time for which the node receives nothing from its peers.
    outage_ns: u64,
    crash_in_ns: Option<u64>,
}

impl Injector {
    pub(super) fn new(node: &Node, seed: u64) -> Injector {
        let version =
            node.catalog().topology().relocation_states().map(|state| state.version).max().unwrap_or(0);
        Injector { random: Random::new(seed.rotate_left(32)), version, outage_ns: 0, crash_in_ns: None }
    }

    pub(super) fn pass_time(&mut self, faults: &mut AimedFaults, elapsed_ns: u64) {
        faults.left_ns = faults.left_ns.saturating_sub(elapsed_ns);
        self.outage_ns = self.outage_ns.saturating_sub(elapsed_ns);
        self.crash_in_ns = self.crash_in_ns.map(|delay_ns| delay_ns.saturating_sub(elapsed_ns));
    }

    pub(super) fn drops_messages(&self) -> bool {
        self.outage_ns > 0
    }

    /// Call after each step. Returns whether the process must crash.
    pub(super) fn stepped(&mut self, faults: &AimedFaults, node: &Node) -> bool {
        let newest = node.catalog().topology().relocation_states().max_by_key(|state| state.version);
        if let Some(state) = newest.filter(|state| faults.left_ns > 0 && state.version > self.version) {
            self.version = state.version;
            if self.random.chance(if state.is_fenced { FENCE_PPM } else { TRANSITION_PPM }) {
                if faults.crashes && self.random.chance(500_000) {
                    self.crash_in_ns = Some(self.random.below(10 * MILLISECOND_NS));
                } else if faults.outages {
                    self.outage_ns = self.random.below(OUTAGE_NS_MAX);
                }
            }
        }
        self.crash_in_ns == Some(0)
    }
}

/// Whether a relocation is in progress, or has left a local partition fenced, importing or with keys that it has given up.
pub(super) fn is_relocating(node: &Node) -> bool {
    node.catalog().topology().relocation_states().next().is_some()
        || node.partitions().any(|(_, partition)| {
            partition.source().fence().is_some()
                || partition.target().is_importing()
                || partition.source().has_leftovers()
        })
}

#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    version: u64,
    is_fenced: bool,
    is_switched: bool,
    restarts: u32,
}

/// Counts each transition once, at the first node that shows it.
#[derive(Debug, Default)]
pub(super) struct RelocationWatch {
    seen: BTreeMap<u64, Seen>,
    /// The nodes that were in a fence after their last step.
    fenced: BTreeSet<NodeId>,
    /// The nodes at which background work has waited for its allowance.
    paused: BTreeSet<NodeId>,
    /// The relocations after whose switch an edge has found that it must hand its writes over.
    handovers: BTreeSet<u64>,
    pub(super) counters: Counters,
}

impl RelocationWatch {
    pub(super) fn stepped(&mut self, id: NodeId, node: &Node) {
        if node.figures().background.pauses > 0 && !self.paused.contains(&id) {
            self.paused.insert(id);
            self.counters.add("background-work-paused", 1);
        }
        for relocation in node.catalog().topology().relocations().with_history() {
            if relocation.is_switched()
                && relocation.edges.contains(&id)
                && self.handovers.insert(relocation.id)
            {
                self.counters.add("handover-begun", 1);
            }
        }
        self.fenced.remove(&id);
        for state in node.catalog().topology().relocation_states() {
            let RelocationState { version, is_fenced, is_switched, restarts, .. } = state;
            if is_fenced {
                self.fenced.insert(id);
            }
            let seen = self.seen.entry(state.id).or_default();
            if version <= seen.version {
                continue;
            }
            let before = core::mem::replace(seen, Seen { version, is_fenced, is_switched, restarts });
            if restarts > before.restarts {
                self.counters.add("copy-restarted", 1);
            } else if before.is_fenced && !is_switched {
                self.counters.add("fence-lifted", 1);
            } else if is_switched && !before.is_switched {
                self.count_switch(&state);
            }
        }
    }

    fn count_switch(&mut self, state: &RelocationState<'_>) {
        let counter = match state.purpose {
            "alter" => "switch-for-alter",
            "split" => "switch-for-split",
            "merge" => "switch-for-merge",
            "adopt" => "switch-for-adopt",
            _ => "switch-for-keep",
        };
        self.counters.add(counter, 1);
        let Some(from) = state.from else { return };
        for (policy, gossip, asynchronous) in [
            (from, "switch-from-gossip", "switch-from-asynchronous"),
            (state.to, "switch-to-gossip", "switch-to-asynchronous"),
        ] {
            if !policy.supports_transactions() {
                let is_gossip = policy.replication == Replication::Gossip;
                self.counters.add(if is_gossip { gossip } else { asynchronous }, 1);
            }
        }
    }

    pub(super) fn crashed(&mut self, id: NodeId) {
        let was_fenced = self.fenced.remove(&id);
        self.counters.add("crash-during-fence", was_fenced.into());
    }
}
