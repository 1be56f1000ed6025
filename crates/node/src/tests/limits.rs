//! Guards what happens at limits: commands beyond them are refused with "not applied", once, and nothing goes round in circles.

use keypact_catalog::Reads;
use keypact_protocol::{NodeId, Wire};
use keypact_shared::wire::message::PeerMessage;

use super::cluster::{Asked, Cluster, Fate, encoded};
use crate::NodeInput;

#[test]
fn commands_beyond_a_connections_limit_are_refused() {
    let mut cluster = Cluster::with(3, |config| config.session_limit = 3);
    for node in [cluster.pair().0, cluster.pair().1] {
        let asked: Vec<Asked> = (0..5).map(|_| cluster.ask(node, 1, "INCR n")).collect();
        assert_eq!(cluster.told(asked[3]), "-TRYAGAIN");
        assert_eq!(cluster.told(asked[4]), "-TRYAGAIN");
        cluster.settle();
        assert!(asked[..3].iter().all(|one| cluster.told(*one).starts_with(':')));
        // It may wait a little: three were committed together, and one comes alone.
        let again = cluster.ask(node, 1, "INCR n");
        assert!(cluster.until_told(&[again])[0].starts_with(':'), "there is room again");
    }
    assert_eq!(cluster.run(1, 2, "GET n"), "8");
}

#[test]
fn without_a_leader_commands_are_held_and_then_refused() {
    let mut cluster = Cluster::with(3, |config| config.hold_ms = 2_000);
    let (leader, other) = cluster.pair();
    cluster.network(|_| Fate::Lost);
    cluster.until(|cluster| cluster.leader().is_none() && cluster.raft(other).leader().is_none());
    let early = [cluster.ask(other, 1, "INCR n"), cluster.ask(leader, 1, "GET n")];
    cluster.advance(1_900);
    assert_eq!(early.map(|one| cluster.told(one)), ["nothing", "nothing"]);
    let late = cluster.ask(other, 1, "INCR n");
    cluster.advance(200);
    assert_eq!(early.map(|one| cluster.told(one)), ["-CLUSTERDOWN", "-CLUSTERDOWN"]);
    assert_eq!(cluster.told(late), "nothing", "each has its own time");
    cluster.network_heals();
    assert_eq!(cluster.until_told(&[late]), [":1"], "a leader came in time");
}

/// While the log has no room, writes wait for the checkpoint that makes some; if none comes in time they are refused, and not applied.
#[test]
fn a_full_log_holds_writes_and_then_refuses_them() {
    let mut cluster = small_tail(1);
    fill_tail(&mut cluster, 1);
    let before = cluster.nodes[&1].partition().state_hash();
    let held = cluster.ask(1, 1, "INCR n");
    cluster.advance(2_000);
    let late = cluster.ask(1, 2, "INCR n");
    assert_eq!([held, late].map(|one| cluster.told(one)), ["nothing", "nothing"]);
    assert!(cluster.nodes[&1].counters().waits_for_room >= 2);
    assert_eq!(cluster.run(1, 3, "GET n"), "_", "reads go on");
    cluster.advance(1_100);
    assert_eq!([held, late].map(|one| cluster.told(one)), ["-TRYAGAIN", "nothing"]);
    assert_eq!(cluster.nodes[&1].counters().overloaded, 2, "counted once, after the last filler");
    assert_eq!(cluster.nodes[&1].partition().state_hash(), before);
    cluster.worlds.get_mut(&1).expect("node 1").checkpoints_hang = false;
    assert_eq!(cluster.until_told(&[late]), [":1"], "a checkpoint came in time");
}

/// The leader sends back what it has no room for. Who asked elsewhere is told so in the end, and not that there is no leader.
#[test]
fn a_full_log_is_no_missing_leader() {
    let mut cluster = small_tail(3);
    let (leader, other) = cluster.pair();
    fill_tail(&mut cluster, leader);
    let held = cluster.ask(other, 1, "INCR n");
    cluster.advance(2_800);
    assert_eq!(cluster.told(held), "nothing");
    cluster.advance(400);
    assert_eq!(cluster.told(held), "-TRYAGAIN");
    let late = cluster.ask(other, 1, "INCR n");
    cluster.worlds.get_mut(&leader).expect("it is there").checkpoints_hang = false;
    assert_eq!(
        cluster.until_told(&[late]),
        [":1"],
        "a checkpoint came in time, and nothing was applied before"
    );
}

/// A write that is at the leader when its deadline passes would be uncertain.
#[test]
fn a_forwarded_write_without_room_is_refused_whenever_its_deadline_passes() {
    for timeout_ms in (1_000..1_050).step_by(10) {
        let mut cluster = small_tail(3);
        let (leader, other) = cluster.pair();
        fill_tail(&mut cluster, leader);
        cluster.nodes.get_mut(&other).expect("it runs").shared.options.command_timeout_ms = timeout_ms;
        let held = cluster.ask(other, 1, "INCR n");
        cluster.advance(timeout_ms + 100);
        assert_eq!(cluster.told(held), "-TRYAGAIN", "with a timeout of {timeout_ms} ms");
    }
}

/// A short lack of room delays a forwarded pipeline no longer than a local one. If it were sent back, it would wait for its node's next sweep.
#[test]
fn forwarded_writes_start_soon_after_there_is_room() {
    let mut cluster = small_tail(3);
    let (leader, other) = cluster.pair();
    fill_tail(&mut cluster, leader);
    let redirects = cluster.nodes[&leader].counters().redirects;
    let held: Vec<Asked> = (0..3).map(|_| cluster.ask(other, 1, "INCR n")).collect();
    cluster.advance(1);
    assert_eq!(cluster.told(held[0]), "nothing");
    cluster.worlds.get_mut(&leader).expect("it is there").checkpoints_hang = false;
    cluster.advance(15);
    assert_eq!(held.iter().map(|one| cluster.told(*one)).collect::<Vec<_>>(), [":1", ":2", ":3"]);
    assert_eq!(cluster.nodes[&leader].counters().redirects, redirects);
}

#[test]
fn a_forwarded_write_counts_once_while_it_waits_at_the_leader() {
    let mut cluster = small_tail(3);
    let (leader, other) = cluster.pair();
    fill_tail(&mut cluster, leader);
    let waits = cluster.nodes[&leader].counters().waits_for_room;
    cluster.ask(other, 1, "INCR n");
    cluster.advance(30);
    assert_eq!(cluster.nodes[&leader].counters().waits_for_room, waits + 1);
}

/// A checkpoint makes room piece by piece: those go first that have waited longest, and who comes now goes behind them.
#[test]
fn who_waits_longest_for_room_goes_first() {
    let mut cluster = small_tail(1);
    let value = "x".repeat(900);
    for key in 0..1_500 {
        assert_eq!(cluster.run(1, 9, &format!("SET many{key} {value}")), "+OK");
    }
    fill_tail(&mut cluster, 1);
    // Connections in another order than that in which they ask.
    let mut asked: Vec<Asked> = Vec::new();
    for at in 0..100 {
        asked.push(cluster.ask(1, 1_000 - at, &format!("APPEND order {value}")));
        cluster.advance(1);
    }
    let mut steps = Vec::new();
    while cluster.answer_one(1) {
        asked.push(cluster.ask(1, 2_000 + asked.len() as u64, &format!("APPEND order {value}")));
        cluster.advance(10);
        let told = asked.iter().filter(|one| cluster.told(**one) != "nothing").count();
        for (at, one) in asked[..told].iter().enumerate() {
            assert_eq!(
                cluster.told(*one),
                format!(":{}", (at + 1) * 900),
                "in the order in which they asked"
            );
        }
        steps.push(told);
    }
    steps.dedup();
    assert!(steps.len() > 3 && steps[0] == 0 && steps.last() == Some(&asked.len()), "{steps:?}");
}

/// A tick has no room in a full log: its read waits, and is refused with the rest.
#[test]
fn a_tick_without_room_ends() {
    let mut cluster = small_tail(1);
    let gone_ms = cluster.wall_ms + 500_000;
    assert_eq!(cluster.run(1, 1, &format!("SET a 1 PXAT {gone_ms}")), "+OK");
    fill_tail(&mut cluster, 1);
    cluster.wall_ms = gone_ms;
    let read = cluster.ask(1, 1, "GET a");
    assert_eq!(cluster.told(read), "nothing");
    assert_eq!(cluster.run(1, 2, "GET b"), "_", "reads that need no tick go on");
    cluster.advance(3_100);
    assert_eq!(cluster.told(read), "-TRYAGAIN");
}

fn small_tail(nodes: u64) -> Cluster {
    Cluster::with(nodes, |config| {
        config.reads = Reads::Lease;
        config.value_limit_bytes = 1_000;
        config.checkpoint_after_bytes = 100_000;
        config.tail_limit_bytes = 262_144;
    })
}

/// Checkpoints hang, so that the log stays full.
fn fill_tail(cluster: &mut Cluster, leader: u64) {
    cluster.worlds.get_mut(&leader).expect("it is there").checkpoints_hang = true;
    let value = "x".repeat(10_000);
    // Long enough for the leader to have sent everybody what was before; so it sends this at once.
    while cluster.run(leader, 9, &format!("SET filler {value}")) == "+OK" {
        cluster.advance(6);
    }
    // The last one still waits.
    cluster.advance(3_100);
}

#[test]
fn a_command_larger_than_the_limit_is_refused() {
    let mut cluster = small_tail(1);
    let value = "x".repeat(80_000);
    assert_eq!(cluster.run(1, 1, &format!("SET a {value}")), "-ERR");
    assert_eq!(cluster.run(1, 1, "GET a"), "_");
}

/// More answers to heartbeats in one batch than fit in a message travel in several.
#[test]
fn many_heartbeats_are_split() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    let (leader, other) = cluster.pair();
    let mut heartbeats = None;
    cluster.network(|packet| match packet.message {
        PeerMessage::Heartbeats { .. } => Fate::Waits,
        _ => Fate::Arrives,
    });
    cluster.advance(100);
    for packet in cluster.waiting.drain(..) {
        if packet.from == leader && packet.to == other {
            heartbeats = Some(packet.message);
        }
    }
    let message = heartbeats.expect("a leader sends heartbeats");
    let input = NodeInput::Peer { from: NodeId(leader), message };
    cluster.inputs(other, vec![input; 5_000]);
    let sent = cluster.waiting.drain(..).filter(|packet| packet.from == other);
    let lengths: Vec<usize> = sent
        .map(|packet| match PeerMessage::decode(encoded(&packet.message)).expect("it was just encoded") {
            PeerMessage::Heartbeats { lines, .. } => lines.len(),
            other => panic!("not {other:?}"),
        })
        .collect();
    assert!(lengths.len() > 1 && lengths.iter().sum::<usize>() >= 5_000, "{lengths:?}");
}
