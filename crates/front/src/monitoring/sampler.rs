//! Turns a node's counters into one sample a second.

use std::collections::VecDeque;

use keypact_node::internal::sorted::SortedMap;
use keypact_node::{Node, ReplicaReport};
use keypact_protocol::NodeId;
use serde::{Deserialize, Serialize};

use super::counts::{Calls, Count, Details, KeyCounts, Totals, per_second};
use crate::figures::Sources;
use crate::figures::memory::MemoryUses;
use crate::figures::readings::Readings;
use crate::host::Host;
use crate::platform::{Platform, ProcessUsage};
use crate::statistics::histogram::Log2;
use crate::text::json;

/// The seconds that a current rate covers. `recent.js` averages as many samples.
const RECENT_SAMPLES: usize = 10;
/// A rate over a shorter interval, such as the first after a start, would mislead.
const INTERVAL_NS_MIN: u64 = 500_000_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sample {
    commands_per_second: u64,
    errors_per_second: u64,
    /// Of the data commands answered since the previous sample.
    p50_us: Option<u64>,
    p99_us: Option<u64>,
    /// The largest [`live_lag`] among the local replicas, in log entries.
    pub(super) lag: u64,
    replicas: usize,
    leaders: usize,
    keys: u64,
    data_bytes: u64,
    resident_bytes: Option<u64>,
    connections: usize,
    uptime_s: u64,
    not_ready: Option<String>,
    /// Travels apart from the sample, whose positional encoding earlier releases read.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub(super) resources: Option<Resources>,
    /// Likewise.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub(super) cache: Option<Cache>,
    /// Likewise.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub(super) memory: Option<MemoryUses>,
}

/// `None` where the system does not report a figure.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Resources {
    /// Of one core, since the previous sample.
    cpu_percent: Option<u64>,
    disk_available_bytes: Option<u64>,
    disk_total_bytes: Option<u64>,
    disk_reserve_bytes: u64,
    /// 0 means no limit.
    maxmemory_bytes: u64,
    /// Since the node started or its statistics were reset.
    longest_turn_us: u64,
    jobs_running: u64,
    jobs_waiting: u64,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Cache {
    hits_per_second: f64,
    misses_per_second: f64,
    evicted_per_second: f64,
    expired_per_second: f64,
    /// The cgroup's limit or physical memory; 0 if unknown.
    memory_limit_bytes: u64,
}

impl Sample {
    /// The node's present state, without rates.
    fn of(readings: &Readings<'_>, replicas: &[ReplicaReport]) -> Sample {
        let Readings { sources, usage, .. } = readings;
        Sample {
            lag: replicas.iter().map(|replica| live_lag(replica, readings.node)).max().unwrap_or(0),
            replicas: replicas.len(),
            leaders: replicas.iter().filter(|replica| leads(replica)).count(),
            keys: replicas.iter().map(|replica| replica.keys).sum(),
            data_bytes: readings.node.used_memory(),
            resident_bytes: usage.map(|usage| usage.resident_bytes),
            connections: readings.clients.len(),
            uptime_s: readings.uptime_seconds(),
            not_ready: sources.health.readiness(readings.node, &sources.vitals).err(),
            resources: Some(Resources {
                cpu_percent: usage.map(|_| 0),
                disk_available_bytes: sources.space.usage.map(|usage| usage.available_bytes),
                disk_total_bytes: sources.space.usage.map(|usage| usage.total_bytes),
                disk_reserve_bytes: sources.space.reserve_bytes,
                maxmemory_bytes: readings.node.options().maxmemory_bytes,
                longest_turn_us: sources.driver.longest_turn.wall_ns / 1_000,
                jobs_running: readings.figures.jobs.running,
                jobs_waiting: readings.figures.jobs.waiting,
            }),
            cache: Some(Cache {
                memory_limit_bytes: readings.node.options().memory_limit_bytes,
                ..Cache::default()
            }),
            memory: Some(readings.memory_uses()),
            ..Sample::default()
        }
    }

    /// With the rates and percentiles of an interval of any length.
    pub(super) fn over(mut self, totals: &Totals) -> Sample {
        let rate = |count: u64| per_second(count, totals.ns);
        self.commands_per_second = rate(totals.commands).round() as u64;
        self.errors_per_second = rate(totals.errors).round() as u64;
        self.p50_us = totals.latency_us.percentile(50);
        self.p99_us = totals.latency_us.percentile(99);
        if let Some(percent) = self.resources.as_mut().and_then(|resources| resources.cpu_percent.as_mut()) {
            *percent = (rate(totals.cpu_ns) / 1e7).round() as u64;
        }
        self.cache = self.cache.map(|cache| Cache {
            hits_per_second: rate(totals.keys.hits),
            misses_per_second: rate(totals.keys.misses),
            evicted_per_second: rate(totals.keys.evicted),
            expired_per_second: rate(totals.keys.expired),
            ..cache
        });
        self
    }
}

/// A leader reports the lag of its slowest member. That of a dead one grows with every write, and says nothing about this node.
fn live_lag(replica: &ReplicaReport, node: &Node) -> u64 {
    let members = node.members();
    let peers = || replica.peers.iter().filter(|peer| !members.is_edge(NodeId(peer.node)));
    if peers().all(|peer| members.is_alive(NodeId(peer.node))) {
        return replica.lag;
    }
    peers().filter(|peer| members.is_alive(NodeId(peer.node))).map(|peer| peer.lag).max().unwrap_or(0)
}

/// The CPU time of the process, or 0 if the system does not report it.
fn cpu_ns(usage: Option<ProcessUsage>) -> u64 {
    usage.map_or(0, |usage| ((usage.user_seconds + usage.system_seconds) * 1e9) as u64)
}

fn leads(replica: &ReplicaReport) -> bool {
    matches!(replica.role, "leader" | "head")
}

/// A node's counters and state at one moment.
#[derive(Default)]
pub(crate) struct Reading {
    state: Sample,
    replicas: Vec<ReplicaReport>,
    ns: u64,
    cpu_ns: u64,
    errors: u64,
    data_latency_us: Log2,
    commands: SortedMap<String, Calls>,
    /// By group, since replicas come and go.
    groups: SortedMap<u64, KeyCounts>,
    requests: SortedMap<String, u64>,
}

impl Reading {
    /// Reads the counters. `requests` comes from [`requests`]. O(groups + commands).
    pub(crate) fn of(sources: &Sources<'_>, requests: SortedMap<String, u64>) -> Reading {
        let readings = Readings::new(sources, None);
        let usage = *readings.usage;
        let statistics = &readings.clients.statistics;
        let mut commands = SortedMap::new();
        for (spec, counts) in statistics.commands().filter(|(_, counts)| counts.latency_us.count() > 0) {
            let calls = Calls { failed: counts.failed, latency_us: counts.latency_us.clone() };
            commands.insert(spec.name.to_owned(), calls);
        }
        let groups = readings.partitions.iter().map(|(group, it)| {
            (*group, KeyCounts { hits: it.hits, misses: it.misses, evicted: it.evicted, expired: it.expired })
        });
        let mut replicas = readings.node.replica_reports(sources.host.platform.context());
        replicas.retain(|replica| replica.group != keypact_node::CATALOG.0 && replica.copy.is_none());
        Reading {
            state: Sample::of(&readings, &replicas),
            replicas,
            ns: sources.host.platform.now_ns(),
            cpu_ns: cpu_ns(usage),
            errors: statistics.counters.error_replies,
            data_latency_us: readings.data_latency_us(),
            commands,
            groups: groups.collect(),
            requests,
        }
    }

    fn details_since(&self, before: &Reading) -> Details {
        let mut groups = self.groups.since(&before.groups);
        let mut keyspaces = SortedMap::<String, KeyCounts>::new();
        for replica in &self.replicas {
            let mut counts = groups.remove(&replica.group).unwrap_or_default();
            // Each gossip replica counts only the keys that it chose to evict.
            if !leads(replica) && replica.replication != "gossip" {
                counts.evicted = 0;
                counts.expired = 0;
            }
            keyspaces.entry(replica.keyspace.clone()).or_default().add(&counts);
        }
        let commands = self.commands.since(&before.commands);
        let mut requests = self.requests.since(&before.requests);
        // A prefix takes its past requests along when it becomes a keyspace, or stops being one.
        let is_keyspace = |name: &&String| !name.ends_with(":*");
        let keyspaces_now = self.requests.keys().filter(is_keyspace);
        let keyspaces_before = before.requests.keys().filter(is_keyspace);
        if !keyspaces_now.eq(keyspaces_before) {
            let all = answered(&commands);
            for count in requests.values_mut() {
                *count = all.min(*count);
            }
        }
        Details { ns: self.ns - before.ns, commands, keyspaces, requests }
    }
}

fn answered(commands: &SortedMap<String, Calls>) -> u64 {
    commands.values().map(|calls| calls.latency_us.count()).sum()
}

/// The profile's counts, under the names of [`Details::requests`].
pub(crate) fn requests(host: &mut Host) -> SortedMap<String, u64> {
    let named = |(name, is_keyspace, count): (Vec<u8>, bool, u64)| {
        (json::name(&name) + if is_keyspace { "" } else { ":*" }, count)
    };
    host.world.clients.profiler.requests(host.platform.now_ns()).map(named).collect()
}

pub(crate) struct Sampler {
    previous: Reading,
    /// The last seconds, oldest first.
    recent: VecDeque<Details>,
    /// Since the process started.
    keyspaces: SortedMap<String, KeyCounts>,
}

impl Sampler {
    pub(super) fn new(platform: &dyn Platform) -> Sampler {
        let cpu_ns = cpu_ns(platform.usage());
        let previous = Reading { ns: platform.now_ns(), cpu_ns, ..Reading::default() };
        Sampler { previous, recent: VecDeque::new(), keyspaces: SortedMap::new() }
    }

    /// The sample of the interval since the previous one, and what it was made of.
    pub(super) fn sample(&mut self, now: Reading) -> Option<(Sample, Totals)> {
        let before = &self.previous;
        if now.ns < before.ns + INTERVAL_NS_MIN {
            return None;
        }
        let details = now.details_since(before);
        let mut keys = KeyCounts::default();
        for counts in details.keyspaces.values() {
            keys.add(counts);
        }
        let totals = Totals {
            ns: details.ns,
            cpu_ns: now.cpu_ns.since(&before.cpu_ns),
            commands: answered(&details.commands),
            errors: now.errors.since(&before.errors),
            latency_us: now.data_latency_us.since(&before.data_latency_us),
            keys,
        };
        self.keyspaces.retain(|name, _| details.keyspaces.contains_key(name));
        self.keyspaces.add(&details.keyspaces);
        if self.recent.len() == RECENT_SAMPLES {
            self.recent.pop_front();
        }
        self.recent.push_back(details);
        self.previous = now;
        Some((self.previous.state.clone().over(&totals), totals))
    }

    /// The profile halves its counts from time to time, so it is read again after each of its ticks.
    pub(crate) fn rebase(&mut self, requests: SortedMap<String, u64>) {
        self.previous.requests = requests;
    }

    pub(super) fn recent(&self) -> Details {
        let mut sum = Details::default();
        for second in &self.recent {
            sum.add(second);
        }
        sum
    }

    /// Since the process started. `CONFIG RESETSTAT` restarts the commands' counts.
    pub(super) fn lifetime(&self) -> Details {
        Details {
            commands: self.previous.commands.clone(),
            keyspaces: self.keyspaces.clone(),
            ..Details::default()
        }
    }
}
