//! A leader that installs the values of its evaluation must agree with a replica that executes the entry.

use keypact_data::internal::Supplier;
use keypact_data::{Command, EventClasses, Partition, entry};

use crate::replica::{Replica, command, restore};
use crate::typed_replicas::{client_command, state};
use crate::workload::{Workload, scale, seeds};

fn counters(partition: &Partition) -> [u64; 3] {
    let statistics = partition.statistics();
    [statistics.changes, statistics.expired, statistics.expired_fields]
}

#[test]
fn installed_values_equal_executed_ones() {
    for seed in seeds(scale(12, 48)) {
        let (mut workload, mut leader, mut follower) =
            (Workload::new(seed, true), Replica::new(), Replica::new());
        for round in 0..25 {
            let (before, partition) = (state(&leader.partition), &mut leader.partition);
            partition.begin_evaluation(leader.now_ms, round);
            partition.evaluation().keep_outcome();
            for _ in 0..5 {
                let savepoint = partition.savepoint();
                (0..6).for_each(|_| drop(partition.evaluate(&client_command(&mut workload))));
                if workload.below(4) == 0 {
                    partition.roll_back_to(savepoint);
                }
            }
            let effects = partition.end_evaluation();
            assert_eq!(state(partition), before, "seed {seed}");
            let [installed, executed] = [&mut leader, &mut follower].map(|replica| {
                // This snapshot began after the evaluation, and must still get the old values.
                replica.partition.begin_snapshot();
                replica.partition.take_changes();
                replica.now_ms += 3;
                assert!(effects.iter().all(|effects| replica.apply(effects).is_ok()), "seed {seed}");
                replica.partition.assert_invariants();
                let chunks: Vec<_> =
                    core::iter::from_fn(|| replica.partition.next_chunk(usize::MAX)).collect();
                assert_eq!(state(&restore(&chunks)), before, "seed {seed}");
                replica.now_ms += 10;
                replica.partition.take_changes()
            });
            assert_eq!(state(&leader.partition), state(&follower.partition), "seed {seed}: {effects:?}");
            assert_eq!(counters(&leader.partition), counters(&follower.partition), "seed {seed}");
            assert!(installed.has_stream_reset || !executed.has_stream_reset, "seed {seed}");
            for key in executed.keys.iter().filter(|key| !installed.keys.contains(key)) {
                let kind = leader.partition.read(0, &Command::from_parts(&[b"TYPE", key]).unwrap());
                assert!(
                    !matches!(kind.as_bytes(), Some(b"list" | b"zset" | b"stream")),
                    "seed {seed}: {key:?}"
                );
            }
        }
    }
}

/// Applies an entry that has the header of a kept outcome but another value, which shows whether the entry was executed.
fn is_installed(first: &str, seed: u64, meanwhile: fn(&mut Replica)) -> bool {
    let mut replica = Replica::new();
    let [other, _] = [("SET k executed", seed), ("SET k installed", 1)].map(|(line, seed)| {
        replica.partition.begin_evaluation(replica.now_ms, seed);
        replica.partition.evaluation().keep_outcome();
        let commands = [command("SET k first"), command(first), command(line)];
        let commands =
            if first == "EXISTS in-a-batch" { &[entry::batch(None, &commands)][..] } else { &commands };
        commands.iter().for_each(|command| drop(replica.partition.evaluate(command)));
        replica.partition.end_evaluation().expect("it has written")
    });
    meanwhile(&mut replica);
    assert!(replica.apply(&other).is_ok());
    let value = replica.partition.peek_string(b"k").expect("the key exists");
    assert!(matches!(&value[..], b"installed" | b"executed"));
    *value == *b"installed"
}

#[test]
fn an_entry_is_executed_unless_its_values_are_all_that_matters() {
    assert!(is_installed("RPUSH list a", 1, |_| ()));
    assert!(!is_installed("RPUSH list a", 2, |_| ()), "it is another leader's entry");
    let many = |count| (0..count).fold("MSET".to_owned(), |line, key| format!("{line} {key} v"));
    assert!(is_installed(&many(4_095), 1, |_| ()) && !is_installed(&many(4_096), 1, |_| ()));
    assert!(!is_installed("FLUSHDB", 1, |_| ()));
    assert!(!is_installed("EXISTS in-a-batch", 1, |_| ()));
    assert!(!is_installed("DEL k", 1, |it| drop(it.run("HLEN missing"))), "another entry came first");
    assert!(!is_installed("DEL k", 1, |it| it
        .partition
        .set_notifications(EventClasses::parse(b"KA").unwrap())));
    assert!(!is_installed("DEL k", 1, |it| drop(it.partition.initialize(&entry::watch(
        1,
        true,
        u64::MAX,
        &[b"k"]
    )))));
}
