//! What makes the cores of one service behave as one server (`docs/decisions/0143-one-node-per-core.md`).
//!
//! Each core sends its state to its *siblings* once a second, and whenever its data has grown or shrunk by a step. From the same
//! figures they all compute their shares of the memory. The state also has the assignments of `CONFIG SET`, so a core that restarts
//! gets them back. A node without the setting `cores` has no siblings, and keeps all of the memory.
//!
//! For a command that covers the host, a core asks its siblings in a `survey`. The `ledger` keeps the counters of all cores
//! (`docs/decisions/0157-figures-of-a-host.md`).

pub(crate) mod ledger;
mod memory;
pub mod metrics;
pub(crate) mod sheet;
pub(crate) mod survey;

use keypact_node::Node;
use keypact_node::internal::health::{LimitUse, ServiceMemory};
use keypact_node::internal::sorted::SortedMap;
use keypact_node::internal::{Core, Feature};
use keypact_protocol::NodeId;
use serde::{Deserialize, Serialize};

use self::ledger::{Consequences, Entry, HostFigures, Ledger, Run};
use self::memory::MemoryDivision;
use self::metrics::Scrapes;
use self::sheet::Sheet;
use crate::host::Host;
use crate::host::messages::MessageKind;
use crate::users::delegation::Delegation;

/// A core that has just started waits this long for its siblings' parameters, before it enforces the `maxmemory` of its settings.
const PARAMETERS_WAIT_NS: u64 = 5_000_000_000;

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
    /// This and the following ones need [`Feature::HostFigures`].
    Figures(Entry),
    /// The receiver is to contribute its part to the reply to this command.
    Ask {
        id: u64,
        words: Vec<Vec<u8>>,
        /// Present if the receiver's node is to run the command.
        visitor: Option<Visitor>,
    },
    Answer {
        id: u64,
        piece: Vec<u8>,
        is_last: bool,
    },
    /// Whether a client of the sender monitors the host.
    Monitoring(bool),
    /// A line for those clients.
    Monitored(Vec<u8>),
    /// Any member may send this one, and gets an [`Message::Answer`].
    Relay {
        id: u64,
        request: RelayedRequest,
    },
}

/// A command that another member is to run, and the client that has sent it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RelayedRequest {
    pub(crate) words: Vec<Vec<u8>>,
    pub(crate) user: Delegation,
    pub(crate) database: u8,
    pub(crate) is_resp3: bool,
    /// The client's address, for the log of denials.
    pub(crate) client: Option<String>,
}

/// A client for which another core runs a command.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Visitor {
    pub(crate) database: u8,
    pub(crate) is_resp3: bool,
    /// The name of its user, unless that may do everything.
    pub(crate) restricted_user: Option<Vec<u8>>,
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
    started_ns: u64,
    ledger: Ledger,
    pub scrapes: Scrapes,
}

fn own_core(node: &Node) -> Option<&Core> {
    node.options().location.core()
}

/// Whether this node is a core that may share its figures, and ask its siblings for theirs.
pub(crate) fn shares_figures(node: &Node) -> bool {
    own_core(node).is_some() && node.supports(Feature::HostFigures)
}

pub(crate) fn live_siblings(host: &Host) -> Vec<NodeId> {
    let members = host.node.members();
    members.siblings().filter(|node| members.is_alive(*node)).collect()
}

pub(crate) fn send_to_siblings(host: &mut Host, message: &Message) {
    for sibling in live_siblings(host) {
        host.send(sibling, MessageKind::Cores, message);
    }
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
        let started_ns = host.platform.now_ns();
        // A node without siblings draws no random numbers for this.
        let (process, run_id) = match own_core(&host.node) {
            Some(_) => (host.platform.random_number(), host.platform.random_hex(40)),
            None => (0, String::new()),
        };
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
            started_ns,
            ledger: Ledger::new(host.node.id(), process, Run { started_ns, id: run_id }),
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

    /// What all cores together use of the service's `maxmemory`.
    pub(crate) fn memory_use(&self, node: &Node) -> LimitUse {
        let siblings = self.siblings.values().map(|state| state.pinned_bytes);
        let used_bytes = siblings.fold(LimitUse::of_node(node).used_bytes, u64::saturating_add);
        LimitUse { used_bytes, limit_bytes: self.memory.maxmemory_bytes }
    }

    /// The memory of the machine or the container; 0 if it is unknown.
    pub(crate) fn memory_limit_bytes(&self) -> u64 {
        self.memory.limit_bytes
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
        let is_maxmemory_known = !self.awaits_parameters(host);
        self.memory.apply(&mut host.node, siblings, self.count, is_maxmemory_known);
    }

    /// Whether a sibling may yet report a `CONFIG SET` that came before this process started.
    fn awaits_parameters(&self, host: &Host) -> bool {
        !self.has_met_siblings(host)
            && host.platform.now_ns() < self.started_ns + PARAMETERS_WAIT_NS
            && host.node.members().siblings().next().is_some()
    }

    /// Takes this core's present figures, and reports them to one sibling or to all.
    pub(crate) fn share_figures(&mut self, host: &mut Host, sheet: Sheet, only_to: Option<NodeId>) {
        let report = Message::Figures(self.ledger.record(sheet));
        match only_to {
            Some(sibling) => host.send(sibling, MessageKind::Cores, &report),
            None => send_to_siblings(host, &report),
        }
    }

    pub(crate) fn receive_figures(&mut self, host: &mut Host, from: NodeId, entry: Entry) -> Consequences {
        let mut consequences = self.ledger.receive(from, entry);
        if let Some(reply) = consequences.reply.take() {
            host.send(from, MessageKind::Cores, &Message::Figures(reply));
        }
        consequences
    }

    /// Counts the resets of the host's statistics.
    pub(crate) fn period(&self) -> u64 {
        self.ledger.period()
    }

    /// `CONFIG RESETSTAT`. The siblings follow with this core's next report.
    pub(crate) fn begin_period(&mut self) {
        self.ledger.advance(self.period() + 1);
    }

    /// The host's figures for a client that has asked in `period`. No core shows lower counters afterwards.
    pub(crate) fn show_figures(&mut self, host: &mut Host, period: u64) -> HostFigures {
        let members = host.node.members();
        let (figures, shown) = self.ledger.show(period, |core| members.is_alive(core));
        send_to_siblings(host, &Message::Figures(shown));
        figures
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

    /// As [`Cores::knows_siblings`], but one of them must have reported, unless the service has a single core. A core that has just
    /// started hears no sibling yet, and cannot tell that from all of them being down.
    #[doc(hidden)]
    pub fn has_met_siblings(&self, host: &Host) -> bool {
        self.count <= 1 || (!self.siblings.is_empty() && self.knows_siblings(host))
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
