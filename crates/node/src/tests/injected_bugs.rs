//! Scripts for backups, permissions and blocking commands. Each runs with and without its injected bug, and shows what a client observes.

use keypact_data::Command;
use keypact_data::acl::{Caller, User};
use keypact_features::FORMAT;
use keypact_resp::Value;
use keypact_shared::env::notices::Module;
use keypact_shared::wire::Frame;

use super::cluster::{Cluster, command};
use crate::internal::NodeBug;

fn succeed(cluster: &mut Cluster, text: &str) -> Value {
    let reply = cluster.call(1, 1, text);
    assert!(!matches!(reply, Value::Error(_)), "{text}: {reply:?}");
    reply
}

fn call(cluster: &mut Cluster, command: Command) -> Value {
    let asked = cluster.ask_together(1, 1, vec![command]);
    cluster.until_told(&asked);
    cluster.answer(asked[0]).expect("it was awaited").clone()
}

/// The bytes of the backup that node 1's first connection has begun.
fn read_backup(cluster: &mut Cluster) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Value::Array(page) = succeed(cluster, "BACKUP READ") {
        bytes.extend_from_slice(page[1].as_bytes().expect("a page is a string"));
    }
    bytes
}

/// The command as the server passes it on for a user who may use only the keys `k:open*`.
fn restricted(mut command: Command) -> Command {
    let mut rules = ["on", "+@all", "~k:open*"].into_iter().map(str::as_bytes);
    let user =
        User::new(b"app", 1).and_then(|user| user.with_rules(&mut rules)).expect("the rules are valid");
    command.set_caller(Caller::new((1, 1), user.permissions(), false));
    command
}

#[test]
fn a_backup_has_all_or_nothing_of_a_concurrent_transaction() {
    let is_whole = || {
        let mut cluster = Cluster::current(3, |_| ());
        for text in [
            "KEYSPACE CREATE k",
            "KEYSPACE FAILOVER k TO 2",
            "KEYSPACE FAILOVER default TO 3",
            "MSET a 0 k:a 0",
        ] {
            succeed(&mut cluster, text);
        }
        (0..8).all(|delivered| {
            let value = format!("<value-{delivered}>");
            // After the first few, the backup's messages to the leader of `k` are lost until the transaction has committed.
            let mut frames = delivered;
            cluster.loses = Box::new(move |_, to, frame| {
                let is_late = to == 2 && matches!(frame.0, Frame::Module { module: Module::Backup, .. });
                frames -= i32::from(is_late);
                is_late && frames < 0
            });
            let begun = cluster.ask(1, 1, &format!("BACKUP BEGIN {FORMAT}"));
            cluster.settle();
            assert_eq!(cluster.call(2, 2, &format!("MSET a {value} k:a {value}")), Value::ok());
            cluster.loses = Box::new(|_, _, _| false);
            cluster.until_told(&[begun]);
            let bytes = read_backup(&mut cluster);
            bytes.windows(value.len()).filter(|window| *window == value.as_bytes()).count() != 1
        })
    };
    assert!(is_whole());
    assert!(!NodeBug::BackupCutUnchecked.planted_in(is_whole));
}

#[test]
fn a_restored_key_keeps_its_deadline() {
    let has_deadline = || {
        let mut cluster = Cluster::current(3, |_| ());
        succeed(&mut cluster, "SET a v EX 3600");
        succeed(&mut cluster, &format!("BACKUP BEGIN {FORMAT}"));
        let bytes = read_backup(&mut cluster);
        succeed(&mut cluster, "DEL a");
        succeed(&mut cluster, &format!("BACKUP RESTORE {FORMAT}"));
        let load = Command::from_parts(&[b"BACKUP", b"LOAD", &bytes]).expect("the command exists");
        assert_eq!(call(&mut cluster, load), Value::ok());
        succeed(&mut cluster, "BACKUP FINISH");
        assert_eq!(succeed(&mut cluster, "GET a"), Value::bulk("v"));
        succeed(&mut cluster, "TTL a") != Value::Integer(-1)
    };
    assert!(has_deadline());
    assert!(!NodeBug::RestoreDropsDeadlines.planted_in(has_deadline));
}

#[test]
fn a_script_in_a_transaction_cannot_write_a_key_outside_its_users_patterns() {
    let written = || {
        let mut cluster = Cluster::current(1, |_| ());
        succeed(&mut cluster, "MULTI");
        let script =
            Command::from_parts(&[b"EVAL", b"return redis.call('SET', 'k:secret', 1)", b"1", b"k:open"]);
        call(&mut cluster, restricted(script.expect("the command exists")));
        succeed(&mut cluster, "EXEC");
        succeed(&mut cluster, "EXISTS k:secret")
    };
    assert_eq!(written(), Value::Integer(0));
    assert_eq!(NodeBug::QueuedScriptUnrestricted.planted_in(written), Value::Integer(1));
}

#[test]
fn a_feed_shows_only_the_keys_that_its_reader_may_read() {
    let shown = || {
        let mut cluster = Cluster::current(1, |_| ());
        succeed(&mut cluster, "KEYSPACE CREATE k FEED 1mb");
        let Value::Array(start) = succeed(&mut cluster, "FEED READ k $") else { panic!("not a page") };
        let cursor = String::from_utf8_lossy(start[0].as_bytes().expect("a cursor is a string")).into_owned();
        succeed(&mut cluster, "MSET k:open 1 k:secret 2");
        let reply =
            format!("{:?}", call(&mut cluster, restricted(command(&format!("FEED READ k {cursor}")))));
        ["k:open", "k:secret"].map(|key| reply.contains(key))
    };
    assert_eq!(shown(), [true, false]);
    assert_eq!(NodeBug::FeedIgnoresKeyPatterns.planted_in(shown), [true, true]);
}

#[test]
fn a_pop_that_is_in_flight_at_its_timeout_returns_its_element() {
    let reply = || {
        let mut cluster = Cluster::current(3, |_| ());
        succeed(&mut cluster, "RPUSH q a");
        let leader = cluster.pair().0;
        cluster.worlds.values_mut().for_each(|world| world.disk_hangs = true);
        let asked = cluster.ask(leader, 2, "BLPOP q 0.05");
        cluster.advance(100);
        cluster.worlds.values_mut().for_each(|world| world.disk_hangs = false);
        let reply = cluster.until_told(&[asked]).remove(0);
        assert_eq!(succeed(&mut cluster, "LLEN q"), Value::Integer(0));
        reply
    };
    assert_eq!(reply(), "a");
    assert_eq!(NodeBug::TimeoutDropsElement.planted_in(reply), "_");
}

#[test]
fn a_blocking_pop_whose_reply_is_lost_takes_one_element() {
    let reply = || {
        let mut cluster = Cluster::current(3, |_| ());
        succeed(&mut cluster, "RPUSH q a b");
        cluster.loses = Box::new(|_, _, frame| matches!(frame.0, Frame::Reply { .. }));
        let asked = cluster.ask(cluster.pair().1, 2, "BLPOP q 0");
        cluster.advance(100);
        cluster.loses = Box::new(|_, _, _| false);
        cluster.until_told(&[asked]).remove(0)
    };
    assert_eq!(reply(), "a");
    assert_eq!(NodeBug::ResentPopRunsTwice.planted_in(reply), "b");
}
