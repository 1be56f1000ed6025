//! Deadlines count from the last sign of progress. Every command is a job here, and a test holds jobs back for a minute.

use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::wire::Frame;

use super::cluster::{Asked, Cluster};
use super::sizes::{scale, subset};

const MINUTE_MS: u64 = 60_000;
const TIMEOUT_MS: u64 = 10_000;

/// A wait that outlasts the timeout of a command more than once.
fn long_wait_ms() -> u64 {
    scale(2 * TIMEOUT_MS + 5_000, MINUTE_MS)
}

fn cluster_with(nodes: u64, keyspaces: &[&str], set: impl Fn(&mut NodeOptions)) -> Cluster {
    let mut cluster = Cluster::current(nodes, |options| {
        options.inline_budget_ns = 0;
        options.job_timeout_ms = 10 * MINUTE_MS;
        // Fewer heartbeats make a minute pass sooner.
        options.config.heartbeat_ms = 200;
        options.config.election_timeout_ms = 900;
        set(options);
    });
    for keyspace in keyspaces {
        assert_eq!(cluster.call(1, 1, &format!("KEYSPACE CREATE {keyspace}")), Value::ok(), "{keyspace}");
    }
    cluster
}

pub(super) fn cluster(nodes: u64, keyspaces: &[&str]) -> Cluster {
    cluster_with(nodes, keyspaces, |_| ())
}

impl Cluster {
    pub(super) fn group_of(&self, key: &str) -> GroupId {
        let node = self.nodes.values().next().expect("a node runs");
        node.catalog().resolve(0, key.as_bytes()).expect("its keyspace exists")
    }

    pub(super) fn key_leader(&self, key: &str) -> u64 {
        let group = self.group_of(key);
        let leads =
            |id: &&u64| self.nodes[id].plane.groups.get(group).is_some_and(|replica| replica.core.leads());
        *self.nodes.keys().find(leads).expect("the group has a leader")
    }

    pub(super) fn hold_all_jobs(&mut self) {
        self.nodes.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.hold_jobs(id));
    }

    pub(super) fn release_all_jobs(&mut self) {
        self.nodes.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.release_jobs(id));
    }

    pub(super) fn assert_unanswered_after(&mut self, ms: u64, asked: &[Asked]) {
        self.advance(ms);
        assert_eq!(asked.iter().map(|one| self.told(*one)).collect::<Vec<_>>(), vec!["nothing"; asked.len()]);
    }
}

#[test]
fn a_long_command_and_those_behind_it_get_their_replies_at_every_node() {
    for policy in subset(&["raft", "chain", "leader-follower ACKS 1", "leader-follower"], &[0, 1, 2]) {
        // One node has no replica.
        let mut cluster = cluster(4, &[&format!("a REPLICATION {policy} REPLICAS 3")]);
        cluster.hold_all_jobs();
        let mut asked = Vec::new();
        let mut expected = Vec::new();
        for node in 1..=4 {
            for (text, reply) in [("INCR", ":1"), ("GET", "1"), ("INCR", ":2")] {
                asked.push(cluster.ask(node, 2, &format!("{text} a:{node}")));
                expected.push(reply);
            }
            asked.extend([cluster.ask(node, 2, "WAIT 0 0"), cluster.ask(node, 2, "EXISTS a:none")]);
            expected.extend([":2", ":0"]);
            cluster.settle();
        }
        let late = [1, 2, 3, 4].map(|node| cluster.ask(node, 3, "GET a:none"));
        let fan_out = cluster.ask(1, 4, "KEYS none");
        cluster.assert_unanswered_after(long_wait_ms(), &[&asked[..], &late, &[fan_out]].concat());
        cluster.release_all_jobs();
        let mut told = cluster.until_told(&asked);
        // `WAIT 0` counts the copies that there are so far.
        told.iter_mut()
            .skip(3)
            .step_by(5)
            .filter(|count| count.starts_with(':'))
            .for_each(|count| *count = ":2".into());
        assert_eq!(told, expected, "{policy}");
        assert_eq!(cluster.until_told(&late), ["_"; 4], "{policy}");
        assert_eq!(cluster.until_told(&[fan_out]), ["*0"], "{policy}");
    }
}

/// The first query in Chinese has such a job, which loads the dictionary.
#[test]
fn the_parts_of_a_fan_out_wait_for_a_working_leader_after_a_long_job_has_planned_them() {
    // With a single partition, the command would be no fan-out.
    let mut cluster = cluster(3, &["a"]);
    let (leader, follower) = cluster.pair();
    cluster.hold_jobs(follower);
    let asked = cluster.ask(follower, 2, "KEYS none");
    cluster.assert_unanswered_after(TIMEOUT_MS + 1_000, &[asked]);
    cluster.hold_jobs(leader);
    cluster.ask(leader, 1, "SET k v");
    cluster.settle();
    cluster.release_jobs(follower);
    cluster.assert_unanswered_after(TIMEOUT_MS + 1_000, &[asked]);
    cluster.release_jobs(leader);
    assert_eq!(cluster.until_told(&[asked]), ["*0"]);
}

#[test]
fn a_read_waits_for_a_chains_tail_that_works_through_its_backlog() {
    let mut cluster = cluster(3, &["a REPLICATION chain READS tail"]);
    let head = cluster.key_leader("a:k");
    let view = cluster.nodes[&head].plane.groups.get(cluster.group_of("a:k")).expect("it leads").core.view();
    let tail = view.reader.expect("the tail serves reads").0;
    cluster.hold_jobs(tail);
    assert_eq!(cluster.call(head, 2, "SET a:k v"), Value::ok());
    let asked = [1, 2, 3].map(|node| cluster.ask(node, 3, "GET a:k"));
    cluster.assert_unanswered_after(long_wait_ms(), &asked);
    cluster.release_jobs(tail);
    assert_eq!(cluster.until_told(&asked), ["v"; 3]);
}

#[test]
fn a_pipeline_of_slow_commands_outlasts_the_command_timeout() {
    let mut cluster = cluster(3, &[]);
    let (leader, follower) = cluster.pair();
    cluster.hold_jobs(leader);
    // Each read ends a job, because it must see the state after its write.
    let asked: Vec<_> =
        (0..300).flat_map(|_| ["INCR n", "GET n"]).map(|text| cluster.ask(follower, 2, text)).collect();
    let began_ns = cluster.now_ns;
    while cluster.told(asked[asked.len() - 1]) == "nothing" {
        cluster.advance(50);
        if cluster.held_jobs(leader) > 0 {
            cluster.run_job(leader, 0);
        }
    }
    assert!(cluster.now_ns - began_ns > TIMEOUT_MS * 1_000_000);
    let expected: Vec<_> = (1..=300).flat_map(|n| [format!(":{n}"), n.to_string()]).collect();
    assert_eq!(cluster.until_told(&asked), expected);
}

#[test]
fn commands_beyond_the_parking_limit_are_sent_again() {
    let mut cluster = cluster_with(3, &[], |options| options.config.session_limit = 8_192);
    let (leader, follower) = cluster.pair();
    cluster.hold_jobs(leader);
    cluster.ask(leader, 1, "SET other 1");
    cluster.settle();
    let asked: Vec<_> = (0..4_100).map(|_| cluster.ask(follower, 2, "INCR n")).collect();
    cluster.assert_unanswered_after(TIMEOUT_MS + 1_000, &asked);
    cluster.release_jobs(leader);
    assert_eq!(cluster.until_told(&asked), (1..=4_100).map(|n| format!(":{n}")).collect::<Vec<_>>());
}

/// Either follower may be elected, so one write is resent to another node and one to its own.
#[test]
fn a_long_write_whose_leader_dies_waits_for_the_next_and_is_applied_once() {
    let mut cluster = cluster(3, &[]);
    let (leader, _) = cluster.pair();
    cluster.hold_all_jobs();
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let asked: Vec<_> = followers.iter().map(|id| cluster.ask(*id, 2, &format!("INCR n{id}"))).collect();
    cluster.assert_unanswered_after(MINUTE_MS, &asked);
    cluster.crash(leader, true);
    cluster.assert_unanswered_after(MINUTE_MS, &asked);
    cluster.release_all_jobs();
    assert_eq!(cluster.until_told(&asked), [":1", ":1"]);
    for id in followers {
        assert_eq!(cluster.call(id, 2, &format!("GET n{id}")), Value::bulk("1"));
    }
}

/// Guards against a resend that other clients' jobs have delayed beyond the life of the stored reply.
#[test]
fn a_lost_reply_is_resent_at_once_although_the_leader_keeps_working() {
    let mut cluster = cluster(3, &[]);
    let (leader, follower) = cluster.pair();
    cluster.loses = Box::new(|_, _, frame| matches!(frame.0, Frame::Reply { .. }));
    let asked = cluster.ask(follower, 2, "INCR n");
    for _ in 0..(TIMEOUT_MS + 1_000) / 100 {
        assert_eq!(cluster.run(leader, 3, "SET other 1"), "+OK");
        cluster.advance(100);
    }
    assert_eq!(cluster.told(asked), "-UNCERTAIN");
    assert_eq!(cluster.call(leader, 3, "GET n"), Value::bulk("1"));
}

#[test]
fn a_busy_follower_without_a_leader_refuses_commands_in_time() {
    let mut cluster = cluster(3, &[]);
    let (leader, follower) = cluster.pair();
    cluster.hold_jobs(follower);
    assert_eq!(cluster.call(leader, 1, "SET k v"), Value::ok());
    cluster.advance(1_000);
    assert_eq!(cluster.held_jobs(follower), 1);
    (1..=3).filter(|id| *id != follower).for_each(|id| cluster.crash(id, true));
    let asked = ["SET k w", "GET k"].map(|text| cluster.ask(follower, 2, text));
    cluster.advance(3_100);
    assert_eq!(asked.map(|one| cluster.told(one)), ["-CLUSTERDOWN"; 2]);
}

#[test]
fn a_working_leader_that_is_cut_off_fails_commands_in_time() {
    for policy in ["raft", "chain", "leader-follower ACKS 1"] {
        let mut cluster = cluster(3, &[&format!("a REPLICATION {policy}")]);
        let leader = cluster.key_leader("a:k");
        cluster.hold_jobs(leader);
        let running = cluster.ask(leader, 1, "SET a:k v");
        cluster.assert_unanswered_after(5_000, &[running]);
        cluster.loses = Box::new(move |from, to, _| from == leader || to == leader);
        let waiting = cluster.ask(leader, 2, "SET a:k w");
        let group = cluster.group_of("a:k");
        cluster.until(|cluster| {
            let replica = cluster.nodes[&leader].plane.groups.get(group).expect("it is not dropped");
            !replica.core.leads() || replica.core.view().paused
        });
        cluster.advance(3_100);
        assert_eq!(cluster.told(waiting), "-CLUSTERDOWN", "{policy}");
    }
}

#[test]
fn commands_time_out_once_their_job_is_overdue() {
    let mut cluster = cluster_with(1, &[], |options| options.job_timeout_ms = 20_000);
    cluster.hold_jobs(1);
    let running = cluster.ask(1, 1, "INCR n");
    cluster.settle();
    let asked = [running, cluster.ask(1, 2, "INCR n")];
    cluster.assert_unanswered_after(20_000, &asked);
    cluster.advance(TIMEOUT_MS + 100);
    assert_eq!(asked.map(|one| cluster.told(one)), ["-UNCERTAIN", "-TRYAGAIN"]);
}

#[test]
fn a_keyspace_and_a_backup_wait_for_a_long_command_in_default() {
    for text in ["KEYSPACE CREATE a", "BACKUP BEGIN keypact-backup-1"] {
        let mut cluster = cluster(3, &[]);
        let (leader, follower) = cluster.pair();
        cluster.hold_jobs(leader);
        cluster.ask(leader, 1, "SET k v");
        cluster.settle();
        let asked = cluster.ask(follower, 2, text);
        cluster.assert_unanswered_after(MINUTE_MS, &[asked]);
        cluster.release_jobs(leader);
        let told = cluster.until_told(&[asked]);
        assert!(!told[0].starts_with('-'), "{text}: {told:?}");
    }
}
