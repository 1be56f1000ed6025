use keypact_coordination::two_phase_commit::{
    Attempt, ParticipantBody, ParticipantRecord, TransactionId, Work,
};
use keypact_protocol::GroupId;
use keypact_resp::Value;

use super::*;
use crate::entry::transaction::staged;
use crate::{Command, Partition};

const ATTEMPT: Attempt =
    Attempt { transaction: TransactionId { coordinator: GroupId(9), epoch: 1, number: 1 }, number: 1 };

fn command(line: &str) -> Command {
    Command::from_parts(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap()
}

fn apply(partition: &mut Partition, stamp_ms: u64, command: &Command) -> Value {
    partition.apply(partition.applied_index() + 1, stamp_ms, 0, command)
}

fn entry(body: ParticipantBody) -> Command {
    records_entry(&[Record::Participant(ParticipantRecord { epoch: 1, body })])
}

/// A partition whose key `n` expires at 100, and the entry that prepares an `INCR n` evaluated at 50.
fn expiring_counter() -> (Partition, Command) {
    let mut partition = Partition::new([0; 16]);
    apply(&mut partition, 0, &command("SET n 7 PX 100"));
    apply(&mut partition, 0, &entry(ParticipantBody::Lead));
    let locks = locks_of(&command("INCR n"));
    let mut trial = Trial::new(&partition, 50, &locks);
    assert_eq!(trial.evaluate(&mut partition, 0, &[command("INCR n")]), [Value::Integer(8)]);
    assert_eq!(
        trial.evaluate(&mut partition, 0, &[command("PERSIST n"), command("GET n")])[1],
        Value::bulk("8")
    );
    assert_eq!(partition.read(50, &command("GET n")), Value::bulk("7"));
    let work = Work { locks, operations: trial.operations(&partition) };
    (partition, entry(ParticipantBody::Prepare { attempt: ATTEMPT, writers: Vec::new(), work }))
}

#[test]
fn a_prepared_key_outlives_its_deadline_until_the_outcome() {
    for (commit, expected) in [(true, Value::bulk("8")), (false, Value::Null)] {
        let (mut partition, prepare) = expiring_counter();
        assert!(apply(&mut partition, 99, &prepare).is_ok());
        partition.skip(10, 500);
        assert!(conflicts(partition.prepared_locks(), &locks_of(&command("GET n"))));
        assert!(conflicts(partition.prepared_locks(), &locks_of(&command("FLUSHALL"))));
        assert!(!conflicts(partition.prepared_locks(), &locks_of(&command("SET m 1"))));
        let finish = partition.finish_entry_for(ATTEMPT, commit);
        apply(&mut partition, 600, &finish);
        assert_eq!(partition.read(600, &command("GET n")), expected);
        assert!(partition.prepared_locks().is_empty());
    }
}

/// If the look-up misses the marker of a commit, the client's node runs the transaction a second time.
#[test]
fn a_commit_leaves_its_marker_whichever_keys_the_partition_owns() {
    // The empty key is in slot 0.
    for (first_slot, commit) in [(0, true), (1, true), (0, false), (1, false)] {
        let mut partition = Partition::new([0; 16]);
        assert!(apply(&mut partition, 0, &crate::entry::set_slots(first_slot, 16_384)).is_ok());
        assert_eq!(partition.owns(b""), first_slot == 0);
        apply(&mut partition, 0, &entry(ParticipantBody::Lead));
        let token = crate::entry::once::Token::in_stream([1, 2, 3], 1, 1, 20_000, false);
        let locks = locks_of(&command("INCR n"));
        let mut trial = Trial::new(&partition, 0, &locks);
        trial.add_marker(&token);
        assert_eq!(trial.evaluate(&mut partition, 0, &[command("INCR n")]), [Value::Integer(1)]);
        let work = Work { locks, operations: trial.operations(&partition) };
        let prepare = entry(ParticipantBody::Prepare { attempt: ATTEMPT, writers: Vec::new(), work });
        assert!(apply(&mut partition, 0, &prepare).is_ok());
        let finish = partition.finish_entry_for(ATTEMPT, commit);
        apply(&mut partition, 0, &finish);
        let look_up = crate::entry::once::wrap(&token, &crate::entry::batch(None, &[command("EXISTS n")]));
        let expected = if commit { Value::ok() } else { Value::Array(vec![Value::Integer(0)]) };
        assert_eq!(apply(&mut partition, 0, &look_up), expected, "from slot {first_slot}");
    }
}

#[test]
fn a_relocations_fence_waits_for_prepared_transactions() {
    let ((mut partition, prepare), all) = (expiring_counter(), crate::entry::relocation::Selector::All);
    assert!(apply(&mut partition, 60, &prepare).is_ok());
    let fence = crate::entry::relocation::fence(1, &all);
    assert!(matches!(apply(&mut partition, 60, &fence), Value::Error(error) if &*error.code == "TRYAGAIN"));
    let finish = partition.finish_entry_for(ATTEMPT, true);
    apply(&mut partition, 60, &finish);
    assert!(matches!(apply(&mut partition, 60, &fence), Value::Integer(_)));
}

#[test]
fn a_prepare_is_refused_once_its_key_has_expired() {
    let (mut partition, prepare) = expiring_counter();
    assert!(!apply(&mut partition, 100, &prepare).is_ok());
    assert_eq!(partition.prepared_count(), 0);
}

#[test]
fn a_request_survives_its_carrier() {
    let request = Request {
        commands: vec![(0, command("SET a 1")), (3, command("MOVE b 4"))],
        watches: vec![Watch { id: 1 << 100, database: 3, keys: vec!["".into(), "b".into()] }],
        ..Request::default()
    };
    assert_eq!(Request::of(request.to_command(), 9), Some(request));
}

#[test]
fn a_tolerant_trial_commits_what_it_evaluated_after_its_key_was_removed() {
    let ((mut partition, _), locks) = (expiring_counter(), locks_of(&command("INCR n")));
    let mut trial = Trial::tolerating_expiry(&partition, 50, &locks);
    trial.evaluate(&mut partition, 0, &[command("INCR n"), command("PEXPIRE n 1000")]);
    partition.skip(10, 500);
    assert!(partition.is_empty());
    let work = Work { locks, operations: trial.operations(&partition) };
    assert!(apply(&mut partition, 600, &entry(ParticipantBody::Once { attempt: ATTEMPT, work })).is_ok());
    assert_eq!(partition.read(600, &command("GET n")), Value::bulk("8"));
    assert_eq!(partition.read(600, &command("PEXPIRETIME n")), Value::Integer(1050));
}

fn restarted(mut partition: Partition) -> Partition {
    let mut loader = crate::Loader::new();
    partition.begin_snapshot();
    while let Some(chunk) = partition.next_chunk(64) {
        loader.chunk(chunk).unwrap();
    }
    loader.finish().unwrap()
}

/// A partition, and the entries that stage and prepare a `SET k value` there.
fn staged_write() -> (Partition, Vec<Command>, Command) {
    let mut partition = Partition::new([0; 16]);
    apply(&mut partition, 0, &entry(ParticipantBody::Lead));
    let locks = locks_of(&command("SET k value"));
    let mut trial = Trial::new(&partition, 0, &locks);
    trial.evaluate(&mut partition, 0, &[command("SET k value")]);
    let mut staging = staged::Staging::new(ATTEMPT.transaction, trial.to_operations());
    let work = Work { locks, operations: staging.reference() };
    let parts = core::iter::from_fn(|| staging.next_part(7)).collect();
    (partition, parts, entry(ParticipantBody::Prepare { attempt: ATTEMPT, writers: Vec::new(), work }))
}

#[test]
fn staged_operations_survive_snapshots_and_other_entries_until_the_outcome() {
    for (commit, expected) in [(true, Value::bulk("value")), (false, Value::Null)] {
        let (mut partition, parts, prepare) = staged_write();
        for each in parts.iter().chain([&prepare]) {
            assert!(apply(&mut partition, 0, each).is_ok());
            apply(&mut partition, 0, &command("INCR other"));
            partition = restarted(partition);
        }
        let next_leader = Record::Participant(ParticipantRecord { epoch: 2, body: ParticipantBody::Lead });
        apply(&mut partition, 0, &records_entry(&[next_leader]));
        let finish = partition.finish_entry_for(ATTEMPT, commit);
        apply(&mut partition, 0, &finish);
        assert_eq!(partition.read(0, &command("GET k")), expected);
        assert!(!partition.has_staged_operations());
    }
}

#[test]
fn incomplete_operations_are_refused_and_the_next_leader_frees_them() {
    let (mut partition, parts, prepare) = staged_write();
    assert!(apply(&mut partition, 0, &parts[0]).is_ok());
    for refused in [&parts[0], &parts[2], &prepare] {
        assert!(matches!(apply(&mut partition, 0, refused), Value::Error(_)));
    }
    assert!(partition.has_staged_operations() && partition.prepared_count() == 0);
    let next_leader = Record::Participant(ParticipantRecord { epoch: 2, body: ParticipantBody::Lead });
    apply(&mut partition, 0, &records_entry(&[next_leader]));
    assert!(!partition.has_staged_operations());
}
