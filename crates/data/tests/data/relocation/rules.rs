//! Fences, trims and imports, which may be delayed, repeated or lost.

use keypact_data::relocation::{activate, estimate, fence, import, open, seal, trim, unfence};
use keypact_data::script::{self, Call};
use keypact_data::transaction::{locks_of, partition_lock};
use keypact_data::{EventClasses, EvictionPolicy};
use keypact_partitioning::range::KeyOrder;

use super::*;

fn prefix() -> Selector {
    Selector::Prefix(b"p:".to_vec())
}

/// A range partition with the keys `a` and `b`, and `count` keys with the prefix `p:`.
fn source(count: usize) -> Replica {
    let mut source = Replica::new();
    source.partition.initialize(&entry::set_range(KeyOrder::Bytes, None, None));
    let pairs: String = (0..count).map(|index| format!(" p:{index} 1")).collect();
    run(&mut source, &format!("MSET a 1 b 1{pairs}"), "+OK");
    source
}

#[test]
fn a_fence_stops_the_selected_keys_until_its_epoch_is_closed() {
    let mut source = source(3);
    source.run("PEXPIRE p:1 10");
    source.apply(&entry::watch(1, true, 9000, &[b"p:0"]));
    let mark = source.reply(&fence(5, &prefix()));
    source.now_ms += 20;
    source.restart();
    assert_eq!(source.reply(&fence(5, &prefix())), mark);
    assert_eq!(source.partition.source().fence().map(|fence| format!(":{}", fence.mark)), Some(mark));
    assert_eq!((source.partition.len(), source.partition.next_deadline_ms()), (5, None));
    for line in ["GET p:0", "MSET a 2 p:9 2", "DBSIZE", "FLUSHALL", "SORT list BY w*"] {
        run(&mut source, line, "-WRONGPARTITION");
    }
    let (eval, digest) = (command("EVAL return 0"), script::digest(b"return"));
    let call = Call::new(&eval, &digest, b"return").expect("a call");
    source.partition.begin_evaluation(0, 0);
    assert!(entry::is_wrong_partition(&source.partition.evaluate(&call.to_command())));
    assert!(source.partition.end_evaluation().is_none());
    run(&mut source, "INCR a", ":2");
    expect(&mut source, &fence(4, &prefix()), "-STALE");
    expect(&mut source, &unfence(4), "+OK");
    for epoch in [0, 4] {
        expect(&mut source, &trim(epoch, 9, &prefix(), true), ":0");
    }
    run(&mut source, "GET p:0", "-WRONGPARTITION");
    expect(&mut source, &unfence(5), "+OK");
    expect(&mut source, &fence(5, &prefix()), "-STALE");
    assert_eq!(source.apply(&entry::batch(Some(1), &[command("GET a")])), Value::NullArray);
    run(&mut source, "DBSIZE", ":4");
    expect(&mut source, &fence(6, &Selector::All), ":");
    expect(&mut source, &entry::batch(None, &[]), "-WRONGPARTITION");
}

#[test]
fn leftovers_are_invisible_and_go_without_a_trace() {
    let from = Selector::From(KeyOrder::Bytes.split_point(b"p"));
    for (selector, keeps_prefix) in [(prefix(), true), (prefix(), false), (from, false)] {
        let mut source = source(2200);
        source.apply(&fence(5, &selector));
        source.apply(&unfence(5));
        (0..2200).step_by(20).for_each(|index| run(&mut source, &format!("PEXPIRE p:{index} 10"), ":1"));
        // The fence of this epoch was lost.
        let trim = trim(6, 8, &selector, keeps_prefix);
        expect(&mut source, &trim, ":1");
        source.restart();
        source.partition.set_notifications(EventClasses::parse(b"KEA").expect("classes"));
        assert!(source.partition.source().has_leftovers() && source.partition.source().routed_since() == 8);
        for wait_ms in [0, 20] {
            source.now_ms += wait_ms;
            run(&mut source, "DBSIZE", ":2");
            assert_eq!(keys(&source).len(), 2);
            for line in ["SCAN 0 COUNT 1000", "RANDOMKEY", "KEYRANGE k - +", "KEYRANGE k [p + REV"] {
                let reply = source.run(line);
                assert!(!reply.contains("p:") && !reply.starts_with('-'), "{line}: {reply}");
            }
        }
        source.partition.begin_listing(source.now_ms, &command("KEYS p*"));
        let listed = source.partition.go_on_listing(usize::MAX).expect("a whole listing").1;
        assert_eq!(listed, Value::Bulks(Default::default()));
        expect(&mut source, &fence(7, &Selector::All), "-TRYAGAIN");
        expect(&mut source, &trim, ":0");
        assert_eq!((source.partition.len(), source.partition.statistics().expired), (2, 0));
        assert!(!source.partition.source().has_leftovers() && !source.partition.has_events());
        expect(&mut source, &fence(6, &selector), "-STALE");
        let is_forgotten = selector == prefix() && !keeps_prefix;
        run(&mut source, "SET p:1 1", if is_forgotten { "+OK" } else { "-WRONGPARTITION" });
        expect(&mut source, &trim, ":0");
        assert_eq!(source.partition.len(), 2 + usize::from(is_forgotten));
        expect(&mut source, &relocation::trim(0, 8, &selector, keeps_prefix), ":0");
        assert_eq!(source.partition.len(), 2);
    }
}

#[test]
fn eviction_takes_leftovers_first() {
    let mut source = source(2200);
    source.partition.set_eviction_policy(EvictionPolicy::AllKeysRandom);
    expect(&mut source, &trim(1, 2, &prefix(), true), ":1");
    let eviction = source.partition.plan_eviction(1).expect("there are victims");
    source.apply(&eviction);
    assert_eq!((source.partition.len(), keys(&source).len()), (2, 2));
}

#[test]
fn only_the_selected_keys_are_copied() {
    let mut source = source(10);
    assert_eq!(source.partition.estimates().prefix_estimate(b"p:").0, 10);
    assert!(
        matches!(source.apply(&estimate(&Selector::All)), Value::Array(both) if both[0] == Value::Integer(12))
    );
    let mut relocation = Relocation::begin(vec![source], vec![partition(0, 1, 0)], &prefix(), Format::Logged);
    relocation.drain();
    run(&mut relocation.sources[0], "MSET c 1 p:new 1", "+OK");
    relocation.drain();
    assert_eq!((relocation.step(0, 0).keys, relocation.targets[0].partition.len()), (10, 11));
}

#[test]
fn the_entries_of_an_earlier_relocation_end_a_copy() {
    for late in [trim(5, 6, &prefix(), true), open(1, None, &[]), import(1, 0, b"")] {
        let mut source = source(3);
        expect(&mut source, &fence(5, &prefix()), ":");
        source.partition.walker().begin_copy(COPY, Selector::All, Format::Logged);
        assert!(source.partition.walker().copy_step(COPY, 1 << 16, &mut |_, _| {}).is_ok());
        expect(&mut source, &late, "");
        assert!(source.partition.walker().copy_step(COPY, 1, &mut |_, _| {}).is_err(), "{:?}", late.spec());
    }
}

#[test]
fn an_import_refuses_gaps_and_bad_records() {
    let record = |tag: u8, value: &[u8], number: u64| {
        [
            &[tag][..],
            &1u32.to_le_bytes(),
            &(value.len() as u32).to_le_bytes(),
            &number.to_le_bytes(),
            b"k",
            value,
        ]
        .concat()
    };
    let [list, string] = [0x21, 0x20].map(|tag| record(tag, b"", 0));
    for stream in [
        record(0x7f, b"", 0),
        record(0x42, b"junk", 0),
        record(0x54, b"", 1),
        record(0x55, b"junk", 0),
        [&list[..], &record(0x51, &1u64.to_be_bytes(), 0)].concat(),
        [&list[..], &record(0x52, &u64::MAX.to_be_bytes(), 1)].concat(),
        [&list[..], &record(0x53, b"x", 0)].concat(),
        [&string[..], &record(0x53, b"x", u64::MAX)].concat(),
    ] {
        let mut target = Replica::new();
        expect(&mut target, &import(1, 0, b""), "+OK");
        expect(&mut target, &import(1, 2, b""), "-RESTART");
        expect(&mut target, &import(1, 1, &stream), "-RESTART");
        target.restart();
        expect(&mut target, &import(1, 1, &stream), "-RESTART");
        expect(&mut target, &seal(1, 2, 5, 1, 0), "-RESTART");
    }
    let mut target = Replica::new();
    expect(&mut target, &open(3, None, &[b"p:".to_vec()]), "+OK");
    expect(&mut target, &open(2, None, &[]), "+OK");
    expect(&mut target, &activate(None), "+OK");
    expect(&mut target, &open(4, None, &[]), "+OK");
    run(&mut target, "GET p:1", "-WRONGPARTITION");
    expect(&mut target, &import(1, 0, b""), "-RESTART");
}

#[test]
fn the_commands_are_internal_and_only_a_fence_waits_for_locks() {
    let all = Selector::All;
    let reads = [relocation::check(&all), estimate(&all)];
    let writes = [open(1, None, &[]), import(1, 0, b""), seal(1, 1, 1, 1, 0), activate(None), unfence(1)];
    let token = keypact_data::once::parse(&command("ONCE t")).expect("a token").0;
    for command in reads.into_iter().chain(writes).chain([trim(1, 1, &all, false), fence(1, &all)]) {
        assert_eq!(command.spec().min_cluster_version(), 3);
        assert!(
            !entry::can_evaluate(&command)
                && keypact_data::table::find(command.spec().name.as_bytes()).is_none()
        );
        expect(&mut Replica::new(), &keypact_data::once::wrap(&token, &command), "-ERR malformed");
        expect(&mut Replica::new(), &entry::batch(None, std::slice::from_ref(&command)), "-ERR malformed");
        assert_eq!(
            locks_of(&command),
            Vec::from_iter(relocation::fence_epoch(&command).map(|_| partition_lock()))
        );
    }
}
