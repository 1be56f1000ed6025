//! Requests share one account of memory: each is served whole, waits, or changes nothing.

use keypact_catalog::KeyspaceId;
use keypact_data::Command;
use keypact_data::internal::account::Purpose;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_shared::api::config::NodeConfig;
use keypact_shared::api::job::{Job, JobId};
use keypact_shared::api::options::NodeOptions;
use keypact_shared::ids::SessionId;
use keypact_shared::jobs::{Claim, Jobs, Lane, Owner, QueryOwner};
use keypact_support::units::MS;

use super::cluster::{Cluster, members};

const MIB: usize = 1 << 20;

fn jobs() -> Jobs {
    let jobs = Jobs::new(&NodeOptions::new(NodeConfig::new(NodeId(1), members(1))));
    jobs.account().set_limits(100 * MIB, 100 * MIB);
    jobs
}

/// Each job has a keyspace of its own, so none waits for a worker.
fn submit(jobs: &mut Jobs, keyspace: u32, bytes: usize) -> JobId {
    let claim = Claim { purpose: Purpose::Reads, bytes };
    jobs.submit_metered(Owner::Replica(GroupId(9)), Lane::Reads(KeyspaceId(keyspace)), 1, claim, || Some(()))
}

fn start_all(jobs: &mut Jobs, now_ms: u64) -> Vec<Job> {
    jobs.admit_waiters(now_ms * MS);
    core::iter::from_fn(|| jobs.start_next()).collect()
}

fn ids(running: &[Job]) -> Vec<JobId> {
    running.iter().map(|job| job.id).collect()
}

#[test]
fn large_jobs_start_in_order_of_arrival_and_small_ones_at_once() {
    let mut jobs = jobs();
    let [first, second, third, small] = [(1, 60 * MIB), (2, 60 * MIB), (3, 10 * MIB), (4, 1_000)]
        .map(|(at, bytes)| submit(&mut jobs, at, bytes));
    let running = start_all(&mut jobs, 0);
    assert_eq!(ids(&running), [first, small]);
    assert!(start_all(&mut jobs, 60_000).is_empty(), "nobody overtakes while a job holds the memory");
    running.into_iter().for_each(|job| _ = jobs.finish(job.run()));
    let running = start_all(&mut jobs, 60_000);
    assert_eq!(ids(&running), [second, third]);
    running.into_iter().for_each(|job| _ = jobs.finish(job.run()));
    assert!(jobs.is_idle() && jobs.account().used_bytes() == 0);
}

#[test]
fn memory_that_no_job_holds_delays_a_job_but_cannot_stop_it() {
    let mut jobs = jobs();
    let _unsent = jobs.account().occupy(Purpose::Replies, 90 * MIB);
    let job = submit(&mut jobs, 1, 60 * MIB);
    assert!(start_all(&mut jobs, 0).is_empty() && start_all(&mut jobs, 2_000).is_empty());
    assert_eq!(ids(&start_all(&mut jobs, 3_000)), [job]);
}

#[test]
fn the_jobs_behind_one_that_has_waited_in_vain_do_not_wait_again() {
    let mut jobs = jobs();
    let _unapplied = jobs.account().occupy(Purpose::Evaluations, 90 * MIB);
    let waiting = [1, 2, 3].map(|keyspace| submit(&mut jobs, keyspace, 60 * MIB));
    assert!(start_all(&mut jobs, 0).is_empty());
    for expected in waiting {
        let running = start_all(&mut jobs, 3_000);
        assert_eq!(ids(&running), [expected]);
        running.into_iter().for_each(|job| _ = jobs.finish(job.run()));
    }
    submit(&mut jobs, 1, 60 * MIB);
    assert!(start_all(&mut jobs, 4_000).is_empty(), "a later job waits again");
}

#[test]
fn a_lone_job_does_not_wait_for_a_transaction_that_may_need_its_partition() {
    let mut jobs = jobs();
    let _carried = jobs.account().occupy(Purpose::Transactions, 60 * MIB);
    let [first, _] = [1, 2].map(|keyspace| submit(&mut jobs, keyspace, 60 * MIB));
    assert_eq!(ids(&start_all(&mut jobs, 0)), [first]);
}

#[test]
fn a_large_spill_delays_such_a_job_for_longer() {
    let mut jobs = jobs();
    let _spill = jobs.account().occupy(Purpose::Spills, 90 * MIB);
    let job = submit(&mut jobs, 1, 60 * MIB);
    assert!(start_all(&mut jobs, 0).is_empty() && start_all(&mut jobs, 11_000).is_empty());
    assert_eq!(ids(&start_all(&mut jobs, 12_000)), [job]);
}

/// Three nodes whose requests may take 8 MiB. Keyspace `a` has a text of 100 KB, and `b` is empty.
fn cluster() -> Cluster {
    let mut cluster = Cluster::current(3, |options| options.request_memory_bytes = Some(8 << 20));
    assert_eq!(cluster.call(1, 1, "KEYSPACE CREATE a"), Value::ok());
    assert_eq!(cluster.call(1, 1, "KEYSPACE CREATE b"), Value::ok());
    assert_eq!(cluster.call(1, 1, &format!("SET a:text {}", "x".repeat(100_000))), Value::ok());
    cluster
}

/// A transaction that increments `a:n` and the other counter, with the commands between them.
fn transfer(cluster: &mut Cluster, other: &str, commands: &[String]) -> Value {
    assert_eq!(cluster.call(2, 1, "MULTI"), Value::ok());
    let counters = ["a:n", other].map(|key| format!("INCR {key}"));
    for line in counters[..1].iter().chain(commands).chain(&counters[1..]) {
        assert_eq!(cluster.call(2, 1, line), Value::Simple("QUEUED"));
    }
    cluster.call(2, 1, "EXEC")
}

fn copies(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("COPY a:text a:copy{number} REPLACE")).collect()
}

#[test]
fn a_transaction_that_does_not_fit_applies_nothing() {
    let script = "EVAL return#redis.call('SRANDMEMBER',KEYS[1],-200000) 1 a:set".to_owned();
    let reads = vec!["GET a:text".to_owned(); 200];
    for other in ["a:m", "b:m"] {
        for commands in [copies(200), reads.clone(), vec![script.clone()]] {
            let mut cluster = cluster();
            assert_eq!(cluster.call(1, 1, "SADD a:set 1"), Value::Integer(1));
            let reply = transfer(&mut cluster, other, &commands);
            let shown = format!("{other}, {}: {:.200}", commands[0], format!("{reply:?}"));
            assert!(keypact_shared::errors::has_code(&reply, "OOM"), "{shown}");
            assert_eq!(cluster.call(1, 1, &format!("EXISTS a:n a:copy0 {other}")), Value::Integer(0));
            assert!(matches!(transfer(&mut cluster, other, &copies(40)), Value::Array(_)));
            assert_eq!(cluster.call(1, 1, &format!("EXISTS a:n a:copy39 {other}")), Value::Integer(3));
            assert!(cluster.nodes.values().all(|node| node.shared.jobs.account().used_bytes() == 0));
        }
    }
}

#[test]
fn a_request_waits_for_memory_that_others_hold_and_then_runs_once() {
    let mut cluster = cluster();
    let account = |id| cluster.nodes[&id].shared.jobs.account().clone();
    let held = [1, 2, 3].map(|id| account(id).occupy(Purpose::Queries, 8 * MIB));
    let asked = cluster.ask(1, 2, "EVAL return{redis.call('INCR',KEYS[1]),#string.rep('x',3000000)} 1 a:n");
    cluster.advance(2_000);
    assert!(cluster.answer(asked).is_none());
    assert_eq!(cluster.call(2, 3, "INCR b:n"), Value::Integer(1));
    drop(held);
    cluster.until_told(&[asked]);
    assert_eq!(
        cluster.answer(asked),
        Some(&Value::Array(vec![Value::Integer(1), Value::Integer(3_000_000)]))
    );
    let retries = cluster.nodes.values().map(|node| node.shared.jobs.account_report().counts.retries);
    assert!(retries.sum::<u64>() > 0);
}

#[test]
fn a_read_that_has_borrowed_a_partition_does_not_wait_for_ever_behind_a_query() {
    let mut jobs = jobs();
    let query = jobs.open_query();
    let held = query.account();
    held.add(90 * MIB).unwrap();
    jobs.register_query(QueryOwner::Session(SessionId(1)), &query, None);
    let claim = Claim { purpose: Purpose::Reads, bytes: 60 * MIB };
    let read =
        jobs.submit_metered(Owner::Replica(GroupId(9)), Lane::Loans(KeyspaceId(1)), 1, claim, || Some(()));
    assert!(start_all(&mut jobs, 0).is_empty());
    assert_eq!(ids(&start_all(&mut jobs, 3_000)), [read]);
}

#[test]
fn only_a_lone_job_may_take_the_margin() {
    let mut jobs = jobs();
    jobs.account().set_limits(100 * MIB, 80 * MIB);
    jobs.set_margin(20 * MIB);
    let submitted =
        [(1, 45), (2, 45), (3, 95)].map(|(keyspace, size)| submit(&mut jobs, keyspace, size * MIB));
    for expected in submitted {
        let running = start_all(&mut jobs, 0);
        assert_eq!(ids(&running), [expected]);
        running.into_iter().for_each(|job| _ = jobs.finish(job.run()));
    }
}

fn submit_spill(jobs: &mut Jobs, bytes: usize) -> JobId {
    let claim = Claim { purpose: Purpose::Spills, bytes };
    jobs.submit_in_turn(Owner::SpillFiles(GroupId(9)), Lane::Spills, 1, claim, drop)
}

#[test]
fn spills_take_turns_and_only_large_ones_wait_briefly_for_requests() {
    let mut jobs = jobs();
    let _request = jobs.account().occupy(Purpose::Reads, 100 * MIB);
    let [first, second, large, last] = [4, 4, 60, 1].map(|size| submit_spill(&mut jobs, size * MIB));
    let steps =
        [(0, vec![first, second]), (0, vec![]), (1_999, vec![]), (2_000, vec![large]), (2_000, vec![last])];
    for (now_ms, expected) in steps {
        let running = start_all(&mut jobs, now_ms);
        assert_eq!(ids(&running), expected, "at {now_ms} ms");
        running.into_iter().for_each(|job| _ = jobs.finish(job.run()));
    }
    assert!(jobs.is_idle() && jobs.account().used_bytes_for(Purpose::Spills) == 0);
}

#[test]
fn a_large_spill_goes_before_requests_that_have_not_started() {
    let mut jobs = jobs();
    submit(&mut jobs, 1, 60 * MIB);
    let request = start_all(&mut jobs, 0);
    let waiting = submit(&mut jobs, 2, 60 * MIB);
    let spill = submit_spill(&mut jobs, 60 * MIB);
    assert!(start_all(&mut jobs, 0).is_empty());
    request.into_iter().for_each(|job| _ = jobs.finish(job.run()));
    for expected in [spill, waiting] {
        let running = start_all(&mut jobs, 0);
        assert_eq!(ids(&running), [expected]);
        running.into_iter().for_each(|job| _ = jobs.finish(job.run()));
    }
}

#[test]
fn a_request_and_the_reads_of_a_checkpoint_alternate() {
    let mut jobs = jobs();
    let claim = Claim { purpose: Purpose::ReadAhead, bytes: 60 * MIB };
    let [first_read, second_read] = [8, 9]
        .map(|group| jobs.submit_in_turn(Owner::SpillFiles(GroupId(group)), Lane::ReadAhead, 1, claim, drop));
    let running = start_all(&mut jobs, 0);
    assert_eq!(ids(&running), [first_read]);
    let [first_request, second_request] = [1, 2].map(|keyspace| submit(&mut jobs, keyspace, 60 * MIB));
    assert!(start_all(&mut jobs, 0).is_empty());
    running.into_iter().for_each(|job| _ = jobs.finish(job.run()));
    for expected in [first_request, second_read, second_request] {
        let running = start_all(&mut jobs, 0);
        assert_eq!(ids(&running), [expected]);
        running.into_iter().for_each(|job| _ = jobs.finish(job.run()));
    }
}

#[test]
fn the_replies_that_many_partitions_keep_stay_within_their_share() {
    const BUDGET_BYTES: u64 = 32 << 20;
    let mut cluster = Cluster::current(3, |options| options.memory_budget_bytes = Some(BUDGET_BYTES));
    let element = "x".repeat(400_000);
    for number in 0..8 {
        assert_eq!(cluster.call(1, 1, &format!("KEYSPACE CREATE k{number}")), Value::ok());
        assert_eq!(
            cluster.call(1, 1, &format!("RPUSH k{number}:list {element} {element}")),
            Value::Integer(2)
        );
    }
    for number in 0..8 {
        let reply = cluster.call(2, 10 + number, &format!("LPOP k{number}:list 2"));
        assert!(matches!(reply, Value::Array(elements) if elements.len() == 2));
        // The next leader counts this reply once it has applied the entry as a follower.
        cluster.advance(200);
    }
    for node in cluster.nodes.values() {
        let kept_bytes = node.account_bytes();
        assert!((800_000..BUDGET_BYTES / 8).contains(&kept_bytes), "{kept_bytes} bytes are kept");
    }
}

#[test]
fn a_transaction_with_large_values_waits_for_its_turn_without_locks_or_a_deadline() {
    let mut cluster = cluster();
    let large = "x".repeat(500_000);
    assert_eq!(cluster.call(1, 1, &format!("SET a:large {large}")), Value::ok());
    let account = cluster.nodes[&2].shared.jobs.account().clone();
    let other_transaction = account.occupy(Purpose::Transactions, MIB);
    let asked = cluster.ask(2, 2, "RENAME a:large b:large");
    cluster.advance(60_000);
    assert!(cluster.answer(asked).is_none());
    let waiters = cluster.nodes[&2].shared.jobs.account_report().waiters;
    assert!(matches!(waiters[..], [waiter] if waiter.purpose == Purpose::Transactions), "{waiters:?}");
    assert_eq!(cluster.call(2, 3, "APPEND a:large y"), Value::Integer(500_001));
    assert_eq!(cluster.call(2, 3, "RENAME a:text b:text"), Value::ok());
    drop(other_transaction);
    cluster.until_told(&[asked]);
    assert_eq!(cluster.answer(asked), Some(&Value::ok()));
    assert_eq!(cluster.call(1, 1, "STRLEN b:large"), Value::Integer(500_001));
    assert!(cluster.nodes.values().all(|node| node.shared.jobs.account().used_bytes() == 0));
}

#[test]
fn the_parts_of_a_large_write_do_not_wait_for_the_memory_that_it_holds() {
    let mut cluster = Cluster::current(3, |options| {
        options.request_memory_bytes = Some(8 << 20);
        options.entry_part_bytes = 256 << 10;
        options.inline_budget_ns = 0;
    });
    assert_eq!(cluster.call(1, 1, "KEYSPACE CREATE a"), Value::ok());
    let script = "for n = 1, 20 do redis.call('SET', KEYS[1] .. n, ARGV[1]) end return 1";
    let value = "x".repeat(100_000);
    let write = Command::from_parts(&["EVAL", script, "1", "a:{k}", &value].map(str::as_bytes)).unwrap();
    let asked = cluster.ask_together(2, 1, vec![write])[0];
    let staging = |cluster: &Cluster| {
        let mut accounts = cluster.nodes.values().map(|node| node.shared.jobs.account());
        accounts.find(|account| account.used_bytes() >= 2_000_000).cloned()
    };
    cluster.until(|cluster| staging(cluster).is_some());
    // Other requests take all that the write leaves of its leader's account.
    let account = staging(&cluster).unwrap();
    let _others = account.occupy(Purpose::Replies, 8 * MIB - account.used_bytes());
    assert!(cluster.answer(asked).is_none());
    cluster.advance(1_000);
    assert_eq!(cluster.answer(asked), Some(&Value::Integer(1)));
}
