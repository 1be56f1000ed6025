//! Keys that are written before a long absence, changed during it, and read after it. Every checked command is safe to repeat.
//!
//! | property | must hold |
//! |---|---|
//! | `write-is-kept` | a key has its last value, also if the absent node knew only a deadline that has passed |
//! | `deletion-is-final` | no deleted key, member or counter returns |
//! | `expiry-follows-time` | keys, fields and `ONCE` tokens expire in the time that passes, although no node runs |
//! | `applied-once` | a write that was in flight, or is repeated under a valid token, takes effect once at most |
//! | `transaction-is-resolved` | a transaction whose node has vanished is applied everywhere or nowhere, and releases its locks |

use super::script::Check;
use crate::cluster::transactions::workload::multi;

/// These use Raft, a chain, and leader-follower with `ACKS 1`.
const LINEARIZABLE: [&str; 3] = ["default", "s1", "s2"];
/// Leader-follower with `ACKS 0`.
const ASYNCHRONOUS: &str = "s3";
const GOSSIP: &str = "s4";

/// A property, a command in which `@` stands for a keyspace's prefix, and the allowed replies.
type Row = (&'static str, &'static str, &'static [i64]);

/// Every absence is longer than 100 s, and shorter than 1,000,000 s.
const WRITES: [Row; 8] = [
    ("write-is-kept", "SET @k0-changed x", &[]),
    ("write-is-kept", "SET @k3-deleted x", &[]),
    ("write-is-kept", "INCR @k0-counter", &[]),
    ("write-is-kept", "SADD @k3-members a b", &[]),
    ("write-is-kept", "SET @k0-short x EX 100", &[]),
    ("write-is-kept", "SET @k3-extended x EX 100", &[]),
    ("write-is-kept", "SET @k0-long x EX 1000000", &[]),
    ("write-is-kept", "HSET @k3-fields kept x", &[]),
];
const LINEARIZABLE_WRITES: [Row; 4] = [
    ("write-is-kept", "HSETEX @k3-fields EX 100 FIELDS 1 short x", &[1]),
    ("applied-once", "ONCE short EX 100 INCR @k0-once-short", &[1]),
    ("applied-once", "ONCE hour INCR @k3-once-hour", &[1]),
    ("applied-once", "ONCE long EX 1000000 INCR @k0-once-long", &[1]),
];
const CHANGES: [Row; 5] = [
    ("write-is-kept", "SET @k0-changed xx", &[]),
    ("write-is-kept", "DEL @k3-deleted", &[]),
    ("write-is-kept", "DEL @k0-counter", &[]),
    ("write-is-kept", "SREM @k3-members a", &[]),
    ("write-is-kept", "EXPIRE @k3-extended 1000000", &[1]),
];
const READS: [Row; 7] = [
    ("write-is-kept", "STRLEN @k0-changed", &[2]),
    ("write-is-kept", "EXISTS @k3-extended", &[1]),
    ("write-is-kept", "EXISTS @k0-long", &[1]),
    ("deletion-is-final", "EXISTS @k3-deleted", &[0]),
    ("deletion-is-final", "EXISTS @k0-counter", &[0]),
    ("deletion-is-final", "SCARD @k3-members", &[1]),
    ("applied-once", "LLEN @k0-in-flight", &[0, 1]),
];

fn expand(rows: &[Row], keyspaces: &[&str]) -> Vec<Check> {
    let mut checks = Vec::new();
    for keyspace in keyspaces {
        for (property, command, allowed) in rows {
            let command = command.replace('@', &format!("{keyspace}:"));
            checks.push(Check::new(property, command, allowed).eventual(*keyspace == GOSSIP));
        }
    }
    checks
}

fn everywhere(rows: &[Row]) -> Vec<Check> {
    [expand(rows, &LINEARIZABLE), expand(rows, &[GOSSIP])].concat()
}

pub(in crate::cluster::swarm::themes) fn writes() -> Vec<Check> {
    [everywhere(&WRITES), expand(&LINEARIZABLE_WRITES, &LINEARIZABLE)].concat()
}

/// Waits until a node has the gossip writes, because a deletion removes only those that its replica has seen.
pub(super) fn arrival() -> Vec<Check> {
    let command = "EXISTS @k0-changed @k3-deleted @k0-counter @k3-members @k3-extended";
    expand(&[("write-is-kept", command, &[5])], &[GOSSIP])
}

pub(super) fn writes_in_flight() -> Vec<String> {
    LINEARIZABLE.iter().chain(&[GOSSIP]).map(|keyspace| format!("RPUSH {keyspace}:k0-in-flight x")).collect()
}

pub(super) fn transaction_in_flight() -> Vec<String> {
    multi(LINEARIZABLE.map(|keyspace| format!("RPUSH {keyspace}:k3-abandoned x")))
}

/// Needs the coordinator, and the locks that the abandoned transaction took.
pub(in crate::cluster::swarm::themes) fn transactions() -> Vec<Check> {
    let property = "transaction-is-resolved";
    let rows: [Row; 2] =
        [(property, "PERSIST @k3-abandoned", &[0]), ("applied-once", "LLEN @k3-abandoned", &[0, 1])];
    let mut checks = expand(&rows, &LINEARIZABLE);
    checks.push(Check::new(property, "EXISTS default:k3-abandoned s1:k3-abandoned s2:k3-abandoned", &[0, 3]));
    checks.push(Check::succeeds("MSET default:k0-across x s1:k0-across x s2:k0-across x"));
    checks
}

pub(in crate::cluster::swarm::themes) fn changes() -> Vec<Check> {
    everywhere(&CHANGES)
}

pub(in crate::cluster::swarm::themes) fn linearizable_reads() -> Vec<Check> {
    expand(&READS, &LINEARIZABLE)
}

/// Keys on both sides of any split point, and enough of them for each of two hash partitions.
fn tagged_keys(keyspace: &str, tag: &str) -> impl Iterator<Item = String> {
    (0..4).map(move |number| format!("{keyspace}:k{number}-{tag}"))
}

/// Writes to every keyspace, and needs every partition and the coordinator.
pub(in crate::cluster::swarm::themes) fn tagged_writes(tag: &str) -> Vec<Check> {
    let keyspaces = LINEARIZABLE.into_iter().chain([ASYNCHRONOUS, GOSSIP]);
    let keys = keyspaces.flat_map(|keyspace| tagged_keys(keyspace, tag));
    let mut checks: Vec<Check> = keys.map(|key| Check::succeeds(format!("SET {key} x"))).collect();
    checks.push(Check::succeeds("MSET default:k0-across x s1:k0-across x s2:k0-across x"));
    checks.push(Check::succeeds("DBSIZE"));
    checks
}

/// Writes that need a second copy, for a host that is cut off.
pub(in crate::cluster::swarm::themes) fn lone_writes(tag: &str, has_gossip_acks: bool) -> Vec<Check> {
    let keyspaces = ["default", "s2"].into_iter().chain(has_gossip_acks.then_some(GOSSIP));
    let keys = keyspaces.flat_map(|keyspace| tagged_keys(keyspace, tag));
    keys.map(|key| Check::fails("sibling-is-no-copy", format!("SET {key}-alone x"))).collect()
}

/// Finds those of the [`tagged_writes`] that no failure may lose.
pub(in crate::cluster::swarm::themes) fn tagged_reads(tag: &str) -> Vec<Check> {
    let keys = LINEARIZABLE.into_iter().flat_map(|keyspace| tagged_keys(keyspace, tag));
    keys.map(|key| Check::new("write-is-kept", format!("EXISTS {key}"), &[1])).collect()
}

pub(super) fn reads() -> Vec<Check> {
    [everywhere(&READS), everywhere(&[("expiry-follows-time", "EXISTS @k0-short", &[0])])].concat()
}

/// A token lasts an hour by default.
pub(super) fn expiries(has_hour_passed: bool) -> Vec<Check> {
    let rows: [Row; 4] = [
        ("expiry-follows-time", "HLEN @k3-fields", &[1]),
        ("expiry-follows-time", "ONCE short EX 100 INCR @k0-once-short", &[2]),
        ("expiry-follows-time", "ONCE hour INCR @k3-once-hour", if has_hour_passed { &[2] } else { &[1] }),
        ("applied-once", "ONCE long EX 1000000 INCR @k0-once-long", &[1]),
    ];
    expand(&rows, &LINEARIZABLE)
}
