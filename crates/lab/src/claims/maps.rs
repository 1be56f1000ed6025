//! Claims about the size, speed and balance of partition maps, measured by calling the library.

use std::hint::black_box;
use std::time::Instant;

use keypact_partitioning::Member;
use keypact_partitioning::hash::{Slot, SlotTable};
use keypact_partitioning::range::{KeyOrder, RangeMap};
use keypact_partitioning::ring::{Point, Ring, RingConfig, RingTable, Tokens};
use keypact_protocol::NodeId;
use keypact_simulator::Random;

use super::experiment::claim;
use super::{Claim, Effort, Finding};
use crate::testbed::{Error, Result};

const NODES: u64 = 100;
/// A map is balanced if the fullest node holds at most this multiple of the mean.
const BALANCED: f64 = 1.3;

type Lookup<'a> = &'a dyn Fn(&[u8]) -> NodeId;

fn keys(count: u64) -> Vec<Vec<u8>> {
    (0..count).map(|at| format!("k:{at}").into_bytes()).collect()
}

fn ring(nodes: u64, tokens_per_weight: u32, tokens: Tokens, seed: u64) -> Ring {
    let config = RingConfig { tokens_per_weight, tokens, seed, ..RingConfig::default() };
    let members: Vec<Member> = (1..=nodes).map(|node| Member::alone(NodeId(node))).collect();
    Ring::of(config, &members).expect("the nodes are distinct")
}

fn slots() -> SlotTable {
    SlotTable::even(&(1..=NODES).map(NodeId).collect::<Vec<_>>()).expect("there are fewer nodes than slots")
}

fn max_over_mean(loads: &[f64]) -> f64 {
    loads.iter().copied().fold(0.0, f64::max) * loads.len() as f64 / loads.iter().sum::<f64>()
}

fn imbalance(keys: &[Vec<u8>], owner: Lookup<'_>) -> f64 {
    let mut loads = [0.0; NODES as usize];
    for key in keys {
        loads[owner(key).0 as usize - 1] += 1.0;
    }
    max_over_mean(&loads)
}

/// The fastest of several passes, since other load only slows one down.
fn lookup_ns(keys: &[Vec<u8>], owner: Lookup<'_>) -> f64 {
    let pass = |_| {
        let began = Instant::now();
        for key in keys {
            black_box(owner(black_box(key)));
        }
        began.elapsed().as_nanos() as f64 / keys.len() as f64
    };
    (0..7).map(pass).fold(f64::INFINITY, f64::min)
}

/// Inserts keys and splits each range at its median when it is full. Ranges go to the nodes in turn.
fn grown_ranges(keys: &[Vec<u8>], per_node: u32) -> RangeMap {
    let limit = 3 * keys.len() / (2 * NODES as usize * per_node as usize);
    let mut ranges: Vec<Vec<&[u8]>> = vec![vec![b""]];
    for key in keys {
        let at = ranges.partition_point(|range| range[0] <= key.as_slice()) - 1;
        ranges[at].push(key);
        if ranges[at].len() > limit {
            ranges[at].sort_unstable();
            let upper = ranges[at].split_off(limit / 2);
            ranges.insert(at + 1, upper);
        }
    }
    let points: Vec<_> = ranges[1..].iter().map(|range| KeyOrder::Bytes.split_point(range[0])).collect();
    let owners = (0..ranges.len() as u64).map(|at| vec![NodeId(at % NODES + 1)]).collect();
    RangeMap::new(KeyOrder::Bytes, &points, owners).expect("the split points ascend")
}

/// Doubles the entries per node until the map is balanced. Returns its bytes and lookup time, and the imbalance at one entry per node.
/// Without `tokens` the map is one of ranges.
fn smallest_balanced(tokens: Option<Tokens>, seed: u64) -> Result<[f64; 3]> {
    let mut keys = keys(50_000);
    Random::new(seed).shuffle(&mut keys);
    let mut coarsest = None;
    let mut assess = |bytes: usize, owner: Lookup<'_>| {
        let imbalance = imbalance(&keys, owner);
        let coarsest = *coarsest.get_or_insert(imbalance);
        (imbalance <= BALANCED).then(|| [bytes as f64, lookup_ns(&keys[..10_000], owner), coarsest])
    };
    let found = (0..10).map(|power| 1 << power).find_map(|per_node| match tokens {
        Some(tokens) => {
            let table = RingTable::new(&ring(NODES, per_node, tokens, seed)).expect("the ring has nodes");
            assess(table.memory_bytes(), &|key| table.owner(Point::of(key)))
        }
        None => {
            let ranges = grown_ranges(&keys, per_node);
            assess(ranges.memory_bytes(), &|key| ranges.find(key).owner())
        }
    });
    found.ok_or_else(|| Error::new("no map is balanced"))
}

pub(super) const RANGE_IS_SIMPLE: Claim = claim!(
    14,
    "Range partitioning is simple",
    "Ranges and rings each get the smallest map that keeps 100 nodes within 30 % of the mean. Simple means that the range map \
     is no larger and no slower than the ring.",
    |effort| compare_maps(effort, 1.0)
);

pub(super) const RING_IS_COMPLEX: Claim = claim!(
    26,
    "Consistent hashing is the more complex algorithm",
    "Ranges and rings each get the smallest map that keeps 100 nodes within 30 % of the mean. More complex means that the \
     ring is at least 20 % larger and slower.",
    |effort| compare_maps(effort, 1.2)
);

/// The medians of [`smallest_balanced`].
#[derive(Clone, Copy)]
struct MapCost {
    bytes: f64,
    lookup_ns: f64,
    coarsest_imbalance: f64,
}

/// Whether a ring costs at least `factor` times as much as ranges.
fn compare_maps(effort: Effort, factor: f64) -> Result<Finding> {
    let of = |tokens| -> Result<MapCost> {
        let [bytes, lookup_ns, coarsest_imbalance] =
            effort.median(&|seed| smallest_balanced(tokens, seed))?;
        Ok(MapCost { bytes, lookup_ns, coarsest_imbalance })
    };
    let ranges = of(None)?;
    let random = of(Some(Tokens::Random))?;
    let allocated = of(Some(Tokens::Allocated))?;
    let is_larger = |ring: MapCost| ring.bytes >= factor * ranges.bytes;
    let is_slower = random.lookup_ns.min(allocated.lookup_ns) >= factor * ranges.lookup_ns;
    let because = format!(
        "At equal balance a ring takes {:.2} times the memory of ranges with random tokens, {:.2} times with allocated ones, and {:.2} times the lookup time.",
        random.bytes / ranges.bytes,
        allocated.bytes / ranges.bytes,
        random.lookup_ns / ranges.lookup_ns
    );
    let mut finding = Finding::new(is_larger(random) && is_larger(allocated) && is_slower, because)
        .or_only_if(is_larger(random) && is_larger(allocated), "memory counts and lookup time does not")
        .or_only_if(is_larger(random), "memory alone counts, and the ring's tokens are random");
    for (name, MapCost { bytes, lookup_ns: ns, .. }) in
        [("ranges", ranges), ("ring, random tokens", random), ("ring, allocated tokens", allocated)]
    {
        finding = finding.figure(format!("{name}: memory"), bytes, "bytes").figure(
            format!("{name}: lookup"),
            ns,
            "ns",
        );
    }
    Ok(finding
        .control(
            "about one entry per node misses the balance",
            ranges.coarsest_imbalance.min(random.coarsest_imbalance) > BALANCED,
        )
        .figure("ranges: fullest node / mean", ranges.coarsest_imbalance, "x")
        .figure("ring: fullest node / mean", random.coarsest_imbalance, "x"))
}

pub(super) const HASH_IS_EVEN: Claim = claim!(
    18,
    "Hash partitioning is even",
    "1,000,000 consecutive keys on 100 nodes. The fullest must be within 10 % of the mean.",
    hash_is_even
);

fn hash_is_even(_: Effort) -> Result<Finding> {
    let table = slots();
    let tagged = (0..10_000).map(|at| format!("{{{}}}:{at}", at % 200).into_bytes()).collect();
    let [plain, tagged] =
        [keys(1_000_000), tagged].map(|keys| imbalance(&keys, &|key| table.find(key).owner()));
    Ok(Finding::new(plain < 1.1, format!("The fullest node holds {plain:.3} times the mean."))
        .figure("fullest node / mean", plain, "x")
        .control("keys that share 200 hash tags", tagged >= 1.1)
        .figure("fullest node / mean", tagged, "x"))
}

pub(super) const HASH_IS_FAST: Claim = claim!(
    19,
    "Hash lookup is fast",
    "The time to find a key's node among 100. Fast means at most five times the time to hash the key.",
    hash_is_fast
);

fn hash_is_fast(_: Effort) -> Result<Finding> {
    let table = slots();
    let keys = keys(10_000);
    let hashing = lookup_ns(&keys, &|key| NodeId(Slot::of(key).number().into()));
    let lookup = lookup_ns(&keys, &|key| table.find(key).owner());
    let list: Vec<Slot> = (0..16_384).filter_map(Slot::new).collect();
    let linear = lookup_ns(&keys[..500], &|key| {
        let slot = Slot::of(key);
        NodeId(list.iter().take_while(|each| **each != slot).count() as u64)
    });
    Ok(Finding::new(
        lookup <= 5.0 * hashing,
        format!("A lookup takes {lookup:.0} ns, and the hash alone {hashing:.0} ns."),
    )
    .figure("lookup", lookup, "ns")
    .figure("hash alone", hashing, "ns")
    .control("a linear search of the slots", linear > 5.0 * hashing)
    .figure("lookup", linear, "ns"))
}

fn joined(before: &Ring, node: NodeId) -> Ring {
    let mut after = before.clone();
    after.join(Member::alone(node)).expect("the node is new");
    after
}

pub(super) const RING_MOVES_LITTLE: Claim = claim!(
    22,
    "A node that joins or leaves a ring moves about 1/N of the keys",
    "Ten different nodes join, and ten leave, rings of 10 to 1,000 nodes with 128 random tokens each. Every change must move \
     between 0.5/N and 1.5/N of the ring.",
    ring_moves_little
);

/// The largest deviation from 1/N, in percent of it.
fn worst_deviation(nodes: u64, tokens: u32, seed: u64) -> f64 {
    let before = ring(nodes, tokens, Tokens::Random, seed);
    let moved = |at| {
        let new = NodeId(nodes + at);
        let old = NodeId(at);
        let mut smaller = before.clone();
        smaller.leave(old).expect("the node is a member");
        [
            before.moved(&joined(&before, new), new).share * (nodes + 1) as f64,
            before.moved(&smaller, old).share * nodes as f64,
        ]
    };
    (1..=10).flat_map(moved).map(|share| 100.0 * (share - 1.0).abs()).fold(0.0, f64::max)
}

fn ring_moves_little(effort: Effort) -> Result<Finding> {
    const SIZES: [u64; 3] = [10, 100, 1_000];
    let deviations = effort.sweep(&SIZES, &|nodes, seed| Ok(worst_deviation(nodes, 128, seed)))?;
    let [single] = effort.median(&|seed| Ok([worst_deviation(NODES, 1, seed)]))?;
    let worst = deviations.iter().copied().fold(0.0, f64::max);
    Ok(Finding::new(worst < 50.0, format!("The share that moves is within {worst:.0} % of 1/N."))
        .series("largest deviation from 1/N", "nodes", &SIZES, &deviations, "%")
        .control("one token for each of 100 nodes", single >= 50.0)
        .figure("largest deviation from 1/N", single, "%"))
}

pub(super) const ONLY_ADJACENT: Claim = claim!(
    23,
    "Only adjacent partitions are affected",
    "A node joins a ring of 20, with 1 and with 128 tokens each. One neighbour may lose keys, and none may move between old \
     nodes.",
    only_adjacent
);

fn only_adjacent(effort: Effort) -> Result<Finding> {
    let join = |tokens, reseed: u64| {
        effort.median(&|seed| {
            let before = ring(20, tokens, Tokens::Random, seed);
            let after = joined(&ring(20, tokens, Tokens::Random, seed ^ reseed), NodeId(21));
            let donors = before
                .shares()
                .into_iter()
                .zip(after.shares())
                .filter(|(old, new)| *new < old - 1e-12)
                .count();
            Ok([donors as f64, 100.0 * before.moved(&after, NodeId(21)).elsewhere])
        })
    };
    let [donors_one, moved_one] = join(1, 0)?;
    let [donors_many, moved_many] = join(128, 0)?;
    let [_, moved_rebuilt] = join(1, u64::MAX)?;
    let holds_with_one = donors_one == 1.0 && moved_one == 0.0;
    let holds_with_many = donors_many == 1.0 && moved_many == 0.0;
    let because =
        format!("Of 20 nodes, {donors_one} loses keys with one token each, and {donors_many} do with 128.");
    Ok(Finding::new(holds_with_one && holds_with_many, because)
        .or_only_if(holds_with_one, "each node has a single token (no virtual nodes)")
        .figure("nodes that lose keys, 1 token", donors_one, "")
        .figure("nodes that lose keys, 128 tokens", donors_many, "")
        .figure("moved between old nodes", moved_one.max(moved_many), "%")
        .figure("moved between old nodes, 1 token", moved_one, "%")
        .figure("moved between old nodes, 128 tokens", moved_many, "%")
        .control("all tokens are drawn again at the join", moved_rebuilt > 0.0)
        .figure("moved between old nodes", moved_rebuilt, "%"))
}

pub(super) const RING_IS_UNEVEN: Claim = claim!(
    25,
    "A ring is uneven without virtual nodes",
    "The largest share of 100 nodes, with random tokens and with one allocated token each. Uneven means over twice the mean.",
    ring_is_uneven
);

fn ring_is_uneven(effort: Effort) -> Result<Finding> {
    const TOKENS: [u64; 4] = [1, 8, 64, 256];
    let of = |counts, tokens| {
        effort.sweep(counts, &|count, seed| {
            Ok(max_over_mean(&ring(NODES, count as u32, tokens, seed).shares()))
        })
    };
    let random = of(&TOKENS, Tokens::Random)?;
    let allocated = of(&[1], Tokens::Allocated)?[0];
    let because = format!(
        "The largest share is {:.1} times the mean with one random token, and {allocated:.1} times with an allocated one.",
        random[0]
    );
    Ok(Finding::new(random[0].min(allocated) > 2.0, because)
        .or_only_if(random[0] > 2.0, "tokens are placed at random")
        .series("largest share / mean", "random tokens", &TOKENS, &random, "x")
        .figure("largest share / mean, 1 allocated token", allocated, "x")
        .control("256 tokens per node", random[3] <= 2.0)
        .figure("largest share / mean", random[3], "x"))
}
