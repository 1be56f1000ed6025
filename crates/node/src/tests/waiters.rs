//! Blocked clients: their order, and the commits and work that they cost.

use std::collections::BTreeSet;

use keypact_catalog::DEFAULT;
use keypact_coordination::raft::Body;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_shared::errors::has_code;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::Frame;
use keypact_shared::wire::message::PeerMessage;
use keypact_shared::wire::session::Message;

use super::cluster::{Asked, Cluster};
use super::sizes::scale;
use crate::Event;

/// The connection of the first waiter. The others follow.
const FIRST: u64 = 100;

fn three_nodes() -> Cluster {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.call(1, 1, "DEL q");
    cluster.advance(200);
    cluster
}

/// The leader, and the two other nodes.
fn roles(cluster: &Cluster) -> (u64, u64, u64) {
    let (leader, follower) = cluster.pair();
    (leader, follower, 6 - leader - follower)
}

/// Blocks one client after the other, at the nodes in turn. `#` in the command stands for the client's number.
fn block(cluster: &mut Cluster, nodes: &[u64], count: usize, command: &str) -> Vec<Asked> {
    let block_one = |number: usize| {
        let command = command.replace('#', &number.to_string());
        let asked = cluster.ask(nodes[number % nodes.len()], FIRST + number as u64, &command);
        cluster.settle();
        assert_eq!(cluster.told(asked), "nothing", "{command}");
        asked
    };
    (0..count).map(block_one).collect()
}

/// The elements `e0`, `e1`, ..., each after this prefix.
fn elements(count: usize, prefix: &str) -> Vec<String> {
    (0..count).map(|number| format!("{}e{number}", prefix.replace('#', &number.to_string()))).collect()
}

/// The elements in each reply, joined by spaces.
fn received(cluster: &mut Cluster, waiters: &[Asked]) -> Vec<String> {
    cluster.until_told(waiters);
    let elements_in = |asked: &Asked| {
        let mut bytes = bytes::BytesMut::new();
        cluster.answer(*asked).expect("it was answered").encode(keypact_resp::Version::Resp2, &mut bytes);
        let text = String::from_utf8_lossy(&bytes).into_owned();
        text.lines().filter(|line| line.starts_with(['e', '-'])).collect::<Vec<_>>().join(" ")
    };
    waiters.iter().map(elements_in).collect()
}

fn syncs(cluster: &Cluster) -> usize {
    cluster.worlds.values().map(|world| world.syncs).max().unwrap_or(0)
}

fn entries(cluster: &Cluster) -> u64 {
    cluster.raft(cluster.leader().expect("one node leads")).commit_index()
}

fn work(cluster: &Cluster) -> usize {
    cluster.nodes.values().map(|node| node.shared.budgets.waiters.total).sum()
}

fn transact(cluster: &mut Cluster, commands: impl IntoIterator<Item = String>) {
    cluster.ask(1, 1, "MULTI");
    commands.into_iter().for_each(|command| _ = cluster.ask(1, 1, &command));
    assert!(matches!(cluster.call(1, 1, "EXEC"), Value::Array(_)));
}

#[test]
fn a_burst_reaches_the_waiters_of_all_nodes_in_order_and_in_a_few_commits() {
    const COUNT: usize = 30;
    let commands = [
        ("BLPOP k:other k:q 0", "RPUSH k:q "),
        ("BRPOP k:q 0", "LPUSH k:q "),
        ("BLMOVE k:q k:to LEFT LEFT 0", "RPUSH k:q "),
        ("BRPOPLPUSH k:q k:to 0", "LPUSH k:q "),
        ("BLMPOP 0 2 k:q k:q LEFT", "RPUSH k:q "),
        ("BZPOPMIN k:q 0", "ZADD k:q # "),
        ("BZPOPMAX k:q 0", "ZADD k:q +1e-# "),
        ("BZMPOP 0 1 k:q MIN COUNT 1", "ZADD k:q # "),
        ("XREADGROUP GROUP g c# COUNT 1 BLOCK 0 STREAMS k:s >", "XADD k:s * f "),
        ("XREAD COUNT 1 BLOCK 0 STREAMS k:x 1#-0", "XADD k:x 1#-1 f "),
    ];
    for replication in ["raft", "chain", "leader-follower ACKS 1"] {
        let mut cluster = three_nodes();
        assert!(cluster.call(1, 1, &format!("KEYSPACE CREATE k REPLICATION {replication}")).is_ok());
        assert!(cluster.call(1, 1, "XGROUP CREATE k:s g $ MKSTREAM").is_ok());
        cluster.advance(200);
        for (command, push) in commands {
            let waiters = block(&mut cluster, &[1, 2, 3], COUNT, command);
            let before = syncs(&cluster);
            transact(&mut cluster, elements(COUNT, push));
            assert_eq!(received(&mut cluster, &waiters), elements(COUNT, ""), "{replication}: {command}");
            let commits = syncs(&cluster) - before;
            assert!(commits <= 4, "{replication}: {command} took {commits} commits");
        }
    }
}

#[test]
fn a_burst_wakes_only_the_waiters_that_it_has_elements_for() {
    let mut cluster = three_nodes();
    let waiters = block(&mut cluster, &[1, 2, 3], 9, "BLMPOP 0 1 q LEFT COUNT 2");
    let before = entries(&cluster);
    cluster.call(1, 1, "RPUSH q e0 e1 e2 e3 e4");
    assert_eq!(received(&mut cluster, &waiters[..3]), ["e0 e1", "e2 e3", "e4"]);
    cluster.advance(100);
    assert_eq!(entries(&cluster) - before, 4);
}

#[test]
fn a_waiter_for_two_keys_does_not_take_what_an_older_one_was_woken_for() {
    let mut cluster = three_nodes();
    let (leader, follower, _) = roles(&cluster);
    let waiters = [(follower, "BLPOP a 0"), (leader, "BLPOP a b 0")]
        .map(|(node, command)| block(&mut cluster, &[node], 1, command)[0]);
    transact(&mut cluster, ["RPUSH b e1", "RPUSH a e0"].map(String::from));
    assert_eq!(received(&mut cluster, &waiters), ["e0", "e1"]);
}

#[test]
fn a_job_costs_the_same_whatever_else_waits() {
    let many_keys = format!("BRPOP q {} 0", elements(19, "").join(" "));
    let shapes = [
        ("BLPOP q 0", "RPUSH q e", "BLPOP q 0"),
        ("BLPOP q# 0", "RPUSH q e", "BLPOP q 0"),
        (&many_keys, "RPUSH q e", &many_keys),
        ("BZPOPMIN q 0", "RPUSH q e", "BLPOP q 0"),
        ("BLPOP q 1000", "RPUSH q e", "BLPOP q 1000"),
        ("XREAD BLOCK 0 STREAMS s 9999999999999-#", "XADD s * f e", "XREAD BLOCK 0 STREAMS s $"),
        (
            "XREADGROUP GROUP g c# BLOCK 0 STREAMS s >",
            "XADD s * f e",
            "XREADGROUP GROUP g c BLOCK 0 STREAMS s >",
        ),
        (
            "XREADGROUP GROUP g# c BLOCK 0 STREAMS s >",
            "XADD s * f e",
            "XREADGROUP GROUP g c BLOCK 0 STREAMS s >",
        ),
    ];
    for (idle, push, worker) in shapes {
        let [few, many] = [5, 200].map(|count| {
            let mut cluster = Cluster::current(1, |_| ());
            let groups = (0..count).map(|number| format!("XGROUP CREATE s g{number} 9999999999999"));
            transact(&mut cluster, ["XGROUP CREATE s g $ MKSTREAM".to_owned()].into_iter().chain(groups));
            for number in 0..count {
                cluster.ask(1, FIRST + number, &idle.replace('#', &number.to_string()));
                cluster.advance(1);
            }
            cluster.advance(1_500 - count);
            let before = (work(&cluster), entries(&cluster));
            for job in 0..5 {
                cluster.ask(1, 2 + job, worker);
                cluster.advance(1);
                cluster.call(1, 1, push);
                assert_eq!(cluster.nodes[&1].session_stats().blocked_clients as u64, count, "{idle}");
            }
            (work(&cluster) - before.0, entries(&cluster) - before.1)
        });
        assert!(few.0 > 0 && few == many, "{idle}: {few:?} and {many:?}");
    }
}

#[test]
fn a_large_burst_is_spread_over_turns() {
    const COUNT: usize = 1_200;
    let mut cluster = Cluster::current(1, |_| ());
    let waiters = block(&mut cluster, &[1], COUNT, "BLPOP q 0");
    cluster.advance(1);
    cluster.call(1, 1, &format!("RPUSH q {}", elements(COUNT, "").join(" ")));
    let served = waiters.iter().filter(|asked| cluster.answer(**asked).is_some()).count();
    assert!(served <= 256, "{served} in one turn");
    cluster.advance(1);
    assert_eq!(cluster.nodes[&1].session_stats().blocked_clients, 0);
    assert_eq!(received(&mut cluster, &waiters), elements(COUNT, ""));
}

#[test]
fn idle_waiters_are_renewed_in_batches_and_time_out_without_log_entries() {
    let mut cluster = three_nodes();
    let (_, follower, _) = roles(&cluster);
    let waiters = block(&mut cluster, &[follower], 200, "BLPOP q 5");
    let messages = std::rc::Rc::new(std::cell::Cell::new(0));
    let before = entries(&cluster);
    let counter = messages.clone();
    cluster.loses = Box::new(move |_, _, frame| {
        counter.set(
            counter.get()
                + usize::from(matches!(
                    frame.0,
                    Frame::Module { module: keypact_shared::env::notices::Module::Session, .. }
                )),
        );
        false
    });
    cluster.advance(4_900);
    assert!(messages.get() <= 5, "{} messages", messages.get());
    cluster.advance(101);
    assert!(waiters.iter().all(|asked| cluster.answer(*asked) == Some(&Value::NullArray)));
    assert_eq!(entries(&cluster), before);
}

#[test]
fn an_attempt_that_is_held_behind_a_silent_node_can_be_withdrawn() {
    let mut cluster = three_nodes();
    let (leader, silent, other) = roles(&cluster);
    let waiters = [
        (silent, "0"),
        (other, "0"),
        (other, "1"),
        (leader, "0"),
        (leader, "1"),
        (other, "0"),
        (leader, "0"),
    ];
    let waiters: Vec<Asked> = (0..)
        .zip(waiters)
        .map(|(number, (node, timeout))| {
            let asked = cluster.ask(node, FIRST + number, &format!("BLPOP q {timeout}"));
            cluster.settle();
            asked
        })
        .collect();
    let unrelated = cluster.ask(other, 2, "BLPOP unrelated 0");
    cluster.paused.insert(silent);
    cluster.call(leader, 1, &format!("RPUSH q {}", elements(7, "").join(" ")));
    cluster.call(leader, 1, "RPUSH unrelated e");
    assert_eq!(cluster.told(unrelated), "e");
    cluster.input(other, Event::SessionClosed(SessionId(FIRST + 1)));
    cluster.input(leader, Event::SessionClosed(SessionId(FIRST + 3)));
    cluster.advance(1_001);
    assert_eq!([2, 4].map(|at| cluster.answer(waiters[at])), [Some(&Value::NullArray); 2]);
    cluster.advance(1_001);
    assert_eq!([5, 6].map(|at| cluster.told(waiters[at])), ["e0", "e1"]);
    assert_eq!(cluster.call(leader, 1, "LLEN q"), Value::Integer(5));
    cluster.paused.clear();
    assert_eq!(received(&mut cluster, &waiters[..1]), ["e2"]);
}

#[test]
fn a_lost_message_only_delays_a_waiter() {
    let kinds: [fn(&Message) -> bool; 5] = [
        |message| matches!(message, Message::Enter { .. }),
        |message| matches!(message, Message::Arrived { .. } | Message::Empty { .. }),
        |message| matches!(message, Message::Register { .. }),
        |message| matches!(message, Message::Wake { .. }),
        |message| matches!(message, Message::Leave { .. }),
    ];
    for (number, is_lost) in kinds.into_iter().enumerate() {
        let mut cluster = three_nodes();
        let (leader, follower, _) = roles(&cluster);
        cluster.loses = Box::new(move |_, _, frame| match &frame.0 {
            Frame::Module { module: keypact_shared::env::notices::Module::Session, bytes } => {
                Message::decode(bytes).is_some_and(|(message, _)| is_lost(&message))
            }
            _ => false,
        });
        let waiters = block(&mut cluster, &[follower], 3, "BLPOP q 0");
        cluster.input(follower, Event::SessionClosed(SessionId(FIRST)));
        cluster.call(leader, 1, "RPUSH q e0 e1");
        cluster.loses = Box::new(|_, _, _| false);
        cluster.advance(3_000);
        assert_eq!([1, 2].map(|at| cluster.told(waiters[at])), ["e0", "e1"], "kind {number}");
    }
}

#[test]
fn consumers_notice_changes_that_add_no_entry() {
    let changes = [
        ("XGROUP SETID s g 0", "e0"),
        ("XGROUP DESTROY s g", "-NOGROUP"),
        ("RENAME other s", "e1"),
        ("SET s text", "-WRONGTYPE"),
        ("FLUSHALL", "-NOGROUP"),
    ];
    for (change, expected) in changes {
        let mut cluster = Cluster::current(1, |_| ());
        let setup = ["XADD s 5 f e0", "XGROUP CREATE s g $", "XADD other 1 f e1", "XGROUP CREATE other g 0"];
        transact(&mut cluster, setup.map(String::from));
        let waiter = block(&mut cluster, &[1], 1, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >");
        cluster.advance(1);
        cluster.call(1, 1, change);
        assert_eq!(cluster.told(waiter[0]), expected, "{change}");
    }
}

#[test]
fn waiters_work_while_the_partition_is_lent() {
    let mut cluster = Cluster::current(3, |options| options.inline_budget_ns = 0);
    cluster.call(1, 1, "SET text v");
    cluster.advance(200);
    let (leader, follower, other) = roles(&cluster);
    let mut waiters = block(&mut cluster, &[follower, leader, other], 3, "BLPOP q 0");
    let impatient = cluster.ask(follower, 2, "BLPOP q 1");
    cluster.settle();
    cluster.hold_jobs(leader);
    cluster.ask(leader, 1, &format!("RPUSH q {}", elements(6, "").join(" ")));
    cluster.settle();
    assert!(cluster.nodes[&leader].replicas().is_lent(DEFAULT));
    let invalid = cluster.ask(other, 2, "BLPOP text q 0");
    for node in [other, leader, follower] {
        cluster.settle();
        waiters.push(cluster.ask(node, 3, "BLPOP q 0"));
    }
    cluster.advance(1_001);
    assert_eq!(cluster.answer(impatient), Some(&Value::NullArray));
    cluster.advance(3_000);
    cluster.release_jobs(leader);
    assert_eq!(received(&mut cluster, &waiters), elements(6, ""));
    assert!(cluster.answer(invalid).is_some_and(|reply| has_code(reply, "WRONGTYPE")));
}

#[test]
fn a_cluster_at_version_2_keeps_the_order_with_the_messages_of_that_version() {
    let mut cluster = Cluster::current(3, |options| (options.format, options.highest_version) = (2, 2));
    cluster.loses = Box::new(|_, _, frame| {
        if let Frame::Module { module: keypact_shared::env::notices::Module::Session, bytes } = &frame.0 {
            assert!(bytes[0] <= 8, "{:?} is unknown at version 2", Message::decode(bytes));
        }
        false
    });
    cluster.call(1, 1, "DEL q");
    cluster.advance(200);
    let waiters = block(&mut cluster, &[1, 1, 2, 3, 3], 20, "BLPOP q 0");
    cluster.advance(5_000);
    cluster.call(1, 1, &format!("RPUSH q {}", elements(20, "").join(" ")));
    assert_eq!(received(&mut cluster, &waiters), elements(20, ""));
    assert_eq!(cluster.nodes[&1].cluster_version(), 2);
}

#[test]
fn many_waiters_keep_their_order_in_a_failover() {
    const COUNT: usize = 700;
    let mut cluster = three_nodes();
    let (leader, follower, other) = roles(&cluster);
    let waiters = block(&mut cluster, &[follower, other], COUNT, "BLPOP q 0");
    cluster.crash(leader, true);
    cluster.call(follower, 1, &format!("RPUSH q {}", elements(COUNT, "").join(" ")));
    assert_eq!(received(&mut cluster, &waiters), elements(COUNT, ""));
}

/// Cuts off or crashes the leader after each number of frames that a burst needs.
#[test]
fn a_failure_during_a_burst_loses_and_repeats_no_element() {
    const COUNT: usize = 6;
    for (delivered, crashes) in (0..40).step_by(scale(3, 1)).map(|step| (step, step % 2 == 0)) {
        let mut cluster = three_nodes();
        let (leader, follower, other) = roles(&cluster);
        let nodes = if crashes { vec![follower, other] } else { vec![follower, leader, other] };
        let waiters = block(&mut cluster, &nodes, COUNT, "BLPOP q 0");
        let mut frames = 0;
        cluster.loses = Box::new(move |from, to, _| {
            frames += 1;
            frames > delivered && (from == leader || to == leader)
        });
        let push = cluster.ask(follower, 1, &format!("RPUSH q {}", elements(COUNT, "").join(" ")));
        cluster.settle();
        if crashes {
            cluster.crash(leader, true);
        } else {
            cluster.advance(1_500);
            cluster.loses = Box::new(|_, _, _| false);
            for node in [follower, other] {
                cluster.input(node, Event::Unreachable(NodeId(leader)));
                cluster.input(leader, Event::Unreachable(NodeId(node)));
            }
        }
        assert_eq!(cluster.until_told(&[push]), [format!(":{COUNT}")]);
        let taken: BTreeSet<String> = received(&mut cluster, &waiters).into_iter().collect();
        assert_eq!(taken, elements(COUNT, "").into_iter().collect(), "after {delivered} frames");
    }
}

#[test]
fn a_missing_stream_is_reported_behind_another_waiter() {
    let mut cluster = Cluster::current(1, |_| ());
    assert!(cluster.call(1, 1, "XGROUP CREATE s g $ MKSTREAM").is_ok());
    block(&mut cluster, &[1], 1, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >");
    let reply = cluster.call(1, 2, "XREADGROUP GROUP g c BLOCK 0 STREAMS s missing > >");
    assert!(has_code(&reply, "NOGROUP"), "{reply:?}");
}

#[test]
fn a_new_leader_does_not_report_a_key_as_empty_before_it_has_applied_its_log() {
    let mut cluster = three_nodes();
    let (leader, ..) = roles(&cluster);
    let committed = entries(&cluster);
    // The followers never learn that the push is committed, and the next leader can commit nothing.
    cluster.loses = Box::new(move |from, _, frame| match &frame.0 {
        Frame::Message(PeerMessage::Group { group: DEFAULT, message }) => match &message.body {
            Body::Append { commit, .. } => from != leader || *commit > committed,
            _ => from == leader,
        },
        Frame::Message(PeerMessage::Heartbeats { .. }) => from == leader,
        _ => false,
    });
    assert_eq!(cluster.call(leader, 1, "RPUSH q e0"), Value::Integer(1));
    cluster.crash(leader, true);
    cluster.until(|cluster| cluster.leader().is_some());
    let successor = cluster.leader().expect("one node leads");
    let waiter = cluster.ask(successor, FIRST, "BLPOP q 1");
    cluster.advance(1_100);
    assert_eq!(entries(&cluster), committed);
    assert_eq!(cluster.told(waiter), "nothing");
    cluster.loses = Box::new(|_, _, _| false);
    assert_eq!(received(&mut cluster, &[waiter]), ["e0"]);
}

#[test]
fn a_withdrawal_does_not_affect_a_later_read_that_does_not_block() {
    let mut cluster = three_nodes();
    let (leader, follower, _) = roles(&cluster);
    transact(&mut cluster, ["XADD s 1 f e0", "XGROUP CREATE s g 0"].map(String::from));
    // The leader gives up on an attempt that is never made.
    cluster.loses = Box::new(|_, _, frame| match &frame.0 {
        Frame::Module { module: keypact_shared::env::notices::Module::Session, bytes } => {
            matches!(Message::decode(bytes), Some((Message::Wake { .. }, _)))
        }
        _ => false,
    });
    let waiter = block(&mut cluster, &[follower], 1, "BLPOP q 3")[0];
    cluster.call(leader, 1, "RPUSH q e");
    cluster.advance(3_001);
    assert_eq!(cluster.answer(waiter), Some(&Value::NullArray));
    let read = cluster.ask(follower, FIRST, "XREADGROUP GROUP g c STREAMS s >");
    assert_eq!(received(&mut cluster, &[read]), ["e0"]);
}

/// An older waiter at a silent node has the turn. The job was queued before the younger one began, so a null reply would be wrong.
#[test]
fn a_waiter_whose_attempt_is_withdrawn_does_not_time_out_while_an_element_is_free() {
    for (is_local, loses_connection) in [(false, false), (true, false), (false, true)] {
        let mut cluster = three_nodes();
        let (leader, silent, other) = roles(&cluster);
        block(&mut cluster, &[silent], 1, "BLPOP q 0");
        cluster.paused.insert(silent);
        cluster.call(leader, 1, "RPUSH q e0 e1");
        let asked = cluster.ask(if is_local { leader } else { other }, FIRST + 1, "BLPOP q 0.4");
        cluster.advance(200);
        assert_eq!(cluster.told(asked), "nothing");
        if loses_connection {
            cluster.input(leader, crate::NodeInput::Unreachable(NodeId(other)));
        }
        cluster.advance(201);
        assert_eq!(cluster.told(asked), "e0", "local: {is_local}, connection lost: {loses_connection}");
    }
}
