//! A cursor moves only together with a reply that has its rows.

use keypact_resp::Value;

use super::cluster::Cluster;

/// Opens a cursor over five documents at a follower, and takes the first. Also returns the leader, the follower, and the command that reads on.
fn opened(options: &str) -> (Cluster, u64, u64, String) {
    let mut cluster = Cluster::current(3, |_| {});
    let (leader, follower) = cluster.pair();
    assert!(cluster.call(follower, 1, "FT.CREATE i SCHEMA n NUMERIC").is_ok());
    for n in 0..5 {
        assert_eq!(cluster.call(follower, 1, &format!("HSET k{n} n {n}")), Value::Integer(1));
    }
    let reply = cluster.call(follower, 1, &format!("FT.AGGREGATE i * LOAD 1 n WITHCURSOR COUNT 1 {options}"));
    assert_eq!(numbers(&reply), "0");
    let Value::Array(parts) = reply else { panic!("{reply:?}") };
    let Value::Integer(id) = parts[1] else { panic!("{parts:?}") };
    (cluster, leader, follower, format!("FT.CURSOR READ i {id}"))
}

/// The values in a page, or the code of an error.
fn numbers(reply: &Value) -> String {
    match reply {
        Value::Array(items) => items.iter().map(numbers).collect(),
        Value::Map(fields) => fields[0].1.as_bytes().unwrap().escape_ascii().to_string(),
        Value::Error(error) => error.code.to_string(),
        _ => String::new(),
    }
}

#[test]
fn a_read_that_fails_in_a_failover_can_be_repeated() {
    let (mut cluster, leader, follower, read) = opened("TIMEOUT 50");
    cluster.crash(leader, false);
    assert_eq!(numbers(&cluster.call(follower, 1, &read)), "Timeout");
    assert_eq!(cluster.call(follower, 1, "DEL k2"), Value::Integer(1));
    assert_eq!(numbers(&cluster.call(follower, 2, &format!("{read} COUNT 9"))), "134");
    assert_eq!(numbers(&cluster.call(follower, 2, &read)), "Cursor");
}

#[test]
fn of_two_overlapping_reads_only_one_gets_the_page() {
    let (mut cluster, _, follower, read) = opened("MAXIDLE 60000");
    let asked = [1, 2].map(|session| cluster.ask(follower, session, &read));
    cluster.until(|cluster| asked.iter().all(|asked| cluster.answer(*asked).is_some()));
    assert_eq!(asked.map(|asked| numbers(cluster.answer(asked).unwrap())), ["1", "Cursor"]);
    assert_eq!(numbers(&cluster.call(follower, 2, &read)), "2");
}

#[test]
fn a_cursor_expires_only_while_it_is_idle() {
    let (mut cluster, leader, follower, read) = opened("MAXIDLE 50");
    cluster.crash(leader, false);
    assert_eq!(numbers(&cluster.call(follower, 1, &read)), "1");
    cluster.advance(100);
    assert_eq!(numbers(&cluster.call(follower, 1, &read)), "Cursor");
}

#[test]
fn a_cursor_survives_an_added_field_but_not_another_index() {
    let (mut cluster, _, follower, read) = opened("MAXIDLE 60000");
    assert!(cluster.call(follower, 1, "FT.ALTER i SCHEMA ADD t TAG").is_ok());
    assert_eq!(numbers(&cluster.call(follower, 1, &read)), "1");
    assert!(cluster.call(follower, 1, "FT.DROPINDEX i").is_ok());
    assert!(cluster.call(follower, 1, "FT.CREATE i PREFIX 1 other SCHEMA n NUMERIC").is_ok());
    assert_eq!(numbers(&cluster.call(follower, 1, &read)), "ERR");
}
