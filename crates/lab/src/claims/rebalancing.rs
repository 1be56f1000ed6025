//! Claims about the cost of adding a node.

use std::num::NonZeroU32;

use keypact_partitioning::hash::Modulo;

use super::experiment::{claim, growth};
use super::{Claim, Effort, Finding};
use crate::testbed::history::History;
use crate::testbed::workload::{self, KEYS, key, partitioned};
use crate::testbed::{Cluster, MS, Result, Testbed, admin};

/// A rebalance onto one more node, while clients run.
#[derive(Clone, Copy)]
struct Join<'a> {
    nodes: u64,
    options: &'a str,
    keys: u64,
    value_bytes: u64,
    /// Keys at which ranges are split first.
    splits: &'a [u64],
}

/// What a join costs, as medians over the seeds.
#[derive(Clone, Copy)]
struct Costs {
    moved_percent: f64,
    moved_kb: f64,
    duration_ms: f64,
    client_p99_ms: f64,
}

impl Join<'_> {
    fn of(nodes: u64, options: &str) -> Join<'_> {
        Join { nodes, options, keys: KEYS, value_bytes: 1_000, splits: &[] }
    }

    fn run(self, effort: Effort) -> Result<Costs> {
        let [moved_percent, moved_kb, duration_ms, client_p99_ms] = effort.median(&|seed| {
            let mut bed = Testbed::new(self.nodes + 1, seed)?;
            admin::reserve(&mut bed, self.nodes + 1)?;
            admin::create(&mut bed, self.options)?;
            bed.fill(self.keys, self.value_bytes)?;
            let probes = workload::probes(&[1, 2, 3], 50 * MS);
            bed.start_clients(probes.into_iter().map(|client| client.timeout(10_000 * MS)).collect());
            let began_ns = bed.now_ns();
            for point in self.splits {
                admin::run(&mut bed, 1, &format!("KEYSPACE SPLIT lab {}", key(*point)))?;
            }
            let splitting_ms = (bed.now_ns() - began_ns) as f64 / MS as f64;
            let joined = admin::join(&mut bed, self.nodes + 1)?;
            let p99 = History::of(&bed.stop_clients()?).latency_ms(0.99);
            Ok([
                joined.moved_percent,
                joined.moved_bytes as f64 / 1e3,
                splitting_ms + joined.duration_ms,
                p99,
            ])
        })?;
        Ok(Costs { moved_percent, moved_kb, duration_ms, client_p99_ms })
    }
}

fn with_costs(finding: Finding, name: &str, costs: Costs) -> Finding {
    finding
        .figure(format!("{name}: moved"), costs.moved_kb, "kB")
        .figure(format!("{name}: join time"), costs.duration_ms, "ms")
        .figure(format!("{name}: client p99"), costs.client_p99_ms, "ms")
}

/// Whether a join moves over twice the bytes of `baseline`, or takes over twice as long.
fn costs_more(join: Costs, baseline: Costs) -> bool {
    join.moved_kb > 2.0 * baseline.moved_kb || join.duration_ms > 2.0 * baseline.duration_ms
}

pub(super) const RANGE: Claim = claim!(
    17,
    "Range rebalancing is expensive",
    "A fourth node joins three under load. The same data lies in 12 ranges, in 3 ranges that are first split into 12, or in \
     12 hash partitions. Expensive means over twice the bytes or time of hash.",
    range
);

fn range(effort: Effort) -> Result<Finding> {
    let hashed = Join::of(3, "PARTITIONS 12");
    let splits: Vec<u64> = (1..12).filter(|at| at % 4 != 0).map(|at| at * KEYS / 12).collect();
    let hash = hashed.run(effort)?;
    let larger = Join { value_bytes: 4_000, ..hashed }.run(effort)?;
    let fine = Join::of(3, &partitioned("range", 12)).run(effort)?;
    let coarse = Join { splits: &splits, ..Join::of(3, &partitioned("range", 3)) }.run(effort)?;
    let because = format!(
        "Ranges move {:.1} times the bytes of hash in {:.1} times the time, or {:.1} times with splits.",
        fine.moved_kb / hash.moved_kb,
        fine.duration_ms / hash.duration_ms,
        coarse.duration_ms / hash.duration_ms
    );
    let mut finding = Finding::new(costs_more(fine, hash), because)
        .or_only_if(costs_more(coarse, hash), "ranges must be split before they can move");
    for (name, costs) in [("12 ranges", fine), ("3 ranges, split first", coarse), ("hash", hash)] {
        finding = with_costs(finding, name, costs);
    }
    Ok(with_costs(
        finding.control("four times the data must count as expensive", costs_more(larger, hash)),
        "hash",
        larger,
    ))
}

pub(super) const HASH: Claim = claim!(
    21,
    "Hash rebalancing moves nearly everything",
    "An eleventh node joins ten, and the controller rebalances a hash keyspace of 66 partitions. The same keys are also \
     placed by hash % n. Nearly everything means over 80 %.",
    hash
);

fn hash(effort: Effort) -> Result<Finding> {
    let slots = Join::of(10, "PARTITIONS 66 REPLICAS 1").run(effort)?.moved_percent;
    let owner = |nodes, index| {
        Modulo::new(NonZeroU32::new(nodes).expect("there are nodes")).index(key(index).as_bytes())
    };
    let [modulo, doubled] = [11, 20].map(|nodes| {
        100.0 * (0..KEYS).filter(|index| owner(10, *index) != owner(nodes, *index)).count() as f64
            / KEYS as f64
    });
    Ok(Finding::new(
        slots > 80.0,
        format!("A hash keyspace moves {slots:.0} % of its keys; hash % n moves {modulo:.0} %."),
    )
    .or_only_if(modulo > 80.0, "keys are placed by hash % n instead of slots")
    .figure("keys moved, hash keyspace", slots, "%")
    .figure("keys moved, hash % n", modulo, "%")
    .control("hash % n from 10 to 20 nodes, which should move half", (40.0..60.0).contains(&doubled))
    .figure("keys moved", doubled, "%"))
}

pub(super) const RING: Claim = claim!(
    24,
    "Additions to a ring are scalable",
    "A node joins 10, 30 and 100 under load, with two partitions and 30 keys per node. Join time, bytes moved and client p99 \
     may at most double from the smallest cluster to the largest.",
    ring
);

fn ring(effort: Effort) -> Result<Finding> {
    const SIZES: [u64; 3] = [10, 30, 100];
    let join = |nodes, keys| Join { keys, ..Join::of(nodes, &partitioned("ring", 2 * nodes)) }.run(effort);
    let joins = SIZES.iter().map(|nodes| join(*nodes, 30 * nodes)).collect::<Result<Vec<_>>>()?;
    let moved: Vec<f64> = joins.iter().map(|join| join.moved_kb).collect();
    let time: Vec<f64> = joins.iter().map(|join| join.duration_ms).collect();
    let p99: Vec<f64> = joins.iter().map(|join| join.client_p99_ms).collect();
    let denser = join(SIZES[0], 120 * SIZES[0])?;
    let because = format!(
        "With ten times the nodes, a join takes {:.1} times as long and moves {:.1} times the bytes, at {:.1} times the client p99.",
        growth(&time),
        growth(&moved),
        growth(&p99)
    );
    let is_flat = !costs_more(joins[2], joins[0]);
    let finding = Finding::new(is_flat && growth(&p99) <= 2.0, because)
        .or_only_if(is_flat, "clients tolerate a higher tail latency")
        .series("join time", "nodes", &SIZES, &time, "ms")
        .series("moved", "nodes", &SIZES, &moved, "kB")
        .series("client p99", "nodes", &SIZES, &p99, "ms");
    Ok(with_costs(
        finding.control("four times the data per node", costs_more(denser, joins[0])),
        "10 nodes",
        denser,
    ))
}
