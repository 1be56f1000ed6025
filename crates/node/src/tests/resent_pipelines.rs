//! Pipelines of writes, reads and scripts whose leader is lost. Each command takes effect once and in order, and gets its reply.

use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_shared::wire::Frame;
use keypact_shared::wire::message::PeerMessage;

use super::cluster::{Asked, Cluster, command};
use crate::internal::NodeBug;

const SESSION: u64 = 7;
const REPLICATIONS: [&str; 3] = ["raft", "chain", "leader-follower ACKS 1"];
const SCRIPT: &str = "EVAL return(redis.call('incr',KEYS[1])) 1 k:n";
const PLAIN: [&str; 6] = ["INCR k:n", "GET k:n", "INCR k:n", "INCR k:n", "GET k:n", "INCR k:n"];
const SCRIPTED: [&str; 6] = ["INCR k:n", "GET k:n", SCRIPT, "INCR k:n", "GET k:n", SCRIPT];
const REPLIES: [&str; 6] = [":1", "1", ":2", ":3", "3", ":4"];

/// Four nodes, of which three have a replica of keyspace `k`.
struct Script {
    cluster: Cluster,
    group: GroupId,
    leader: u64,
    follower: u64,
    outsider: u64,
}

impl Script {
    fn new(replication: &str) -> Script {
        let mut cluster = Cluster::current(4, |_| ());
        assert!(cluster.call(1, 1, &format!("KEYSPACE CREATE k REPLICATION {replication}")).is_ok());
        // The outsider learns the leader and its term.
        (1..=4).for_each(|node| assert!(cluster.call(node, 1, "SET k:n 0").is_ok()));
        let group = cluster.nodes[&1].catalog().resolve(0, b"k:n").expect("it was created");
        let with_role = |role: Option<bool>| {
            let leads =
                |id: &u64| cluster.nodes[id].plane.groups.get(group).map(|replica| replica.core.leads());
            (1..=4).find(|id| leads(id) == role).expect("there are three replicas and a leader")
        };
        let [leader, follower, outsider] = [Some(true), Some(false), None].map(with_role);
        Script { cluster, group, leader, follower, outsider }
    }

    fn ask(&mut self, node: u64, pipeline: &[&str]) -> Vec<Asked> {
        self.cluster.ask_together(node, SESSION, pipeline.iter().map(|text| command(text)).collect())
    }

    fn lose_replies(&mut self) {
        self.cluster.loses = Box::new(|_, _, frame| matches!(frame.0, Frame::Reply { .. }));
    }

    fn heal(&mut self) {
        self.cluster.loses = Box::new(|_, _, _| false);
    }

    /// The replies, and the final value.
    fn finish(&mut self, node: u64, asked: &[Asked]) -> (Vec<String>, Value) {
        (self.cluster.until_told(asked), self.cluster.call(node, SESSION, "GET k:n"))
    }
}

fn exact() -> (Vec<String>, Value) {
    (REPLIES.map(str::to_owned).into(), Value::bulk("4"))
}

/// The leader applies the first `applied` commands, and dies with their replies.
fn across_failover(
    replication: &str,
    pipeline: [&str; 6],
    applied: usize,
    has_replica: bool,
) -> (Vec<String>, Value) {
    let mut script = Script::new(replication);
    let node = if has_replica { script.follower } else { script.outsider };
    script.lose_replies();
    let mut asked = script.ask(node, &pipeline[..applied]);
    script.cluster.advance(100);
    asked.extend(script.ask(node, &pipeline[applied..]));
    script.cluster.crash(script.leader, has_replica);
    script.heal();
    script.finish(node, &asked)
}

#[test]
fn a_forwarded_pipeline_survives_its_leader() {
    for replication in REPLICATIONS {
        for (pipeline, applied, has_replica) in
            [(PLAIN, 2, true), (PLAIN, 6, false), (SCRIPTED, 3, false), (SCRIPTED, 6, true)]
        {
            let outcome = across_failover(replication, pipeline, applied, has_replica);
            assert_eq!(outcome, exact(), "{replication}: {applied} of {pipeline:?}");
        }
    }
}

#[test]
fn each_injected_bug_of_resends_changes_a_reply() {
    let run = || across_failover("raft", PLAIN, 6, true);
    assert_eq!(NodeBug::ResentWriteRunsTwice.planted_in(run).1, Value::bulk("8"));
    assert_eq!(NodeBug::ResentReadSeesLaterWrite.planted_in(run).0[1], "4");
    assert_eq!(NodeBug::ReplyReleasedEarly.planted_in(run).0[0], "-TRYAGAIN");
}

/// The leader's entries reach its followers or not, but it receives nothing until another node leads.
#[test]
fn a_local_pipeline_survives_when_its_node_is_deposed() {
    for are_entries_sent in [true, false] {
        let mut script = Script::new("raft");
        let leader = script.leader;
        let group = script.group;
        assert_eq!(script.cluster.call(leader, SESSION, "SET k:n 0"), Value::ok());
        let cut = move |is_one_way: bool| {
            Box::new(move |from, to, frame: &keypact_shared::wire::PeerFrame| {
                matches!(frame.0, Frame::Message(PeerMessage::Group { group: of, .. }) if of == group)
                    && (to == leader || (from == leader && !is_one_way))
            })
        };
        script.cluster.loses = cut(are_entries_sent);
        let asked = script.ask(leader, &PLAIN);
        script.cluster.advance(20);
        script.cluster.loses = cut(false);
        assert_eq!(script.cluster.call(script.follower, 1, "SET k:other v"), Value::ok());
        script.heal();
        assert_eq!(script.finish(leader, &asked), exact());
        assert!(script.cluster.nodes[&leader].figures().resent_commands > 0);
    }
}

/// The sender cannot reach the source until the switch, so only the retired source knows what became of its writes.
#[test]
fn writes_in_doubt_are_resolved_at_the_source_of_a_relocation() {
    for (applied, outage_ms) in [(0, 1_000), (2, 1_000), (4, 1_000), (2, 6_000)] {
        let mut script = Script::new("raft");
        let node = script.outsider;
        let group = script.group;
        script.lose_replies();
        let mut asked = script.ask(node, &["INCR k:n"; 4][..applied]);
        script.cluster.advance(100);
        script.cluster.loses = Box::new(move |from, _, frame| {
            from == node && matches!(frame.0, Frame::Forward { group: to, .. } if to == group)
        });
        asked.extend(script.ask(node, &["INCR k:n"; 4][applied..]));
        script.cluster.ask(script.leader, 1, "KEYSPACE ALTER k REPLICATION chain");
        script.cluster.until(|cluster| cluster.nodes[&node].catalog().resolve(0, b"k:n") != Some(group));
        script.cluster.advance(outage_ms);
        script.heal();
        script.cluster.input(node, crate::NodeInput::Unreachable(keypact_protocol::NodeId(script.leader)));
        let replies = [":1", ":2", ":3", ":4"].map(str::to_owned).into();
        assert_eq!(script.finish(node, &asked), (replies, Value::bulk("4")), "{applied}");
        script.cluster.until(|cluster| cluster.nodes[&node].catalog().group(group).is_none());
    }
}

#[test]
fn a_write_that_a_read_has_overtaken_is_only_looked_up() {
    let mut script = Script::new("raft");
    let node = script.follower;
    script.cluster.loses = Box::new(|_, _, frame| matches!(&frame.0, Frame::Reply { token: Some(_), .. }));
    let asked = script.ask(node, &["INCR k:n", "GET k:n"]);
    script.cluster.advance(100);
    assert_eq!(script.cluster.told(asked[1]), "1");
    script.heal();
    assert_eq!(script.finish(node, &asked[..1]), (vec![":1".to_owned()], Value::bulk("1")));
}

/// Such a script has no entry, so the partition does not know that its stream has moved on. This is seed 7100000073 of scenario `swarm`.
#[test]
fn a_command_is_not_executed_after_a_later_script_that_wrote_nothing() {
    const READING_SCRIPT: &str = "EVAL return(redis.call('get',KEYS[1])) 1 k:n";
    let too_long_to_carry = format!("MGET k:{} k:n", "x".repeat(20_000));
    let replies = [READING_SCRIPT, &too_long_to_carry, "GET k:n", SCRIPT].map(|first| {
        let mut script = Script::new("raft");
        let node = script.follower;
        script.lose_replies();
        let mut asked = script.ask(node, &[first]);
        script.cluster.advance(100);
        script.heal();
        asked.extend(script.ask(node, &[READING_SCRIPT]));
        script.cluster.until_told(&asked[1..]);
        assert!(script.cluster.call(script.leader, 1, "SET k:n 9").is_ok());
        script.cluster.until_told(&asked)
    });
    assert_eq!(replies, [["-TRYAGAIN", "0"], ["-CLUSTERDOWN", "0"], ["0", "0"], [":1", "1"]]);
}

#[test]
fn a_single_node_keeps_no_replies() {
    let mut cluster = Cluster::current(1, |_| ());
    assert_eq!(cluster.call(1, 1, "INCR n"), Value::Integer(1));
    assert_eq!(cluster.nodes[&1].partition().kept_replies(), None);
}
