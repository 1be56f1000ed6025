//! Every type, with extreme arguments and short expiry times: snapshots, state hashes and script evaluation must
//! agree with a replica that only replays the log.

use keypact_data::{Command, Partition, entry};
use keypact_resp::Value;

use crate::replica::{Replica, parse, restore};
use crate::workload::{Workload, scale, seeds};

pub(crate) fn client_command(workload: &mut Workload) -> Command {
    let mut command =
        core::iter::repeat_with(|| parse(&workload.command())).flatten().next().expect("endless");
    // A log holds commands from before and after an upgrade.
    if workload.below(4) > 0 {
        command.revise();
    }
    command
}

fn any_command(workload: &mut Workload) -> Command {
    let (command, id) = (client_command(workload), workload.below(3) as u128);
    match workload.below(25) {
        0 => entry::watch(id, true, 200, &command.keys().collect::<Vec<_>>()),
        1 => entry::batch(Some(id), &[command, client_command(workload)]),
        _ => command,
    }
}

pub(crate) fn state(partition: &Partition) -> (u64, usize, u64) {
    (partition.state_hash(), partition.len(), partition.memory_bytes())
}

/// Each round snapshots and hashes one replica during writes, and continues with the replica restored from that.
#[test]
fn a_snapshot_taken_during_writes_equals_the_log() {
    for seed in seeds(scale(6, 16)) {
        let (mut workload, mut busy, mut replayed) =
            (Workload::new(seed, true), Replica::new(), Replica::new());
        for _ in 0..12 {
            assert_eq!(busy.apply(&entry::state_hash()), replayed.apply(&entry::state_hash()));
            let (index, expected) =
                (busy.partition.begin_snapshot().applied_index, state(&replayed.partition));
            let (step_bytes, mut chunks, mut log) = (64 + expected.2 as usize / 60, Vec::new(), Vec::new());
            while log.len() < 60
                || busy.partition.snapshot_progress().is_some()
                || busy.partition.is_hashing()
            {
                replayed.now_ms += workload.below(3) as u64;
                busy.now_ms = replayed.now_ms;
                let command = any_command(&mut workload);
                let reply = replayed.apply(&command);
                assert_eq!(busy.apply(&command), reply, "seed {seed}: {command:?}");
                log.push((busy.now_ms, command, reply));
                chunks.extend(busy.partition.next_chunk(step_bytes));
                busy.partition.continue_hashing(step_bytes);
            }
            assert_eq!(busy.partition.finished_hash(), Some((index, expected.0)), "seed {seed}");
            busy.partition = restore(&chunks);
            assert_eq!(state(&busy.partition), expected, "seed {seed}");
            for (now_ms, command, reply) in log {
                busy.now_ms = now_ms;
                assert_eq!(busy.apply(&command), reply, "seed {seed}: {command:?}");
            }
            assert_eq!(state(&busy.partition), state(&replayed.partition), "seed {seed}");
        }
    }
}

#[test]
fn effects_repeat_an_evaluation_and_the_rest_leaves_no_trace() {
    for seed in seeds(scale(6, 16)) {
        let (mut workload, mut leader, mut follower) =
            (Workload::new(seed, true), Replica::new(), Replica::new());
        for round in 0..25 {
            let partition = &mut leader.partition;
            let before = state(partition);
            partition.begin_snapshot();
            partition.begin_evaluation(leader.now_ms, round);
            for _ in 0..5 {
                let savepoint = partition.savepoint();
                (0..6).for_each(|_| drop(partition.evaluate(&any_command(&mut workload))));
                if workload.below(3) == 0 {
                    partition.roll_back_to(savepoint);
                }
            }
            let (evaluated, effects) = (state(partition), partition.end_evaluation());
            assert_eq!(state(partition), before, "seed {seed}");
            for replica in [&mut leader, &mut follower] {
                assert!(effects.iter().all(|effects| replica.apply(effects).is_ok()), "seed {seed}");
                assert_eq!(state(&replica.partition), evaluated, "seed {seed}");
                replica.partition.assert_invariants();
                replica.now_ms += 10;
                replica.run("DBSIZE");
            }
            let chunks: Vec<_> = core::iter::from_fn(|| leader.partition.next_chunk(usize::MAX)).collect();
            assert_eq!(state(&restore(&chunks)), before, "seed {seed}");
        }
    }
}

#[test]
fn a_command_that_fails_changes_nothing() {
    for seed in seeds(16) {
        let (mut workload, mut all, mut successful) =
            (Workload::new(seed, true), Replica::new(), Replica::new());
        for _ in 0..1000 {
            let command = client_command(&mut workload);
            match all.apply(&command) {
                Value::Error(_) => successful.partition.skip(all.partition.applied_index(), all.now_ms),
                reply => assert_eq!(successful.apply(&command), reply, "seed {seed}: {command:?}"),
            }
            assert_eq!(
                all.partition.memory_bytes(),
                successful.partition.memory_bytes(),
                "seed {seed}: {command:?}"
            );
        }
        assert_eq!(state(&all.partition), state(&successful.partition), "seed {seed}");
    }
}
