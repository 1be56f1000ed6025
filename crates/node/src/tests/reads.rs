//! Guards what reads see: expiry by the entries' stamps, stale reads, and leaders that lost their majority.

use keypact_catalog::Reads;

use super::cluster::{Cluster, Fate};

/// A read that meets a deadline commits a tick first, so that no later reader sees the key again.
#[test]
fn a_read_that_meets_a_deadline_ticks() {
    for reads in [Reads::Lease, Reads::ReadIndex] {
        let mut cluster = Cluster::new(3, reads);
        let (leader, other) = cluster.pair();
        assert_eq!(cluster.run(leader, 1, "SET a 1 PX 50"), "+OK");
        assert_eq!(cluster.run(other, 1, "GET a"), "1");
        cluster.advance(60);
        let asked = [cluster.ask(leader, 1, "GET a"), cluster.ask(leader, 1, "EXISTS a")];
        cluster.settle();
        assert_eq!(asked.map(|one| cluster.told(one)), ["_", ":0"]);
        assert_eq!(cluster.nodes[&leader].counters().ticks, 1, "one for both");
        assert_eq!(cluster.run(other, 1, "GET a"), "_");
        assert_eq!(cluster.nodes[&leader].counters().ticks, 1, "time has moved on for all");
    }
}

/// A tick that is lost with its leader is no write: its read is asked again.
#[test]
fn a_lost_ticks_read_is_asked_again() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    let (leader, _) = cluster.pair();
    assert_eq!(cluster.run(leader, 1, "SET a 1 PX 50"), "+OK");
    cluster.advance(60);
    cluster.network(
        move |packet| {
            if packet.from == leader || packet.to == leader { Fate::Lost } else { Fate::Arrives }
        },
    );
    let asked = [cluster.ask(leader, 1, "GET a"), cluster.ask(leader, 1, "GET b")];
    cluster.until(|cluster| cluster.leader().is_some_and(|now| now != leader));
    cluster.network_heals();
    assert_eq!(cluster.until_told(&asked), ["_", "_"]);
}

#[test]
fn a_stale_read_is_answered_where_it_is_asked() {
    let mut cluster = Cluster::new(3, Reads::Stale);
    let (leader, other) = cluster.pair();
    assert_eq!(cluster.run(other, 1, "SET a 1"), "+OK");
    cluster.advance(100);
    cluster.network(|_| Fate::Lost);
    assert_eq!(cluster.run(other, 2, "GET a"), "1");
    assert_eq!(cluster.run(leader, 2, "GET a"), "1");
}

/// Guards who asks a node that was restarted: its last checkpoint, perhaps nothing, is no state that anybody has seen lately.
#[test]
fn a_stale_read_waits_until_a_restarted_node_knows_what_it_had() {
    let mut cluster = Cluster::new(3, Reads::Stale);
    let (leader, other) = cluster.pair();
    assert_eq!(cluster.run(leader, 1, "SET a 1"), "+OK");
    cluster.advance(100);
    for id in [other, leader] {
        cluster.crash(id, true);
    }
    cluster.network(|_| Fate::Lost);
    for id in [other, leader] {
        cluster.start(id);
        let asked = cluster.ask(id, 1, "GET a");
        cluster.advance(1_000);
        assert_eq!(cluster.told(asked), "nothing");
    }
    cluster.network_heals();
    let asked = [cluster.ask(other, 2, "GET a"), cluster.ask(leader, 2, "GET a")];
    assert_eq!(cluster.until_told(&asked), ["1", "1"]);
}

/// Even a stale read waits for what its own connection forwarded before it.
#[test]
fn a_stale_read_waits_for_its_own_connections_commands() {
    let mut cluster = Cluster::new(3, Reads::Stale);
    let (_, other) = cluster.pair();
    let asked = [cluster.ask(other, 1, "SET a 1"), cluster.ask(other, 1, "GET a")];
    assert_eq!(cluster.told(asked[1]), "nothing");
    cluster.settle();
    assert_eq!(cluster.told(asked[0]), "+OK");
    assert_ne!(cluster.told(asked[1]), "nothing");
}

/// A leader without its majority answers no read from its state, by either level, once its lease is over.
#[test]
fn a_cut_off_leader_answers_no_read() {
    for reads in [Reads::Lease, Reads::ReadIndex] {
        let mut cluster = Cluster::new(3, reads);
        let (leader, other) = cluster.pair();
        assert_eq!(cluster.run(leader, 1, "SET a old"), "+OK");
        // Its clock stands still while the others choose another leader.
        cluster.paused.insert(leader);
        cluster.until(|cluster| cluster.leader().is_some_and(|now| now != leader));
        assert_eq!(cluster.run(other, 1, "SET a new"), "+OK");
        cluster.network(|_| Fate::Lost);
        let asked = cluster.ask(leader, 1, "GET a");
        assert_eq!(cluster.told(asked), "nothing", "{reads:?}");
        cluster.paused.clear();
        cluster.network_heals();
        assert_eq!(cluster.until_told(&[asked]), ["new"]);
    }
}

/// What commits a write may have been said before the read behind it came: it does not show that this node still leads.
#[test]
fn a_read_behind_a_write_of_its_own_needs_its_own_proof() {
    for reads in [Reads::Lease, Reads::ReadIndex] {
        let mut cluster = Cluster::new(3, reads);
        let (leader, other) = cluster.pair();
        assert_eq!(cluster.run(leader, 1, "SET a old"), "+OK");
        cluster.network(move |packet| match (packet.from, packet.to) {
            (from, to) if (from, to) == (leader, other) => Fate::Arrives,
            (from, to) if (from, to) == (other, leader) => Fate::Waits,
            _ => Fate::Lost,
        });
        let write = cluster.ask(leader, 1, "SET b 1");
        cluster.settle();
        let confirmations = core::mem::take(&mut cluster.waiting);
        cluster.paused.insert(leader);
        cluster.network(move |packet| if packet.to == leader { Fate::Lost } else { Fate::Arrives });
        cluster.until(|cluster| cluster.leader() == Some(other));
        assert_eq!(cluster.run(other, 1, "SET a new"), "+OK");
        cluster.paused.clear();
        cluster.network(|_| Fate::Lost);
        let read = cluster.ask(leader, 1, "GET a");
        confirmations.into_iter().for_each(|packet| cluster.deliver(packet));
        assert_eq!((cluster.told(write), cluster.told(read)), ("+OK".into(), "nothing".into()), "{reads:?}");
        cluster.network_heals();
        assert_eq!(cluster.until_told(&[read]), ["new"]);
    }
}

/// A proof that this node still leads holds for all reads before it: one that had to ask the others is not answered after one that came when a
/// lease was there again, of which it might see less.
#[test]
fn reads_of_one_connection_are_answered_in_their_order() {
    let mut cluster = Cluster::new(3, Reads::Lease);
    let (leader, _) = cluster.pair();
    assert_eq!(cluster.run(leader, 1, "SET a 1"), "+OK");
    cluster.network(move |packet| if packet.to == leader { Fate::Waits } else { Fate::Arrives });
    // The lease runs out, while what renews it is on its way.
    loop {
        let asked = cluster.ask(leader, 2, "GET a");
        if cluster.told(asked) == "nothing" {
            break;
        }
        cluster.advance(5);
    }
    let renewals = core::mem::take(&mut cluster.waiting);
    let first = cluster.ask(leader, 1, "GET a");
    renewals.into_iter().for_each(|packet| cluster.deliver(packet));
    assert_eq!(cluster.told(first), "nothing", "nobody has confirmed it");
    let second = cluster.ask(leader, 1, "GET a");
    assert_eq!((cluster.told(first), cluster.told(second)), ("1".into(), "1".into()));
}
