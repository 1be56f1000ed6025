use keypact_data::containment::injected::WORD;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{ClientId, MILLISECOND_NS as MS};

use super::record::{Fault, FaultRecord, Scope};
use super::requests;
use super::script_locks::ScriptLocks;
use crate::clients::{Span, parse_command};

const NODES: [NodeId; 4] = [NodeId(1), NodeId(2), NodeId(3), NodeId(4)];
const VICTIM: NodeId = NodeId(1);

/// Three voters and a fourth node that run for 30 s. The victim takes no step between these two times.
fn record(pause_ms: (u64, u64)) -> FaultRecord {
    let mut record = FaultRecord::default();
    record.placement.voters.extend(&NODES[..3]);
    for node in NODES {
        record.started(node, 0);
        let runs = |at_ms: &u64| node != VICTIM || *at_ms <= pause_ms.0 || *at_ms >= pause_ms.1;
        for at_ms in (0..=30_000).step_by(100).filter(runs) {
            record.stepped(node, &[], at_ms * MS);
        }
    }
    record
}

fn call(at_ms: u64) -> Span {
    Span { node: Some(VICTIM), sent_ns: at_ms * MS, now_ns: (at_ms + 1) * MS }
}

fn scope(record: &FaultRecord, keyspace: &str) -> Scope {
    record.scope([keyspace.to_owned()].into(), Some(VICTIM))
}

#[test]
fn a_fault_excuses_only_its_scope_and_only_until_it_has_settled() {
    let mut record = record((0, 0));
    let is_excused =
        |record: &FaultRecord, keyspace, at_ms| record.has_disturbed(&scope(record, keyspace), call(at_ms));
    record.add(Fault::Link(NODES[3], NODES[1]), 5_000 * MS, 6_000 * MS);
    assert!(!is_excused(&record, "s1", 6_000));
    record.add(Fault::Hindered(NODES[1]), 10_000 * MS, 11_000 * MS);
    assert!(is_excused(&record, "s1", 17_000));
    assert!(!is_excused(&record, "s1", 19_000));
    requests::note(&parse_command("KEYSPACE MERGE s1"), &mut record, 20_000 * MS);
    assert!(is_excused(&record, "s1", 22_000));
    assert!(!is_excused(&record, "s2", 22_000));
}

#[test]
fn only_a_late_or_missing_frame_is_a_fault_of_its_link() {
    for (arrival_ms, is_fault) in [(Some(10), false), (Some(50), true), (None, true)] {
        let mut record = FaultRecord::default();
        record.sent(NODES[1], VICTIM, 7, 0);
        if let Some(at_ms) = arrival_ms {
            record.stepped(VICTIM, &[(NODES[1], 7)], at_ms * MS);
        }
        assert_eq!(record.has_any(0, 100 * MS, |fault| *fault == Fault::Link(NODES[1], VICTIM)), is_fault);
    }
}

#[test]
fn a_node_that_is_cut_off_falls_back_only_after_its_lease() {
    let mut record = record((0, 0));
    record.add(Fault::Link(VICTIM, NODES[1]), 10_000 * MS, 12_000 * MS);
    let is_excused = |at_ms| record.may_lack_catalog(VICTIM, 1_000 * MS, (at_ms - 1) * MS, call(at_ms));
    assert_eq!([10_400, 11_000, 13_500].map(is_excused), [false, true, false]);
}

#[test]
fn a_stalled_node_falls_back_only_after_a_second_unless_it_was_cut_off_before() {
    for (cut_ms, expected) in [(10_050, [false, true]), (8_000, [true, true])] {
        let mut record = record((10_000, 13_000));
        record.add(Fault::Link(VICTIM, NODES[1]), cut_ms * MS, 15_000 * MS);
        let is_excused = |at_ms| record.may_lack_catalog(VICTIM, 1_000 * MS, 11_000 * MS, call(at_ms));
        assert_eq!([13_100, 14_100].map(is_excused), expected);
    }
}

#[test]
fn a_node_lacks_the_time_of_its_own_outages_until_all_nodes_are_connected() {
    let mut record = record((0, 0));
    for (from_ms, until_ms) in [(5_000, 6_000), (10_000, 11_500), (12_000, 12_500)] {
        record.add(Fault::Down(VICTIM), from_ms * MS, until_ms * MS);
    }
    record.add(Fault::Down(NODES[1]), 10_000 * MS, 16_000 * MS);
    let lost_ms = |(node, at_ms): (NodeId, u64)| record.time_lost_ns(node, at_ms * MS) / MS;
    assert_eq!([(VICTIM, 16_500), (NODES[2], 16_500), (VICTIM, 17_500)].map(lost_ms), [2_000, 0, 0]);
}

#[test]
fn a_time_may_be_behind_by_the_delay_of_one_frame_to_a_node_that_lacked_it() {
    // Each case has when a frame was sent, when it arrived, when a key was set, and the delay that counts for that key.
    let cases: [(&[u64], &[u64], u64, u64); 6] = [
        (&[8_965], &[10_122], 9_408, 1_157),
        // The key is set before the victim has caught up, or after that.
        (&[8_965], &[10_122], 10_200, 1_157),
        (&[8_965], &[10_122], 11_200, 0),
        // The network repeats the frame, and the delays do not add up.
        (&[8_965], &[8_970, 9_500, 10_122], 9_408, 1_157),
        // The frame is lost, and its sender may repeat it.
        (&[8_965], &[], 9_408, 0),
        (&[8_965, 10_117], &[10_122], 9_408, 5),
    ];
    for (sends_ms, arrivals_ms, set_ms, expected_ms) in cases {
        // All nodes crash, and the victim confirms its time just after the last one has returned.
        let mut record = FaultRecord::default();
        for (node, until_ms) in NODES.into_iter().zip([7_113, 5_613, 7_113, 10_113]) {
            record.add(Fault::Down(node), 4_113 * MS, until_ms * MS);
        }
        for at_ms in sends_ms {
            record.sent(NODES[2], VICTIM, 7, at_ms * MS);
        }
        for at_ms in arrivals_ms {
            record.delays.stepped_unconfirmed(VICTIM, &[(NODES[2], 7)], at_ms * MS);
        }
        for at_ms in (10_127..=12_000).step_by(100) {
            record.stepped(VICTIM, &[], at_ms * MS);
        }
        let delay_ms = record.time_delay_ns(set_ms * MS, 12_000 * MS) / MS;
        assert_eq!(delay_ms, expected_ms, "{sends_ms:?} to {arrivals_ms:?}, set at {set_ms}");
    }
}

#[test]
fn a_request_restarts_only_its_own_feeds_and_only_for_earlier_readers() {
    let mut record = record((0, 0));
    requests::note(&parse_command("KEYSPACE DROP s1 KEEP"), &mut record, 10_000 * MS);
    let is_excused = |(keyspace, began_ms)| {
        record.may_have_restarted_feed(
            &scope(&record, keyspace),
            Span { now_ns: 25_000 * MS, ..call(began_ms) },
        )
    };
    let readers = [("s1", 9_000), ("default", 9_000), ("s2", 9_000), ("s1", 20_000)];
    assert_eq!(readers.map(is_excused), [true, true, false, false]);
}

#[test]
fn a_panic_stops_only_its_keyspace_and_only_until_the_cluster_has_settled() {
    let mut record = record((0, 0));
    let is_excused = |record: &FaultRecord, keyspace, at_ms| {
        record.may_have_stopped(&scope(record, keyspace), call(at_ms))
    };
    assert!(!is_excused(&record, "s1", 9_000));
    let panic = parse_command("EVAL redis.call('panic.write',KEYS[1],'failed') 1 s1:k");
    requests::note(&panic, &mut record, 10_000 * MS);
    assert!(is_excused(&record, "s1", 11_000));
    assert!(!is_excused(&record, "s2", 11_000));
    assert!(!is_excused(&record, "s1", 18_000));
    // The operator is still asking for a refusal.
    record.add(Fault::Operation, 15_000 * MS, 15_000 * MS);
    assert!(is_excused(&record, "s1", 18_000));
    assert!(!is_excused(&record, "s1", 23_000));
}

#[test]
fn a_value_that_panics_in_an_index_stops_no_partition() {
    let mut record = record((0, 0));
    requests::note(&parse_command(&format!("HSET s1:k field {WORD}")), &mut record, 10_000 * MS);
    assert!(record.has_disturbed(&scope(&record, "s1"), call(20_000)));
    assert!(!record.may_have_stopped(&scope(&record, "s1"), call(20_000)));
}

#[test]
fn a_rebase_needs_clocks_that_differ_or_jump() {
    const RIGHT_MS: u64 = 10_000_000;
    // Each case has one more reading of the victim's clock, after all clocks were right.
    for (lead_ms, outvoted, expected) in [
        (RIGHT_MS, None, false),
        (RIGHT_MS + 300, None, false),
        (RIGHT_MS - 800, None, true),
        (RIGHT_MS + 7_200_000, None, true),
        (RIGHT_MS + 7_200_000, Some(VICTIM), false),
        (RIGHT_MS - 800, Some(NODES[1]), true),
    ] {
        let mut record = FaultRecord::default();
        for node in NODES {
            record.read_clock(node, RIGHT_MS);
        }
        record.read_clock(VICTIM, lead_ms);
        assert_eq!(record.may_have_rebased(outvoted), expected, "{lead_ms} without {outvoted:?}");
    }
}

/// Whether a change of the keyspace excuses an error in `s1`, after each connection has sent its commands.
fn is_coupled(keyspace: &str, connections: &[&str]) -> bool {
    let mut record = record((0, 0));
    for (number, commands) in (0..).zip(connections) {
        for command in commands.split(';') {
            record.couplings.note((ClientId(0), number), &parse_command(command));
        }
    }
    record.add(Fault::Change(keyspace.to_owned()), 20_000 * MS, 20_000 * MS);
    record.has_disturbed(&record.coupled_scope(["s2", "s3"].map(str::to_owned).into()), call(21_000))
}

#[test]
fn another_keyspace_excuses_an_error_only_if_a_request_has_coupled_it() {
    let cases: [(&[&str], bool); 15] = [
        (&["SET s1:a 1; SET s2:a 1"], false),
        (&["MSET s1:a 1 s1:b 1", "MSET s2:a 1 s3:a 1"], false),
        (&["ONCE token INCR s2:a; EVAL return(1) 1 s1:a"], false),
        (&["SELECT 1; GET s2:a"], false),
        (&["MSET s1:a 1 s2:a 1"], true),
        (&["MULTI; SET s1:a 1; SET s2:a 1; EXEC"], true),
        (&["SET s2:a 1; RENAME s1:a s1:b"], true),
        (&["ONCE token RENAME s1:a s2:a"], true),
        (&["MSET s2:a 1 s3:a 1", "MSET s3:a 1 s1:a 1"], true),
        (&["MSET s2:a 1 other:a 1"], true),
        (&["SELECT 1; MULTI"], true),
        (&["EVAL redis.call('Select',1) 1 s1:a"], true),
        (&["MOVE s1:a 1"], true),
        (&["DBSIZE"], true),
        (&["FEED READ s1 $"], true),
    ];
    for (connections, expected) in cases {
        assert_eq!(is_coupled("s2", connections), expected, "{connections:?}");
    }
}

#[test]
fn its_own_keyspace_and_the_coordinators_always_excuse_an_error() {
    assert_eq!(["s1", "$transactions", "s2"].map(|name| is_coupled(name, &[])), [true, true, false]);
}

#[test]
fn a_description_has_the_latest_fault_on_each_side_of_the_scope() {
    let mut record = record((0, 0));
    record.add(Fault::Change("s1".to_owned()), 5, 6);
    record.add(Fault::Change("s2".to_owned()), 7, 8);
    let text = record.describe(&scope(&record, "s1"));
    let (inside, outside) = text.split_once("outside").unwrap();
    assert!(inside.contains(r#"Change("s1"), Period { from_ns: 5, until_ns: 6 }"#), "{text}");
    assert!(outside.contains(r#"Change("s2"), Period { from_ns: 7, until_ns: 8 }"#), "{text}");
}

/// One connection has sent these commands at 100 ms.
fn script_locks(commands: &str) -> ScriptLocks {
    let mut locks = ScriptLocks::default();
    for (place, command) in (0..).zip(commands.split(';')) {
        locks.note((ClientId(0), 0), place, &parse_command(command), 100 * MS);
    }
    locks
}

#[test]
fn only_a_script_in_a_transaction_across_partitions_may_lock_its_whole_partition() {
    let cases = [
        ("MULTI; EVAL return(1) 1 s1:a; SET s2:a 1; EXEC", true),
        ("MULTI; EVAL return(1) 1 s2:a; SET s1:a 1; EXEC", false),
        ("MULTI; SET s1:a 1; SET s2:a 1; EXEC; EVAL return(1) 1 s1:a", false),
        ("MULTI; EVAL return(1) 1 s1:a; SET s2:a 1", false),
        ("MULTI; EVAL return(1) 1 s1:a; SET s2:a 1; DISCARD; MULTI; EXEC", false),
        ("SET s2:a 1; MULTI; EVAL return(1) 1 s1:a; SET s1:a 1; EXEC", false),
        ("MULTI; EVAL return(1) 1 s1:k0{t}a; SET s1:k0{t}b 1; EXEC", false),
        // A range can end between two keys with the same tag.
        ("MULTI; EVAL return(1) 1 s1:k0{t}a; SET s1:k3{t}a 1; EXEC", true),
        ("MULTI; EVAL return(1) 1 s1:a; DBSIZE; EXEC", true),
        ("MULTI; EVAL return(1) 1 s1:a; SELECT 1; SET s1:a 1; EXEC", true),
        ("WATCH s2:a; MULTI; EVAL return(1) 1 s1:a; EXEC", true),
        ("WATCH s2:a; UNWATCH; MULTI; EVAL return(1) 1 s1:a; EXEC", false),
    ];
    for (commands, expected) in cases {
        assert_eq!(script_locks(commands).may_cover("s1", 100 * MS, 1_000), expected, "{commands}");
    }
}

#[test]
fn a_script_may_lock_its_partition_until_a_result_or_the_deadline() {
    const EXEC: u64 = 3;
    // Each case has one reply at 200 ms.
    for (place, reply, expected) in [
        (EXEC, Value::Array(Vec::new()), [true, true, false, false]),
        (EXEC, Value::error("UNCERTAIN", "no outcome"), [true, true, true, false]),
        (0, Value::ok(), [true, true, true, false]),
    ] {
        let mut locks = script_locks("MULTI; EVAL return(1) 1 s1:a; SET s2:a 1; EXEC");
        locks.note_reply((ClientId(0), 0), place, &reply, 200 * MS);
        let may_cover = |since_ms: u64| locks.may_cover("s1", since_ms * MS, 1_000);
        assert_eq!([50, 150, 250, 1_101].map(may_cover), expected, "{reply:?}");
    }
}
