//! Claims about conflict-free replicated data types.

use std::collections::BTreeSet;

use keypact_crdt::{Lattice, OrSet};
use keypact_ordering::clock::ReplicaId;
use keypact_simulator::Random;

use super::experiment::{claim, replicated};
use super::{Claim, Effort, Finding};
use crate::testbed::{Cluster, MS, Result, SECOND, Testbed, admin};

/// Heals the network and leaves time for anti-entropy.
fn converge(bed: &mut Testbed) -> Result<()> {
    bed.heal();
    bed.run_for(3 * SECOND)
}

/// A write before a network partition, one on each side of it, a read, and the sorted result that keeps both.
type Conflict = [&'static str; 5];

const MERGED: [Conflict; 5] = [
    ["INCRBY lab:a 1", "INCRBY lab:a 10", "DECRBY lab:a 4", "MGET lab:a", "7"],
    ["SADD lab:b x", "SADD lab:b y", "SADD lab:b z", "SMEMBERS lab:b", "x y z"],
    ["SADD lab:c x y z", "SREM lab:c x", "SREM lab:c y", "SMEMBERS lab:c", "z"],
    ["SADD lab:d x y", "DEL lab:d", "SADD lab:d x", "SMEMBERS lab:d", "x"],
    ["HSET lab:e f 1", "HSET lab:e g 2", "HINCRBY lab:e f 2", "HVALS lab:e", "2 3"],
];
const OVERWRITTEN: [Conflict; 2] = [
    ["SET lab:a 1", "SET lab:a 11", "SET lab:a -3", "MGET lab:a", "7"],
    ["SET lab:b x", "SET lab:b x,y", "SET lab:b x,z", "MGET lab:b", "x,y,z"],
];

pub(super) const RESOLVE: Claim = claim!(
    36,
    "CRDTs resolve conflicts by themselves",
    "Both sides of a network partition change the same counters, sets and hashes of a gossip keyspace. Afterwards each \
     replica must hold a result that keeps both changes, which neither side had alone. Scenario crdt adds random faults.",
    resolve
);

/// Reads after the partition, and how many are wrong.
fn merge(conflicts: &[Conflict], seed: u64) -> Result<[f64; 2]> {
    let mut bed = replicated(3, "gossip", seed)?;
    for [before, ..] in conflicts {
        admin::run(&mut bed, 3, before)?;
    }
    converge(&mut bed)?;
    bed.isolate(1);
    for [_, left, right, ..] in conflicts {
        admin::run(&mut bed, 1, left)?;
        admin::run(&mut bed, 2, right)?;
    }
    admin::confirm_unreachable(&mut bed, 2, 1)?;
    converge(&mut bed)?;
    let mut wrong = 0.0;
    for [.., read, expected] in conflicts {
        for node in 1..=3 {
            let mut values = admin::strings(&admin::run(&mut bed, node, read)?);
            values.sort();
            wrong += f64::from(values.join(" ") != *expected);
        }
    }
    Ok([3.0 * conflicts.len() as f64, wrong])
}

fn resolve(effort: Effort) -> Result<Finding> {
    let [reads, wrong] = effort.total(&|seed| merge(&MERGED, seed))?;
    let [all, overwritten] = effort.total(&|seed| merge(&OVERWRITTEN, seed))?;
    let finding = Finding::new(wrong == 0.0, format!("{wrong} of {reads} merged values miss a change."))
        .figure("wrong values", wrong, "");
    Ok(effort
        .stress("crdt", 10, finding)?
        .control("the same changes as strings, whose merge overwrites", overwritten == all)
        .figure("wrong values", overwritten, ""))
}

pub(super) const COMMUTE: Claim = claim!(
    37,
    "CRDT operations commute",
    "Three replicas add to and remove from a set, and synchronize at random. Their 90 deltas are applied in 100 orders. Each \
     result must hold exactly the elements with an add that no remove had seen, by separate bookkeeping.",
    commute
);

const ELEMENTS: u64 = 24;

/// Wrong results among 100 orders: of the deltas, and of the plain operations.
fn shuffle_operations(seed: u64) -> [f64; 2] {
    let mut random = Random::new(seed);
    // Each replica, with the adds that it has seen as (element, step).
    let mut replicas = vec![(OrSet::<u64>::default(), BTreeSet::new()); 3];
    let mut operations = Vec::new();
    let mut surviving = BTreeSet::new();
    for step in 0..90 {
        let at = random.index(3);
        let element = random.below(ELEMENTS);
        let adds = random.chance(600_000);
        let (other_set, other_seen) = replicas[random.index(3)].clone();
        let (set, seen) = &mut replicas[at];
        let id = ReplicaId(at as u64 + 1);
        if random.chance(300_000) {
            set.merge(other_set);
            seen.extend(other_seen);
        }
        if adds {
            seen.insert((element, step));
            surviving.insert((element, step));
        } else {
            surviving.retain(|add| add.0 != element || !seen.contains(add));
        }
        let delta = if adds { set.add(element, id) } else { set.remove(&element, id) };
        operations.push((delta, adds, element));
    }
    let expected: BTreeSet<u64> = surviving.into_iter().map(|(element, _)| element).collect();
    let mut wrong_sets = 0.0;
    let mut wrong_plain_sets = 0.0;
    for _ in 0..100 {
        random.shuffle(&mut operations);
        let mut set = OrSet::<u64>::default();
        let mut plain = BTreeSet::new();
        for (delta, adds, element) in &operations {
            set.apply(delta.clone());
            if *adds {
                plain.insert(*element);
            } else {
                plain.remove(element);
            }
        }
        if (0..ELEMENTS).any(|element| set.contains(&element) != expected.contains(&element)) {
            wrong_sets += 1.0;
        }
        if plain != expected {
            wrong_plain_sets += 1.0;
        }
    }
    [wrong_sets, wrong_plain_sets]
}

fn commute(effort: Effort) -> Result<Finding> {
    let [wrong, plain] = effort.total(&|seed| Ok(shuffle_operations(seed)))?;
    Ok(Finding::new(wrong == 0.0, format!("{wrong} of {} orders give a wrong set.", 100 * effort.seeds))
        .figure("orders with a wrong result", wrong, "")
        .control("a plain set", plain > 0.0)
        .figure("orders with a wrong result", plain, ""))
}

pub(super) const LAST_WRITE_COUNTER: Claim = claim!(
    38,
    "A vector clock with last-write-wins makes a distributed counter",
    "A gossip string tracks causality and keeps the last of concurrent writes. Random replicas add 1 to it with GET and SET, \
     200 times, about a millisecond apart.",
    last_write_counter
);

fn last_write_counter(effort: Effort) -> Result<Finding> {
    const INCREMENTS: u64 = 200;
    let [register, counter] = effort.total(&|seed| {
        let mut bed = Testbed::distant(3, "REPLICATION gossip", seed)?;
        let mut random = Random::new(seed);
        for _ in 0..INCREMENTS {
            let node = random.between(1, 3);
            let next = admin::number(&admin::run(&mut bed, node, "GET lab:register")?) + 1;
            admin::run(&mut bed, node, &format!("SET lab:register {next};INCR lab:counter"))?;
            bed.run_for(random.below(MS))?;
        }
        converge(&mut bed)?;
        let mut lost = |read| {
            admin::run(&mut bed, 1, read).map(|value| INCREMENTS.abs_diff(admin::number(&value)) as f64)
        };
        Ok([lost("GET lab:register")?, lost("GET lab:counter")?])
    })?;
    Ok(Finding::new(
        register == 0.0,
        format!("{register} of {} increments are lost.", INCREMENTS * effort.seeds),
    )
    .figure("increments lost", register, "")
    .control("INCR, which uses a PN-counter", counter == 0.0)
    .figure("increments lost", counter, ""))
}
