//! Faults of change feeds that the simulator has found.

use super::cluster::Cluster;

/// Its timer for the next poll expired after a second, and only the merge moved it on. The node then woke every nanosecond.
#[test]
fn a_call_that_waits_for_its_start_does_not_spin() {
    let mut cluster = Cluster::current(3, |options| options.config.hold_ms = 3_000);
    assert!(cluster.call(1, 1, "KEYSPACE CREATE k PARTITIONS 3 FEED 1mb").is_ok());
    cluster.paused.extend([2, 3]);
    let asked = cluster.ask(1, 1, "FEED READ k $");
    let is_answered = (0..10_000).any(|_| {
        cluster.wake_next();
        cluster.settle();
        cluster.answer(asked).is_some()
    });
    assert!(is_answered, "10,000 wake-ups did not reach the call's deadline");
}
