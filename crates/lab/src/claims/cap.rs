//! Each replication in a network partition: `keypact lab cap` and claim 53.
//!
//! The node that takes writes is isolated from two others for five seconds. Each side has a writer, a reader at the keyspace's strongest
//! level, and a `READONLY` reader.

use std::collections::BTreeSet;
use std::ops::Range;

use serde::Serialize;

use super::experiment::{claim, replicated};
use super::{Claim, Effort, Figure, Finding};
use crate::testbed::history::{History, median};
use crate::testbed::workload;
use crate::testbed::{Client, Cluster, MS, Result, SECOND, admin, ensure, in_parallel};

/// A side of the partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Side {
    /// The isolated node, which was the leader or head.
    One,
    /// The other two nodes.
    Two,
}

/// What one client saw.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CapRow {
    /// The replication.
    pub replication: &'static str,
    /// The client's side.
    pub side: Side,
    /// `write`, `strict read` or `local read`. Gossip has no strict reads.
    pub operation: &'static str,
    /// Successes per second before the partition.
    pub before_per_s: f64,
    /// The share of the partition's 100 ms intervals with a success.
    pub available_percent: f64,
    /// Seconds from the partition's start to the first pause of half a second, if there was one.
    pub stopped_after_s: Option<f64>,
    /// Seconds from its start to the end of that pause, if it ended before the healing.
    pub resumed_after_s: Option<f64>,
    /// Seconds from the healing to the next success.
    pub after_healing_s: Option<f64>,
}

/// The state after the partition has healed.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CapEnd {
    /// The replication.
    pub replication: &'static str,
    /// Seconds until all nodes agree on the writes made before the healing.
    pub agree_after_s: Option<f64>,
    /// Those of these writes that were acknowledged.
    pub acknowledged: u64,
    /// Acknowledged writes that are missing.
    pub lost: u64,
}

/// What `keypact lab cap --json` prints.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CapReport {
    /// One for each replication, side and operation.
    pub rows: Vec<CapRow>,
    /// One for each replication.
    pub ends: Vec<CapEnd>,
    /// The seed.
    pub seed: u64,
    /// The partition's duration in seconds.
    pub cut_s: f64,
}

const PARTITION_NS: u64 = 5 * SECOND;
const PAUSE_NS: u64 = SECOND / 2;
const INTERVAL_NS: u64 = SECOND / 10;
const WRITE: &str = "write";
const STRICT_READ: &str = "strict read";
const LOCAL_READ: &str = "local read";
const OPERATIONS: [&str; 3] = [WRITE, STRICT_READ, LOCAL_READ];
/// Name, options, and the role that takes writes.
const POLICIES: [[&str; 3]; 5] = [
    ["raft", "raft", "leader"],
    ["chain", "chain", "head"],
    ["leader-follower, acks 0", "leader-follower ACKS 0", "leader"],
    ["leader-follower, acks 1", "leader-follower ACKS 1", "leader"],
    ["gossip", "gossip", "peer"],
];

fn seconds(ns: u64) -> f64 {
    ns as f64 / SECOND as f64
}

/// A write adds a unique member to `set`, which reveals losses, and increments the counter that the readers read.
fn clients(nodes: [u64; 2], set: &'static str, has_strict_reads: bool) -> Vec<Client> {
    let mut clients = Vec::new();
    for node in nodes {
        clients.push(Client::new(WRITE, node, move |count| {
            format!("SADD {set} {node}.{count};INCR lab:counter")
        }));
        clients.push(Client::repeating(LOCAL_READ, node, "GET lab:counter").read_only(true));
        if has_strict_reads {
            clients.push(Client::repeating(STRICT_READ, node, "GET lab:counter"));
        }
    }
    clients.into_iter().map(|client| client.every(20 * MS).timeout(INTERVAL_NS)).collect()
}

fn row(
    replication: &'static str,
    side: Side,
    operation: &'static str,
    successes_ns: &[u64],
    partition: &Range<u64>,
) -> CapRow {
    let within = |span: Range<u64>| {
        successes_ns
            .iter()
            .filter(move |at_ns| (span.start..span.end).contains(at_ns))
            .map(move |at_ns| at_ns - span.start)
    };
    let intervals: BTreeSet<u64> = within(partition.clone()).map(|after_ns| after_ns / INTERVAL_NS).collect();
    let marks: Vec<u64> = [0].into_iter().chain(within(partition.clone())).chain([PARTITION_NS]).collect();
    let pause = marks.windows(2).find(|pair| pair[1] - pair[0] > PAUSE_NS);
    CapRow {
        replication,
        side,
        operation,
        before_per_s: within(partition.start - SECOND / 2..partition.start).count() as f64 * 2.0,
        available_percent: 100.0 * intervals.len() as f64 / (PARTITION_NS / INTERVAL_NS) as f64,
        stopped_after_s: pause.map(|pair| seconds(pair[0])),
        resumed_after_s: pause.filter(|pair| pair[1] < PARTITION_NS).map(|pair| seconds(pair[1])),
        after_healing_s: None,
    }
}

struct Partitioned {
    rows: Vec<CapRow>,
    end: CapEnd,
    /// Whether the history is linearizable without the `READONLY` reads.
    is_linearizable: bool,
    is_linearizable_with_local_reads: bool,
    promises_consistency: bool,
    promises_availability: bool,
}

fn partition([replication, options, role]: [&'static str; 3], seed: u64) -> Result<Partitioned> {
    let mut bed = replicated(3, options, seed)?;
    let contract = admin::run(&mut bed, 1, "KEYSPACE CONTRACT lab")?;
    let states = |field, promise| admin::text(admin::field(&contract, field)).contains(promise);
    let victim = bed.node_with_role(role)?;
    let nodes = [victim, victim % 3 + 1];
    let has_strict_reads = role != "peer";
    let clients_during = clients(nodes, "lab:during", has_strict_reads);
    let run = workload::run_with(&mut bed, clients_during, SECOND / 2, &mut |bed| {
        let end_ns = bed.now_ns() + PARTITION_NS;
        bed.isolate(victim);
        admin::confirm_unreachable(bed, nodes[1], victim)?;
        bed.run_for(end_ns.saturating_sub(bed.now_ns()))
    })?;
    ensure(bed.nodes_with_role(role).iter().any(|node| *node != victim), "the majority side takes over")?;
    bed.heal();
    let recovered_ns = bed.now_ns();
    bed.start_clients(clients(nodes, "lab:after", has_strict_reads));
    let agreed_ns = admin::wait_until(&mut bed, "the replicas converge", &mut |bed| {
        let mut view = |node| {
            bed.call(node, "READONLY;SMEMBERS lab:during")
                .map(|set| BTreeSet::from_iter(admin::strings(&set)))
        };
        let first = view(1)?;
        Ok(first == view(2)? && first == view(3)?)
    })?;
    bed.run_for(2 * SECOND)?;
    let later = bed.stop_clients()?;
    let history = History(run.samples.iter().chain(&later).collect());
    let mut rows = Vec::new();
    for (side, node) in [Side::One, Side::Two].into_iter().zip(nodes) {
        rows.extend(OPERATIONS.map(|operation| {
            let times = history.labelled(operation).filter(&|sample| sample.node == node).success_times();
            let after_healing_s =
                times.iter().find(|at_ns| **at_ns > recovered_ns).map(|at_ns| seconds(at_ns - recovered_ns));
            CapRow { after_healing_s, ..row(replication, side, operation, &times, &run.window) }
        }));
    }
    let writes = run.all().labelled(WRITE).ok();
    let lost = workload::lost_writes(&mut bed, &nodes, &writes)?;
    let strict = history.filter(&|sample| sample.label != LOCAL_READ);
    Ok(Partitioned {
        rows,
        end: CapEnd {
            replication,
            agree_after_s: Some(seconds(agreed_ns)),
            acknowledged: writes.0.len() as u64,
            lost,
        },
        is_linearizable: strict.is_linearizable_counter(),
        is_linearizable_with_local_reads: history.is_linearizable_counter(),
        promises_consistency: states("loss", "Nothing acknowledged"),
        promises_availability: states("network_partition", "serving reads and writes"),
    })
}

/// Simulates the partition for each replication.
///
/// # Panics
/// If a cluster does not fail over or converge, which is a bug in the node.
#[must_use]
pub fn cap(seed: u64) -> CapReport {
    let mut report = CapReport { rows: Vec::new(), ends: Vec::new(), seed, cut_s: seconds(PARTITION_NS) };
    for result in in_parallel(POLICIES.len(), &|index| partition(POLICIES[index], seed)) {
        let result = result.expect("every replication recovers from a partition");
        report.rows.extend(result.rows);
        report.ends.push(result.end);
    }
    report
}

pub(super) const TRADE_OFF: Claim = claim!(
    53,
    "In a network partition each keyspace keeps consistency or availability",
    "The leader, the head or one gossip replica is isolated for 5 s. Consistent means a linearizable history of writes and \
     read values, with no write lost. Available means writes on both sides 95 % of the time. Each keyspace must keep what its \
     contract states.",
    trade_off
);

impl Partitioned {
    /// As 0 or 1: consistent, available, in breach of its contract, linearizable with stale reads. Then the worse side's write
    /// availability in percent, and the writes lost.
    fn outcome(&self) -> Vec<f64> {
        let writes = self.rows.iter().filter(|row| row.operation == WRITE);
        let worst_percent = writes.map(|row| row.available_percent).fold(100.0, f64::min);
        let is_consistent = self.is_linearizable && self.end.lost == 0;
        let is_available = worst_percent >= 95.0;
        let is_breached =
            (self.promises_consistency && !is_consistent) || (self.promises_availability && !is_available);
        let properties =
            [is_consistent, is_available, is_breached, self.is_linearizable_with_local_reads].map(f64::from);
        properties.into_iter().chain([worst_percent, self.end.lost as f64]).collect()
    }
}

fn trade_off(effort: Effort) -> Result<Finding> {
    let runs = effort.seeds as f64;
    let mut kept = Vec::new();
    let mut figures = Vec::new();
    let mut neither = Vec::new();
    let mut breaches = 0.0;
    let mut stale_accepted = 0.0;
    let mut details = Vec::new();
    for policy @ [name, ..] in POLICIES {
        let columns = effort.columns(&|seed| partition(policy, seed).map(|run| run.outcome()))?;
        let [consistent, available, breached, accepted, worst_percents, lost] = &columns[..] else {
            unreachable!("an outcome has six figures")
        };
        let [consistent, available, breached, accepted] =
            [consistent, available, breached, accepted].map(|column| column.iter().sum::<f64>());
        let most_lost = lost.iter().copied().fold(0.0, f64::max);
        details.extend([
            Figure::new(format!("{name}: write availability of the worse side"), median(worst_percents), "%"),
            Figure::new(format!("{name}: most writes lost in a run"), most_lost, ""),
        ]);
        let property = match (consistent == runs, available == runs) {
            (true, true) => "both",
            (true, false) => "consistency",
            (false, true) => "availability",
            (false, false) => "neither",
        };
        if property == "neither" {
            neither.push(name);
        }
        kept.push(format!("{name} keeps {property}"));
        figures.extend([
            (format!("{name}: consistent runs"), consistent),
            (format!("{name}: available runs"), available),
        ]);
        breaches += breached;
        stale_accepted += accepted;
    }
    let mut finding = Finding::new(
        breaches == 0.0 && neither.is_empty(),
        format!("In the partition, {}.", kept.join("; ")),
    )
    .or_only_if(
        breaches == 0.0 && neither == [POLICIES[2][0]],
        "it is not asynchronous leader-follower, whose contract promises neither",
    );
    for (name, count) in figures {
        finding = finding.figure(name, 100.0 * count / runs, "%");
    }
    finding = finding.figure("runs that break their contract", breaches, "");
    finding.figures.extend(details);
    Ok(finding.control("the histories with READONLY reads included", stale_accepted == 0.0).figure(
        "histories accepted as linearizable",
        stale_accepted,
        "",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_found_and_measured() {
        let successes: Vec<u64> = (1..=25).chain(40..70).map(|at| at * INTERVAL_NS).collect();
        let row = row("x", Side::One, "write", &successes, &(2 * SECOND..7 * SECOND));
        assert_eq!((row.before_per_s, row.available_percent), (10.0, 72.0));
        assert_eq!((row.stopped_after_s, row.resumed_after_s), (Some(0.5), Some(2.0)));
    }

    #[test]
    fn an_isolated_head_stops_and_the_rest_of_the_chain_continues() {
        let result = partition(POLICIES[1], 1).unwrap();
        let Partitioned { rows, end, .. } = &result;
        assert!(rows[0].stopped_after_s.is_some() && rows[0].resumed_after_s.is_none(), "{rows:?}");
        assert!(rows[3].resumed_after_s.is_some() && end.acknowledged > 0, "{rows:?}");
        assert_eq!(end.lost, 0);
        assert!(result.is_linearizable && !result.is_linearizable_with_local_reads);
        assert!(result.promises_consistency && !result.promises_availability);
    }
}
