//! Many groups on a node: lifecycle, recovery, compaction, idleness.

use std::cell::Cell;
use std::rc::Rc;

use keypact_catalog::{CATALOG, DEFAULT, MANIFEST};
use keypact_protocol::Lsn;
use keypact_resp::Value;
use keypact_shared::errors::has_code;

use super::cluster::{Cluster, command};
use super::sizes::scale;
use crate::Event;

fn restart(cluster: &mut Cluster, id: u64) {
    cluster.crash(id, true);
    cluster.start(id);
    cluster.until_ready();
}

/// Asks node 1, and crashes it after `steps` checkpoint jobs.
fn crash_during(cluster: &mut Cluster, command: &str, steps: usize) {
    cluster.worlds.values_mut().for_each(|world| world.checkpoints_hang = true);
    cluster.ask(1, 7, command);
    for _ in 0..steps {
        cluster.advance(100);
        cluster.answer_one(1);
    }
    restart(cluster, 1);
    cluster.advance(3_000);
}

#[test]
fn a_crash_at_any_step_of_create_or_drop_is_recovered() {
    for steps in 1..10 {
        let mut cluster = Cluster::current(1, |_| ());
        crash_during(&mut cluster, "KEYSPACE CREATE a PARTITIONS 2", steps);
        assert_eq!(cluster.nodes[&1].partitions().count(), 3, "after {steps} steps");
        cluster.call(1, 1, "INCR a:n");
        cluster.input(1, Event::LogSize { bytes: u64::MAX });
        cluster.call(1, 1, "INCR a:n");
        restart(&mut cluster, 1);
        assert_eq!(cluster.call(1, 1, "INCR a:n"), Value::Integer(3));
        crash_during(&mut cluster, "KEYSPACE DROP a", steps);
        assert_eq!(cluster.call(1, 1, "GET a:n"), Value::Null);
        assert!(
            cluster.worlds[&1].checkpoints.keys().eq(&[MANIFEST, CATALOG, DEFAULT]),
            "after {steps} steps"
        );
    }
}

#[test]
fn a_missing_manifest_is_refused() {
    let mut cluster = Cluster::current(1, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE a").is_ok());
    cluster.crash(1, false);
    cluster.worlds.values_mut().for_each(|world| _ = world.checkpoints.remove(&MANIFEST));
    assert!(cluster.recover(1).expect_err("group 3 is unknown").to_string().contains("manifest"));
}

#[test]
fn idle_groups_release_the_log_with_few_checkpoints_at_once() {
    let mut cluster = Cluster::current(1, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE a PARTITIONS 20").is_ok());
    cluster.advance(2_000);
    let written = Lsn(cluster.worlds[&1].durable);
    cluster.input(1, Event::LogSize { bytes: 64 << 20 });
    assert_eq!(cluster.worlds[&1].owed_answers(), 4);
    cluster.settle();
    assert!(cluster.worlds[&1].dropped_before > written);
}

/// With segments of one page, each compaction's own records fill a segment.
#[test]
fn compaction_does_not_trigger_itself_while_a_checkpoint_is_slow() {
    let mut cluster = Cluster::current(1, |options| options.log_segment_bytes = 4_096);
    (0..20).for_each(|_| _ = cluster.call(1, 1, "INCR n"));
    cluster.input(1, Event::LogLong(CATALOG));
    cluster.settle();
    cluster.worlds.values_mut().for_each(|world| world.checkpoints_hang = true);
    cluster.input(1, Event::LogSize { bytes: 4_096 });
    let records = cluster.worlds[&1].log.len();
    for segments in 2..10 {
        cluster.input(1, Event::LogSize { bytes: segments * 4_096 });
        cluster.settle();
    }
    assert_eq!(cluster.worlds[&1].log.len(), records);
}

#[test]
fn idle_groups_send_nothing_and_still_fail_over() {
    let mut cluster = Cluster::current(3, |_| ());
    let idle_bytes = |cluster: &mut Cluster| {
        cluster.advance(15_000);
        cluster.sent_bytes = 0;
        cluster.advance(2_000);
        cluster.sent_bytes
    };
    let with_one = idle_bytes(&mut cluster);
    assert!(cluster.call(1, 1, &format!("KEYSPACE CREATE a PARTITIONS {}", scale(50, 200))).is_ok());
    let with_many = idle_bytes(&mut cluster);
    assert!(with_many < with_one * 3 / 2, "{with_many} bytes against {with_one}");
    cluster.crash(1, false);
    cluster.advance(2_000);
    assert!(cluster.nodes[&2].status().groups.iter().all(|group| group.leader > Some(1)));
}

#[test]
fn a_shutdown_hands_over_every_group() {
    let mut cluster = Cluster::current(3, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE a PARTITIONS 12").is_ok());
    cluster.advance(10_000);
    assert!(!cluster.nodes[&1].only_follows());
    let is_finished = (0..20).any(|_| {
        cluster.input(1, Event::Wake);
        cluster.advance(10);
        let context = cluster.context();
        let (node, world) =
            cluster.nodes.values_mut().zip(cluster.worlds.values_mut()).next().expect("node 1");
        !node.transfer_leadership(context, world)
    });
    assert!(is_finished && cluster.nodes[&1].only_follows());
}

/// Has these nodes hand over their groups for a second, as they do while they stop.
fn hand_over_for_a_second(cluster: &mut Cluster, stopping: &[u64]) {
    for _ in 0..100 {
        for id in stopping {
            let context = cluster.context();
            let world = cluster.worlds.get_mut(id).unwrap();
            cluster.nodes.get_mut(id).unwrap().transfer_leadership(context, world);
            cluster.input(*id, Event::Wake);
        }
        cluster.advance(10);
    }
}

#[test]
fn nodes_that_all_stop_do_not_pass_leadership_around() {
    let mut cluster = Cluster::current(3, |_| ());
    let first_term = cluster.raft(1).term();
    hand_over_for_a_second(&mut cluster, &[1, 2, 3]);
    let elections = cluster.raft(1).term() - first_term;
    assert!((1..=9).contains(&elections), "{elections} elections");
}

#[test]
fn two_nodes_that_stop_leave_every_group_to_the_third() {
    let mut cluster = Cluster::current(3, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE a PARTITIONS 12").is_ok());
    cluster.advance(10_000);
    hand_over_for_a_second(&mut cluster, &[1, 2]);
    assert!(cluster.nodes[&1].only_follows() && cluster.nodes[&2].only_follows());
}

#[test]
fn a_full_cache_evicts_only_its_own_keys() {
    let mut cluster = Cluster::current(3, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE cache MAXMEMORY 1mb EVICTION allkeys-lru").is_ok());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE store MAXMEMORY 1mb").is_ok());
    let mut stored = 0;
    for key in 0..30 {
        assert_eq!(cluster.call(2, 1, &format!("SETRANGE cache:{key} 99999 x")), Value::Integer(100_000));
        stored += i64::from(!has_code(&cluster.call(2, 1, &format!("SETRANGE store:{key} 99999 x")), "OOM"));
    }
    cluster.advance(200);
    assert!((9..=11).contains(&stored), "{stored} values of 100 kB fit in 1 MiB");
    assert!(cluster.nodes.values().all(|node| node.used_memory() < 2_300_000));
    assert_eq!(cluster.call(3, 1, "DEL store:0 store:1"), Value::Integer(2));
    assert!(cluster.call(3, 1, "SET store:0 v").is_ok());
    cluster.nodes.values_mut().for_each(|node| node.set_maxmemory(1));
    assert!(has_code(&cluster.call(1, 1, "SET k v"), "OOM"));
}

/// Node 1 gets 40 writes for keyspace `a` in each millisecond. Returns how many of those rounds were answered without a timer.
fn write_rounds(cluster: &mut Cluster, rounds: usize) -> usize {
    let mut is_prompt = |_: &usize| {
        let writes = (0..40).map(|key| command(&format!("INCR a:{key}"))).collect();
        let asked = cluster.ask_together(1, 2, writes);
        cluster.settle();
        let is_answered = asked.iter().all(|asked| cluster.answer(*asked).is_some());
        cluster.advance(1);
        is_answered
    };
    (0..rounds).filter(&mut is_prompt).count()
}

#[test]
fn busy_groups_commit_with_the_node_that_forwards_their_writes() {
    let mut cluster = Cluster::current(3, |_| ());
    assert!(cluster.call(1, 1, "KEYSPACE CREATE a PARTITIONS 24").is_ok());
    cluster.advance(5_000);
    cluster.worlds.values_mut().for_each(|world| world.keeps_batches = true);
    write_rounds(&mut cluster, 32);
    let between_others = Rc::new(Cell::new(0));
    let counter = between_others.clone();
    cluster.loses = Box::new(move |from, to, _| {
        counter.set(counter.get() + usize::from(from != 1 && to != 1));
        false
    });
    assert_eq!(write_rounds(&mut cluster, 64), 64);
    assert!(between_others.get() < 64, "{} frames in eight periods", between_others.get());
}

#[test]
fn an_acknowledgement_that_commits_nothing_flushes_only_the_protocol() {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.advance(1_000);
    // This wakes the group, and lets the delay of its spare follower pass.
    assert_eq!(cluster.call(1, 2, "INCR m"), Value::Integer(1));
    cluster.advance(20);
    let flushes =
        |cluster: &Cluster| cluster.nodes.values().map(|node| node.replicas().flush_count()).sum::<u64>();
    let leader = cluster.pair().0;
    let before = flushes(&cluster);
    assert_eq!(cluster.run(leader, 1, "INCR n"), ":1");
    // The proposal, its arrival at each follower, and the commit. Three syncs and a second reply need none.
    assert_eq!(flushes(&cluster) - before, 4);
}
