//! Conflict rules as tables, and convergence under random delivery.

mod alone;
mod bounds;
mod expired;
mod relocation;

use std::collections::BTreeSet;

use keypact_crdt::Delta as _;
use keypact_crdt::protocol::Wire;
use keypact_ordering::clock::{HybridStamp, ReplicaId};
use keypact_resp::Value;
use proptest::prelude::*;

use super::index::Index;
use super::item::Section;
use super::{CheckpointLoader, CheckpointWriter, Delta, Origin, Settings, Store};
use crate::Command;

const HASH_KEY: [u8; 16] = [7; 16];

struct Replicas {
    stores: [Store; 3],
    deltas: Vec<Delta>,
    now_ms: u64,
    settings: Settings,
}

fn show(value: &Value) -> String {
    let sorted = |mut parts: Vec<String>| {
        parts.sort();
        parts.join(",")
    };
    match value {
        Value::Integer(number) => number.to_string(),
        Value::Null => "nil".into(),
        Value::Array(values) | Value::Set(values) => sorted(values.iter().map(show).collect()),
        Value::Map(pairs) => {
            sorted(pairs.iter().map(|(field, value)| format!("{}={}", show(field), show(value))).collect())
        }
        Value::Simple(text) => (*text).into(),
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into(),
        other => format!("{other:?}"),
    }
}

/// Keeps the order of lists and sorted sets.
fn show_reply(line: &str, value: &Value) -> String {
    match value {
        Value::Array(values) if line.starts_with(['l', 'z']) => {
            values.iter().map(show).collect::<Vec<_>>().join(",")
        }
        other => show(other),
    }
}

fn parse(line: &str) -> Command {
    let mut command = Command::from_parts(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap();
    command.revise();
    command
}

fn round_trip(delta: &Delta) -> Delta {
    let mut bytes = Vec::new();
    delta.encode(&mut bytes);
    assert_eq!(bytes.len(), delta.encoded_len());
    let decoded = Delta::decode(bytes.into()).unwrap();
    assert_eq!(&decoded, delta);
    decoded
}

fn chunks(store: &Store) -> Vec<bytes::Bytes> {
    let mut writer = CheckpointWriter::new(store);
    std::iter::from_fn(|| writer.next_chunk(50)).collect()
}

fn load(chunks: &[bytes::Bytes]) -> Option<Store> {
    let mut loader = CheckpointLoader::new(HASH_KEY);
    chunks.iter().try_for_each(|chunk| loader.chunk(chunk)).ok()?;
    loader.finish().ok()
}

impl Replicas {
    fn new() -> Replicas {
        Replicas {
            stores: std::array::from_fn(|_| Store::new(HASH_KEY)),
            deltas: Vec::new(),
            now_ms: 1_000_000,
            settings: Settings::default(),
        }
    }

    fn origin(&self, at: usize) -> Origin {
        let stamp = HybridStamp { wall_ms: self.now_ms, count: self.deltas.len() as u32 };
        Origin::new(ReplicaId(at as u64 + 1), stamp, self.now_ms, self.deltas.len() as u64)
            .with(self.settings)
    }

    fn run(&mut self, at: usize, line: &str) -> String {
        let command = parse(line);
        let origin = self.origin(at);
        let (reply, delta) = self.stores[at].execute(&command, origin);
        assert!(command.spec().is_write() || delta.is_empty());
        self.deltas.push(round_trip(&delta));
        show_reply(line, &reply)
    }

    fn sweep(&mut self, at: usize) {
        let origin = self.origin(at);
        let delta = self.stores[at].sweep(origin, self.now_ms, &|replica| replica == origin.replica);
        self.deltas.push(round_trip(&delta));
    }

    fn sync(&mut self) {
        for store in &mut self.stores {
            self.deltas.iter().rev().for_each(|delta| store.apply(delta));
        }
    }

    fn settle(&mut self) {
        for _ in 0..2 {
            self.sync();
            (0..3).for_each(|at| self.sweep(at));
        }
        self.sync();
    }

    fn repair(&mut self, from: usize, to: usize) {
        let (snapshot, seen, mut cursor) =
            (self.stores[from].clone(), self.stores[to].version().clone(), None);
        loop {
            let (part, next) = snapshot.repair_part(&seen, cursor, 60);
            while !self.stores[to].apply_step(&round_trip(&part)) {}
            cursor = next;
            if cursor.is_none() {
                return;
            }
        }
    }
}

/// Steps at replicas `a` and `b` (`wait` is 10 s), a read, and its result everywhere after convergence.
const CONFLICTS: &[(&str, &str, &str)] = &[
    ("b set k 1; a set k 2", "get k", "2"),
    ("a set k 1; sync; a set k 2; b del k", "get k", "2"),
    ("a incr k; b incrby k 5; a decr k", "get k", "5"),
    ("a set k 10; sync; a incr k; b incr k", "get k", "12"),
    ("a incrby k 5; sync; b del k; a incr k", "get k", "1"),
    ("a incrby k 5; sync; b del k; a incr k; sync; b del k; a incrby k 2", "get k", "2"),
    ("a incrby k 5; sync; b del k; sync; a incr k", "get k", "1"),
    ("a incrby k 5; sync; b set k 100; a incr k", "get k", "101"),
    ("a set k text; b incr k", "get k", "text"),
    ("a set k 0 ex 5 nx; a incr k; b set k 0 ex 5 nx; b incrby k 2", "get k", "3"),
    ("a set k 0 ex 5 nx; a incr k; b set k 0 ex 5 nx; b incr k; wait", "exists k", "0"),
    (
        "a set k 0 ex 5 nx; b incr k; sync; wait; a set k 0 ex 5 nx; a incr k; b set k 0 ex 5 nx; b incr k",
        "get k",
        "2",
    ),
    ("a set k 0 ex 5 nx; a incr k; wait; b set k 0 ex 5 nx; b incr k; sync; wait", "exists k", "0"),
    ("a set k 0 ex 5 nx; b set k text", "ttl k", "-1"),
    ("a incr k; a expire k 5; b set k text; sync; a rename k l; wait", "get l", "text"),
    ("a rpush k x; sync; a rename k l; b rename k l", "llen l", "2"),
    ("a set k 7; b set k 0 nx; b incr k", "get k", "8"),
    ("a set k 1 ex 5 nx; b set k token nx", "exists k", "0"),
    ("a incrby k 9223372036854775807; b incr k", "get k", "9223372036854775808"),
    ("a sadd k x y; sync; a srem k x y; b sadd k x", "smembers k", "x"),
    ("a sadd k x y; b sadd k y z", "scard k", "3"),
    ("a hset k f 1 g 1; sync; a del k; b hset k g 2 h 3", "hgetall k", "g=2,h=3"),
    ("a hincrby k f 5; sync; b hdel k f; a hincrby k f 2", "hget k f", "2"),
    ("a set k v; b hset k f v", "type k", "string"),
    ("a hset k f v; b sadd k x", "type k", "hash"),
    ("a hset k f v; b sadd k x; sync; a hdel k f", "exists k", "0"),
    ("a mset k 1 l 2; sync; a flushdb; b set m 3", "keys *", "m"),
    ("a set k v ex 5; sync; wait", "dbsize", "0"),
    ("a set k old ex 5; b set k new", "ttl k", "-1"),
    ("a set k old ex 5; b set k new; sync; wait", "get k", "new"),
    ("a sadd k x; a expire k 5; sync; b sadd k y; wait", "exists k", "0"),
    ("a set k v; sync; a expire k 50; b expire k 5; wait", "ttl k", "40"),
    ("a set k v ex 5; sync; a expire k 50; wait; b get k", "get k", "v"),
    ("a set k 1 ex 5; sync; a persist k; b incr k; wait", "get k", "2"),
    ("a sadd k x; sync; a expire k 5; b sadd k y; wait", "exists k", "0"),
    ("a hset k f 1; a expire k 5; b hset k g 1; b hincrby k f 1; wait", "exists k", "0"),
    ("a sadd k x; a expire k 5; wait; b sadd k y", "smembers k", "y"),
    ("a incr k; sync; a expire k 5; b incr k; wait; b incr k", "exists k", "0"),
    ("a incr k; a expire k 5; wait; b incrby k 7", "get k", "7"),
    ("a set k 1 ex 5; b set k 10; b incr k; wait", "get k", "11"),
    ("a set k v; sync; a expire k 5; b del k; sync; b sadd k x", "ttl k", "-1"),
    ("a rpush k x; a expire k 5; b rpush k y; wait; b rpush k z", "lrange k 0 -1", "z"),
    ("b zadd k 2 m; a zadd k 1 m 3 n", "zrange k 0 -1 withscores", "m,1,n,3"),
    ("a zadd k 1 m 3 n; sync; a zincrby k 1.5 m; b zincrby k 1 m", "zrange k 0 -1 withscores", "n,3,m,3.5"),
    ("a zincrby k 4 m; sync; b zrem k m; a zincrby k 2 m", "zrange k 0 -1 withscores", "m,2"),
    ("a zadd k 1 m 2 n; sync; a del k; b zadd k 1 m", "zrange k 0 -1", "m"),
    ("a zadd k inf m; b zincrby k -1 m", "zscore k m", "inf"),
    ("a rpush k x; sync; a rpush k 1; b rpush k 3; a rpush k 2; b rpush k 4", "lrange k 0 -1", "x,1,2,3,4"),
    ("a rpush k x y; sync; a lpop k; b lpop k", "lrange k 0 -1", "y"),
    ("a rpush k x y; sync; a del k; b linsert k after x z", "lrange k 0 -1", "z"),
    ("a rpush k x y; sync; b lset k 0 1; a lset k 0 2", "lrange k 0 -1", "2,y"),
    ("a rpush k x; b zadd k 1 m; sync; a zpopmin k", "exists k", "0"),
    ("a set k 1; sync; a incrbyfloat k 0.1; b incr k; b incrbyfloat k 0.2", "get k", "2.3"),
    ("a hincrbyfloat k f 1e15; sync; b hdel k f; a hincrbyfloat k f 0.5", "hget k f", "0.5"),
    ("a sadd k x; sync; a rename k l; b sadd k y", "sunion k l", "x,y"),
    ("a incrby k 5; sync; b rename k l; a incr k", "mget k l", "1,5"),
    ("a sadd k x; a sadd l old; sync; a sunionstore l k; b sadd l y", "smembers l", "x,y"),
    ("a sadd k x; sync; a copy k l; b srem k x", "exists k", "0"),
    ("a sadd k x y; sync; a smove k l x; b srem k y", "sunion k l", "x"),
    ("a hset k f v; a expire k 5; a rename k l; wait", "exists k l", "0"),
    ("a pfadd k x y; b pfadd k y z", "pfcount k", "3"),
    ("a pfadd k x; b set k text", "get k", "text"),
];

/// The deadlines of cluster version 2 keep their meaning after an upgrade.
const VERSION_2_CONFLICTS: &[(&str, &str, &str)] = &[
    ("a sadd k x; sync; a expire k 5; b sadd k y; wait", "smembers k", "y"),
    ("a incrby k 5; sync; b expire k 5; a incr k; wait", "get k", "1"),
    ("a set k v; sync; a expire k 5; b del k; b sadd k x", "ttl k", "-1"),
];

#[test]
fn conflicts_resolve_as_documented() {
    for conflict @ (steps, read, expected) in CONFLICTS.iter().chain(VERSION_2_CONFLICTS) {
        let mut replicas = Replicas::new();
        replicas.settings.is_version_2 = VERSION_2_CONFLICTS.contains(conflict);
        for step in steps.split("; ") {
            match step.split_once(' ') {
                Some((at, line)) => drop(replicas.run(usize::from(at == "b"), line)),
                None if step == "sync" => replicas.sync(),
                None => replicas.now_ms += 10_000,
            }
        }
        replicas.settings.is_version_2 = false;
        for converge in [Replicas::sync, Replicas::settle] {
            converge(&mut replicas);
            (0..3).for_each(|at| assert_eq!(replicas.run(at, read), *expected, "{steps}"));
        }
    }
}

#[test]
fn damaged_checkpoints_are_refused_or_keep_their_items() {
    let mut replicas = Replicas::new();
    WRITES[1..].iter().for_each(|line| drop(replicas.run(0, &line.replace('K', &line[..3]))));
    let bytes = chunks(&replicas.stores[0]).concat();
    for at in 0..bytes.len() {
        assert!(load(&[bytes[..at].to_vec().into()]).is_none());
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x15;
        assert!(
            load(&[damaged.into()]).is_none_or(|store| store.state_hash() == replicas.stores[0].state_hash())
        );
    }
}

const WRITES: &[&str] = &[
    "flushdb",
    "set K 1",
    "set K text",
    "set K 2 ex 3",
    "set K 0 ex 3 nx",
    "incr K",
    "decrby K 7",
    "del K",
    "expire K 2",
    "persist K",
    "sadd K a b c d e f",
    "sadd K a",
    "srem K a b",
    "spop K",
    "hset K a 1 b 2 c 3",
    "hincrby K a 2",
    "hdel K a",
    "mset K 1 k0 2",
    "rpush K a b c",
    "lpush K d a",
    "linsert K after a e",
    "lset K 1 f",
    "lpop K",
    "lrem K -1 a",
    "zadd K 1 a 2.5 b 0 c",
    "zincrby K 0.1 a",
    "zincrby K -3 b",
    "zpopmin K",
    "zrem K a",
    "incrbyfloat K 0.25",
    "hincrbyfloat K a 1.5",
    "pfadd K a b",
    "rename K k1",
    "copy k0 K replace",
    "smove K k2 a",
];

fn assert_sizes(store: &Store) {
    store.assert_invariants();
    let items =
        || store.items.by_dot().iter_from(0).map(|entry| &entry.item).filter(|item| item.section.is_value());
    let keys: BTreeSet<_> = items().map(|item| item.key()).collect();
    assert_eq!(store.key_count(), keys.len());
    for (key, section) in keys
        .into_iter()
        .flat_map(|key| [Section::Set, Section::Hash, Section::SortedSet, Section::List].map(|it| (key, it)))
    {
        let fields =
            items().filter(|item| item.key() == key && item.section == section).map(|item| item.field());
        assert_eq!(store.items.section_len(key, section), fields.collect::<BTreeSet<_>>().len());
        if section > Section::Set {
            assert_eq!(store.items.ranking(key, section).len(), store.items.section_len(key, section));
        }
    }
}

proptest! {
    #[test]
    fn replicas_converge(steps in prop::collection::vec((0..12, 0..3_usize, 0..10_000_usize), 1..80)) {
        let mut replicas = Replicas::new();
        for (action, at, pick) in steps {
            match action {
                0..3 if !replicas.deltas.is_empty() => {
                    replicas.stores[at].apply(&replicas.deltas[pick % replicas.deltas.len()]);
                }
                3 => replicas.repair(pick % 3, at),
                4 => {
                    replicas.now_ms += 1_000;
                    replicas.sweep(at);
                }
                5 => replicas.stores[at] = load(&chunks(&replicas.stores[at])).unwrap(),
                _ => drop(replicas.run(at, &WRITES[pick % WRITES.len()].replace('K', &format!("k{}", pick % 3)))),
            }
            assert_sizes(&replicas.stores[at]);
        }
        // Repairs alone must reach the state that all deltas describe.
        let mut all = Delta::default();
        replicas.deltas.iter().for_each(|delta| all.join(delta.clone()));
        for (from, to) in [(1, 0), (2, 0), (0, 1), (0, 2)] {
            replicas.repair(from, to);
        }
        for store in &replicas.stores {
            prop_assert!(store.items.by_dot().iter_from(0).map(|entry| &entry.item).eq(&all.items));
            prop_assert!(store == &replicas.stores[0] && store.state_hash() == replicas.stores[0].state_hash());
        }
        for read in ["get K", "hgetall K", "lrange K 0 -1", "zrange K 0 -1 withscores", "pttl K"] {
            for key in ["k0", "k1", "k2"] {
                let [a, b, c] = [0, 1, 2].map(|at| replicas.run(at, &read.replace('K', key)));
                prop_assert!(a == b && b == c, "{read}: {a}, {b}, {c}");
            }
        }
        replicas.run(0, "del k0 k1 k2");
        replicas.settle();
        prop_assert!(replicas.stores.iter().all(|store| store.memory_bytes() == 0), "deletion leaves nothing behind");
    }

    /// Each increment is a distinct power of two, so the sum shows exactly which ones survived.
    #[test]
    fn a_counter_keeps_the_increments_that_no_deletion_observed(
        steps in prop::collection::vec((0..6, 0..3_usize, 0..3_usize), 1..60),
    ) {
        let (mut replicas, mut seen, mut deleted) = (Replicas::new(), [0_u64; 3], [0_u64; 3]);
        for (bit, (action, at, from)) in steps.into_iter().enumerate() {
            match action {
                0 => {
                    replicas.run(at, "del k");
                    deleted[at] = seen[at];
                }
                1 => replicas.sweep(at),
                2 | 3 => {
                    replicas.repair(from, at);
                    seen[at] |= seen[from];
                    deleted[at] |= deleted[from];
                }
                _ => {
                    replicas.run(at, &format!("incrby k {}", 1_u64 << bit));
                    seen[at] |= 1 << bit;
                }
            }
            prop_assert_eq!(replicas.run(at, "get k").parse().unwrap_or(0), seen[at] & !deleted[at]);
        }
    }

    #[test]
    fn an_index_matches_a_vector(numbers in prop::collection::vec(0..500_u32, 0..200)) {
        let (mut index, mut model) = (Index::default(), Vec::new());
        for &number in &numbers {
            index.insert(index.rank(|other| *other < number), number);
            model.insert(model.partition_point(|other| *other < number), number);
        }
        let snapshot = index.clone();
        for number in numbers {
            prop_assert_eq!(index.remove(index.rank(|other| *other < number)), number);
        }
        prop_assert!(index.get(0).is_none() && snapshot.iter_from(0).eq(&model));
    }
}

#[test]
fn a_scan_starts_over_from_the_cursor_of_another_kind_of_keyspace() {
    let mut replicas = Replicas::new();
    let members: Vec<String> = (0..10_000).map(|member| member.to_string()).collect();
    replicas.run(0, &format!("sadd k {}", members.join(" ")));
    let mut cursor = u64::from(u32::MAX);
    let mut found = 0;
    while cursor != 0 {
        let mut command = parse(&format!("sscan k {cursor} count 3"));
        command.mark_version_5(Some(usize::MAX));
        let origin = replicas.origin(0);
        let (reply, _) = replicas.stores[0].execute(&command, origin);
        let Value::Array(page) = reply else { panic!("not a page: {reply:?}") };
        let [Value::Bulk(next), Value::Array(members)] = &page[..] else { panic!("not a page: {page:?}") };
        cursor = str::from_utf8(next).unwrap().parse().unwrap();
        found += members.len();
        assert!(cursor == 0 || u32::try_from(cursor).is_err(), "another keyspace would continue at {cursor}");
    }
    assert_eq!(found, members.len());
}
