//! Copies between gossip and logged groups under concurrent writes, and the commands of a relocation.

use keypact_crdt::protocol::Wire;
use keypact_ordering::clock::{DotContext, ReplicaId};
use keypact_resp::Value;

use super::{Replicas, WRITES, parse, round_trip, show, show_reply};
use crate::convergent::relocation::{Context, Copier, Next, Relocation};
use crate::entry::relocation::{self, Format, Selector};
use crate::{Command, Partition};

const KEYS: [&str; 6] = ["k0", "k1", "a:0", "a:1", "a:2", "a:3"];

pub(super) fn draw(random: &mut u64, bound: usize) -> usize {
    *random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    (*random >> 33) as usize % bound
}

fn members(count: usize) -> String {
    (0..count).map(|number| format!("m{number}")).collect::<Vec<_>>().join(" ")
}

/// Runs a command of a relocation at replica 0, which has its peers' writes up to `synced_ms`.
fn relocate(replicas: &mut Replicas, state: &mut Relocation, command: &Command, synced_ms: u64) -> Value {
    if !Relocation::takes(command) {
        let origin = replicas.origin(0);
        return replicas.stores[0].execute(command, origin).0;
    }
    let context = Context { writer: ReplicaId(1), now_ms: replicas.now_ms, synced_ms };
    let mut next = state.start(command, &replicas.stores[0], context);
    loop {
        let mut change = match next {
            Next::Reply(reply) => return reply,
            Next::Change(change) => change,
        };
        let origin = replicas.origin(0);
        let delta = change.run(&mut replicas.stores[0], origin);
        replicas.deltas.push(round_trip(&delta));
        next = state.resume(change);
    }
}

/// A source or a target: replica 0 of `replicas`, or else `partition`.
struct Group {
    replicas: Replicas,
    state: Relocation,
    partition: Option<Partition>,
}

impl Group {
    fn new(format: Format) -> Group {
        let partition = (format == Format::Logged).then(|| Partition::new([3; 16]));
        Group { replicas: Replicas::new(), state: Relocation::default(), partition }
    }

    fn apply(&mut self, command: &Command) -> Value {
        let now_ms = self.replicas.now_ms;
        match &mut self.partition {
            Some(partition) => partition.apply(partition.applied_index() + 1, now_ms, now_ms, command),
            None => relocate(&mut self.replicas, &mut self.state, command, now_ms),
        }
    }

    fn run(&mut self, at: usize, line: &str) -> String {
        if self.partition.is_some() {
            show_reply(line, &self.apply(&parse(line)))
        } else {
            self.replicas.run(at, line)
        }
    }

    fn describe(&mut self, at: usize, key: &str) -> [String; 2] {
        let read = match &*self.run(at, &format!("type {key}")) {
            "hash" => "hgetall",
            "set" => "smembers",
            "list" | "zset" => {
                let reads = ["lrange K 0 -1", "zrange K 0 -1 withscores"]
                    .map(|line| self.run(at, &line.replace('K', key)));
                return [reads.concat(), self.run(at, &format!("pexpiretime {key}"))];
            }
            _ => "get",
        };
        [read, "pexpiretime"].map(|name| format!("{name} {}", self.run(at, &format!("{name} {key}"))))
    }

    /// A write, a delivery, a repair or a sweep.
    fn disturb(&mut self, random: &mut u64) {
        let (at, key) = (draw(random, 3), KEYS[draw(random, KEYS.len())]);
        let (is_gossip, replicas) = (self.partition.is_none(), &mut self.replicas);
        let line = match draw(random, 16) {
            0..4 if is_gossip && !replicas.deltas.is_empty() => {
                let back = draw(random, replicas.deltas.len().min(12));
                return replicas.stores[at].apply(&replicas.deltas[replicas.deltas.len() - 1 - back]);
            }
            4 | 5 if is_gossip => return replicas.repair(draw(random, 3), at),
            6 if is_gossip => return replicas.sweep(at),
            7 => format!(
                "{} K {}",
                ["sadd", "srem", "hset", "hdel", "rpush", "lpush"][draw(random, 6)],
                members(2 + 2 * draw(random, 15))
            ),
            8 => "expire K 1".into(),
            // A flush ends the copy of a logged source.
            9 if is_gossip && draw(random, 8) == 0 => WRITES[0].into(),
            _ => WRITES[1 + draw(random, WRITES.len() - 1)].into(),
        };
        self.run(at, &line.replace('K', key));
    }
}

/// Whenever the source is drained, the target must show what it shows. In between, imports lag while deadlines pass.
fn check_copy(from: Format, to: Format, seed: u64) {
    let (mut source, mut target, mut random) = (Group::new(from), Group::new(to), seed);
    let prefix = ["", "a:"][seed as usize % 2];
    let selector = if prefix.is_empty() { Selector::All } else { Selector::Prefix(prefix.into()) };
    (0..40).for_each(|_| source.disturb(&mut random));
    let mut copier = Copier::new(&selector);
    source.partition.iter_mut().for_each(|partition| partition.walker().begin_copy(1, selector.clone(), to));
    assert!(target.apply(&relocation::open(1, None, &[])).is_ok());
    assert!(target.apply(&relocation::import(9, 0, &[])).is_ok());
    let (mut unsent, mut number) = (Vec::new(), 1);
    for step in 1..=150 {
        if draw(&mut random, 6) == 0 {
            source.replicas.now_ms += 701;
            target.replicas.now_ms += 701;
        }
        (0..draw(&mut random, 4)).for_each(|_| source.disturb(&mut random));
        let is_checked = step % 15 == 0;
        loop {
            let (max_bytes, now_ms) = (1 + draw(&mut random, 1_500), source.replicas.now_ms);
            let emit = &mut |_: &[u8], bytes: &[u8]| unsent.extend_from_slice(bytes);
            let status = match &mut source.partition {
                Some(partition) => partition.walker().copy_step(1, max_bytes, emit).unwrap(),
                None => copier.step(&mut source.replicas.stores[0], max_bytes, now_ms, emit),
            };
            assert!(!status.is_drained || status.walked_permille == 1000);
            if status.is_drained || !is_checked {
                break;
            }
        }
        let len = if is_checked { unsent.len() } else { draw(&mut random, unsent.len() + 1) };
        let reply = target.apply(&relocation::import(9, number, unsent.drain(..len).as_slice()));
        assert!(reply.is_ok(), "seed {seed}, step {step}: {reply:?}");
        number += 1;
        if is_checked {
            target.replicas.repair(0, 1);
            for key in KEYS {
                let expected = source.describe(0, if key.starts_with(prefix) { key } else { "absent" });
                assert_eq!(target.describe(1, key), expected, "seed {seed}, step {step}, key {key}");
            }
        }
    }
}

#[test]
fn gossip_is_copied_to_gossip() {
    (0..30).for_each(|seed| check_copy(Format::Convergent, Format::Convergent, seed));
}

#[test]
fn gossip_is_copied_to_a_logged_group() {
    (30..42).for_each(|seed| check_copy(Format::Convergent, Format::Logged, seed));
}

#[test]
fn a_logged_group_is_copied_to_gossip() {
    (42..54).for_each(|seed| check_copy(Format::Logged, Format::Convergent, seed));
}

/// The stream until the source is drained, and the number of steps.
fn drain(copier: &mut Copier, source: &mut Replicas) -> (Vec<u8>, usize) {
    let (mut stream, now_ms) = (Vec::new(), source.now_ms);
    let emit = &mut |_: &[u8], bytes: &[u8]| stream.extend_from_slice(bytes);
    let steps = (1..).find(|_| copier.step(&mut source.stores[0], 8 << 10, now_ms, emit).is_drained);
    (stream, steps.unwrap())
}

fn import_all(target: &mut Group, streams: &[&[u8]]) {
    for (number, stream) in (0..).zip([&[][..]].iter().chain(streams)) {
        assert!(target.apply(&relocation::import(9, number, stream)).is_ok());
    }
}

#[test]
fn every_conflict_arrives_as_its_result() {
    for (steps, read, expected) in super::CONFLICTS {
        let (mut source, mut copier, mut streams) =
            (Replicas::new(), Copier::new(&Selector::All), Vec::new());
        for step in steps.split("; ").chain(["sync"]) {
            match step.split_once(' ') {
                Some((at, line)) => drop(source.run(usize::from(at == "b"), line)),
                None if step == "sync" => source.sync(),
                None => source.now_ms += 10_000,
            }
            streams.push(drain(&mut copier, &mut source).0);
        }
        let mut target = Group::new(Format::Convergent);
        target.replicas.now_ms = source.now_ms;
        import_all(&mut target, &streams.iter().map(Vec::as_slice).collect::<Vec<_>>());
        assert_eq!(target.run(0, read), *expected, "{steps}");
    }
}

#[test]
fn large_lists_and_sorted_sets_are_patched_in_both_directions() {
    let scored: Vec<_> = (0..1_500).map(|number| format!("{number}.5 m{number}")).collect();
    let fill = format!("rpush k0 {}; zadd k1 {}; expire k0 99", members(4_000), scored.join(" "));
    let changes =
        "lpop k0 3; rpush k0 x y; linsert k0 after m2000 z; lset k0 9 w; zincrby k1 -900 m999; zrem k1 m5";
    for (from, to) in [(Format::Logged, Format::Convergent), (Format::Convergent, Format::Logged)] {
        let (mut source, mut target, mut copier) =
            (Group::new(from), Group::new(to), Copier::new(&Selector::All));
        source.partition.iter_mut().for_each(|partition| partition.walker().begin_copy(1, Selector::All, to));
        let [first, patch] = [&fill, changes].map(|lines| {
            lines.split("; ").for_each(|line| drop(source.run(0, line)));
            let Some(partition) = &mut source.partition else {
                return drain(&mut copier, &mut source.replicas).0;
            };
            let mut stream = Vec::new();
            while !partition
                .walker()
                .copy_step(1, 8 << 10, &mut |_, bytes| stream.extend_from_slice(bytes))
                .unwrap()
                .is_drained
            {}
            stream
        });
        assert!(patch.len() < first.len() / 8, "{} of {} bytes", patch.len(), first.len());
        assert!(target.apply(&relocation::open(1, None, &[])).is_ok());
        import_all(&mut target, &[&first, &patch]);
        KEYS.iter().for_each(|key| assert_eq!(target.describe(0, key), source.describe(0, key)));
    }
}

#[test]
fn a_large_value_is_sent_in_steps_and_then_only_its_changes() {
    let (mut source, mut copier) = (Replicas::new(), Copier::new(&Selector::All));
    source.run(0, &format!("sadd big {}", members(4_000)));
    let (first, steps) = drain(&mut copier, &mut source);
    assert!(steps > 4, "{steps} steps");
    source.run(0, "sadd big new m7");
    source.run(0, "srem big m9");
    let (patch, steps) = drain(&mut copier, &mut source);
    assert!(steps == 1 && patch.len() < 100, "{steps} steps, {} bytes", patch.len());
    let mut target = Group::new(Format::Convergent);
    import_all(&mut target, &[&first, &patch]);
    assert_eq!(target.run(0, "smembers big"), source.run(0, "smembers big"));
    assert!(target.replicas.deltas.iter().all(|delta| keypact_crdt::Delta::encoded_len(delta) < 2 << 10));
}

#[test]
fn a_hot_hash_is_patched_although_its_earlier_deadlines_have_passed() {
    let (mut source, mut target) = (Group::new(Format::Logged), Group::new(Format::Convergent));
    assert_eq!(source.run(0, &format!("hset h {}", members(1_200))), "600");
    source.partition.as_mut().unwrap().walker().begin_copy(1, Selector::All, Format::Convergent);
    let mut streams = Vec::new();
    for round in 0..5 {
        source.run(0, &format!("hset h m0 {round}"));
        source.run(0, "pexpire h 4000");
        let (partition, mut stream) = (source.partition.as_mut().unwrap(), Vec::<u8>::new());
        let emit = &mut |_: &[u8], bytes: &[u8]| stream.extend_from_slice(bytes);
        while !partition.walker().copy_step(1, 1 << 16, emit).unwrap().is_drained {}
        assert!(round == 0 || stream.len() < 300, "round {round}: {} bytes", stream.len());
        streams.push(stream);
        source.replicas.now_ms += 3_000;
    }
    target.replicas.now_ms = source.replicas.now_ms;
    import_all(&mut target, &streams.iter().map(Vec::as_slice).collect::<Vec<_>>());
    target.replicas.repair(0, 1);
    assert_eq!(target.run(1, "hlen h"), "600");
    assert_eq!(target.describe(1, "h"), source.describe(0, "h"));
}

#[test]
fn imported_counters_keep_adding_up() {
    let (mut source, mut target) = (Replicas::new(), Group::new(Format::Convergent));
    let increment = |replicas: &mut Replicas| {
        for (at, line) in (0..3).flat_map(|at| [(at, "incr n"), (at, "hincrby h f 2")]) {
            replicas.run(at, line);
        }
        replicas.sync();
    };
    increment(&mut source);
    import_all(&mut target, &[&drain(&mut Copier::new(&Selector::All), &mut source).0]);
    target.replicas.sync();
    increment(&mut target.replicas);
    assert_eq!([target.run(2, "get n"), target.run(1, "hget h f")], ["6", "12"]);
}

#[test]
fn an_import_restarts_unless_it_continues_where_it_began() {
    let mut source = Replicas::new();
    source.run(0, "set k v");
    let stream = drain(&mut Copier::new(&Selector::All), &mut source).0;
    let is_restart = |reply: &Value| matches!(reply, Value::Error(_)) && show(reply).contains("RESTART");
    let (import, seal) = (relocation::import, |number| relocation::seal(9, number, 1, 1, 0));
    let cases = [
        vec![import(8, 1, &stream)],
        vec![import(9, 3, &stream)],
        vec![import(9, 2, &[0; 17])],
        vec![import(9, 2, &stream[..5]), seal(3)],
        vec![relocation::activate(None), import(9, 2, &stream)],
    ];
    for commands in cases {
        let mut target = Group::new(Format::Convergent);
        import_all(&mut target, &[&stream]);
        let replies: Vec<bool> = commands.iter().map(|command| is_restart(&target.apply(command))).collect();
        assert_eq!(replies.iter().position(|failed| *failed), Some(commands.len() - 1), "{commands:?}");
    }
    let mut target = Group::new(Format::Convergent);
    import_all(&mut target, &[&stream]);
    let version = target.replicas.stores[0].version().clone();
    assert!(target.apply(&import(9, 1, &stream)).is_ok(), "a repeat");
    let Value::Bulk(sealed) = target.apply(&seal(2)) else { panic!("a seal replies with a version") };
    assert_eq!(DotContext::decode(sealed.to_vec().into()).unwrap(), version);
    let rejoined = Context { writer: ReplicaId(7), now_ms: 0, synced_ms: 0 };
    let next = target.state.start(&seal(3), &target.replicas.stores[0], rejoined);
    assert!(matches!(next, Next::Reply(reply) if is_restart(&reply)));
}

#[test]
fn a_trim_deletes_the_prefix_at_all_replicas_and_waits_for_their_writes() {
    let (mut replicas, mut state, selector) =
        (Replicas::new(), Relocation::default(), Selector::Prefix("a:".into()));
    for number in 0..40 {
        replicas.run(0, &format!("mset a:{number} 1 b:{number} 1"));
    }
    replicas.run(1, &format!("sadd a:late {}", members(30)));
    let (trim, now_ms) = (relocation::trim(4, 5, &selector, false), replicas.now_ms);
    let estimate = relocate(&mut replicas, &mut state, &relocation::estimate(&selector), 0);
    let bytes = replicas.stores[0].memory_bytes() as i64 / 2;
    assert_eq!(estimate, Value::Array([40, bytes, 40].map(Value::Integer).into()));
    for step in 0..25 {
        assert_eq!(relocate(&mut replicas, &mut state, &trim, now_ms - 1), Value::Integer(1));
        assert!(step > 0 || replicas.stores[0].key_count() >= 72, "one command examines 8 keys");
    }
    replicas.sync();
    assert!((0..25).any(|_| relocate(&mut replicas, &mut state, &trim, now_ms) == Value::Integer(0)));
    replicas.sync();
    assert_eq!([replicas.run(2, "keys a:*"), replicas.run(2, "dbsize")], ["", "40"]);
}
