//! The memory budget and its use, for `MEMORY`, `INFO` and the metrics.

use keypact_data::Command;
use keypact_node::internal::MemoryReport;
use keypact_resp::Value;
use serde::{Deserialize, Serialize};

use super::DATABASES;
use crate::host::Host;
use crate::platform::ProcessUsage;
use crate::setup::Options;
use crate::text::{Reply, integer, unsupported, verbatim};

/// `MEMORY DOCTOR` ignores differences below this size.
const NOTABLE_BYTES: u64 = 64 << 20;

/// One use of the budget.
#[derive(Clone, Copy, Debug)]
pub(super) struct Share {
    pub(super) name: &'static str,
    pub(super) budget_bytes: u64,
    pub(super) used_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct MemoryFigures {
    pub(super) node: MemoryReport,
    /// The cgroup's limit or physical memory; 0 if unknown.
    pub(super) limit_bytes: u64,
    pub(super) logs: Share,
    snapshots: Share,
    clients: Share,
    pub(super) peers: Share,
    feeds: Share,
    /// Its budget is the limit for one request.
    queries: Share,
    /// What the memory account holds for all other purposes.
    request_bytes: u64,
}

impl MemoryFigures {
    pub fn of(host: &Host) -> MemoryFigures {
        let node = host.node.memory_report();
        let clients = &host.world.clients;
        let held = clients.usage.buffered + clients.usage.state + clients.in_flight_bytes;
        let search = host.node.replicas().search_figures();
        let share = |name, budget_bytes, used_bytes| Share { name, budget_bytes, used_bytes };
        MemoryFigures {
            node,
            limit_bytes: host.node.options().memory_limit_bytes,
            logs: share("logs", node.budget.logs, node.log_bytes),
            snapshots: share("snapshots", node.budget.snapshots, node.snapshot_bytes),
            clients: share("clients", node.budget.clients, (held + host.node.tracking_bytes()) as u64),
            peers: share("peers", node.budget.peers, host.world.driver.figures().peer_queue_bytes as u64),
            feeds: share("feeds", node.budget.feeds, node.feed_bytes),
            queries: share("queries", search.query_limit_bytes, search.query_bytes),
            request_bytes: host.node.account_bytes().saturating_sub(search.query_bytes),
        }
    }

    pub(super) fn shares(&self) -> [Share; 6] {
        [self.logs, self.snapshots, self.clients, self.peers, self.feeds, self.queries]
    }

    pub fn used_bytes(&self) -> u64 {
        self.shares().iter().map(|share| share.used_bytes).sum::<u64>()
            + self.node.backup_bytes
            + self.request_bytes
    }
}

/// What the process's memory holds, in bytes. Peers read it by position.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct MemoryUses {
    data: u64,
    indexes: u64,
    feeds: u64,
    /// With the queues to peers.
    logs: u64,
    clients: u64,
    /// The memory account, cursors, checkpoints, snapshots, backups and scans.
    jobs: u64,
    /// What those leave of the resident size: the program, thread stacks, and the allocator's free memory.
    other: u64,
}

impl MemoryUses {
    pub(super) fn of(
        data_bytes: u64,
        index_bytes: u64,
        figures: &MemoryFigures,
        usage: Option<ProcessUsage>,
    ) -> MemoryUses {
        let logs = figures.logs.used_bytes + figures.peers.used_bytes;
        let clients = figures.clients.used_bytes;
        let stored = data_bytes + figures.node.token_bytes;
        let indexes = index_bytes.min(stored);
        let feeds = figures.node.feed_bytes;
        MemoryUses {
            data: stored - indexes,
            indexes,
            feeds,
            logs,
            clients,
            jobs: figures.used_bytes() - (feeds + logs + clients),
            other: usage
                .map_or(0, |usage| usage.resident_bytes)
                .saturating_sub(stored + figures.used_bytes()),
        }
    }

    pub(super) fn by_name(self) -> [(&'static str, u64); 7] {
        let MemoryUses { data, indexes, feeds, logs, clients, jobs, other } = self;
        [
            ("data", data),
            ("indexes", indexes),
            ("feeds", feeds),
            ("logs", logs),
            ("clients", clients),
            ("jobs", jobs),
            ("other", other),
        ]
    }
}

pub(crate) fn execute(host: &Host, options: &Options, subcommand: &str, command: &Command) -> Reply {
    match subcommand {
        "stats" | "doctor" => Ok(Summary::of(host).reply(subcommand)),
        "purge" => {
            if let Some(release) = options.release_memory {
                release();
            }
            Ok(Value::ok())
        }
        "malloc-stats" => Ok(verbatim("Stats not supported for the current allocator".to_owned())),
        _ => Err(unsupported(command)),
    }
}

/// What `MEMORY STATS` and `MEMORY DOCTOR` report, for one node or for several cores. Sizes are in bytes.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    data: u64,
    peak_data: u64,
    overhead: u64,
    logs: u64,
    clients: u64,
    peers: u64,
    keys: u64,
    /// 0 if the system does not report it.
    resident: u64,
    budget: u64,
    limit: u64,
    findings: Vec<String>,
}

impl Summary {
    pub(crate) fn of(host: &Host) -> Summary {
        let figures = MemoryFigures::of(host);
        let data = host.node.used_memory();
        let resident = host.platform.usage().map_or(0, |usage| usage.resident_bytes);
        let replicas = host.node.replica_reports(host.context);
        let counted =
            replicas.iter().filter(|replica| replica.copy.is_none() && replica.database < DATABASES);
        Summary {
            data,
            peak_data: host.world.clients.statistics.counters.peak_memory_bytes.max(data),
            overhead: figures.used_bytes(),
            logs: figures.logs.used_bytes,
            clients: figures.clients.used_bytes,
            peers: figures.peers.used_bytes,
            keys: counted.map(|replica| replica.keys).sum(),
            resident,
            budget: figures.node.budget.total,
            limit: figures.limit_bytes,
            findings: diagnose(host, &figures, resident),
        }
    }

    /// Adds the summary of the core with this number.
    pub(crate) fn add(&mut self, core: u8, other: Summary) {
        self.data += other.data;
        self.peak_data += other.peak_data;
        self.overhead += other.overhead;
        self.logs += other.logs;
        self.clients += other.clients;
        self.peers += other.peers;
        self.keys += other.keys;
        self.resident += other.resident;
        self.budget += other.budget;
        self.limit += other.limit;
        self.findings.extend(other.findings.iter().map(|finding| format!("Core {core}: {finding}")));
    }

    pub(crate) fn reply(&self, subcommand: &str) -> Value {
        if subcommand == "stats" { self.stats() } else { verbatim(self.diagnosis()) }
    }

    /// Redis's names for what has a counterpart, then the budget.
    fn stats(&self) -> Value {
        let total = self.data + self.overhead;
        let peak = self.peak_data + self.overhead;
        let ratio = |part: u64, whole: u64| part as f64 / whole.max(1) as f64;
        let mut fields = vec![
            ("peak.allocated", integer(peak)),
            ("total.allocated", integer(total)),
            ("replication.backlog", integer(self.logs)),
            ("clients.slaves", integer(0)),
            ("clients.normal", integer(self.clients)),
            ("cluster.links", integer(self.peers)),
            ("overhead.total", integer(self.overhead)),
            ("keys.count", integer(self.keys)),
            ("keys.bytes-per-key", integer(self.data.checked_div(self.keys).unwrap_or(0))),
            ("dataset.bytes", integer(self.data)),
            ("dataset.percentage", Value::Double(100.0 * ratio(self.data, total))),
            ("peak.percentage", Value::Double(100.0 * ratio(total, peak))),
        ];
        if self.resident > 0 {
            fields.push(("fragmentation", Value::Double(ratio(self.resident, total))));
            fields.push(("fragmentation.bytes", integer(self.resident.saturating_sub(total))));
        }
        fields.extend([("budget.bytes", integer(self.budget)), ("limit.bytes", integer(self.limit))]);
        Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
    }

    fn diagnosis(&self) -> String {
        if self.findings.is_empty() {
            return "No memory problems were found on this node.\n".to_owned();
        }
        let lines: String = self.findings.iter().map(|finding| format!(" * {finding}\n")).collect();
        format!("Memory problems on this node:\n\n{lines}")
    }
}

/// The problems of this node's memory, a sentence or two for each.
fn diagnose(host: &Host, figures: &MemoryFigures, resident: u64) -> Vec<String> {
    let data = host.node.used_memory();
    let maxmemory = host.node.options().maxmemory_bytes;
    let total = data + figures.used_bytes();
    let is_near = |bytes: u64, limit: u64| limit > 0 && bytes >= limit / 10 * 9;
    let mut findings = Vec::new();
    if is_near(data, maxmemory) {
        findings.push(format!(
            "The data takes {data} bytes, and maxmemory is {maxmemory}. At the limit, keys are evicted or writes are refused."
        ));
    }
    if is_near(resident, figures.limit_bytes) {
        findings.push(format!(
            "The process uses {resident} of the {} bytes that the system allows. Lower maxmemory, or add memory or nodes.",
            figures.limit_bytes
        ));
    }
    for Share { name, budget_bytes, used_bytes } in figures.shares() {
        // Feeds are meant to fill their share.
        if is_near(used_bytes, budget_bytes) && name != "feeds" {
            findings.push(format!("The {name} use {used_bytes} bytes of their budget of {budget_bytes}."));
        }
    }
    let account = host.node.account_figures(host.context.now_ns);
    let waiting: u64 = account.purposes.iter().map(|purpose| purpose.waiting).sum();
    if waiting > 0 {
        findings.push(format!("Requests wait for memory: {waiting} now. INFO memory shows who holds it."));
    }
    if figures.node.is_pacing {
        findings.push("Writes are slowed down until checkpoints have released memory.".to_owned());
    }
    if resident > total / 2 * 3 + NOTABLE_BYTES {
        findings.push(format!(
            "The process uses {resident} bytes for {total} bytes of data and buffers. That is usual after many keys were \
             deleted; MEMORY PURGE returns the pages that are wholly free."
        ));
    }
    findings
}
