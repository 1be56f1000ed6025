use keypact_resp::Value;

use super::history::History;
use super::workload::{self, Fault};
use super::{Client, Cluster, MS, Sample, Testbed, admin};

/// Operations one after the other, 2 ms apart: a label, and a reply or a timeout.
fn samples(operations: &[(&'static str, Option<i64>)]) -> Vec<Sample> {
    let sample = |(at, (label, reply)): (u64, &(&'static str, Option<i64>))| {
        let mut sample = Client::repeating(label, 1, "").begin(2 * at * MS, true).unwrap();
        sample.finish((2 * at + 1) * MS, reply.map(|value| vec![Value::Integer(value)]));
        sample
    };
    (0..).zip(operations).map(sample).collect()
}

#[test]
fn counter_histories_are_judged_by_their_values() {
    for (operations, expected) in [
        ([("write", Some(1)), ("write", None), ("read", Some(2))], true),
        ([("write", None), ("write", Some(1)), ("read", Some(1))], true),
        ([("write", Some(1)), ("write", Some(2)), ("read", Some(1))], false),
        ([("write", Some(1)), ("write", Some(1)), ("read", Some(1))], false),
        ([("write", Some(1)), ("read", Some(2)), ("write", None)], false),
        ([("write", Some(1)), ("read", None), ("read", Some(2))], false),
    ] {
        assert_eq!(History::of(&samples(&operations)).is_linearizable_counter(), expected, "{operations:?}");
    }
}

#[test]
fn a_read_is_as_old_as_the_first_write_it_missed() {
    let samples = samples(&[("write", Some(1)), ("write", Some(2)), ("read", Some(0)), ("read", Some(2))]);
    assert_eq!(History::of(&samples).read_ages_ms(), [3.0, 0.0]);
}

#[test]
fn a_fault_that_misses_its_target_fails_the_experiment() {
    let mut bed = Testbed::with_keyspace(3, "REPLICATION chain", 1).unwrap();
    let [head, middle, tail] = ["head", "middle", "tail"].map(|role| bed.node_with_role(role).unwrap());
    bed.isolate(middle);
    assert!(admin::confirm_unreachable(&mut bed, tail, head).is_err());
    assert!(admin::confirm_unreachable(&mut bed, tail, middle).is_ok());
}

#[test]
fn a_missing_write_is_counted() {
    let mut bed = Testbed::with_keyspace(1, "REPLICATION raft", 1).unwrap();
    let run = Fault::Crash.run(&mut bed, 1, workload::probes(&[1], 50 * MS), 500 * MS).unwrap();
    Fault::Crash.repair(&mut bed, 1).unwrap();
    assert_eq!(workload::lost_writes(&mut bed, &[1], &run.all()), Ok(0));
    admin::run(&mut bed, 1, &run.all().ok().0[0].request.replace("SADD", "SREM")).unwrap();
    assert_eq!(workload::lost_writes(&mut bed, &[1], &run.all()), Ok(1));
}
