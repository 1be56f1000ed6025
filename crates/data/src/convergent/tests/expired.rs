//! Write commands that meet an expired value, while another replica has extended its deadline.

use super::{Replicas, parse};
use crate::containment::injected::IN_EXPIRY;

/// A write that creates `k`, a read of it, and that read's reply.
const VALUES: [(&str, &str, &str); 7] = [
    ("set k v", "get k", "v"),
    ("incrby k 7", "get k", "7"),
    ("pfadd k x y", "pfcount k", "2"),
    ("hset k f v", "hgetall k", "f=v"),
    ("sadd k x y", "smembers k", "x,y"),
    ("zadd k 1 x", "zrange k 0 -1", "x"),
    ("rpush k x y", "lrange k 0 -1", "x,y"),
];

/// Commands that find `k` missing and leave it so. Some of them fail, and some write another key.
const MISSES: &str = "getex k ex 99; getex k persist; getdel k; expire k 99; pexpire k 99 gt; persist k; \
    set k v xx; set k v ex 0; incrby k x; hdel k f; srem k x; spop k; smove k set x; zrem k x; zadd k xx 2 x; \
    zpopmin k; bzpopmax k 0; zremrangebyrank k 0 -1; lpop k; blpop k 0; blpop k list 0; lmpop 2 k list left; \
    lpushx k z; linsert k before x z; lset k 0 z; lrem k 0 x; ltrim k 1 0; lmove k list left left; rename k l; \
    copy k l; sunionstore l k set; zunionstore l 2 k set; pfmerge l k";

/// Replica 0 has extended `k`, and replica 1 takes it for expired.
fn extended_elsewhere(write: &str, extension: &str) -> Replicas {
    let mut replicas = Replicas::new();
    for line in [write, "expire k 5", "sadd set s", "rpush list e"] {
        replicas.run(0, line);
    }
    replicas.sync();
    assert_eq!(replicas.run(0, extension), "1");
    replicas.now_ms += 10_000;
    replicas
}

#[test]
fn a_command_that_does_not_write_an_expired_key_keeps_its_value() {
    for (write, read, expected) in VALUES {
        for (miss, extension) in MISSES.split("; ").zip(["expire k 99", "persist k"].into_iter().cycle()) {
            let mut without_key = extended_elsewhere(write, extension);
            without_key.sweep(1);
            let mut replicas = extended_elsewhere(write, extension);
            for line in [miss, "exists k", "dump l", "llen list"] {
                assert_eq!(replicas.run(1, line), without_key.run(1, line), "{write}; {miss}; {line}");
            }
            replicas.stores[1].assert_invariants();
            replicas.settle();
            for at in 0..3 {
                assert_eq!(replicas.run(at, read), expected, "{write}; {miss}");
            }
        }
    }
}

#[test]
fn a_write_or_a_deletion_replaces_an_expired_value() {
    let rows = [
        ("sadd k z", "z"),
        ("smove set k s", "s"),
        ("copy set k", "s"),
        ("del k", ""),
        ("sinterstore k set none", ""),
        ("unlink l k", ""),
        ("set k v pxat 1", ""),
        ("set k 0 nx pxat 1", ""),
    ];
    for (write, ..) in VALUES {
        for (replacement, members) in rows {
            let mut replicas = extended_elsewhere(write, "expire k 99");
            replicas.run(1, replacement);
            replicas.settle();
            for at in 0..3 {
                assert_eq!(replicas.run(at, "smembers k"), members, "{write}; {replacement}");
                replicas.stores[at].assert_invariants();
            }
        }
    }
}

#[test]
fn a_miss_changes_nothing_and_wakes_nobody() {
    let mut replicas = extended_elsewhere("rpush k x", "expire k 99");
    let origin = replicas.origin(1);
    let store = &mut replicas.stores[1];
    let before = store.clone();
    store.items.changed_keys.set_enabled(true);
    store.items.ready_keys.set_enabled(true);
    let (_, delta) = store.execute(&parse("blpop k 0"), origin);
    assert_eq!(delta, super::Delta::default());
    assert_eq!(*store, before);
    assert!(store.items.changed_keys.take().keys.is_empty());
    assert!(store.items.ready_keys.take().keys.is_empty());
}

fn large_set() -> String {
    (0..100).fold("sadd k".to_owned(), |line, member| format!("{line} {member}"))
}

#[test]
fn a_miss_does_not_take_a_large_value_out_of_the_store() {
    for miss in ["spop k", "srem k 1", "lmpop 2 k none left", "expire k 99", "scard k"] {
        let mut replicas = extended_elsewhere(&large_set(), "persist k");
        let removed_before = replicas.stores[1].items.removed_bytes;
        let reply = replicas.run(1, miss);
        assert_eq!(reply, Replicas::new().run(1, miss), "{miss}");
        assert_eq!(replicas.stores[1].items.removed_bytes, removed_before, "{miss}");
        replicas.settle();
        assert_eq!(replicas.run(1, "scard k"), "100", "{miss}");
    }
}

#[test]
fn a_write_or_a_deletion_replaces_a_large_expired_value() {
    for (replacement, count) in
        [("sadd k z", "1"), ("del k", "0"), ("set k v pxat 1", "0"), ("sunionstore k none", "0")]
    {
        let mut replicas = extended_elsewhere(&large_set(), "persist k");
        replicas.run(1, replacement);
        replicas.settle();
        assert_eq!(replicas.run(0, "scard k"), count, "{replacement}");
    }
}

#[test]
fn a_sweep_leaves_out_only_the_key_whose_expiry_panics() {
    let mut replicas = Replicas::new();
    for line in [&format!("set {IN_EXPIRY} v px 5"), "set other v px 9"] {
        replicas.run(0, line);
    }
    replicas.now_ms += 100;
    replicas.sweep(0);
    assert_eq!(replicas.stores[0].key_count(), 1);
    assert!(!replicas.stores[0].needs_sweep(replicas.now_ms, &|_| true));
    assert_eq!(replicas.run(0, &format!("exists {IN_EXPIRY} other")), "0");
}
