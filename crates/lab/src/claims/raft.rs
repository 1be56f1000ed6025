//! Claims about Raft's safety and liveness.

use super::experiment::{claim, replicated};
use super::{Claim, Effort, Finding};
use crate::testbed::history::History;
use crate::testbed::workload;
use crate::testbed::{Cluster, MS, Result, SECOND, admin, ensure};

pub(super) const SAFE: Claim = claim!(
    31,
    "Raft is safe: no committed entry is lost",
    "Three times, the leader of three nodes is cut off under load and then loses power. No acknowledged write may be missing. \
     Scenario raft adds random faults.",
    safe
);

/// Writes acknowledged, and lost.
fn lose_leaders(replication: &str, seed: u64) -> Result<[f64; 2]> {
    let mut bed = replicated(3, replication, seed)?;
    bed.start_clients(workload::probes(&bed.nodes(), 200 * MS));
    for _ in 0..3 {
        bed.run_for(SECOND / 2)?;
        let leader = bed.node_with_role("leader")?;
        bed.isolate(leader);
        bed.run_for(200 * MS)?;
        bed.power_off(leader)?;
        bed.heal();
        bed.wait_until("another node leads", &|bed| bed.node_with_role("leader").is_ok())?;
        bed.restart(leader)?;
        admin::settle(&mut bed)?;
    }
    let samples = bed.stop_clients()?;
    let history = History::of(&samples);
    Ok([history.ok().count(), workload::lost_writes(&mut bed, &[1, 2, 3], &history)? as f64])
}

fn safe(effort: Effort) -> Result<Finding> {
    let [acknowledged, lost] = effort.total(&|seed| lose_leaders("raft", seed))?;
    let [acknowledged_asynchronously, asynchronous] =
        effort.total(&|seed| lose_leaders("leader-follower ACKS 0", seed))?;
    let finding = Finding::new(
        acknowledged > 0.0 && lost == 0.0,
        format!("{lost} of {acknowledged} acknowledged writes are lost."),
    )
    .figure("writes acknowledged", acknowledged, "")
    .figure("writes lost", lost, "");
    Ok(effort
        .stress("raft", 20, finding)?
        .control("asynchronous leader-follower", asynchronous > 0.0)
        .figure("writes lost", asynchronous, "")
        .figure("writes acknowledged", acknowledged_asynchronously, ""))
}

pub(super) const LIVE: Claim = claim!(
    32,
    "Raft is live: it elects a leader and makes progress",
    "Five nodes are cut off from each other until none leads. Then three, without the old leader, are reconnected. In every \
     run they must acknowledge a write within 3 s.",
    live
);

/// 1 if a write succeeds after `connected` nodes are reconnected, and after how many milliseconds.
fn reconnect(connected: usize, seed: u64) -> Result<[f64; 2]> {
    let mut bed = replicated(5, "raft", seed)?;
    let leader = bed.node_with_role("leader")?;
    let others = workload::without(&bed.nodes(), leader);
    bed.start_clients(workload::probes(&[leader, others[0]], 100 * MS));
    bed.run_for(100 * MS)?;
    for node in 1..=5 {
        bed.isolate(node);
    }
    bed.run_for(2 * SECOND)?;
    ensure(bed.node_with_role("leader").is_err(), "no isolated node leads")?;
    bed.heal();
    for node in &others[connected..] {
        bed.isolate(*node);
    }
    bed.isolate(leader);
    let reconnected_ns = bed.now_ns();
    bed.run_for(3 * SECOND)?;
    let samples = bed.stop_clients()?;
    let first_ns = History::of(&samples).success_times().into_iter().find(|at_ns| *at_ns > reconnected_ns);
    Ok(first_ns.map_or([0.0; 2], |at_ns| [1.0, (at_ns - reconnected_ns) as f64 / MS as f64]))
}

fn live(effort: Effort) -> Result<Finding> {
    let runs = Effort { seeds: effort.seeds.saturating_mul(3), ..effort };
    let [recovered, total_ms] = runs.total(&|seed| reconnect(3, seed))?;
    let [minority, _] = effort.total(&|seed| reconnect(2, seed))?;
    Ok(Finding::new(
        recovered == runs.seeds as f64,
        format!("A bare majority elects a leader and commits in {recovered} of {} runs.", runs.seeds),
    )
    .figure("mean time to the first write", total_ms / recovered, "ms")
    .control("only two nodes are reconnected", minority == 0.0)
    .figure("runs with a write", minority, ""))
}
