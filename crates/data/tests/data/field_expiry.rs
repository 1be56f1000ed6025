//! Hash fields with deadlines: no result depends on when they are removed, and they survive every kind of copy.

use keypact_coordination::two_phase_commit::{
    Attempt, ParticipantBody, ParticipantRecord, TransactionId, Work,
};
use keypact_data::backup::{self, Operation};
use keypact_data::transaction::{Record, Trial, locks_of, records_entry};
use keypact_data::{Command, EventClasses, entry};
use keypact_partitioning::range::KeyOrder;
use keypact_protocol::GroupId;
use keypact_resp::Value;

use crate::replica::{Replica, START_MS, command, parse};
use crate::story::render;
use crate::workload::{Workload, seeds};

const SHORT_LIVES: &[&str] = &[
    "HSET %hash {%member %int}",
    "HSETEX %hash [NX|XX] [FNX|FXX] PX 1|5|20 FIELDS 2 %member 1 %member 2",
    "HSETEX %hash PX 5|20|40 FIELDS 3 %member 1 %member 2 %member 3",
    "HSETEX %hash [KEEPTTL] FIELDS 1 %member 3",
    "HPEXPIRE %hash 1|5|20 [NX|XX|GT|LT] FIELDS 4 %member %member %member %member",
    "HGETEX %hash PX 5|20 FIELDS 2 %member %member",
    "HPTTL|HPERSIST|HGETDEL %hash FIELDS 2 %member %member",
    "HSETNX|HINCRBY|HINCRBYFLOAT %hash %member 1",
    "HGET|HSTRLEN|HEXISTS|HDEL %hash %member",
    "HMGET|HDEL %hash {%member}",
    "HLEN|HKEYS|HVALS|HGETALL|EXISTS|TYPE|PTTL|DUMP %hash",
    "HSCAN %hash 0 COUNT 60000 [NOVALUES]",
    "! HRANDFIELD %hash 1000",
    "RENAME|RENAMENX|COPY %hash %hash",
    "PEXPIRE %hash 30",
    "SORT_RO numbers GET hash*->m1",
    "DBSIZE",
];

impl Replica {
    /// Logs ticks until nothing is due; returns how many.
    fn drain(&mut self) -> usize {
        let mut ticks = 0;
        while ticks == 0 || self.partition.has_deadline_at_or_before(self.now_ms) {
            self.partition.skip(self.partition.applied_index() + 1, self.now_ms);
            ticks += 1;
        }
        ticks
    }

    fn event_names(&mut self) -> Vec<&'static str> {
        self.partition.take_events().into_iter().map(|event| event.name).collect()
    }
}

/// Sets `count` fields that expire after `ttl_ms`.
fn fill(replica: &mut Replica, key: &str, prefix: &str, count: usize, ttl_ms: u64) {
    let pairs: String = (0..count).map(|n| format!(" {prefix}{n:0100} v")).collect();
    assert_eq!(replica.run(&format!("HSETEX {key} PX {ttl_ms} FIELDS {count}{pairs}")), ":1");
}

/// An evaluation removes no field that it does not write, so one replica always has a backlog and the other never.
#[test]
fn expired_fields_are_missing_whether_or_not_they_were_removed() {
    for seed in seeds(4) {
        let mut workload = Workload::of_sections(vec![SHORT_LIVES.to_vec()], 2 * seed, false);
        let (mut prompt, mut late) = (Replica::new(), Replica::new());
        assert_eq!(prompt.run("RPUSH numbers 0 1 2"), late.run("RPUSH numbers 0 1 2"));
        for _ in 0..100 {
            prompt.now_ms += workload.below(12) as u64;
            late.now_ms = prompt.now_ms;
            prompt.drain();
            late.partition.begin_evaluation(late.now_ms, 0);
            for command in (0..6).filter_map(|_| parse(&workload.command()).ok()) {
                assert_eq!(
                    late.partition.evaluate(&command),
                    prompt.apply(&command),
                    "seed {seed}: {command:?}"
                );
            }
            assert!(late.partition.end_evaluation().is_none_or(|effects| late.apply(&effects).is_ok()));
            late.drain();
            assert_eq!(late.partition.state_hash(), prompt.partition.state_hash(), "seed {seed}");
            assert_eq!(late.partition.memory_bytes(), prompt.partition.memory_bytes(), "seed {seed}");
            if workload.below(10) == 0 {
                late.restart();
            }
        }
        assert!(prompt.partition.statistics().expired_fields > 10, "seed {seed}");
    }
}

#[test]
fn an_entry_removes_a_bounded_number_of_fields_or_a_whole_hash() {
    let mut replica = Replica::new();
    fill(&mut replica, "part", "f", 3000, 10);
    fill(&mut replica, "whole", "f", 3000, 20);
    replica.run("HSET part kept v");
    replica.partition.set_notifications(EventClasses::parse(b"EA").unwrap());
    replica.now_ms += 10;
    assert_eq!(replica.run("HGETALL part"), r#"["kept", "v"]"#);
    assert_eq!((replica.partition.statistics().expired_fields, replica.drain()), (64, 3));
    assert_eq!(replica.event_names(), ["hexpired"; 4]);
    replica.now_ms += 10;
    assert_eq!((replica.drain(), replica.event_names()), (1, vec!["hexpired", "del"]));
    let figures = replica.partition.statistics();
    assert_eq!(
        (figures.keys, figures.expiring_hashes, figures.expired_fields, figures.expired),
        (1, 0, 6000, 0)
    );
}

/// Otherwise a batch of short writes could remove hundreds of thousands of fields in one turn of the main thread.
#[test]
fn the_estimate_of_an_entry_counts_the_fields_that_it_removes() {
    let mut replica = Replica::new();
    fill(&mut replica, "few", "f", 10, 5);
    fill(&mut replica, "many", "f", 2000, 10);
    replica.run("HSET few kept v");
    replica.run("HSET many kept v");
    let (partition, set) = (&replica.partition, command("SET k v"));
    let each_ns = partition.estimates().expiry_cost_ns(START_MS + 5, None) / 10;
    assert!(each_ns > 0);
    for (at_ms, command, fields) in
        [(4, None, 0), (5, Some(&set), 10), (10, Some(&set), 64), (10, None, 1024)]
    {
        assert_eq!(
            partition.estimates().expiry_cost_ns(START_MS + at_ms, command),
            fields * each_ns,
            "{at_ms}"
        );
    }
}

#[test]
fn a_strong_read_needs_a_tick_only_for_the_fields_that_it_sees() {
    let mut replica = Replica::new();
    fill(&mut replica, "h", "backlog", 100, 5);
    replica.run("HSETEX h PX 20 FIELDS 1 soon v");
    replica.run("HSETEX h PX 30 FIELDS 1 last v");
    replica.now_ms += 5;
    assert_eq!(replica.run("HLEN h"), ":2");
    let needs_tick = |line, at_ms| replica.partition.read_meets_deadline(&command(line), START_MS + at_ms);
    let rows = [
        ("HLEN h", 20),
        ("HGET h soon", 20),
        ("HTTL h FIELDS 1 soon", 20),
        ("HGET h last", 30),
        ("HGET h none", 30),
    ];
    for (line, at_ms) in rows {
        assert!(!needs_tick(line, at_ms - 1) && needs_tick(line, at_ms), "{line}");
    }
    assert!(needs_tick("DBSIZE", 30) && needs_tick("EXISTS h", 30));
}

#[test]
fn a_watch_ends_when_a_field_expires_and_not_when_an_earlier_one_is_removed() {
    for (wait_ms, expected) in [(9, "[:2]"), (10, "(nil array)")] {
        let mut replica = Replica::new();
        fill(&mut replica, "h", "backlog", 200, 5);
        replica.run("HSETEX h PX 15 FIELDS 1 soon v");
        replica.run("HSET h kept v");
        replica.now_ms += 5;
        replica.apply(&entry::watch(1, true, 1000, &[b"h"]));
        replica.now_ms += wait_ms;
        replica.drain();
        assert_eq!(replica.reply(&entry::batch(Some(1), &[command("HLEN h")])), expected);
    }
}

const ATTEMPT: Attempt =
    Attempt { transaction: TransactionId { coordinator: GroupId(9), epoch: 1, number: 1 }, number: 1 };

fn record(body: ParticipantBody) -> Command {
    records_entry(&[Record::Participant(ParticipantRecord { epoch: 1, body })])
}

/// A transaction increments and persists a field that expires 10 ms after the evaluation.
#[test]
fn a_transaction_commits_on_the_fields_that_it_saw_or_not_at_all() {
    // The size of the other fields, whether it tolerates expiry, the time until it is prepared, and whether that succeeds.
    let rows = [(1, false, 9, true), (1, false, 10, false), (0, true, 10, true), (5, true, 10, true)];
    for (megabytes, tolerates, wait_ms, prepares) in rows {
        let mut replica = Replica::new();
        (0..megabytes).for_each(|n| _ = replica.run(&format!("HSET h big{n} {}", "v".repeat(1_000_000))));
        replica.run("HSETEX h PX 10 FIELDS 1 n 7");
        replica.apply(&record(ParticipantBody::Lead));
        let writes = ["HINCRBY h n 1", "HPERSIST h FIELDS 1 n"].map(command);
        let (locks, new) =
            (locks_of(&writes[0]), if tolerates { Trial::tolerating_expiry } else { Trial::new });
        let mut trial = new(&replica.partition, replica.now_ms, &locks);
        assert_eq!(trial.evaluate(&mut replica.partition, 0, &writes)[0], Value::Integer(8));
        let work = Work { locks, operations: trial.operations(&replica.partition) };
        replica.now_ms += wait_ms;
        let prepare = record(ParticipantBody::Prepare { attempt: ATTEMPT, writers: Vec::new(), work });
        assert_eq!(replica.apply(&prepare).is_ok(), prepares, "{megabytes} {tolerates} {wait_ms}");
        replica.now_ms += 100;
        replica.run("DEL none");
        replica.apply(&replica.partition.finish_entry_for(ATTEMPT, true));
        assert_eq!(replica.run("HGET h n"), if prepares { r#""8""# } else { "(nil)" });
        replica.partition.assert_invariants();
    }
}

/// Fields fall due while the hash is in transit, at both ends.
#[test]
fn a_split_copies_a_hash_whose_fields_are_expiring() {
    let (mut source, mut target, order) = (Replica::new(), Replica::new(), KeyOrder::Bytes);
    let point = order.split_point(b"g");
    source.partition.initialize(&entry::set_range(order, None, None));
    target.partition.initialize(&entry::set_range(order, Some(&point), None));
    fill(&mut source, "h", "early", 1500, 1);
    fill(&mut source, "h", "late", 500, 60_000);
    source.apply(&entry::set_range(order, None, Some(&point)));
    let (mut cursor, mut pages) = (Value::bulk(""), 0);
    while let Value::Bulk(at) = cursor {
        cursor = target.apply(&entry::import(source.apply(&entry::export(&point, &at)).as_bytes().unwrap()));
        for replica in [&mut source, &mut target] {
            replica.now_ms += 1;
            replica.drain();
            replica.restart();
        }
        pages += 1;
    }
    assert!(cursor.is_null() && pages >= 3, "{cursor:?} after {pages} pages");
    assert_eq!(target.run("HLEN h"), ":500");
    target.now_ms += 60_000;
    target.drain();
    assert!(target.partition.is_empty());
}

/// Both partitions have rebased their clocks, by different amounts.
#[test]
fn a_backup_carries_deadlines_in_unix_time() {
    let (mut source, mut target) = (Replica::new(), Replica::new());
    for (replica, ahead_ms) in [(&mut source, 7_000), (&mut target, 90_000)] {
        replica.now_ms += ahead_ms;
        replica.apply(&entry::rebase_clock(START_MS));
    }
    fill(&mut source, "h", "early", 500, 1);
    source.run("HSETEX h PX 5000 FIELDS 1 late v");
    source.partition.begin_export(1);
    for number in 0.. {
        let Some(page) = source.partition.export_page(1, 20_000, &|_| true) else { break };
        assert!(target.apply(&backup::entry(1, number, Operation::Load(&page.bytes))).is_ok());
        target.now_ms += 1;
    }
    assert_eq!(target.run("HLEN h"), ":1");
    let expected = render(&Value::Array(vec![Value::Integer(START_MS as i64 + 5000)]), false);
    assert!(
        [&mut source, &mut target].map(|side| side.run("HPEXPIRETIME h FIELDS 1 late")) == [&*expected; 2]
    );
    target.partition.assert_invariants();
}
