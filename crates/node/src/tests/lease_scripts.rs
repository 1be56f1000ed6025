//! Scripts that only read are answered under the leader's lease.

use keypact_resp::Value;

use super::cluster::Cluster;

const READ: &str = "EVAL return(redis.call('get',KEYS[1])) 1 k";
/// Runs the command in its arguments.
const CALL: &str = "EVAL redis.log(3,'ran')return(redis.call(unpack(ARGV))) 0";

/// A cluster whose leader has run both scripts as reads, with that leader and a follower.
fn warmed_up() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.call(1, 1, "SET k 1");
    let (leader, follower) = cluster.pair();
    for text in [READ, &format!("{CALL} GET k")] {
        assert_eq!(cluster.call(leader, 1, text), Value::bulk("1"));
    }
    cluster.advance(100);
    (cluster, leader, follower)
}

#[test]
fn a_reading_script_waits_only_for_the_writes_of_its_own_connection() {
    let (mut cluster, leader, follower) = warmed_up();
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = true);
    let own = ["SET k 2", READ].map(|text| cluster.ask(leader, 2, text));
    assert_eq!([leader, follower].map(|node| cluster.run(node, 3, READ)), ["1", "1"]);
    assert_eq!(own.map(|asked| cluster.told(asked)), ["nothing"; 2]);
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = false);
    assert_eq!(cluster.until_told(&own), ["+OK", "2"]);
}

#[test]
fn a_script_that_begins_to_write_takes_effect_once() {
    let (mut cluster, leader, follower) = warmed_up();
    cluster.worlds.values_mut().for_each(|world| world.logged.clear());
    assert_eq!(cluster.call(follower, 2, &format!("{CALL} INCR k")), Value::Integer(2));
    assert_eq!(cluster.worlds[&leader].logged.iter().filter(|event| event.kind == "script").count(), 1);
    cluster.crash(leader, true);
    assert_eq!(cluster.call(follower, 2, "GET k"), Value::bulk("2"));
}

#[test]
fn a_script_that_meets_an_expired_key_waits_for_an_entry() {
    let (mut cluster, leader, _) = warmed_up();
    cluster.call(leader, 1, "PEXPIRE k 20");
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = true);
    cluster.advance(30);
    assert_eq!(cluster.run(leader, 2, READ), "nothing");
}

#[test]
fn a_leader_that_was_paused_and_replaced_does_not_answer_from_its_state() {
    let (mut cluster, leader, follower) = warmed_up();
    cluster.paused.insert(leader);
    cluster.advance(2_000);
    assert_eq!(cluster.call(follower, 2, "SET k 2"), Value::ok());
    cluster.paused.clear();
    assert_eq!(cluster.call(leader, 3, READ), Value::bulk("2"));
}
