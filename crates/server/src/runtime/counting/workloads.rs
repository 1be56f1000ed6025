//! The table of workloads. A new row needs a count in the record: see `cargo xtask budget --help`.

use super::client::{Operation, Pipeline};

/// The operations of a workload, with its warm-up. Each has a key, field or member of its own, unless it uses [`FEW_KEYS`].
pub(super) const KEYS: u64 = 3_840;
/// The number of HyperLogLogs, and of rate limiters.
const FEW_KEYS: u64 = 200;
/// The elements that each HyperLogLog has at the start.
const FIRST_ELEMENTS: u64 = 70;
const VALUE: &str = "vvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvv";
const LIMITER: &str =
    "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 600) end return n";
const LIMITER_SHA: &str = "059ca12750039538f30ca4a9eb094c29c67d52ec";

/// The node to which the client connects, by its role in the first partition.
#[derive(Clone, Copy)]
pub(super) enum Target {
    Leader,
    Follower,
}

/// Who sends the operations.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    /// One client, in pipelines.
    Pipelines,
    /// Many clients, each of which waits for every reply.
    Rounds,
}

/// A cluster, and the operation that its clients repeat.
pub struct Workload {
    name: &'static str,
    pub(super) nodes: usize,
    pub(super) partitions: u32,
    pub(super) target: Target,
    pub(super) load: Load,
    /// What comes first, and how many times.
    pub(super) preparation: Option<(u64, Operation)>,
    pub(super) operation: Operation,
    /// Shows at the end that the operations have had their effect.
    pub(super) check: Operation,
}

const SET: Workload = Workload {
    name: "set",
    nodes: 1,
    partitions: 1,
    target: Target::Leader,
    load: Load::Pipelines,
    preparation: None,
    operation: set,
    check: |pipeline, _| pipeline.push(&["DBSIZE"], &format!(":{KEYS}")),
};

const GET: Workload = Workload { name: "get", preparation: Some((KEYS, set)), operation: get, ..SET };

const EVALSHA: Workload = Workload {
    name: "evalsha",
    preparation: Some((1, load_limiter)),
    operation: evalsha,
    check: |pipeline, _| pipeline.push(&["PERSIST", "limit:0"], ":1"),
    ..SET
};

impl Workload {
    /// All workloads.
    pub const ALL: &[Workload] = &[
        GET,
        SET,
        Workload {
            name: "hset",
            operation: hset,
            check: |pipeline, _| pipeline.push(&["HLEN", "hash"], &format!(":{KEYS}")),
            ..SET
        },
        Workload {
            name: "zadd",
            operation: zadd,
            check: |pipeline, _| pipeline.push(&["ZCARD", "zset"], &format!(":{KEYS}")),
            ..SET
        },
        Workload {
            name: "pfadd",
            preparation: Some((FEW_KEYS, fill_hyperloglog)),
            operation: pfadd,
            check: |pipeline, _| pipeline.push(&["PFCOUNT", "hll:0"], ":90"),
            ..SET
        },
        EVALSHA,
        Workload { name: "once-set-3-nodes", nodes: 3, operation: set_once, ..SET },
        Workload { name: "set-transaction", operation: set_in_transaction, ..SET },
        Workload { name: "set-64-partitions", partitions: 64, ..SET },
        Workload { name: "set-3-nodes", nodes: 3, ..SET },
        Workload { name: "set-forwarded", nodes: 3, target: Target::Follower, ..SET },
        Workload { name: "set-3-nodes-64-partitions", nodes: 3, partitions: 64, ..SET },
        Workload { name: "get-forwarded", nodes: 3, target: Target::Follower, ..GET },
        Workload { name: "get-3-nodes-64-partitions", nodes: 3, partitions: 64, ..GET },
        Workload { name: "rounds-set", nodes: 3, load: Load::Rounds, ..SET },
        Workload { name: "rounds-evalsha", nodes: 3, load: Load::Rounds, ..EVALSHA },
        Workload { name: "rounds-set-3-partitions", nodes: 3, partitions: 3, load: Load::Rounds, ..SET },
        Workload { name: "rounds-set-64-partitions", nodes: 3, partitions: 64, load: Load::Rounds, ..SET },
    ];

    /// Its name on the command line and in the record.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }
}

/// Distinct numbers in no particular order.
fn scattered(number: u64) -> u64 {
    number * 7_919 % 100_003
}

fn get(pipeline: &mut Pipeline, number: u64) {
    pipeline.push(&["GET", &format!("key:{}", scattered(number))], &format!("${}\r\n{VALUE}", VALUE.len()));
}

fn set(pipeline: &mut Pipeline, number: u64) {
    pipeline.push(&["SET", &format!("key:{}", scattered(number)), VALUE], "+OK");
}

/// The token is as long as a UUID.
fn set_once(pipeline: &mut Pipeline, number: u64) {
    let token = format!("{number:036}");
    pipeline.push(&["ONCE", &token, "SET", &format!("key:{}", scattered(number)), VALUE], "+OK");
}

fn set_in_transaction(pipeline: &mut Pipeline, number: u64) {
    pipeline.push(&["MULTI"], "+OK");
    pipeline.push(&["SET", &format!("key:{}", scattered(number)), VALUE], "+QUEUED");
    pipeline.push(&["EXEC"], "*1\r\n+OK");
}

fn hset(pipeline: &mut Pipeline, number: u64) {
    pipeline.push(&["HSET", "hash", &format!("f{}", scattered(number)), VALUE], ":1");
}

fn zadd(pipeline: &mut Pipeline, number: u64) {
    let score = scattered(number).to_string();
    pipeline.push(&["ZADD", "zset", &score, &format!("m{score}")], ":1");
}

fn fill_hyperloglog(pipeline: &mut Pipeline, number: u64) {
    let key = format!("hll:{number}");
    let elements: Vec<String> = (0..FIRST_ELEMENTS).map(|element| element.to_string()).collect();
    let words: Vec<&str> = ["PFADD", &key].into_iter().chain(elements.iter().map(String::as_str)).collect();
    pipeline.push(&words, ":1");
}

/// All keys get the same elements, no two of which share a register.
fn pfadd(pipeline: &mut Pipeline, number: u64) {
    let element = FIRST_ELEMENTS + number / FEW_KEYS;
    pipeline.push(&["PFADD", &format!("hll:{}", number % FEW_KEYS), &element.to_string()], ":1");
}

fn load_limiter(pipeline: &mut Pipeline, _: u64) {
    pipeline.push(&["SCRIPT", "LOAD", LIMITER], &format!("${}\r\n{LIMITER_SHA}", LIMITER_SHA.len()));
}

fn evalsha(pipeline: &mut Pipeline, number: u64) {
    let key = format!("limit:{}", number % FEW_KEYS);
    pipeline.push(&["EVALSHA", LIMITER_SHA, "1", &key], &format!(":{}", number / FEW_KEYS + 1));
}
