//! Pauses that overlap.

use std::rc::Rc;

use keypact_protocol::NodeId;

use super::Pause;
use crate::connection::registry::Clients;
use crate::connection::tests::{StoppedClock, connection};

fn all(until_ns: u64) -> Pause {
    Pause { until_ns, is_total: true }
}

fn writes(until_ns: u64) -> Pause {
    Pause { until_ns, is_total: false }
}

/// A core that has taken these pauses from other cores.
fn repeating(pauses: &[Pause]) -> Clients {
    let mut clients = Clients::new(NodeId(1), Rc::new(StoppedClock));
    for pause in pauses {
        clients.repeat_pause(*pause);
    }
    clients
}

/// Ends each pause on time, and returns them in the order in which they were in force.
fn run_out(clients: &mut Clients) -> Vec<Pause> {
    let next = || {
        let pause = clients.pause?;
        clients.expire_pause(pause.until_ns);
        Some(pause)
    };
    // The limit makes a pause that never ends a failure instead of a hang.
    std::iter::from_fn(next).take(3).collect()
}

#[test]
fn a_siblings_pause_of_writes_does_not_prolong_a_total_pause() {
    let table = [
        (vec![all(20), writes(600)], vec![all(20), writes(600)]),
        (vec![all(20), writes(600), writes(300)], vec![all(20), writes(600)]),
        (vec![all(20), writes(300), writes(600)], vec![all(20), writes(600)]),
        (vec![all(20), writes(20)], vec![all(20)]),
        (vec![all(20), writes(10)], vec![all(20)]),
    ];
    for (pauses, expected) in table {
        assert_eq!(run_out(&mut repeating(&pauses)), expected, "{pauses:?}");
    }
}

#[test]
fn held_commands_are_dispatched_again_when_only_writes_remain_paused() {
    let mut clients = repeating(&[all(20), writes(600)]);
    let id = clients.insert(connection());
    assert!(clients.scheduled.is_empty());
    clients.expire_pause(25);
    assert_eq!(clients.pause, Some(writes(600)));
    assert_eq!(clients.scheduled, [id]);
}

#[test]
fn unpause_and_a_late_expiry_also_end_a_siblings_pause_of_writes() {
    let ends: [fn(&mut Clients); 2] = [Clients::unpause, |clients| clients.expire_pause(600)];
    for end in ends {
        let mut clients = repeating(&[all(20), writes(600)]);
        end(&mut clients);
        assert_eq!(clients.pause, None);
        clients.pause(all(30));
        assert_eq!(run_out(&mut clients), [all(30)], "nothing of it is left to merge with");
    }
}

/// Redis and Valkey do the same. They do not keep one deadline for each mode.
#[test]
fn pauses_at_one_core_merge_into_the_stricter_mode_and_the_later_end() {
    let table = [
        (writes(600), all(20), all(600)),
        (writes(20), all(600), all(600)),
        (writes(600), writes(20), writes(600)),
        (all(600), all(20), all(600)),
        // Only a transaction gets a second pause past a total one.
        (all(20), writes(600), all(600)),
        (all(600), writes(20), all(600)),
    ];
    for (first, second, expected) in table {
        let mut clients = repeating(&[]);
        clients.pause(first);
        clients.pause(second);
        assert_eq!(run_out(&mut clients), [expected], "{first:?}, then {second:?}");
    }
}

#[test]
fn a_siblings_total_pause_merges_with_a_pause_of_writes_as_it_does_there() {
    assert_eq!(run_out(&mut repeating(&[writes(600), all(30)])), [all(600)]);
    assert_eq!(run_out(&mut repeating(&[all(20), writes(600), all(30)])), [all(600)]);
}
