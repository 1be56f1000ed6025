//! Bounds on memory, deltas and time when several replicas write.

use super::*;
use crate::EvictionPolicy;

fn evict(replicas: &mut Replicas, bytes: u64) {
    let origin = replicas.origin(0);
    let victims = replicas.stores[0].victims(replicas.settings.eviction, bytes, &mut 0, replicas.now_ms);
    let (_, delta) = replicas.stores[0].evict(&victims, origin);
    replicas.deltas.push(delta);
}

fn sadd(members: std::ops::Range<usize>) -> String {
    format!("sadd k {}", members.map(|member| member.to_string()).collect::<Vec<_>>().join(" "))
}

#[test]
fn evicting_the_counts_of_an_absent_writer_frees_their_memory() {
    let mut replicas = Replicas::new();
    replicas.settings.eviction = EvictionPolicy::AllKeysLru;
    for line in ["incr k", "hincrby h f 1", "zincrby z 1 m", "incr expired", "expire expired 1"] {
        replicas.run(1, line);
    }
    replicas.sync();
    replicas.now_ms += 10_000;
    evict(&mut replicas, 1 << 20);
    assert_eq!(replicas.stores[0].memory_bytes(), 0);
    replicas.run(1, "incr k");
    replicas.sync();
    assert_eq!([0, 1, 2].map(|at| replicas.run(at, "get k")), ["2"; 3]);
}

#[test]
fn a_key_that_another_replica_keeps_changing_is_not_idle() {
    for policy in [EvictionPolicy::AllKeysLru, EvictionPolicy::AllKeysLfu] {
        for write in ["incr hot", "hincrby hot f 1", "rpush hot x"] {
            let mut replicas = Replicas::new();
            replicas.settings.eviction = policy;
            for line in [write, "set cold 1", write] {
                replicas.now_ms += 600_000;
                replicas.run(1, line);
                replicas.stores[0].set_merge_clock(policy, replicas.now_ms);
                replicas.sync();
            }
            evict(&mut replicas, 1);
            assert_eq!(replicas.run(0, "keys *"), "hot", "{policy:?}, {write}");
        }
    }
}

#[test]
fn a_deadline_does_not_list_the_writers_of_other_keys() {
    let mut replicas = Replicas::new();
    for writer in 3..200 {
        let origin = replicas.origin(writer);
        replicas.stores[0].execute(&parse(&format!("set k{writer} v")), origin);
    }
    for (line, key) in [("set k v ex 5", "k"), ("expire k7 5", "k7")] {
        replicas.run(0, line);
        assert!(replicas.deltas.last().unwrap().encoded_len() < 64, "{line}");
        assert_eq!(replicas.run(0, &format!("ttl {key}")), "5", "{line}");
    }
}

#[test]
fn listing_keys_is_charged_for_expired_collections() {
    for strings in [0, 100] {
        let mut replicas = Replicas::new();
        replicas.run(0, &sadd(0..5_000));
        replicas.run(0, "expire k 5");
        (0..strings).for_each(|key| drop(replicas.run(0, &format!("set {key} v ex 1"))));
        for line in ["scan 0", "dbsize", "randomkey", "keys *"] {
            let cost_ns = |later_ms| replicas.stores[0].cost_ns(&parse(line), replicas.now_ms + later_ms);
            assert!(cost_ns(0) < 50_000 && cost_ns(10_000) > 900_000, "{line}");
        }
    }
}

#[test]
fn only_a_restore_or_an_upgrade_lifts_the_limit_on_elements() {
    let mut replicas = Replicas::new();
    replicas.settings.is_version_2 = true;
    for members in [0..125_000, 125_000..250_000] {
        let origin = replicas.origin(0);
        replicas.stores[0].execute(&parse(&sadd(members)), origin);
    }
    assert!(replicas.run(0, "sadd k more").contains("holds at most"));
    replicas.settings.is_restoring = true;
    assert_eq!(replicas.run(0, "sadd k more"), "1");
    replicas.settings = Settings::default();
    assert_eq!(replicas.run(0, "sadd k upgraded"), "1");
}

#[test]
fn clearing_many_counters_leaves_room_for_the_write_that_follows() {
    // Each reset repeats the key, so 300 of them exceed 16 MiB.
    let key = "k".repeat(64 << 10);
    for clear in ["expire K 1", "del K"] {
        let mut replicas = Replicas::new();
        (0..300).for_each(|field| drop(replicas.run(1, &format!("hincrby {key} {field} 1"))));
        replicas.deltas.iter().for_each(|delta| replicas.stores[0].apply(delta));
        let mut lines = vec![clear.replace('K', &key), format!("hincrby {key} 7 1")];
        if clear.starts_with("expire") {
            replicas.run(0, &lines.remove(0));
            replicas.now_ms += 10_000;
        }
        let commands: Vec<Command> = lines.iter().map(|line| parse(line)).collect();
        let (batch, origin) = (crate::entry::batch(None, &commands), replicas.origin(0));
        let (Value::Array(replies), delta) = replicas.stores[0].execute(&batch, origin) else { panic!() };
        assert_eq!(replies.last(), Some(&Value::Integer(1)), "{clear}");
        assert!(delta.encoded_len() < 17 << 20);
        assert_eq!(replicas.run(0, &format!("hgetall {key}")), "7=1");
    }
}

#[test]
fn a_value_that_expires_in_parts_stays_hidden_until_it_is_gone() {
    let mut replicas = Replicas::new();
    replicas.run(0, &sadd(0..10));
    replicas.run(0, "expire k 1");
    replicas.now_ms += 10_000;
    for left in [7, 3, 0] {
        let deadline = replicas.stores[0].items.passed_deadline(b"k", replicas.now_ms).unwrap();
        let origin = replicas.origin(0);
        crate::convergent::edit::Edit::new(&mut replicas.stores[0], origin).expire_up_to(b"k", &deadline, 4);
        assert_eq!(replicas.stores[0].items.by_dot().len(), left);
        assert_eq!(replicas.run(0, "exists k"), "0");
    }
}

#[test]
fn a_transaction_that_meets_a_limit_applies_nothing() {
    let mut replicas = Replicas::new();
    replicas.run(0, &format!("set template {}", "x".repeat(1 << 20)));
    replicas.run(0, "set balance 100");
    replicas.run(0, "sadd job a b");
    let before = replicas.stores[0].clone();
    let mut execute = |copies: usize| {
        let mut commands = Vec::from(["decrby balance 30", "del job", "sadd balance x"].map(parse));
        commands.extend((0..copies).map(|number| parse(&format!("copy template copy{number}"))));
        let origin = replicas.origin(0);
        let (reply, delta) = replicas.stores[0].execute(&crate::entry::batch(None, &commands), origin);
        replicas.stores[0].assert_invariants();
        (reply, delta, replicas.stores[0] == before)
    };
    let (reply, delta, is_unchanged) = execute(17);
    assert_eq!(reply, crate::convergent::edit::TOO_LARGE.into());
    assert!(delta.is_empty() && is_unchanged);

    let (Value::Array(replies), delta, _) = execute(1) else { panic!("one copy fits") };
    assert!(matches!(&replies[2], Value::Error(error) if error.code == "WRONGTYPE"));
    replicas.deltas.push(delta);
    replicas.sync();
    assert_eq!(replicas.run(1, "get balance"), "70");
    assert_eq!(replicas.stores[0], replicas.stores[1]);
}
