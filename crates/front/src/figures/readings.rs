//! What one reply to `INFO`, one scrape of the metrics or one sample of the console reads. None of them has a viewer.

use std::cell::LazyCell;

use keypact_data::Statistics;
use keypact_data::table::Spec;
use keypact_node::internal::health::Health;
use keypact_node::internal::sorted::SortedMap;
use keypact_node::internal::{AccountFigures, NodeFigures, ResidencyFigures, ResidencyReport, SearchFigures};
use keypact_node::{Node, SessionId, SessionStats, Status, TransactionStats};

use super::Sources;
use super::feeds::FeedFigures;
use super::memory::{MemoryFigures, MemoryUses};
use super::status::FullStatus;
use crate::connection::classes::is_server_command;
use crate::connection::registry::Clients;
use crate::cores::ledger::HostFigures;
use crate::cores::sheet::Merge;
use crate::host::Host;
use crate::host::driver_figures::DriverFigures;
use crate::platform::ProcessUsage;
use crate::statistics::histogram::Log2;
use crate::statistics::{CommandCounts, Counters};
use crate::users::viewer::Nobody;

/// Gathered on first use, so that a reader pays only for what it shows.
type Lazy<'a, T> = LazyCell<T, Box<dyn FnOnce() -> T + 'a>>;

fn lazy<'a, T>(gather: impl FnOnce() -> T + 'a) -> Lazy<'a, T> {
    LazyCell::new(Box::new(gather))
}

pub(crate) struct Readings<'a> {
    /// The connection that sent `INFO`.
    pub(crate) caller: Option<SessionId>,
    /// Present if that `INFO` covers all cores of the service.
    pub(super) host_figures: Option<&'a HostFigures>,
    pub(crate) sources: &'a Sources<'a>,
    pub(crate) host: &'a Host,
    pub(crate) node: &'a Node,
    pub(crate) clients: &'a Clients,
    pub(crate) counters: &'a Counters,
    pub(crate) driver: &'a DriverFigures,
    pub(crate) usage: Lazy<'a, Option<ProcessUsage>>,
    pub(crate) figures: Lazy<'a, NodeFigures>,
    pub(crate) partitions: Lazy<'a, SortedMap<u64, Statistics>>,
    pub(crate) status: Lazy<'a, Status>,
    pub(crate) full: Lazy<'a, FullStatus>,
    pub(crate) health: Lazy<'a, Health>,
    pub(crate) sessions: Lazy<'a, SessionStats>,
    pub(crate) transactions: Lazy<'a, TransactionStats>,
    pub(crate) buffers: Lazy<'a, Buffers>,
    pub(crate) memory: Lazy<'a, MemoryFigures>,
    pub(crate) account: Lazy<'a, AccountFigures>,
    pub(crate) feeds: Lazy<'a, FeedFigures>,
    pub(crate) residency: Lazy<'a, ResidencyReport>,
    pub(crate) search: Lazy<'a, SearchFigures>,
}

impl<'a> Readings<'a> {
    pub(crate) fn new(sources: &'a Sources<'a>, caller: Option<SessionId>) -> Readings<'a> {
        let host = sources.host;
        let node = &host.node;
        let clients = &host.world.clients;
        Readings {
            caller,
            host_figures: None,
            sources,
            host,
            node,
            clients,
            counters: &clients.statistics.counters,
            driver: &sources.driver,
            usage: lazy(|| host.platform.usage()),
            figures: lazy(|| node.figures()),
            partitions: lazy(|| {
                node.replicas().partition_statistics().map(|(group, it)| (group.0, it)).collect()
            }),
            status: lazy(|| node.status()),
            full: lazy(|| FullStatus::of(sources)),
            health: lazy(|| sources.health.assess(node, &sources.vitals, &Nobody)),
            sessions: lazy(|| node.session_stats()),
            transactions: lazy(|| node.transaction_stats()),
            buffers: lazy(|| Buffers::of(clients)),
            memory: lazy(|| MemoryFigures::of(host)),
            account: lazy(|| node.account_figures(host.context.now_ns)),
            feeds: lazy(|| FeedFigures::of(node)),
            residency: lazy(|| node.replicas().residency_report()),
            search: lazy(|| node.replicas().search_figures()),
        }
    }

    pub(super) fn is_for_sentinel(&self) -> bool {
        self.caller.is_some_and(|id| self.clients.is_on_sentinel_port(id))
    }

    pub(crate) fn uptime_seconds(&self) -> u64 {
        let started_ns = self.host_figures.map_or(self.sources.setup.started_ns, |it| it.run.started_ns);
        self.host.platform.now_ns().saturating_sub(started_ns) / 1_000_000_000
    }

    pub(super) fn run_id(&self) -> &str {
        self.host_figures.map_or(&self.sources.setup.run_id, |it| &it.run.id)
    }

    /// The process to signal in order to stop what the reply describes.
    pub(super) fn process_id(&self) -> u32 {
        if self.host_figures.is_some() { self.driver.parent_process_id } else { self.driver.process_id }
    }

    pub(super) fn maxmemory_bytes(&self) -> u64 {
        match self.host_figures {
            Some(_) => self.sources.cores.maxmemory_bytes(),
            None => self.node.options().maxmemory_bytes,
        }
    }

    pub(super) fn memory_limit_bytes(&self) -> u64 {
        match self.host_figures {
            Some(_) => self.sources.cores.memory_limit_bytes(),
            None => self.node.options().memory_limit_bytes,
        }
    }

    /// What the reply shows for a merged field whose value at this node is `own`. Other figures are derived from it.
    pub(super) fn shown(&self, field: &str, own: u64) -> u64 {
        self.host_figures.map_or(own, |figures| figures.get(field, Merge::Sum))
    }

    /// The commands that were used.
    pub(super) fn commands(&self) -> Vec<(&'static Spec, CommandCounts)> {
        match self.host_figures {
            Some(figures) => figures.totals.commands(),
            None => self.clients.statistics.commands().map(|(spec, counts)| (spec, counts.clone())).collect(),
        }
    }

    /// The sum over the local partitions.
    pub(super) fn total(&self, count: fn(&Statistics) -> u64) -> u64 {
        self.partitions.values().map(count).sum()
    }

    pub(super) fn total_residency(&self) -> ResidencyFigures {
        self.residency.keyspaces.values().copied().sum()
    }

    /// Entries applied by the local data replicas.
    pub(super) fn offset(&self) -> u64 {
        self.status.groups.iter().filter(|group| group.name != "catalog").map(|group| group.applied).sum()
    }

    pub(super) fn tail_bytes(&self) -> u64 {
        self.status.groups.iter().map(|group| group.tail_bytes).sum()
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.node.counted_memory().max(self.node.used_memory())
    }

    pub(super) fn peak_bytes(&self) -> u64 {
        self.counters.peak_memory_bytes.max(self.used_bytes())
    }

    /// The resident memory that the reply shows, and how much of it the data, the logs and the clients account for.
    pub(super) fn resident_and_accounted(&self) -> Option<(u64, u64)> {
        let resident = self.shown("used_memory_rss", (*self.usage)?.resident_bytes);
        let accounted = self.shown("used_memory_dataset", self.node.used_memory())
            + self.shown("log_tail_bytes", self.tail_bytes())
            + self.shown("mem_clients_normal", self.buffers.total_bytes as u64);
        Some((resident, accounted))
    }

    pub(super) fn storage_hit_rate(&self) -> f64 {
        let own = self.total_residency();
        let hits = self.shown("storage_hits", own.hits);
        match hits + self.shown("storage_misses", own.misses) {
            0 => 1.0,
            all => hits as f64 / all as f64,
        }
    }

    pub(crate) fn memory_uses(&self) -> MemoryUses {
        MemoryUses::of(self.node.used_memory(), self.search.bytes, &self.memory, *self.usage)
    }

    pub(crate) fn data_latency_us(&self) -> Log2 {
        let mut sum = Log2::default();
        for (_, counts) in self.clients.statistics.commands().filter(|(spec, _)| !is_server_command(spec)) {
            sum.add(&counts.latency_us);
        }
        sum
    }
}

/// The buffers of all connections.
#[derive(Default)]
pub(crate) struct Buffers {
    pub(super) largest_input_bytes: usize,
    pub(super) largest_output_bytes: usize,
    pub(super) total_bytes: usize,
}

impl Buffers {
    fn of(clients: &Clients) -> Buffers {
        let mut buffers = Buffers::default();
        for connection in clients.iter() {
            let (input, spare) = connection.input_bytes();
            buffers.largest_input_bytes = buffers.largest_input_bytes.max(input);
            buffers.largest_output_bytes = buffers.largest_output_bytes.max(connection.output_bytes());
            buffers.total_bytes += input + spare + connection.output_bytes();
        }
        buffers
    }
}
