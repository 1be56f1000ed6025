//! Claims about leader-follower replication.

use super::experiment::{capacities, claim, growth, replicated, scales};
use super::{Claim, Effort, Finding};
use crate::testbed::history::{percentile, stale_percent};
use crate::testbed::{Cluster, MS, Result, SECOND, Testbed, workload};

const ASYNCHRONOUS: &str = "leader-follower ACKS 0 READS stale";
const AT_LEADER: &str = "leader-follower ACKS 0 READS leader";
const SIZES: [u64; 4] = [2, 3, 5, 7];

pub(super) const READS_SCALE: Claim = claim!(
    1,
    "Leader-follower reads scale",
    "48 readers at each of 2 to 7 replicas, with READS stale. Scaling means at least 80 % of linear growth.",
    reads_scale
);

fn reads_scale(effort: Effort) -> Result<Finding> {
    let local = capacities(effort, &SIZES, ASYNCHRONOUS, 1.0)?;
    let forwarded = capacities(effort, &[2, 7], AT_LEADER, 1.0)?;
    Ok(Finding::new(
        scales(&SIZES, &local),
        format!("Seven replicas serve {:.1} times the reads of two.", growth(&local)),
    )
    .series("reads", "replicas", &SIZES, &local, "ops/s")
    .control("followers forward reads to the leader", !scales(&SIZES, &forwarded))
    .figure("growth from 2 to 7 replicas", growth(&forwarded), "x")
    .figure("reads, 2 replicas", forwarded[0], "ops/s"))
}

pub(super) const WRITES_BOTTLENECK: Claim = claim!(
    2,
    "Leader-follower writes bottleneck at the leader",
    "128 writers at the leader of 2 to 7 replicas. It holds if followers add under 10 % throughput, and the leader alone is \
     over 80 % busy.",
    writes_bottleneck
);

/// Writes per second, and how busy the leader and a follower are.
fn write_at_leader(nodes: u64, clients: usize, seed: u64) -> Result<[f64; 3]> {
    let mut bed = replicated(nodes, ASYNCHRONOUS, seed)?;
    let roles = [bed.node_with_role("leader")?, bed.node_with_role("follower")?];
    let began_ns = bed.now_ns();
    let before = roles.map(|node| bed.work(node).busy_ns);
    let rate = workload::run(&mut bed, workload::mixed(&roles[..1], clients, 0.0), 30 * MS)?.per_second();
    let busy = |at: usize| {
        100.0 * (bed.work(roles[at]).busy_ns - before[at]) as f64 / (bed.now_ns() - began_ns) as f64
    };
    Ok([rate, busy(0), busy(1)])
}

fn writes_bottleneck(effort: Effort) -> Result<Finding> {
    let rates = effort.sweep(&SIZES, &|nodes, seed| Ok(write_at_leader(nodes, 128, seed)?[0]))?;
    let [_, leader, follower] = effort.median(&|seed| write_at_leader(3, 128, seed))?;
    let [_, lightly_loaded, _] = effort.median(&|seed| write_at_leader(3, 1, seed))?;
    let because = format!(
        "Seven replicas take {:.2} times the writes of two, and the leader is {leader:.0} % busy.",
        growth(&rates)
    );
    Ok(Finding::new(growth(&rates) < 1.1 && leader > 80.0 && follower < 80.0, because)
        .series("writes", "replicas", &SIZES, &rates, "ops/s")
        .figure("leader CPU, 3 replicas", leader, "%")
        .figure("follower CPU, 3 replicas", follower, "%")
        .control("one writer, which waits for the disk", lightly_loaded < 80.0)
        .figure("leader CPU", lightly_loaded, "%"))
}

pub(super) const STALE_READS: Claim = claim!(
    3,
    "Follower reads are stale",
    "Three nodes with 2 ms round trips. A counter is incremented at the leader every 5 ms and read at the followers. A read \
     is stale if it misses a write that was acknowledged before it began.",
    stale_reads
);

fn stale_reads(effort: Effort) -> Result<Finding> {
    let observe = |replication| {
        effort.median(&|seed| {
            let mut bed = Testbed::distant(3, &format!("REPLICATION {replication}"), seed)?;
            let leader = bed.node_with_role("leader")?;
            let clients = workload::counter_clients(leader, &workload::without(&bed.nodes(), leader), 5 * MS);
            let mut ages = workload::run(&mut bed, clients, SECOND / 2)?.all().read_ages_ms();
            let stale = stale_percent(&ages);
            ages.retain(|age| *age > 0.0);
            Ok([stale, percentile(&ages, 0.5), percentile(&ages, 0.99)])
        })
    };
    let [stale, p50, p99] = observe(ASYNCHRONOUS)?;
    let [at_leader, ..] = observe(AT_LEADER)?;
    Ok(Finding::new(stale > 0.0, format!("{stale:.0} % of follower reads miss an acknowledged write."))
        .figure("stale reads", stale, "%")
        .figure("age of a stale read, p50", p50, "ms")
        .figure("age of a stale read, p99", p99, "ms")
        .control("followers forward reads to the leader", at_leader == 0.0)
        .figure("stale reads", at_leader, "%"))
}

pub(super) const LAG_GROWS: Claim = claim!(
    4,
    "Lag grows under high load",
    "Writes are offered at rising rates for 200 ms, to a follower as fast as its leader and to one 40 times slower. Lag has \
     grown if the follower ends more than 20 ms of writes behind.",
    lag_grows
);

fn lag_ms(rate: u64, slowdown: u64, seed: u64) -> Result<f64> {
    const WRITERS: u64 = 64;
    let mut bed = replicated(2, ASYNCHRONOUS, seed)?;
    let leader = bed.node_with_role("leader")?;
    let follower = bed.node_with_role("follower")?;
    bed.slow_down(follower, slowdown);
    let writers = (0..).zip(workload::mixed(&[leader], WRITERS as usize, 0.0));
    bed.start_clients(
        writers.map(|(at, client)| client.every(WRITERS * SECOND / rate).after(at * SECOND / rate)).collect(),
    );
    bed.run_for(200 * MS)?;
    let [written, applied] = [leader, follower].map(|node| bed.replicas(node)[0].applied);
    Ok(200.0 * written.saturating_sub(applied) as f64 / written as f64)
}

fn lag_grows(effort: Effort) -> Result<Finding> {
    const RATES: [u64; 4] = [1_000, 4_000, 12_000, 36_000];
    let slow = effort.sweep(&RATES, &|rate, seed| lag_ms(rate, 40, seed))?;
    let [equal] = effort.median(&|seed| Ok([lag_ms(RATES[3], 1, seed)?]))?;
    let because = format!(
        "At the highest rate the slow follower is {:.0} ms behind, and the fast one {equal:.1} ms.",
        slow[3]
    );
    Ok(Finding::new(equal > 20.0, because)
        .or_only_if(slow[3] > 20.0, "the load exceeds what the follower can apply")
        .series("lag of the slow follower", "writes/s", &RATES, &slow, "ms")
        .figure("lag of the fast follower at the highest rate", equal, "ms")
        .control("the slow follower at the lowest rate", slow[0] <= 20.0)
        .figure("lag", slow[0], "ms"))
}
