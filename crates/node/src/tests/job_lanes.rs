//! How [`Jobs`] shares the workers and the main thread's budget.

use std::collections::VecDeque;

use keypact_catalog::KeyspaceId;
use keypact_protocol::{GroupId, NodeId};
use keypact_shared::api::config::NodeConfig;
use keypact_shared::api::job::Job;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::jobs::{JOBS_MAX, Jobs, Lane, Owner};

use super::cluster::members;

fn jobs(workers: usize) -> Jobs {
    let mut options = NodeOptions::new(NodeConfig::new(NodeId(1), members(1)));
    options.workers = workers;
    options.inline_budget_ns = 4_000;
    Jobs::new(&options)
}

/// The estimate carries the keyspace, and the result the job's number within it.
fn submit(jobs: &mut Jobs, keyspace: u32, count: u32) {
    for number in 0..count {
        let lane = Lane::Loans(KeyspaceId(keyspace));
        jobs.submit(Owner::Replica(GroupId(9)), lane, keyspace.into(), move || number);
    }
}

fn start_all(jobs: &mut Jobs) -> Vec<Job> {
    core::iter::from_fn(|| jobs.start_next()).collect()
}

fn keyspaces<'a>(running: impl IntoIterator<Item = &'a Job>) -> Vec<u64> {
    running.into_iter().map(Job::cost_ns).collect()
}

#[test]
fn a_keyspace_that_fills_the_workers_does_not_delay_another() {
    let mut jobs = jobs(2);
    submit(&mut jobs, 1, 100);
    assert_eq!(keyspaces(&start_all(&mut jobs)), [1, 1]);
    submit(&mut jobs, 2, 2);
    assert_eq!(keyspaces(&start_all(&mut jobs)), [2]);
    assert_eq!((jobs.report().running, jobs.report().waiting), (3, 99));
}

#[test]
fn busy_keyspaces_get_equal_shares_and_keep_their_order() {
    let mut jobs = jobs(4);
    (1..=3).for_each(|keyspace| submit(&mut jobs, keyspace, 100 * keyspace));
    let mut running = VecDeque::new();
    let mut done = [0; 3];
    for _ in 0..240 {
        running.extend(start_all(&mut jobs));
        assert_eq!(running.len(), 4);
        let job: Job = running.pop_front().unwrap();
        let count = &mut done[job.cost_ns() as usize - 1];
        assert_eq!(jobs.finish(job.run()).1.take::<u32>(), *count);
        *count += 1;
    }
    assert!(done.iter().all(|count| (78..=82).contains(count)), "{done:?}");
}

#[test]
fn more_keyspaces_than_threads_take_turns() {
    let mut jobs = jobs(2);
    let count = JOBS_MAX as u32 + 10;
    (0..count).for_each(|keyspace| submit(&mut jobs, keyspace, 3));
    let mut running = VecDeque::from(start_all(&mut jobs));
    let mut order = keyspaces(&running);
    while let Some(job) = running.pop_front() {
        assert!(running.len() < JOBS_MAX);
        jobs.finish(job.run());
        let started = start_all(&mut jobs);
        order.extend(keyspaces(&started));
        running.extend(started);
    }
    assert_eq!(order.len(), 3 * count as usize);
    assert!(order.iter().copied().take(count as usize).eq(0..count.into()), "{order:?}");
}

#[test]
fn a_turn_admits_work_until_its_budget_is_spent_and_then_only_trivial_work() {
    let mut jobs = jobs(1);
    assert_eq!(
        [4_001, 3_000, 3_000, 1_000, 101, 100].map(|ns| jobs.admit_inline(ns)),
        [false, true, false, true, false, true]
    );
    jobs.end_turn();
    assert!(jobs.admit_inline(4_000));
}
