//! A machine is paused while its monotonic clock stands still, or its wall clock merely steps.

use keypact_catalog::{CATALOG, Reads};
use keypact_protocol::ReadLevel;
use keypact_resp::Value;
use keypact_shared::ids::SessionId;
use keypact_support::units::MS;

use super::cluster::{Cluster, command};
use crate::Event;
use crate::internal::{CatalogCheck, CatalogVerdict, NodeBug};

const LEASED: [&str; 4] = ["raft", "chain", "chain READS any", "leader-follower ACKS 1"];
const BOUNDED: &str = "raft READS stale MAXSTALENESS 1000";
const HOUR_MS: i64 = 3_600_000;
const CLIENT: u64 = 7;
const OPERATOR: u64 = 8;

/// Three nodes, and a keyspace `a` whose key `a:k` is `old`.
struct Scene {
    cluster: Cluster,
    victim: u64,
    /// Whether the answers to the victim's last requests reach it only after its pause.
    has_late_answers: bool,
}

impl Scene {
    /// The victim is a node that answers the keyspace's reads alone.
    fn new(policy: &str) -> Scene {
        let mut scene = Scene { cluster: Cluster::current(3, |_| ()), victim: 1, has_late_answers: false };
        scene.insist(&format!("KEYSPACE CREATE a REPLICATION {policy}"));
        scene.insist("SET a:k old");
        scene.cluster.advance(500);
        let group = scene.cluster.group_of("a:k");
        let view = scene.cluster.nodes[&1].plane.groups.get(group).unwrap().core.view();
        scene.victim = view.reader.or(view.leader).map_or(1, |node| node.0);
        if policy == BOUNDED {
            scene.victim = scene.other();
        }
        assert_eq!(scene.cluster.call(scene.victim, CLIENT, "GET a:k"), Value::bulk("old"));
        scene
    }

    fn other(&self) -> u64 {
        self.victim % 3 + 1
    }

    fn catalog_leader(&self) -> u64 {
        self.cluster.nodes[&1].raft(CATALOG).unwrap().leader().unwrap().0
    }

    /// Repeats a command at another node until it succeeds.
    fn insist(&mut self, text: &str) {
        let other = self.other();
        let succeeds = |_| !matches!(self.cluster.call(other, OPERATOR, text), Value::Error(_));
        assert!((0..5).any(succeeds), "{text}");
    }

    fn cut_off(&mut self) {
        let victim = self.victim;
        self.cluster.loses = Box::new(move |from, to, _| from == victim || to == victim);
    }

    fn reconnect(&mut self) {
        self.cluster.loses = Box::new(|_, _, _| false);
    }

    /// The victim has taken no input since its pause, and is still cut off. Returns the length of the pause in milliseconds.
    fn change_during_pause(&mut self, changes: &[&str]) -> u64 {
        let victim = self.victim;
        if self.has_late_answers {
            self.cluster.paused.extend((1..=3).filter(|node| *node != victim));
            self.cluster.advance(250);
        }
        self.cluster.paused = [victim].into();
        self.cluster.advance(1);
        let began_ns = self.cluster.now_ns;
        self.cut_off();
        for text in changes {
            self.insist(text);
        }
        self.cluster.advance(2_000);
        let length_ns = self.cluster.now_ns - began_ns;
        self.cluster.worlds.get_mut(&victim).unwrap().missed_ns += length_ns;
        self.cluster.paused.clear();
        length_ns / MS
    }

    fn step_wall_clock(&mut self, node: u64, by_ms: i64) {
        *self.cluster.skews_ms.entry(node).or_default() += by_ms;
        self.cluster.input(node, Event::Wake);
    }

    fn victim_now_ns(&self) -> u64 {
        self.cluster.now_ns - self.cluster.worlds[&self.victim].missed_ns
    }

    fn check(&self) -> CatalogCheck<'_> {
        CatalogCheck(&self.cluster.nodes[&self.victim])
    }

    /// Whether the victim answers with the old value, before or after it reaches the others again.
    fn reads_old_value(&mut self) -> bool {
        if self.has_late_answers {
            self.cluster.settle();
        }
        let asked = self.cluster.ask(self.victim, CLIENT, "GET a:k");
        self.cluster.settle();
        self.reconnect();
        self.cluster.until_told(&[asked]) == ["old"]
    }
}

fn is_stale_after_pause(policy: &str, has_late_answers: bool) -> bool {
    let mut scene = Scene { has_late_answers, ..Scene::new(policy) };
    scene.change_during_pause(&["SET a:k new"]);
    scene.reads_old_value()
}

#[test]
fn a_pause_ends_the_lease_of_every_replication() {
    for policy in LEASED.into_iter().chain([BOUNDED]) {
        assert!(!is_stale_after_pause(policy, false), "{policy}");
        assert!(NodeBug::LeasesMissPause.planted_in(|| is_stale_after_pause(policy, false)), "{policy}");
    }
}

#[test]
fn an_answer_to_a_request_from_before_the_pause_renews_no_lease() {
    for policy in LEASED.into_iter().chain([BOUNDED]) {
        assert!(!is_stale_after_pause(policy, true), "{policy}");
        assert!(NodeBug::LeasesMissPause.planted_in(|| is_stale_after_pause(policy, true)), "{policy}");
    }
}

#[test]
fn a_pause_ends_the_lease_on_the_catalog_and_the_fallback() {
    let trusts_old_users = |victim| {
        let mut scene = Scene { victim, has_late_answers: true, ..Scene::new("raft") };
        scene.insist("ACL SETUSER u on");
        scene.cluster.advance(1_000);
        scene.change_during_pause(&["ACL DELUSER u"]);
        scene.cluster.input(victim, Event::Wake);
        scene.cluster.advance(100);
        scene.check().trusts_users(scene.victim_now_ns())
    };
    for victim in 1..=3 {
        assert!(!trusts_old_users(victim), "{victim}");
    }
    assert!(NodeBug::LeasesMissPause.planted_in(|| trusts_old_users(1)));
}

#[test]
fn a_pause_ends_the_lease_of_a_tool() {
    let is_overwritten = || {
        let mut scene = Scene { has_late_answers: true, ..Scene::new("gossip") };
        for text in ["FOLLOWER FENCE * 1 5", "FOLLOWER ATTACH *", "SET a:k first"] {
            assert!(!matches!(scene.cluster.call(scene.victim, CLIENT, text), Value::Error(_)), "{text}");
        }
        scene.change_during_pause(&["FOLLOWER FENCE 0 2 6"]);
        scene.cluster.settle();
        let late = scene.cluster.ask(scene.victim, CLIENT, "SET a:k late");
        scene.cluster.settle();
        scene.reconnect();
        scene.cluster.until_told(&[late]) == ["+OK"]
    };
    assert!(!is_overwritten());
    assert!(NodeBug::LeasesMissPause.planted_in(is_overwritten));
}

#[test]
fn a_step_of_the_wall_clock_costs_only_a_round_trip() {
    for policy in LEASED.into_iter().chain([BOUNDED]) {
        let mut scene = Scene::new(policy);
        for by_ms in [HOUR_MS, -2 * HOUR_MS, HOUR_MS] {
            // Messages take no time here, and no timer fires.
            scene.step_wall_clock(scene.victim, by_ms);
            scene.cluster.settle();
            assert!(scene.check().passes_all(scene.cluster.now_ns), "{policy}");
            assert_eq!(scene.cluster.run(scene.victim, CLIENT, "GET a:k"), "old", "{policy}");
            let replica = scene.cluster.nodes[&scene.victim].plane.groups.get(scene.cluster.group_of("a:k"));
            let is_leased =
                replica.unwrap().core.adapter.can_read_now(ReadLevel::Lease, scene.cluster.now_ns);
            assert_eq!(is_leased, policy != BOUNDED, "{policy}");
            assert_eq!(scene.cluster.run(scene.victim, CLIENT, "SET a:other v"), "+OK", "{policy}");
        }
    }
}

#[test]
fn a_step_of_the_wall_clock_shortens_no_wait_for_a_lease() {
    for (policy, change) in
        LEASED.map(|it| (it, "SET a:k new")).into_iter().chain([("raft", "ACL SETUSER u on")])
    {
        let mut scene = Scene::new(policy);
        scene.cut_off();
        let asked = scene.cluster.ask(scene.other(), CLIENT, change);
        scene.cluster.advance(10);
        for node in (1..=3).filter(|node| *node != scene.victim).collect::<Vec<_>>() {
            scene.step_wall_clock(node, HOUR_MS);
        }
        if scene.cluster.until_told(&[asked]) != ["+OK"] {
            scene.insist(change);
        }
        if change.starts_with("ACL") {
            assert!(!scene.check().passes_all(scene.cluster.now_ns));
        } else {
            assert!(!scene.reads_old_value(), "{policy}");
        }
    }
}

#[test]
fn read_index_covers_the_catalog_when_both_clocks_stand_still() {
    for victim_leads_catalog in [false, true] {
        let mut scene = Scene::new("raft READS read-index");
        scene.victim =
            if victim_leads_catalog { scene.catalog_leader() } else { scene.catalog_leader() % 3 + 1 };
        let victim = scene.victim;
        scene.insist("ACL SETUSER u on");
        let length_ms = scene.change_during_pause(&["ACL DELUSER u"]);
        scene.step_wall_clock(victim, -length_ms.cast_signed());
        let arrived_ns = scene.victim_now_ns();
        let write = command("SET a:k v");
        assert!(scene.check().passes_all(arrived_ns), "no clock shows the pause");
        assert!(scene.check().needs_round_trip(SessionId(CLIENT), 0, &write));
        let verdict =
            |scene: &Scene| scene.check().judge_after_round_trip(SessionId(CLIENT), 0, &write, arrived_ns);

        scene.cluster.advance(300);
        assert_eq!(verdict(&scene), CatalogVerdict::Wait);
        scene.reconnect();
        for _ in 0..300 {
            if verdict(&scene) == CatalogVerdict::Wait {
                scene.cluster.advance(10);
            }
        }
        assert_eq!(verdict(&scene), CatalogVerdict::Run);
        assert_eq!(scene.cluster.nodes[&victim].users().count(), 0);
    }
}

#[test]
fn only_commands_under_read_index_need_a_round_trip() {
    let needs_round_trip = |cluster: &Cluster, database, text| {
        CatalogCheck(&cluster.nodes[&1]).needs_round_trip(SessionId(CLIENT), database, &command(text))
    };
    let mut cluster = Cluster::current(1, |_| ());
    assert!(!CatalogCheck(&cluster.nodes[&1]).has_round_trips());
    assert_eq!(cluster.call(1, OPERATOR, "KEYSPACE CREATE a READS read-index"), Value::ok());
    for text in
        ["GET a:k", "MSET k v a:k v", "ONCE t INCR a:k", "SCAN 0", "FLUSHDB", "FCALL f 0", "FT.SEARCH i *"]
    {
        assert!(needs_round_trip(&cluster, 0, text), "{text}");
    }
    for (database, text) in [(0, "GET k"), (0, "PING"), (0, "EXEC"), (1, "GET a:k"), (1, "SCAN 0")] {
        assert!(!needs_round_trip(&cluster, database, text), "{text}");
    }
    assert!(needs_round_trip(&cluster, 1, "FLUSHALL"));
    cluster.call(1, CLIENT, "MULTI");
    cluster.call(1, CLIENT, "SET a:k v");
    assert!(needs_round_trip(&cluster, 0, "EXEC"));

    let cluster = Cluster::current(1, |options| options.config.reads = Reads::ReadIndex);
    assert!(needs_round_trip(&cluster, 1, "AUTH u secret"));
}
