//! Turns a node's counters into one sample a second.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::admin::{self, Log2};
use crate::platform::{self, clock};
use crate::runtime::{Core, turns};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sample {
    commands_per_second: u64,
    errors_per_second: u64,
    /// Of the data commands answered since the previous sample.
    p50_us: Option<u64>,
    p99_us: Option<u64>,
    /// The largest lag among the local replicas, in log entries.
    lag: u64,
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
}

/// `None` where the system does not report a figure.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Resources {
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

fn cpu_seconds(usage: platform::Usage) -> f64 {
    usage.user_seconds + usage.system_seconds
}

/// The counters at the previous sample. `CONFIG RESETSTAT` can lower them.
pub(super) struct Sampler {
    time_ns: u64,
    commands: u64,
    errors: u64,
    cpu_seconds: Option<f64>,
    latency_us: BTreeMap<u64, u64>,
}

impl Sampler {
    pub(super) fn new() -> Sampler {
        Sampler {
            time_ns: clock::now_ns(),
            commands: 0,
            errors: 0,
            cpu_seconds: None,
            latency_us: BTreeMap::new(),
        }
    }

    /// O(groups + commands).
    pub(super) fn sample(&mut self, core: &Core) -> Sample {
        let (context, statistics) = (clock::context(), &core.world.clients.statistics);
        let mut latency_us = Log2::default();
        for (_, counts) in statistics.commands().filter(|(spec, _)| !admin::answers(spec)) {
            latency_us.add(&counts.latency_us);
        }
        let buckets = latency_us
            .cumulative()
            .scan(0, |before, (bound, seen)| Some((bound, seen - std::mem::replace(before, seen))));
        let usage = platform::usage();
        let now = Sampler {
            time_ns: context.now_ns,
            commands: statistics.lifetime_commands,
            errors: statistics.counters.error_replies,
            cpu_seconds: usage.map(cpu_seconds),
            latency_us: buckets.collect(),
        };
        let before = std::mem::replace(self, now);
        let seconds = (self.time_ns - before.time_ns).max(1) as f64 / 1e9;
        let rate = |now: u64, before: u64| (now.saturating_sub(before) as f64 / seconds).round() as u64;
        let added = |(bound, count): (&u64, &u64)| {
            (*bound, count.saturating_sub(*before.latency_us.get(bound).unwrap_or(&0)))
        };
        let buckets: Vec<(u64, u64)> = self.latency_us.iter().map(added).collect();
        let cpu_used = self.cpu_seconds.zip(before.cpu_seconds).map(|(now, before)| now - before);
        let mut replicas = core.node.replica_reports(context);
        replicas.retain(|replica| replica.group != keypact_node::CATALOG.0 && replica.copy.is_none());
        Sample {
            commands_per_second: rate(self.commands, before.commands),
            errors_per_second: rate(self.errors, before.errors),
            p50_us: quantile(&buckets, 50),
            p99_us: quantile(&buckets, 99),
            lag: replicas.iter().map(|replica| replica.lag).max().unwrap_or(0),
            replicas: replicas.len(),
            leaders: replicas.iter().filter(|replica| matches!(replica.role, "leader" | "head")).count(),
            keys: replicas.iter().map(|replica| replica.keys).sum(),
            data_bytes: core.node.used_memory(),
            resident_bytes: usage.map(|usage| usage.resident_bytes),
            connections: core.world.clients.len(),
            uptime_s: (context.now_ns - core.started_ns) / 1_000_000_000,
            not_ready: core.readiness().err(),
            resources: Some(Resources {
                cpu_percent: cpu_used.map(|used| (100.0 * used / seconds).round() as u64),
                disk_available_bytes: core.space.usage.map(|usage| usage.available_bytes),
                disk_total_bytes: core.space.usage.map(|usage| usage.total_bytes),
                disk_reserve_bytes: core.space.reserve_bytes,
                maxmemory_bytes: core.node.options().maxmemory_bytes,
                longest_turn_us: turns::longest().wall_ns / 1_000,
                jobs_running: core.node.job_report().running,
                jobs_waiting: core.node.job_report().waiting,
            }),
        }
    }
}

/// Interpolates within power-of-two buckets, given as upper bound and count. `None` if all are empty.
fn quantile(buckets: &[(u64, u64)], percent: u64) -> Option<u64> {
    let mut rank = (buckets.iter().map(|(_, count)| count).sum::<u64>() * percent).div_ceil(100).max(1);
    for &(bound, count) in buckets {
        if rank <= count {
            return Some(bound / 2 + bound / 2 * rank / count);
        }
        rank -= count;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_lies_within_its_bucket() {
        let buckets = [(64, 0), (128, 90), (1_024, 10)];
        assert_eq!([45, 90, 95].map(|percent| quantile(&buckets, percent)), [96, 128, 768].map(Some));
        assert_eq!(quantile(&[(64, 0)], 50), None);
    }
}
