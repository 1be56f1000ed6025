//! Scripts that are long, or slow. Time is counted in interpreter steps here.

use std::collections::BTreeSet;

use keypact_catalog::Feature;
use keypact_resp::Value;
use keypact_shared::api::options::NodeOptions;

use super::cluster::Cluster;
use super::resend::ENVELOPE_VERSION;
use super::slow_nodes::{cluster_with, leadership};

fn text(value: &Value) -> String {
    String::from_utf8_lossy(value.as_bytes().expect("a string")).into_owned()
}

#[track_caller]
fn assert_error(value: &Value, expected: &str) {
    assert!(matches!(value, Value::Error(error) if error.to_string().contains(expected)), "{value:?}");
}

/// Queues `count` calls of a script of 100 kB over `keys` keys.
fn exec_calls(cluster: &mut Cluster, prefix: &str, keys: u64, count: u64) -> Value {
    let source = format!("return(redis.call('incr',KEYS[1]))--{}", "x".repeat(100_000));
    let digest = text(&cluster.call(1, 1, &format!("SCRIPT LOAD {source}")));
    cluster.call(1, 1, "MULTI");
    for call in 0..count {
        cluster.call(1, 1, &format!("EVALSHA {digest} 1 {prefix}{}", call % keys));
    }
    cluster.call(1, 1, "EXEC")
}

#[test]
fn a_transaction_carries_each_script_once() {
    let mut cluster = Cluster::current(3, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE p PARTITIONS 4").is_ok());
    assert_eq!(exec_calls(&mut cluster, "", 1, 400), Value::Array((1..=400).map(Value::Integer).collect()));
    assert_error(&exec_calls(&mut cluster, "p:", 8, 400), "larger than 32 MiB");
    let twice = [1, 2].into_iter().flat_map(|count| vec![Value::Integer(count); 8]);
    assert_eq!(exec_calls(&mut cluster, "p:", 8, 16), Value::Array(twice.collect()));
}

/// About 20 ms.
const SLOW: &str = "EVAL for\ti=1,200000\tdo\tend\treturn(redis.call('incr',KEYS[1])) 1";
const RUNAWAY: &str = "EVAL redis.call('incr','n')repeat\tuntil(false) 0";
/// Appends 300 elements of 100 bytes.
const FILL: &str = "EVAL for\ti=1,300\tdo\tredis.call('rpush',KEYS[1],('x'):rep(100))end\treturn(1) 1";

fn with_every_replication(set: impl Fn(&mut NodeOptions)) -> Cluster {
    let mut cluster = Cluster::current(3, set);
    for options in ["c REPLICATION chain", "f REPLICATION leader-follower"] {
        assert!(cluster.call(1, 1, &format!("KEYSPACE CREATE {options}")).is_ok());
    }
    cluster
}

#[test]
fn slow_scripts_keep_their_place_in_a_pipeline_on_every_replication() {
    let mut cluster = with_every_replication(|_| ());
    for (node, key) in [(1, "n"), (2, "c:n"), (3, "f:n")] {
        let commands = ["INCR", SLOW, "GET", SLOW, "INCR"];
        let pipeline = commands.map(|command| cluster.ask(node, 1, &format!("{command} {key}")));
        assert_eq!(cluster.until_told(&pipeline), [":1", ":2", "2", ":3", ":4"]);
    }
}

#[test]
fn a_script_that_exceeds_the_time_limit_applies_nothing() {
    let mut cluster =
        Cluster::current(3, |options| options.script_limits = options.script_limits.with_time_ms(50));
    let (_, follower) = cluster.pair();
    assert_error(&cluster.call(follower, 1, RUNAWAY), "limit of 50 ms");
    assert_eq!(cluster.call(follower, 1, &format!("{SLOW} n")), Value::Integer(1));
}

#[test]
fn a_kill_at_any_node_stops_a_script_of_its_kind() {
    let mut cluster = Cluster::current(3, |_| ());
    let (leader, follower) = cluster.pair();
    assert_error(&cluster.call(follower, 2, "SCRIPT KILL"), "NOTBUSY");
    cluster.hold_jobs(leader);
    let script = cluster.ask(follower, 1, RUNAWAY);
    let next = cluster.ask(follower, 1, "INCR n");
    cluster.until(|cluster| cluster.held_jobs(leader) == 1);
    assert_error(&cluster.call(follower, 2, "FUNCTION KILL"), "NOTBUSY");
    assert!(cluster.call(follower, 2, "SCRIPT KILL").is_ok());
    assert_error(&cluster.call(leader, 2, "SCRIPT KILL"), "NOTBUSY");
    cluster.release_jobs(leader);
    assert_eq!(cluster.until_told(&[script, next]), ["-ERR", ":1"]);
}

#[test]
fn a_kill_spares_a_script_that_ends_within_a_second() {
    let mut cluster = Cluster::current(1, |_| ());
    cluster.hold_jobs(1);
    let script = cluster.ask(1, 1, &format!("{SLOW} n"));
    cluster.until(|cluster| cluster.held_jobs(1) == 1);
    let kill = cluster.ask(1, 2, "SCRIPT KILL");
    cluster.advance(900);
    cluster.release_jobs(1);
    assert_eq!(cluster.until_told(&[script, kill]), [":1", "-NOTBUSY"]);
}

#[test]
fn a_script_whose_leader_is_deposed_runs_at_the_next_leader() {
    let mut cluster = Cluster::current(3, |_| ());
    let (leader, follower) = cluster.pair();
    cluster.hold_jobs(leader);
    let script = cluster.ask(leader, 1, &format!("{SLOW} n"));
    cluster.until(|cluster| cluster.held_jobs(leader) == 1);
    cluster.loses = Box::new(move |from, to, _| from == leader || to == leader);
    cluster.until(|cluster| cluster.raft(follower).leader().is_some_and(|new| new.0 != leader));
    assert_eq!(cluster.call(follower, 1, "INCRBY n 10"), Value::Integer(10));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.release_jobs(leader);
    assert_eq!(cluster.until_told(&[script]), [":11"]);
}

#[test]
fn a_write_that_waited_behind_a_script_is_not_proposed_in_a_later_term() {
    check_writes_behind_a_script(ENVELOPE_VERSION, ["-UNCERTAIN"; 2], "c");
    check_writes_behind_a_script(Feature::Trailers.version(), [":1", ":2"], "abc");
}

fn check_writes_behind_a_script(version: u32, replies: [&str; 2], value: &'static str) {
    let mut cluster = Cluster::current(3, |options| {
        (options.inline_budget_ns, options.format, options.highest_version) = (0, version, version)
    });
    let (leader, follower) = cluster.pair();
    cluster.hold_jobs(leader);
    cluster.ask(leader, 1, &format!("{FILL} list"));
    let last = |cluster: &Cluster| {
        cluster.nodes[&leader].plane.groups.get(keypact_catalog::DEFAULT).expect("it leads").core.view().last
    };
    let before = last(&cluster);
    while last(&cluster) == before {
        cluster.until(|cluster| cluster.held_jobs(leader) > 0);
        cluster.run_job(leader, 0);
    }
    // The script's effects are committed, but the job that applies them waits.
    let writes = ["APPEND k a", "APPEND k b"].map(|text| cluster.ask(follower, 2, text));
    cluster.advance(20);
    cluster.loses = Box::new(move |from, to, _| from == leader || to == leader);
    assert_eq!(cluster.until_told(&writes), replies);
    assert_eq!(cluster.call(follower, 2, "APPEND k c"), Value::Integer(value.len() as i64));
    cluster.loses = Box::new(|_, _, _| false);
    cluster.advance(1_000);
    cluster.ask(follower, 3, &format!("KEYSPACE FAILOVER default TO {leader}"));
    cluster.until(|cluster| cluster.leader() == Some(leader));
    cluster.release_jobs(leader);
    cluster.advance(1_000);
    assert_eq!(cluster.call(follower, 2, "GET k"), Value::bulk(value));
}

#[test]
fn effects_larger_than_an_entry_are_staged_while_other_keys_expire() {
    let mut cluster = with_every_replication(|options| options.config.value_limit_bytes = 1_000);
    for prefix in ["", "c:", "f:"] {
        for ms in 1..50 {
            cluster.ask(1, 1, &format!("SET {prefix}{ms} v PX {ms}"));
        }
        let fill = cluster.ask(2, 1, &format!("{FILL} {prefix}list"));
        let mut lengths = BTreeSet::new();
        while cluster.told(fill) == "nothing" {
            cluster.ask(3, 2, "DBSIZE");
            lengths.insert(cluster.run(3, 1, &format!("LLEN {prefix}list")));
            cluster.advance(1);
        }
        lengths.retain(|length| !["nothing", ":0", ":300"].contains(&length.as_str()));
        assert_eq!((cluster.told(fill).as_str(), lengths), (":1", BTreeSet::new()));
        assert_eq!(cluster.call(1, 2, &format!("LLEN {prefix}list")), Value::Integer(300));
    }
}

#[test]
fn a_script_whose_leader_dies_while_staging_is_applied_once() {
    let mut cluster = Cluster::current(3, |options| options.entry_part_bytes = 50);
    let (leader, follower) = cluster.pair();
    let fill = cluster.ask(follower, 1, &format!("{FILL} list"));
    cluster.until(|cluster| cluster.nodes[&follower].partition().storage().staged_bytes() > 0);
    assert!(cluster.nodes[&leader].partition().is_empty(), "the last entry is not applied yet");
    cluster.crash(leader, true);
    assert_eq!(cluster.until_told(&[fill]), [":1"]);
    assert_eq!(cluster.call(follower, 1, "LLEN list"), Value::Integer(300));
    cluster.start(leader);
    cluster.until(|cluster| cluster.nodes[&leader].partition().len() == 1);
    assert!(cluster.nodes.values().all(|node| node.partition().storage().staged_bytes() == 0));
}

#[test]
fn a_cluster_at_version_2_stages_nothing() {
    let mut cluster = Cluster::current(3, |options| {
        options.highest_version = 2;
        options.config.value_limit_bytes = 1_000;
    });
    assert_error(&cluster.call(1, 1, &format!("{FILL} list")), "write limit");
    assert_eq!(cluster.call(1, 1, &format!("{SLOW} n")), Value::Integer(1));
}

#[test]
fn long_sources_and_libraries_are_compiled_in_jobs() {
    let mut cluster = Cluster::current(1, |_| ());
    let padding = "x".repeat(100_000);
    cluster.hold_jobs(1);
    let library = "#!lua\tname=l\nredis.register_function('f',function()return(7)end)";
    let asked = [
        cluster.ask(1, 1, &format!("EVAL return(1)--{padding} 0")),
        cluster.ask(1, 1, "INCR n"),
        cluster.ask(1, 2, &format!("SCRIPT LOAD return(((--{padding}")),
        cluster.ask(1, 3, &format!("FUNCTION LOAD {library}")),
        cluster.ask(1, 3, "FCALL f 0"),
    ];
    assert_eq!(cluster.call(1, 4, "EVAL return(redis.call('incr','n')) 0"), Value::Integer(1));
    assert_eq!(cluster.held_jobs(1), 3);
    cluster.release_jobs(1);
    assert_eq!(cluster.until_told(&asked), [":1", ":2", "-ERR", "l", ":7"]);
}

#[test]
fn the_messages_and_events_of_a_long_script_go_out_in_order_over_several_turns() {
    let mut cluster = Cluster::current(1, |_| ());
    let context = cluster.context();
    let world = cluster.worlds.get_mut(&1).expect("it exists");
    let node = cluster.nodes.get_mut(&1).expect("it runs");
    assert!(node.set_notifications("E$", context, world).is_ok());
    let source = "for\ti=1,5000\tdo\tredis.call('set',i,1)redis.call('publish','c',i)end\treturn(1)";
    cluster.call(1, 2, "SUBSCRIBE c");
    cluster.call(1, 3, "SUBSCRIBE __keyevent@0__:set");
    let received = |cluster: &Cluster, session| -> Vec<String> {
        let pushes = cluster.worlds[&1].pushes.iter().filter(|(to, _)| to.0 == session);
        pushes
            .filter_map(|(_, push)| if let Value::Push(parts) = push { parts.last().map(text) } else { None })
            .collect()
    };
    let script = cluster.ask(1, 1, &format!("EVAL {source} 0"));
    cluster.settle();
    assert!([2, 3].iter().all(|session| (1..5_000).contains(&received(&cluster, *session).len())));
    assert_eq!(cluster.told(script), "nothing");
    cluster.until(|cluster| cluster.told(script) == ":1" && received(cluster, 3).len() == 5_000);
    let expected: Vec<String> = (1..=5_000).map(|number| number.to_string()).collect();
    assert!(received(&cluster, 2) == expected && received(&cluster, 3) == expected);
    assert_eq!(cluster.call(1, 1, "EVAL return(redis.call('publish','c',0)) 0"), Value::Integer(1));
}

#[test]
fn a_listing_ends_while_slow_scripts_follow_each_other() {
    let mut cluster = Cluster::current(1, |options| options.config.keys_at_once = 1);
    cluster.call(1, 1, "EVAL for\ti=1,100\tdo\tredis.call('set',i,1)end 0");
    cluster.hold_jobs(1);
    let keys = cluster.ask(1, 1, "KEYS *");
    let scripts = [2, 3, 4].map(|session| cluster.ask(1, session, "EVAL for\ti=1,200000\tdo\tend 0"));
    cluster.until(|cluster| cluster.held_jobs(1) == 1);
    assert_eq!(cluster.keys_told(keys), None);
    cluster.run_job(1, 0);
    assert_eq!((cluster.keys_told(keys), cluster.told(scripts[2]).as_str()), (Some(100), "nothing"));
}

/// The old leader answers only after it has also applied the entries of its successor. With this small budget, jobs apply the script.
#[test]
fn a_script_that_is_answered_after_a_failover_is_not_reported_as_lost() {
    for finished_jobs in 0..3 {
        let (mut cluster, group) =
            cluster_with(3, "leader-follower ACKS 1", |options| options.inline_budget_ns = 1_000);
        let (_, old) = leadership(&cluster, group);
        cluster.hold_jobs(old);
        let script = cluster.ask(old, 2, "EVAL return(redis.call('incr',KEYS[1])) 1 k:n");
        cluster.advance(20);
        for _ in 0..finished_jobs {
            if cluster.held_jobs(old) > 0 {
                cluster.run_job(old, 0);
            }
            cluster.advance(20);
        }
        cluster.call(old % 3 + 1, 3, "KEYSPACE FAILOVER k");
        cluster.until(|cluster| leadership(cluster, group).1 != old);
        cluster.advance(100);
        cluster.release_jobs(old);
        assert_eq!(cluster.until_told(&[script]), [":1"], "{finished_jobs}");
        assert!(cluster.call(old, 2, "READONLY").is_ok());
        assert_eq!(cluster.call(old, 2, "GET k:n"), Value::bulk("1"), "{finished_jobs}");
    }
}
