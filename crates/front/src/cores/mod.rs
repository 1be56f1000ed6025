//! What makes the cores of one service behave as one server (`docs/decisions/0143-one-node-per-core.md`).
//!
//! Each core sends its state to its *siblings* once a second, and whenever its data has grown or shrunk by a step. From the same
//! figures they all compute their shares of the memory. The state also has the assignments of `CONFIG SET`, so a core that restarts
//! gets them back. A node without the setting `cores` has no siblings, and keeps all of the memory.

mod memory;
pub mod metrics;

use keypact_node::Node;
use keypact_node::internal::health::ServiceMemory;
use keypact_node::internal::sorted::SortedMap;
use keypact_node::internal::{Core, Feature};
use keypact_protocol::NodeId;
use serde::{Deserialize, Serialize};

use self::memory::MemoryDivision;
use self::metrics::Scrapes;
use crate::host::Host;
use crate::host::messages::MessageKind;

/// Variants are encoded by position: only append. All take the same connection, and so keep their order.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    State(CoreReport),
    /// The sender has accepted `SHUTDOWN`.
    Stop {
        skips_checkpoints: bool,
    },
    AskMetrics {
        id: u64,
    },
    Metrics {
        id: u64,
        text: String,
    },
}

/// What a core tells its siblings about itself.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct CoreReport {
    /// The memory of its data that cannot go to disk.
    pinned_bytes: u64,
    /// The size of its data, in memory or on disk.
    stored_bytes: u64,
    not_ready: Option<String>,
    parameters: SortedMap<String, Assignment>,
}

/// A value that `CONFIG SET` has given to a parameter. The greater of two assignments wins.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Assignment {
    /// By the wall clock, which all cores share, but later than the assignment that it replaces.
    at_ms: u64,
    value: String,
}

pub struct Cores {
    own: CoreReport,
    /// A sibling that is down keeps its last state, because it will need that memory again.
    siblings: SortedMap<NodeId, CoreReport>,
    /// The service's setting `cores`.
    count: u64,
    memory: MemoryDivision,
    pub scrapes: Scrapes,
}

fn own_core(node: &Node) -> Option<&Core> {
    node.options().location.core()
}

/// Sends a message to the live siblings, and returns them.
fn send_to_siblings(host: &mut Host, message: &Message) -> Vec<NodeId> {
    let members = host.node.members();
    let siblings: Vec<NodeId> = members.siblings().filter(|node| members.is_alive(*node)).collect();
    for &sibling in &siblings {
        host.send(sibling, MessageKind::Cores, message);
    }
    siblings
}

/// Passes a client's `SHUTDOWN` on, so that all cores stop at the same time.
pub(crate) fn stop_siblings(host: &mut Host, skips_checkpoints: bool) {
    send_to_siblings(host, &Message::Stop { skips_checkpoints });
}

impl Cores {
    /// `maxmemory_bytes` is that of the whole service. The node has recovered with an equal share of its limits.
    pub(crate) fn new(host: &mut Host, maxmemory_bytes: u64) -> Cores {
        let count = own_core(&host.node).map_or(1, |core| core.count.into());
        let limit_bytes = host.node.options().memory_limit_bytes.saturating_mul(count);
        let mut cores = Cores {
            own: CoreReport {
                pinned_bytes: 0,
                stored_bytes: 0,
                not_ready: Some("it is starting".to_owned()),
                parameters: SortedMap::new(),
            },
            siblings: SortedMap::new(),
            count,
            memory: MemoryDivision { maxmemory_bytes, limit_bytes, step_bytes: None },
            scrapes: Scrapes::default(),
        };
        // A core that holds more than an equal share must not evict for that.
        cores.divide_memory(host);
        cores
    }

    /// How many cores share the machine: 1 without the setting.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn siblings_stored_bytes(&self) -> u64 {
        self.siblings.values().map(|state| state.stored_bytes).sum()
    }

    /// The `maxmemory` of the whole service.
    pub(crate) fn maxmemory_bytes(&self) -> u64 {
        self.memory.maxmemory_bytes
    }

    pub(crate) fn service_memory(&self) -> ServiceMemory {
        ServiceMemory {
            maxmemory_bytes: self.memory.maxmemory_bytes,
            available_bytes: self.memory.limit_bytes,
            cores: self.count,
        }
    }

    pub(crate) fn set_maxmemory(&mut self, host: &mut Host, bytes: u64) {
        self.memory.maxmemory_bytes = bytes;
        self.divide_memory(host);
    }

    /// Changes the memory that the whole service may use, such as its cgroup's limit.
    pub fn set_memory_limit(&mut self, host: &mut Host, bytes: u64) {
        self.memory.limit_bytes = bytes;
        self.divide_memory(host);
    }

    fn divide_memory(&mut self, host: &mut Host) {
        let siblings = self.siblings.values().map(|state| state.pinned_bytes);
        self.memory.apply(&mut host.node, siblings, self.count);
    }

    /// Runs once a batch. It reports a large change at once, or several cores could all fill the same free memory.
    #[inline]
    pub(crate) fn follow_memory(&mut self, host: &mut Host) {
        let has_changed = |step: u64| host.node.pinned_memory().abs_diff(self.own.pinned_bytes) >= step;
        if self.memory.step_bytes.is_some_and(has_changed) {
            self.report(host);
        }
    }

    #[cold]
    fn report(&mut self, host: &mut Host) {
        self.own.pinned_bytes = host.node.pinned_memory();
        self.own.stored_bytes = host.node.replicas().stored_bytes();
        self.divide_memory(host);
        send_to_siblings(host, &Message::State(self.own.clone()));
    }

    /// Runs once a second.
    pub(crate) fn tick(&mut self, host: &mut Host, readiness: impl FnOnce(&Node) -> Result<(), String>) {
        if own_core(&host.node).is_some() {
            self.siblings.retain(|node, _| host.node.roster().node(*node).is_some());
            self.own.not_ready = readiness(&host.node).err();
            self.report(host);
            self.scrapes.finish(host);
        }
    }

    /// Passes an assignment of `CONFIG SET` on to the siblings.
    pub(crate) fn record_parameter(&mut self, host: &mut Host, name: &str, value: String) {
        if own_core(&host.node).is_some() {
            let earliest_ms = self.own.parameters.get(name).map_or(0, |replaced| replaced.at_ms + 1);
            let at_ms = host.context.wall_ms.max(earliest_ms);
            self.own.parameters.insert(name.to_owned(), Assignment { at_ms, value });
            self.report(host);
        }
    }

    /// Takes a sibling's state. Returns the parameters that this core must now set, with their values.
    pub(crate) fn receive(
        &mut self,
        host: &mut Host,
        from: NodeId,
        state: CoreReport,
    ) -> Vec<(String, String)> {
        let mut changed = Vec::new();
        for (name, assignment) in &state.parameters {
            if self.own.parameters.get(name).is_none_or(|known| known < assignment) {
                self.own.parameters.insert(name.clone(), assignment.clone());
                changed.push((name.clone(), assignment.value.clone()));
            }
        }
        // A sibling that has just started gets the parameters and the figures without waiting for a tick.
        let is_behind = state.parameters != self.own.parameters;
        let previous = self.siblings.insert(from, state);
        if previous.is_none() || is_behind {
            host.send(from, MessageKind::Cores, &Message::State(self.own.clone()));
        }
        self.divide_memory(host);
        changed
    }

    /// Whether this core has the state of all siblings that run, and so the service's parameters.
    pub fn knows_siblings(&self, host: &Host) -> bool {
        let members = host.node.members();
        members.siblings().all(|node| self.siblings.contains_key(&node) || !members.is_alive(node))
    }

    /// At the first core: why another one cannot serve. During a rolling upgrade the others cannot join yet, and must not hold it up.
    pub(crate) fn unready_sibling(&self, host: &Host) -> Option<String> {
        let first =
            own_core(&host.node).filter(|core| core.is_first() && host.node.supports(Feature::Cores))?;
        (2..=first.count).find_map(|number| {
            let reason = self.obstacle_of_core(host, number)?;
            Some(format!("core {number} is not ready: {reason}"))
        })
    }

    /// Why the sibling with this number cannot serve.
    fn obstacle_of_core(&self, host: &Host, number: u8) -> Option<&str> {
        let members = host.node.members();
        let has_number = |node: &NodeId| members.core_of(*node).is_some_and(|core| core.number == number);
        let Some(node) = members.siblings().find(has_number) else {
            return Some("it is not a member of the cluster");
        };
        match self.siblings.get(&node) {
            Some(state) if members.is_alive(node) => state.not_ready.as_deref(),
            _ => Some("it is not running"),
        }
    }
}
