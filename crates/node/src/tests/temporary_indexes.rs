//! A temporary index expires with its documents, but never while a node may be using it.

use keypact_catalog::{ExpiryMark, Table};
use keypact_resp::Value;
use keypact_shared::errors::has_code;
use keypact_shared::ids::Module;
use keypact_shared::wire::Frame;

use super::cluster::Cluster;
use crate::internal::NodeBug;

const CREATE: &str = "FT.CREATE i TEMPORARY 2 PREFIX 1 d: SCHEMA n NUMERIC";
const QUERY: &str = "FT.SEARCH i * LIMIT 0 0";

/// Node 1 coordinates. Two of the three keys are documents.
fn cluster() -> Cluster {
    let mut cluster = Cluster::current(3, |_| ());
    for text in ["KEYSPACE CREATE d PARTITIONS 2", "HSET d:{a} n 1", "HSET d:{b} n 2", "SET d:text v", CREATE]
    {
        let reply = cluster.call(1, 1, text);
        assert!(!matches!(reply, Value::Error(_)), "{text}: {reply:?}");
    }
    cluster
}

fn finds_both(cluster: &mut Cluster, node: u64) -> bool {
    cluster.call(node, 1, QUERY) == Value::Array(vec![Value::Integer(2)])
}

fn mark(cluster: &Cluster) -> Option<ExpiryMark> {
    ExpiryMark::of(cluster.nodes[&2].catalog().tables(), b"\0i")
}

/// Stops between two messages, as soon as node 2 has such a mark.
fn run_until_marked(cluster: &mut Cluster, is_awaited: fn(ExpiryMark) -> bool) {
    for _ in 0..100_000 {
        if mark(cluster).is_some_and(is_awaited) {
            return;
        } else if !cluster.settle_step() {
            cluster.wake_next();
        }
    }
    panic!("the index never got the mark");
}

fn keys_after_expiry(cluster: &mut Cluster) -> Value {
    cluster.until(|cluster| cluster.nodes[&2].catalog().tables().rows(Table::Indexes).next().is_none());
    cluster.call(2, 1, "DBSIZE")
}

#[test]
fn use_at_one_node_keeps_the_index_whatever_the_clocks_say() {
    let survives = |cluster: &mut Cluster| {
        cluster.skews_ms.insert(1, 5 * 3_600_000);
        (0..4).all(|_| {
            cluster.advance(1_500);
            finds_both(cluster, 3)
        })
    };
    assert!(!NodeBug::ExpiryIgnoresPeers.planted_in(|| survives(&mut cluster())));
    let mut cluster = cluster();
    assert!(survives(&mut cluster));
    assert_eq!(keys_after_expiry(&mut cluster), Value::Integer(1));
}

#[test]
fn nothing_expires_without_a_node_and_its_restart_begins_the_time_anew() {
    let mut cluster = cluster();
    cluster.crash(3, true);
    cluster.advance(5_000);
    cluster.start(3);
    cluster.advance(1_900);
    assert!(finds_both(&mut cluster, 2));
    assert_eq!(keys_after_expiry(&mut cluster), Value::Integer(1));
}

#[test]
fn a_query_opens_a_closed_index_before_it_runs() {
    let mut cluster = cluster();
    run_until_marked(&mut cluster, |mark| matches!(mark, ExpiryMark::Closed { .. }));
    cluster.loses = Box::new(|_, _, frame| matches!(frame.0, Frame::Module { module: Module::Search, .. }));
    cluster.advance(500);
    assert!(mark(&cluster).is_some());
    assert!(finds_both(&mut cluster, 2));
    assert_eq!(mark(&cluster), None);
}

#[test]
fn an_interrupted_deletion_resumes_and_holds_the_name_until_it_ends() {
    let mut cluster = cluster();
    run_until_marked(&mut cluster, |mark| matches!(mark, ExpiryMark::Expired { .. }));
    cluster.crash(1, true);
    let asked = [QUERY, CREATE].map(|text| cluster.ask(2, 1, text));
    cluster.advance(200);
    assert_eq!(cluster.answer(asked[0]), None);
    cluster.start(1);
    cluster.until_told(&asked);
    assert!(has_code(cluster.answer(asked[0]).unwrap(), "Unknown"));
    assert!(cluster.answer(asked[1]).unwrap().is_ok());
    assert_eq!(cluster.call(2, 1, "DBSIZE"), Value::Integer(1));
}

#[test]
fn a_late_deletion_spares_the_keys_that_were_written_after_a_flush() {
    let mut cluster = cluster();
    run_until_marked(&mut cluster, |mark| matches!(mark, ExpiryMark::Expired { .. }));
    cluster.crash(1, true);
    cluster.advance(3_000);
    assert!(cluster.call(2, 1, "FLUSHDB").is_ok());
    cluster.call(2, 1, "HSET d:{a} n 1");
    assert!(cluster.call(2, 1, CREATE).is_ok());
    cluster.start(1);
    cluster.advance(1_500);
    assert_eq!(cluster.call(2, 1, "DBSIZE"), Value::Integer(1));
}

#[test]
fn a_cluster_of_version_4_refuses_it() {
    assert!(has_code(&Cluster::at_version(3, 4).call(1, 1, CREATE), "UNSUPPORTED"));
}
