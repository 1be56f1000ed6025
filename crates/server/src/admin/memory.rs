//! The memory budget and its use, for `MEMORY`, `INFO` and the metrics.

use keypact_data::Command;
use keypact_node::internal::MemoryReport;
use keypact_resp::Value;

use super::{Reply, integer, unsupported, verbatim};
use crate::runtime::Host;
use crate::{Options, platform};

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
pub(crate) struct MemoryFigures {
    pub(super) node: MemoryReport,
    /// The cgroup's limit or physical memory; 0 if unknown.
    pub(super) limit_bytes: u64,
    pub(super) shares: [Share; 4],
}

impl MemoryFigures {
    pub(crate) fn of(host: &Host) -> MemoryFigures {
        let (node, clients) = (host.node.memory_report(), &host.world.clients);
        let held = clients.usage.buffered + clients.usage.state + clients.in_flight_bytes;
        let shares = [
            ("logs", node.budget.logs, node.log_bytes),
            ("snapshots", node.budget.snapshots, node.snapshot_bytes),
            ("clients", node.budget.clients, (held + host.node.tracking_bytes()) as u64),
            ("peers", node.budget.peers, host.world.links.queued_bytes() as u64),
        ];
        MemoryFigures {
            node,
            limit_bytes: host.node.options().memory_limit_bytes,
            shares: shares.map(|(name, budget_bytes, used_bytes)| Share { name, budget_bytes, used_bytes }),
        }
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.shares.iter().map(|share| share.used_bytes).sum()
    }
}

pub(super) fn execute(host: &Host, options: &Options, subcommand: &str, command: &Command) -> Reply {
    match subcommand {
        "stats" => Ok(stats(host)),
        "doctor" => Ok(verbatim(diagnosis(host))),
        "purge" => {
            options.release_memory.into_iter().for_each(|release| release());
            Ok(Value::ok())
        }
        "malloc-stats" => Ok(verbatim("Stats not supported for the current allocator".to_owned())),
        _ => Err(unsupported(command)),
    }
}

/// Redis's names for what has a counterpart, then the budget.
fn stats(host: &Host) -> Value {
    let (figures, data) = (MemoryFigures::of(host), host.node.used_memory());
    let ([logs, _, clients, peers], overhead) = (figures.shares, figures.used_bytes());
    let total = data + overhead;
    let peak = host.world.clients.statistics.counters.peak_memory_bytes.max(data) + overhead;
    let replicas = host.node.replica_reports(host.context);
    let keys: u64 =
        replicas.iter().filter(|replica| replica.copy.is_none()).map(|replica| replica.keys).sum();
    let ratio = |part: u64, whole: u64| part as f64 / whole.max(1) as f64;
    let mut fields = vec![
        ("peak.allocated", integer(peak)),
        ("total.allocated", integer(total)),
        ("replication.backlog", integer(logs.used_bytes)),
        ("clients.slaves", integer(0)),
        ("clients.normal", integer(clients.used_bytes)),
        ("cluster.links", integer(peers.used_bytes)),
        ("overhead.total", integer(overhead)),
        ("keys.count", integer(keys)),
        ("keys.bytes-per-key", integer(data.checked_div(keys).unwrap_or(0))),
        ("dataset.bytes", integer(data)),
        ("dataset.percentage", Value::Double(100.0 * ratio(data, total))),
        ("peak.percentage", Value::Double(100.0 * ratio(total, peak))),
    ];
    if let Some(usage) = platform::usage() {
        fields.push(("fragmentation", Value::Double(ratio(usage.resident_bytes, total))));
        fields.push(("fragmentation.bytes", integer(usage.resident_bytes.saturating_sub(total))));
    }
    fields.extend([
        ("budget.bytes", integer(figures.node.budget.total)),
        ("limit.bytes", integer(figures.limit_bytes)),
    ]);
    Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
}

fn diagnosis(host: &Host) -> String {
    let (figures, data, maxmemory) =
        (MemoryFigures::of(host), host.node.used_memory(), host.node.options().maxmemory_bytes);
    let resident = platform::usage().map_or(0, |usage| usage.resident_bytes);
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
    for Share { name, budget_bytes, used_bytes } in figures.shares {
        if is_near(used_bytes, budget_bytes) {
            findings.push(format!("The {name} use {used_bytes} bytes of their budget of {budget_bytes}."));
        }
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
    match findings.is_empty() {
        true => "No memory problems were found on this node.\n".to_owned(),
        false => findings.iter().fold("Memory problems on this node:\n\n".to_owned(), |text, finding| {
            text + " * " + finding + "\n"
        }),
    }
}
