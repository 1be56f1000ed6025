//! The periods of all faults, and the frames whose fate is still open.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, SECOND_NS};

use super::couplings::Couplings;
use super::delays::Delays;
use super::placement::Placement;
use super::script_locks::ScriptLocks;

/// A frame that takes longer counts as delayed. Two such trips stay below `slow_node_ms`, the shortest time to which nodes react.
const FRAME_NS_MAX: u64 = 20 * MILLISECOND_NS;
/// The pings of its peers wake a process more often, so it was paused if it takes no step for this long.
const STEP_GAP_NS_MAX: u64 = 250 * MILLISECOND_NS;
/// A crashed node restarts sooner, unless it has lost its data.
const RESTART_NS_MAX: u64 = 4 * SECOND_NS;
/// Observations of one fault that are closer than this form one period.
const MERGE_NS: u64 = 100 * MILLISECOND_NS;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Fault {
    /// The process did not exist. The period ends with its start.
    Down(NodeId),
    /// The process took no step. The period ends with its next one.
    Paused(NodeId),
    /// Its disk was slow, full or damaged, a worker stalled, or its wall clock jumped.
    Hindered(NodeId),
    /// It ran without being a member, because it was removed, had lost its disk or had just come.
    Excluded(NodeId),
    /// A frame from the first node to the second was lost, delayed or repeated, or their connection was reset.
    Link(NodeId, NodeId),
    /// The test requested an operation that concerns all keyspaces.
    Operation,
    /// The test requested a change of this keyspace, or the catalog was moving its partitions.
    Change(String),
    /// The test requested an operation that starts this keyspace's feed again.
    FeedRestart(String),
    /// The test sent a command that panics to a key with this prefix.
    Panic(String),
    /// The test wrote a value that panics whenever it is indexed to a key with this prefix. That stops no replica.
    Poison(String),
}

/// Both ends belong to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Period {
    pub(super) from_ns: u64,
    pub(super) until_ns: u64,
}

/// The nodes and keyspaces on which something depends.
#[derive(Clone, Debug, Default)]
pub(in crate::cluster::swarm) struct Scope {
    pub(super) nodes: BTreeSet<NodeId>,
    pub(super) keyspaces: BTreeSet<String>,
}

impl Scope {
    pub(super) fn is_touched_by(&self, fault: &Fault) -> bool {
        match fault {
            Fault::Down(node) | Fault::Paused(node) | Fault::Hindered(node) | Fault::Excluded(node) => {
                self.nodes.contains(node)
            }
            Fault::Link(from, to) => self.nodes.contains(from) && self.nodes.contains(to),
            Fault::Operation => true,
            Fault::Change(name) | Fault::FeedRestart(name) | Fault::Panic(name) | Fault::Poison(name) => {
                self.keyspaces.contains(name)
            }
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Frame {
    pub(super) sent_ns: u64,
    pub(super) from: NodeId,
    pub(super) fingerprint: u64,
}

#[derive(Default)]
struct Machine {
    /// The time of its last start or step.
    ran_ns: u64,
    is_down: bool,
    /// The frames that were sent to it and have not arrived, oldest first.
    awaited: VecDeque<Frame>,
}

#[derive(Default)]
pub(in crate::cluster::swarm) struct FaultRecord {
    periods: BTreeMap<Fault, Vec<Period>>,
    machines: BTreeMap<NodeId, Machine>,
    /// By node, the least and the most by which its wall clock has been ahead of the simulator's time.
    leads_ms: BTreeMap<NodeId, [u64; 2]>,
    pub(super) placement: Placement,
    pub(in crate::cluster::swarm) couplings: Couplings,
    pub(in crate::cluster::swarm) delays: Delays,
    pub(in crate::cluster::swarm) script_locks: ScriptLocks,
}

impl FaultRecord {
    pub(super) fn add(&mut self, fault: Fault, from_ns: u64, until_ns: u64) {
        // Each start and each end of a pause begins a wait of its own.
        let may_merge = !matches!(fault, Fault::Down(_) | Fault::Paused(_));
        let periods = self.periods.entry(fault).or_default();
        match periods.last_mut() {
            Some(last) if may_merge && from_ns <= last.until_ns.saturating_add(MERGE_NS) => {
                last.from_ns = last.from_ns.min(from_ns);
                last.until_ns = last.until_ns.max(until_ns);
            }
            _ => periods.push(Period { from_ns, until_ns }),
        }
    }

    pub(super) fn started(&mut self, node: NodeId, now_ns: u64) {
        let machine = self.machines.entry(node).or_default();
        let from_ns = std::mem::replace(&mut machine.ran_ns, now_ns);
        machine.is_down = false;
        self.add(Fault::Down(node), from_ns, now_ns);
    }

    pub(super) fn crashed(&mut self, node: NodeId) {
        let machine = self.machines.entry(node).or_default();
        machine.is_down = true;
        machine.awaited.clear();
    }

    pub(super) fn read_clock(&mut self, node: NodeId, lead_ms: u64) {
        let [least_ms, most_ms] = self.leads_ms.entry(node).or_insert([lead_ms; 2]);
        *least_ms = lead_ms.min(*least_ms);
        *most_ms = lead_ms.max(*most_ms);
    }

    /// The greatest difference between the errors that wall clocks have had so far, apart from the clock of `outvoted`.
    pub(in crate::cluster::swarm) fn clock_spread_ms(&self, outvoted: Option<NodeId>) -> u64 {
        let counted = self.leads_ms.iter().filter(|(node, _)| Some(**node) != outvoted);
        let leads_ms = counted.flat_map(|(_, leads_ms)| *leads_ms);
        leads_ms.clone().max().unwrap_or(0) - leads_ms.min().unwrap_or(0)
    }

    pub(super) fn sent(&mut self, from: NodeId, to: NodeId, fingerprint: u64, now_ns: u64) {
        let frame = Frame { sent_ns: now_ns, from, fingerprint };
        self.delays.sent(to, frame);
        let machine = self.machines.entry(to).or_default();
        if !machine.is_down {
            machine.awaited.push_back(frame);
        }
    }

    /// Takes a step in which these frames arrived, each with its sender and fingerprint.
    pub(super) fn stepped(&mut self, node: NodeId, frames: &[(NodeId, u64)], now_ns: u64) {
        let machine = self.machines.entry(node).or_default();
        let ran_ns = std::mem::replace(&mut machine.ran_ns, now_ns);
        let was_paused = now_ns > ran_ns + STEP_GAP_NS_MAX;
        let mut failures = Vec::new();
        while let Some(frame) = machine.awaited.pop_front_if(|frame| frame.sent_ns + FRAME_NS_MAX < now_ns) {
            failures.push((frame.from, frame.sent_ns));
        }
        for &(from, fingerprint) in frames {
            let is_same = |frame: &Frame| frame.from == from && frame.fingerprint == fingerprint;
            match machine.awaited.iter().position(is_same) {
                Some(at) => drop(machine.awaited.remove(at)),
                None => failures.push((from, now_ns)),
            }
        }
        if was_paused {
            // The pause explains what became of the frames that were sent during it.
            failures.retain(|(_, sent_ns)| sent_ns + FRAME_NS_MAX < ran_ns);
            self.add(Fault::Paused(node), ran_ns + 1, now_ns);
        }
        for (from, sent_ns) in failures {
            self.add(Fault::Link(from, node), sent_ns, now_ns);
        }
    }

    /// The periods of the faults that fit, including those that have not ended by `now_ns`.
    pub(super) fn periods(&self, now_ns: u64, fits: impl Fn(&Fault) -> bool) -> Vec<Period> {
        let closed = self.periods.iter().filter(|(fault, _)| fits(fault));
        let mut periods: Vec<Period> = closed.flat_map(|(_, periods)| periods).copied().collect();
        let mut add_open = |fault: Fault, from_ns: u64| {
            if fits(&fault) {
                periods.push(Period { from_ns, until_ns: now_ns });
            }
        };
        for (&node, machine) in &self.machines {
            if machine.is_down {
                add_open(Fault::Down(node), machine.ran_ns);
            } else if now_ns > machine.ran_ns + STEP_GAP_NS_MAX {
                add_open(Fault::Paused(node), machine.ran_ns + 1);
            } else {
                let overdue = machine.awaited.iter().take_while(|it| it.sent_ns + FRAME_NS_MAX < now_ns);
                overdue.for_each(|frame| add_open(Fault::Link(frame.from, node), frame.sent_ns));
            }
        }
        periods
    }

    /// Whether a fault that fits has lasted until `since_ns` or longer.
    pub(super) fn has_any(&self, since_ns: u64, now_ns: u64, fits: impl Fn(&Fault) -> bool) -> bool {
        self.periods(now_ns, fits).iter().any(|period| period.until_ns >= since_ns)
    }

    /// The latest time, up to `at_ns`, before which the scope had no fault for `length_ns`.
    pub(super) fn last_calm_ns(&self, scope: &Scope, length_ns: u64, at_ns: u64, now_ns: u64) -> u64 {
        last_gap_ns(self.periods(now_ns, |fault| scope.is_touched_by(fault)), length_ns, at_ns)
    }

    /// The nodes that have not run for longer than a restart takes.
    pub(in crate::cluster::swarm) fn failed_nodes(&self, now_ns: u64) -> Vec<NodeId> {
        let failed = self.machines.iter().filter(|(_, machine)| machine.ran_ns + RESTART_NS_MAX < now_ns);
        failed.map(|(node, _)| *node).collect()
    }

    /// The time of the last step of any process.
    pub(super) fn latest_ns(&self) -> u64 {
        self.machines.values().map(|machine| machine.ran_ns).max().unwrap_or(0)
    }

    /// All nodes and all keyspaces.
    pub(in crate::cluster::swarm) fn whole_cluster(&self) -> Scope {
        let named = self.periods.keys().filter_map(|fault| match fault {
            Fault::Change(name) | Fault::FeedRestart(name) | Fault::Panic(name) | Fault::Poison(name) => {
                Some(name.clone())
            }
            _ => None,
        });
        Scope { nodes: self.machines.keys().copied().collect(), keyspaces: named.collect() }
    }

    /// The whole cluster, except for those of the `unrelated` keyspaces that the test has not coupled with the rest of it.
    /// All nodes remain, because any of them may drive a transaction, and a change of the catalog waits for each.
    pub(in crate::cluster::swarm) fn coupled_scope(&self, unrelated: BTreeSet<String>) -> Scope {
        let Scope { nodes, keyspaces } = self.whole_cluster();
        Scope { nodes, keyspaces: &keyspaces - &self.couplings.uncoupled(unrelated) }
    }

    /// Names the scope with the catalog's voters, and the latest fault that has been recorded inside and outside it.
    pub(in crate::cluster::swarm) fn describe(&self, scope: &Scope) -> String {
        let scope = self.with_catalog(scope);
        let latest = |is_inside: bool| {
            let faults = self.periods.iter().filter(|(fault, _)| scope.is_touched_by(fault) == is_inside);
            let last_periods = faults.filter_map(|(fault, periods)| Some((fault, periods.last()?)));
            last_periods.max_by_key(|(_, period)| period.until_ns)
        };
        format!("the latest fault in {scope:?} is {:?}, and outside it {:?}", latest(true), latest(false))
    }

    /// These keyspaces, the nodes that have held their replicas, and a client's node.
    pub(in crate::cluster::swarm) fn scope(
        &self,
        keyspaces: BTreeSet<String>,
        node: Option<NodeId>,
    ) -> Scope {
        let holders = keyspaces.iter().flat_map(|name| self.placement.holders(name));
        Scope { nodes: holders.chain(node).collect(), keyspaces }
    }

    /// Adds the catalog's voters, on which leases, failovers and changes depend.
    pub(super) fn with_catalog(&self, scope: &Scope) -> Scope {
        Scope { nodes: &scope.nodes | &self.placement.voters, keyspaces: scope.keyspaces.clone() }
    }
}

/// The latest time, up to `at_ns`, that ends a gap of `length_ns` between the periods. It is 0 if there is none.
pub(super) fn last_gap_ns(mut periods: Vec<Period>, length_ns: u64, at_ns: u64) -> u64 {
    periods.sort_unstable_by_key(|period| std::cmp::Reverse(period.until_ns));
    let mut end_ns = at_ns;
    for period in periods {
        if period.from_ns <= end_ns && end_ns <= period.until_ns.saturating_add(length_ns) {
            end_ns = period.from_ns.saturating_sub(1);
        }
    }
    end_ns
}
