//! The copy: targets end up with what the sources have, and large values converge.

use keypact_data::once;
use keypact_data::relocation::CopyError;

use super::*;
use crate::replica::parse;
use crate::workload::{Workload, seeds};

/// Every key with its deadline and its value, which includes field deadlines and the times of consumer groups.
fn contents(replicas: &[Replica]) -> Vec<(Vec<u8>, Value, Value)> {
    let entry = |replica, key: Vec<u8>| {
        let (deadline, dump) = (read(replica, &[b"PEXPIRETIME", &key]), read(replica, &[b"DUMP", &key]));
        (key, deadline, dump)
    };
    let mut all: Vec<_> = replicas
        .iter()
        .flat_map(|replica| keys(replica).into_iter().map(move |key| entry(replica, key)))
        .collect();
    all.sort_by(|a, b| a.0.cmp(&b.0));
    all
}

fn with_token(name: &str, inner: &Command) -> Command {
    let token = once::parse(&command(&format!("ONCE {name}"))).expect("a token").0;
    once::wrap(&token.with_table_limit(u64::MAX).bind(std::slice::from_ref(inner)), inner)
}

/// Applies a command at the source of its first key.
fn write(sources: &mut [Replica], command: &Command) -> Value {
    let index = owner(command.keys().next().unwrap_or_default(), sources.len());
    sources[index].apply(command)
}

/// `head`, and `count` times the words that `element` gives.
fn many(head: &str, count: usize, element: impl Fn(usize) -> String) -> Command {
    command(&format!("{head} {}", (0..count).map(element).collect::<Vec<_>>().join(" ")))
}

fn random_command(workload: &mut Workload) -> Command {
    let (one, other, text) = (workload.below(3), workload.below(3), "x".repeat(1 << workload.below(16)));
    let mut command = match workload.below(120) {
        0 => many(&format!("RPUSH list{one}"), 300, |index| format!("{index:0100}")),
        1 => many(&format!("ZADD zset{one}"), 100, |index| format!("{other} {index:0100}")),
        2 => many(&format!("HSET hash{one}"), 100, |index| format!("m{index} {other:0200}")),
        3 => command(&format!("SET str{one} {text}")),
        4 => command(&format!("SETRANGE str{one} {} {text}", workload.below(100_000))),
        5 => command(&format!("LPUSH list{one} {text}")),
        6 => command(&format!("XADD stream{one} * f {text}")),
        7 | 8 => {
            let kind = ["list", "zset", "hash", "str"][workload.below(4)];
            command(&format!("RENAME {kind}{one} {kind}{other}"))
        }
        9..20 => command(&format!("SET key{} v PX {}", workload.below(100), 1 + workload.below(2000))),
        _ => {
            // A flush ends a copy, and delivery times in 1970 do not follow the clock offset.
            let is_usable =
                |words: &Vec<String>| !words.iter().any(|word| word == "FLUSHDB" || word == "TIME");
            let all = core::iter::repeat_with(|| workload.command()).filter(is_usable);
            all.filter_map(|words| parse(&words).ok())
                .find(|command| command.spec().is_write())
                .expect("endless")
        }
    };
    command.revise();
    command
}

#[test]
fn targets_end_up_with_what_the_sources_have() {
    for seed in seeds(8) {
        // The workload's seed chooses the type that gets most commands.
        let mut workload = Workload::new(seed * 3, false);
        let [sources, targets] = [0, 1].map(|side| {
            let count = 1 + workload.below(2);
            let offset_ms = |index: usize| seed % 2 * 3_600_000 * ((seed / 2 + side + index as u64) % 3);
            (0..count).map(|index| partition(index, count, offset_ms(index))).collect::<Vec<_>>()
        });
        let (mut sources, mut tokened) = (sources, Vec::new());
        (0..200).for_each(|_| drop(write(&mut sources, &random_command(&mut workload))));
        let mut relocation = Relocation::begin(sources, targets, &Selector::All, Format::Logged);
        for round in 1..=400 {
            relocation.pass(workload.below(3) as u64);
            write(&mut relocation.sources, &random_command(&mut workload));
            let source = workload.below(relocation.sources.len());
            let target = workload.below(relocation.targets.len());
            relocation.step(source, 1 << workload.below(14));
            let import = relocation.deliver(source, target, 1 << workload.below(16));
            match workload.below(100) {
                0..10 => expect(&mut relocation.targets[target], &import, "+OK"),
                10 | 11 => relocation.targets[target].restart(),
                12..20 => {
                    let envelope =
                        with_token(&format!("t{round}"), &command(&format!("INCR n{}", round % 7)));
                    tokened.push((write(&mut relocation.sources, &envelope), envelope));
                }
                _ => {}
            }
            if round % 100 == 0 {
                relocation.seal(round);
                relocation.thaw(round);
            }
        }
        relocation.sources.iter_mut().for_each(|source| source.partition.walker().end_copy(COPY));
        relocation.activate();
        assert!(contents(&relocation.sources) == contents(&relocation.targets), "seed {seed}");
        for (reply, envelope) in tokened {
            assert_eq!(write(&mut relocation.targets, &envelope), reply, "seed {seed}");
        }
    }
}

#[test]
fn only_the_changes_of_a_large_value_are_sent_again() {
    let mut source = partition(0, 1, 0);
    source.apply(&many("RPUSH list", 10_000, |index| format!("{index:0100}")));
    source.apply(&many("ZADD zset", 3000, |index| format!("{index} {index:0100}")));
    run(&mut source, "XGROUP CREATE stream g 0 MKSTREAM", "+OK");
    (0..1000).for_each(|_| run(&mut source, &format!("XADD stream * f {:0300}", 0), "\""));
    run(&mut source, &format!("SET bits {}", "x".repeat(500_000)), "+OK");
    let mut relocation = Relocation::of(source, Format::Logged);
    assert!(relocation.drain() > 2_000_000);
    for round in 0..4 {
        for (line, reply) in [
            ("RPOP list 300", ""),
            ("LPUSH list a b", ":"),
            ("LSET list 5000 changed", "+OK"),
            (&format!("ZINCRBY zset 700 {round:0100}"), ""),
            ("ZPOPMAX zset 3", ""),
            ("XADD stream MAXLEN 900 * f v", "\""),
            ("XREADGROUP GROUP g c COUNT 3 STREAMS stream >", ""),
            (&format!("SETBIT bits {} 1", 999_999 + round * 2_000_000), ":"),
            ("EXPIRE bits 1000", ":1"),
        ] {
            run(&mut relocation.sources[0], line, reply);
        }
        let (backlog_bytes, sent_bytes) = (relocation.step(0, 0).backlog_bytes, relocation.drain());
        assert!(sent_bytes < 10_000, "round {round}: {sent_bytes} bytes");
        assert!(backlog_bytes < 600_000, "round {round}: a backlog of {backlog_bytes} bytes");
        relocation.assert_identical();
    }
}

#[test]
fn a_step_emits_only_a_part_of_a_long_string_or_element() {
    let (mut source, text) = (partition(0, 1, 0), "x".repeat(1 << 20));
    for line in
        [format!("SET flat {text}"), format!("SETRANGE paged 1 {text}"), format!("RPUSH list a {text} b")]
    {
        source.run(&line);
    }
    let mut relocation = Relocation::of(source, Format::Logged);
    while !relocation.step(0, 10_000).is_drained {
        assert!(core::mem::take(&mut relocation.emitted_bytes) < 30_000);
    }
    relocation.drain();
    relocation.assert_identical();
}

#[test]
fn gossip_gets_commands_and_only_the_changed_fields() {
    let mut source = partition(0, 1, 5000);
    source.apply(&many("HSET hash", 1000, |index| format!("f{index} {index:0100}")));
    source.apply(&many("SADD set", 1000, |index| format!("{index:0100}")));
    for line in
        ["SET a 1 EX 100", "HSET small f v", "SADD few 1 2", "EXPIRE hash 1000", "SETBIT bits 999999 1"]
    {
        source.run(line);
    }
    expect(&mut source, &relocation::check(&Selector::All), "+OK");
    let mut relocation = Relocation::of(source, Format::Convergent);
    relocation.drain();
    for line in ["HSET hash f1 x new y", "HDEL hash f2", "PERSIST hash", "SPOP set 3", "DEL a", "SREM few 1"]
    {
        relocation.sources[0].run(line);
    }
    assert!(relocation.drain() < 1000);
    assert!(contents(&relocation.sources) == contents(&relocation.targets));
    for (line, reason) in
        [("HEXPIRE small 100 FIELDS 1 f", "has fields that expire"), ("XADD small * f v", "is a stream")]
    {
        let source = &mut relocation.sources[0];
        source.partition.walker().begin_copy(COPY, Selector::All, Format::Convergent);
        source.run(line);
        let message = format!("the key 'small' {reason}");
        expect(source, &relocation::check(&Selector::All), &format!("-UNSUPPORTED {message}"));
        expect(source, &relocation::check(&Selector::Prefix(b"p:".to_vec())), "+OK");
        let result = source.partition.walker().copy_step(COPY, usize::MAX, &mut |_, _| {});
        assert!(matches!(result, Err(CopyError::Unsupported(text)) if text.starts_with(&message)));
        source.run("DEL small");
    }
}

#[test]
fn a_slower_clock_revives_nothing_and_a_thaw_can_still_patch() {
    let mut source = partition(0, 1, 0);
    source.apply(&many("HSET hash", 300, |index| format!("f{index} {index:0100}")));
    source.run("SET gone 1 PX 100");
    source.run("HPEXPIRE hash 100 FIELDS 1 f1");
    let mut relocation = Relocation::of(source, Format::Logged);
    // The fence pauses the source's expiry, so it still holds the key and the field.
    relocation.seal(2);
    relocation.sources[0].now_ms += 200;
    relocation.seal(3);
    run(&mut relocation.targets[0], "EXISTS gone", ":0");
    run(&mut relocation.targets[0], "HLEN hash", ":299");
    relocation.assert_identical();
    relocation.thaw(3);
    run(&mut relocation.sources[0], "SET late 1 PX 100", "+OK");
    relocation.seal(4);
    relocation.assert_identical();
    relocation.sources[0].now_ms += 200;
    relocation.seal(5);
    relocation.activate();
    assert_eq!(keys(&relocation.targets[0]), [b"hash"]);
}

#[test]
fn a_flush_a_rebase_or_a_snapshot_loses_the_copy() {
    let changes: [fn(&mut Replica); 3] = [
        |source| run(source, "FLUSHALL", "+OK"),
        |source| expect(source, &entry::rebase_clock(5), "+OK"),
        |source| {
            let loaded = crate::replica::restore(&source.snapshot());
            let old = core::mem::replace(&mut source.partition, loaded);
            source.partition.replace(old);
        },
    ];
    for change in changes {
        let mut relocation = Relocation::of(partition(0, 1, 0), Format::Logged);
        relocation.sources[0].run("SET a 1");
        relocation.drain();
        change(&mut relocation.sources[0]);
        assert!(matches!(
            relocation.sources[0].partition.walker().copy_step(COPY, 1, &mut |_, _| {}),
            Err(CopyError::Lost)
        ));
    }
}
