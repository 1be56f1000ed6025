//! Scripts that are long, or slow. Time is counted in interpreter steps here.

use keypact_resp::Value;

use super::cluster::Cluster;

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
const SLOW: &str = "EVAL for\ti=1,200000\tdo\tend\treturn(redis.call('incr','n')) 0";

fn cluster_with_a_short_limit() -> Cluster {
    Cluster::current(3, |options| options.script_limits = options.script_limits.with_time_ms(10))
}

#[test]
fn a_slow_script_gets_a_second_attempt_unless_one_has_just_run_away() {
    let mut cluster = cluster_with_a_short_limit();
    let (_, follower) = cluster.pair();
    let pipeline = ["INCR n", SLOW, "INCR n", SLOW].map(|command| cluster.ask(follower, 1, command));
    assert_eq!(cluster.until_told(&pipeline), [":1", ":2", ":3", ":4"]);
    assert_error(
        &cluster.call(follower, 1, "EVAL redis.call('incr','n')repeat\tuntil(false) 0"),
        "limit of 1000 ms",
    );
    assert_error(&cluster.call(follower, 1, SLOW), "limit of 10 ms");
    cluster.advance(10_000);
    assert_eq!(cluster.call(follower, 1, SLOW), Value::Integer(5));
}

#[test]
fn a_cluster_with_leases_makes_no_second_attempt() {
    let mut cluster = cluster_with_a_short_limit();
    assert!(cluster.call(1, 1, "KEYSPACE CREATE c REPLICATION chain").is_ok());
    assert_error(&cluster.call(1, 1, SLOW), "limit of 10 ms");
}

#[test]
fn a_second_attempt_that_exceeds_another_limit_counts_as_a_runaway() {
    let mut cluster = cluster_with_a_short_limit();
    let allocates = "EVAL for\ti=1,200000\tdo\tend\treturn(('x'):rep(2^28)) 0";
    assert_error(&cluster.call(1, 1, allocates), "memory limit");
    assert_error(&cluster.call(1, 1, SLOW), "limit of 10 ms");
}
