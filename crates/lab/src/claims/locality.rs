//! Claims about which partitions a query or a load touches.

use std::collections::BTreeMap;

use keypact_simulator::Random;

use super::experiment::claim;
use super::{Claim, Effort, Finding};
use crate::testbed::workload::{self, KEYS, key, partitioned};
use crate::testbed::{Client, MS, Result, SECOND, Testbed, admin, ensure};

const PARTITIONS: u64 = 12;

/// How many of these keys each partition owns, by the running catalog.
fn keys_by_partition<'a>(bed: &Testbed, keys: impl Iterator<Item = &'a str>) -> Vec<u64> {
    let mut counts = BTreeMap::new();
    for key in keys {
        let partition = bed.node(1).catalog().resolve(0, key.as_bytes());
        *counts.entry(partition).or_default() += 1;
    }
    counts.into_values().collect()
}

/// Lists 100 consecutive keys. Returns how many partitions executed the query, and how many hold a result.
fn query(partitioning: &str, seed: u64) -> Result<[f64; 2]> {
    let mut bed = Testbed::with_keyspace(3, &partitioned(partitioning, PARTITIONS), seed)?;
    workload::fill(&mut bed)?;
    let hundred = seed % (KEYS / 100);
    let wanted: Vec<String> = (100 * hundred..100 * (hundred + 1)).map(key).collect();
    let command = match partitioning {
        "range" => format!("KEYRANGE lab [{} [{} COUNT 1000", wanted[0], wanted[99]),
        _ => format!("KEYS lab:{hundred:03}*"),
    };
    let executed = |bed: &Testbed| -> Vec<u64> {
        (1..=3).flat_map(|node| bed.replicas(node)).map(|replica| replica.operations).collect()
    };
    let before = executed(&bed);
    let mut found = admin::strings(&admin::run(&mut bed, 1, &command)?);
    found.sort();
    ensure(found == wanted, "the query returns exactly the range")?;
    let asked = executed(&bed).iter().zip(&before).filter(|(after, before)| after > before).count();
    Ok([asked as f64, keys_by_partition(&bed, wanted.iter().map(String::as_str)).len() as f64])
}

fn with_counts(finding: Finding, [asked, holding]: [f64; 2]) -> Finding {
    finding.figure("partitions that executed the query", asked, "").figure(
        "partitions that hold results",
        holding,
        "",
    )
}

fn compare_queries(
    effort: Effort,
    [subject, control]: [&str; 2],
    holds: fn([f64; 2]) -> bool,
) -> Result<Finding> {
    let seen = effort.median(&|seed| query(subject, seed))?;
    let other = effort.median(&|seed| query(control, seed))?;
    let because =
        format!("The query runs on {} of {PARTITIONS} partitions, and {} hold results.", seen[0], seen[1]);
    let finding = with_counts(Finding::new(holds(seen), because), seen);
    Ok(with_counts(finding.control(&format!("{control} partitioning"), !holds(other)), other))
}

pub(super) const RANGE_QUERIES: Claim = claim!(
    15,
    "Range queries are efficient on ranges",
    "KEYRANGE lists 100 of 600 keys in 12 partitions. Only partitions with results may execute it, and they must be at most \
     three.",
    |effort| compare_queries(effort, ["range", "hash"], |[asked, holding]| asked == holding && asked <= 3.0)
);

pub(super) const HASH_QUERIES: Claim = claim!(
    20,
    "A range query on hash partitions asks all of them",
    "KEYS lists 100 consecutive keys of 600 in 12 partitions. All must execute it, and over half must hold results, so that \
     better routing would not help.",
    |effort| compare_queries(effort, ["hash", "range"], |[asked, holding]| asked == PARTITIONS as f64
        && holding > asked / 2.0)
);

pub(super) const HOTSPOTS: Claim = claim!(
    16,
    "Range has hotspots",
    "Three partitions on three nodes take 200 writes/s of ascending or Zipf-distributed keys, with load splits off and, for \
     10 s, on. A partition is hot if it takes over half of the last second's writes.",
    hotspots
);

/// How a writer chooses its keys.
#[derive(Clone, Copy)]
enum Keys {
    Ascending,
    Zipf,
}

fn hottest_percent(options: &str, keys: Keys, seconds: u64, seed: u64) -> Result<[f64; 1]> {
    let mut bed = Testbed::with_keyspace(3, options, seed)?;
    workload::fill(&mut bed)?;
    let mut random = Random::new(seed);
    let writer = Client::new("write", 1, move |count| {
        // A log-uniform rank has density 1/rank.
        let rank = (KEYS as f64).powf(random.below(1_000_000) as f64 / 1e6) as u64;
        workload::set(match keys {
            Keys::Ascending => KEYS + count,
            Keys::Zipf => rank,
        })
    });
    let run = workload::run_with(&mut bed, vec![writer.every(5 * MS)], seconds * SECOND, &mut |bed| {
        bed.run_for(SECOND)
    })?;
    let writes = run.counted().ok();
    let loads = keys_by_partition(&bed, writes.0.iter().map(|write| write.word(1)));
    Ok([100.0 * loads.into_iter().max().unwrap_or(0) as f64 / writes.count()])
}

fn hotspots(effort: Effort) -> Result<Finding> {
    let range = |keys, split_load: u64| {
        let options = format!("SPLITLOAD {split_load} {}", partitioned("range", 3));
        let seconds = if split_load > 0 { 10 } else { 0 };
        effort.median(&|seed| hottest_percent(&options, keys, seconds, seed))
    };
    let [ascending] = range(Keys::Ascending, 0)?;
    let [zipf] = range(Keys::Zipf, 0)?;
    let [ascending_split] = range(Keys::Ascending, 80)?;
    let [zipf_split] = range(Keys::Zipf, 80)?;
    let [hashed] = effort.median(&|seed| hottest_percent("PARTITIONS 3", Keys::Ascending, 0, seed))?;
    let is_hot = ascending.min(zipf) > 50.0;
    let because = format!(
        "One partition takes {ascending:.0} % of ascending and {zipf:.0} % of Zipf writes; after splits, {ascending_split:.0} % and {zipf_split:.0} %."
    );
    Ok(Finding::new(is_hot && ascending_split.min(zipf_split) > 50.0, because)
        .or_only_if(is_hot && ascending_split > 50.0, "keys ascend, or hot partitions are not split")
        .or_only_if(is_hot, "hot partitions are not split")
        .figure("hottest partition, ascending keys", ascending, "%")
        .figure("hottest partition, ascending keys, with splits", ascending_split, "%")
        .figure("hottest partition, Zipf keys", zipf, "%")
        .figure("hottest partition, Zipf keys, with splits", zipf_split, "%")
        .control("ascending keys with hash partitioning", hashed <= 50.0)
        .figure("hottest partition", hashed, "%"))
}
