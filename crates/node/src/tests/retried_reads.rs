//! When a deposed leader returns a read for a retry, no later read of that connection may see an older state than the retry does.

use std::cell::RefCell;
use std::rc::Rc;

use keypact_catalog::{DEFAULT, Reads};
use keypact_protocol::NodeId;

use super::cluster::Cluster;
use crate::Event;

/// Clusters with and without trailers, in which every command is a job and the key `a` is `old`.
fn clusters() -> impl Iterator<Item = Cluster> {
    [4, 3].into_iter().map(|version| {
        let mut cluster = Cluster::current(3, |options| {
            options.format = version;
            options.highest_version = version;
            options.inline_budget_ns = 0;
            options.config.reads = Reads::ReadIndex;
        });
        assert_eq!(cluster.run(cluster.pair().0, 1, "SET a old"), "+OK");
        cluster
    })
}

/// Starts another connection's write, which no follower has synced. Once it commits, its job keeps the leader's partition.
fn begin_write_without_quorum(cluster: &mut Cluster, leader: u64) {
    cluster.hold_jobs(leader);
    cluster.worlds.iter_mut().for_each(|(id, world)| world.disk_hangs = *id != leader);
    assert_eq!(cluster.run(leader, 2, "SET job 1"), "nothing");
}

/// Sends the acknowledgement that commits that write. It arrives before the confirmation of any read that begins now.
fn sync_one_follower(cluster: &mut Cluster) {
    cluster.worlds.values_mut().for_each(|world| world.disk_hangs = false);
    assert!(cluster.settle_step());
}

/// Pauses the leader while its successor sets `a` to `new`. Returns the frames that were sent to it meanwhile.
fn depose(cluster: &mut Cluster, leader: u64) -> Vec<Event> {
    let missed = Rc::new(RefCell::new(Vec::new()));
    let kept = Rc::clone(&missed);
    cluster.paused.insert(leader);
    cluster.loses = Box::new(move |from, to, frame| {
        if to == leader {
            kept.borrow_mut().push(Event::Peer { from: NodeId(from), frame: frame.clone() });
        }
        to == leader
    });
    cluster.until(|cluster| cluster.leader().is_some_and(|next| next != leader));
    let write = cluster.ask(cluster.pair().0, 1, "SET a new");
    assert_eq!(cluster.until_told(&[write]), ["+OK"]);
    cluster.loses = Box::new(|_, _, _| false);
    cluster.paused.clear();
    missed.take()
}

/// The first read waits for a write that is lost, and the second for a job. This is seed 3796810518 of scenario `node`.
#[test]
fn a_read_that_waits_for_a_job_is_retried_with_the_read_before_it() {
    for mut cluster in clusters() {
        let (leader, _) = cluster.pair();
        begin_write_without_quorum(&mut cluster, leader);
        cluster.loses = Box::new(|_, _, frame| format!("{frame:?}").contains("Append {"));
        let [_, first] = ["SET lost 1", "GET a"].map(|text| cluster.ask(leader, 1, text));
        cluster.settle();
        sync_one_follower(&mut cluster);
        let second = cluster.ask(leader, 1, "GET a");
        cluster.settle();
        assert!(cluster.nodes[&leader].replicas().is_lent(DEFAULT));

        let mut events = depose(&mut cluster, leader);
        let jobs = cluster.worlds.get_mut(&leader).unwrap().held_jobs.take().unwrap();
        events.extend(jobs.into_iter().map(|job| Event::JobDone(job.run())));
        cluster.batch(leader, events);
        assert_eq!(cluster.until_told(&[first, second]), ["new", "new"]);
    }
}

#[test]
fn a_read_behind_a_committed_tick_is_retried_with_the_read_before_it() {
    for mut cluster in clusters() {
        let (leader, _) = cluster.pair();
        assert_eq!(cluster.run(leader, 1, "SET expired 1 PX 50"), "+OK");
        cluster.advance(60);
        begin_write_without_quorum(&mut cluster, leader);
        sync_one_follower(&mut cluster);
        let reads = ["GET a", "MGET expired a"].map(|text| cluster.ask(leader, 1, text));
        cluster.settle();
        assert!(cluster.nodes[&leader].replicas().is_lent(DEFAULT));
        assert_eq!(cluster.nodes[&leader].counters().ticks, 1);

        let events = depose(&mut cluster, leader);
        cluster.batch(leader, events);
        cluster.release_jobs(leader);
        assert_eq!(cluster.until_told(&reads), ["new", "new"]);
    }
}
