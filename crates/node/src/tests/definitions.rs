//! Once a change of the catalog is acknowledged, no node acts on the old definition.
//!
//! [`rule_for`] does not compile until it covers every table of the catalog, and each of its cases runs at a node that was stalled.

use keypact_catalog::{CATALOG, Table};
use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_shared::ids::SessionId;
use keypact_support::units::MS;

use super::cluster::{Cluster, command};
use crate::Event;
use crate::internal::{CatalogCheck, CatalogVerdict, NodeBug};

/// One way to change a definition. A `~` in a command stands for a space within an argument.
struct Case {
    setup: &'static [&'static str],
    change: &'static [&'static str],
    /// A command whose reply shows the change.
    probe: &'static str,
}

enum Rule {
    Cases(&'static [Case]),
    /// No command of a client acts on the local copy of the rows.
    Internal,
}

const BLUE: &str = "FT.CREATE blue PREFIX 1 own:blue SCHEMA n NUMERIC";
const ALIASED: &[&str] = &[
    BLUE,
    "FT.CREATE green PREFIX 1 own:green SCHEMA n NUMERIC",
    "HSET own:blue n 1 m 1",
    "HSET own:green n 1",
    "FT.ALIASADD live blue",
];
const LIBRARY: &str = "FUNCTION LOAD #!lua~name=l\nredis.register_function('f',function()return(1)end)";
const REPLACEMENT: &str =
    "FUNCTION LOAD REPLACE #!lua~name=l\nredis.register_function('f',function()return(2)end)";
const EVALSHA: &str = "EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 1 own:k";

const KEYSPACES: Rule = Rule::Cases(&[
    Case { setup: &[], change: &["KEYSPACE CREATE new"], probe: "KEYSPACE CONTRACT new" },
    Case { setup: &[], change: &["KEYSPACE ALTER own READS stale"], probe: "KEYSPACE CONTRACT own" },
    Case { setup: &["SET own:k v"], change: &["KEYSPACE DROP own"], probe: "GET own:k" },
]);

fn rule_for(table: Table) -> Rule {
    match table {
        Table::Indexes => Rule::Cases(&[
            Case { setup: &[], change: &[BLUE], probe: "FT.SEARCH blue *" },
            Case { setup: ALIASED, change: &["FT.DROPINDEX blue"], probe: "FT.SEARCH blue *" },
            Case {
                setup: ALIASED,
                change: &["FT.ALTER blue SCHEMA ADD m NUMERIC"],
                probe: "FT.SEARCH blue @m:[1~1]",
            },
            Case { setup: ALIASED, change: &["FT.ALIASUPDATE live green"], probe: "FT.SEARCH live *" },
            Case { setup: ALIASED, change: &["FT.ALIASDEL live"], probe: "FT.SEARCH live *" },
            Case {
                setup: &["FT.CREATE all SCHEMA n NUMERIC"],
                change: &["KEYSPACE CREATE new", "HSET new:k n 1"],
                probe: "FT.SEARCH all *",
            },
        ]),
        Table::Functions => Rule::Cases(&[
            Case { setup: &[], change: &[LIBRARY], probe: "FUNCTION LIST" },
            Case { setup: &[LIBRARY], change: &[REPLACEMENT], probe: "FCALL f 1 own:k" },
            Case { setup: &[LIBRARY], change: &["FUNCTION DELETE l"], probe: "FCALL f 1 own:k" },
        ]),
        Table::Scripts => Rule::Cases(&[
            Case { setup: &[], change: &["SCRIPT LOAD return~1"], probe: EVALSHA },
            Case { setup: &["SCRIPT LOAD return~1"], change: &["SCRIPT FLUSH"], probe: EVALSHA },
        ]),
        // A setting tells the nodes to forget the scripts of `EVAL`.
        Table::Settings => {
            Rule::Cases(&[Case { setup: &["EVAL return~1 0"], change: &["SCRIPT FLUSH"], probe: EVALSHA }])
        }
        Table::Users => Rule::Cases(&[
            Case { setup: &["ACL SETUSER u on"], change: &["ACL SETUSER u off"], probe: "ACL LIST" },
            Case { setup: &["ACL SETUSER u on"], change: &["ACL DELUSER u"], probe: "ACL LIST" },
        ]),
        Table::Topics => Rule::Cases(&[
            Case { setup: &[], change: &["TOPIC CREATE t ORDER fifo"], probe: "TOPIC LIST" },
            Case { setup: &["TOPIC CREATE t ORDER fifo"], change: &["TOPIC DROP t"], probe: "TOPIC LIST" },
        ]),
        Table::Databases => Rule::Cases(&[Case {
            setup: &["KEYSPACE CREATE g DATABASE 1 REPLICATION gossip", "SELECT 1", "SET k v"],
            change: &["SWAPDB 1 2"],
            probe: "GET k",
        }]),
        // Partitions fence restores and followers in their logs. Feeds, joins and the listings of a share confirm the catalog for each request.
        // Only nodes use the others.
        Table::Backup
        | Table::Followers
        | Table::FeedReaders
        | Table::Joins
        | Table::Distances
        | Table::Refusals
        | Table::Shares => Rule::Internal,
    }
}

/// The tables are enumerated by their stored numbers.
fn cases() -> impl Iterator<Item = &'static Case> {
    let tables = (0..u8::MAX).map_while(|number| postcard::from_bytes(&[number]).ok());
    tables.map(rule_for).chain([KEYSPACES]).flat_map(|rule| match rule {
        Rule::Cases(cases) => cases,
        Rule::Internal => &[],
    })
}

/// Three nodes. The victim leads only the keyspace `own`, and has its only replica, so no other node can correct it.
pub(super) struct Scene {
    pub(super) cluster: Cluster,
    pub(super) leader: u64,
    pub(super) victim: u64,
}

impl Scene {
    pub(super) fn new(setup: &[&str]) -> Scene {
        let cluster = Cluster::current(3, |_| ());
        let leader = cluster.nodes[&1].raft(CATALOG).unwrap().leader().unwrap().0;
        let victim = (1..=3).find(|node| *node != leader && Some(*node) != cluster.leader()).unwrap();
        let mut scene = Scene { cluster, leader, victim };
        scene.succeed(leader, &["KEYSPACE CREATE own REPLICAS 1"]);
        let holders = |cluster: &Cluster| -> Vec<u64> {
            let catalog = cluster.nodes[&leader].catalog();
            let group = catalog.group(catalog.resolve(0, b"own:k").unwrap()).unwrap();
            group.replicas.iter().map(|placement| placement.node.0).collect()
        };
        let holder = holders(&scene.cluster)[0];
        if holder != victim {
            scene.succeed(leader, &[&format!("KEYSPACE MOVE own 0 {holder} {victim}")]);
            scene.cluster.until(|cluster| holders(cluster) == [victim]);
        }
        scene.succeed(victim, setup);
        scene.cluster.advance(1_000);
        scene
    }

    /// Does what the front end does with a command.
    pub(super) fn call(&mut self, node: u64, text: &str) -> Value {
        let words: Vec<String> = text.split(' ').map(|word| word.replace('~', " ")).collect();
        let command = Command::from_parts(&words.iter().map(String::as_bytes).collect::<Vec<_>>()).unwrap();
        let arrived_ns = self.cluster.now_ns;
        let judge = |cluster: &Cluster| {
            CatalogCheck(&cluster.nodes[&node]).judge(SessionId(1), 0, &command, arrived_ns)
        };
        if judge(&self.cluster) == CatalogVerdict::Wait {
            self.cluster.until(|cluster| judge(cluster) != CatalogVerdict::Wait);
        }
        if judge(&self.cluster) == CatalogVerdict::Refuse {
            return CatalogCheck::REFUSAL.into();
        }
        if text == "ACL LIST" {
            let users = self.cluster.nodes[&node].users();
            return Value::Array(users.map(|(_, user)| Value::bulk(user.encode())).collect());
        }
        let asked = self.cluster.ask_together(node, 1, vec![command]);
        self.cluster.until_told(&asked);
        self.cluster.answer(asked[0]).unwrap().clone()
    }

    pub(super) fn succeed(&mut self, node: u64, commands: &[&str]) {
        for text in commands {
            let reply = self.call(node, text);
            assert!(!matches!(reply, Value::Error(_)), "{text}: {reply:?}");
        }
    }

    /// The others see the victim's connections close, so that only its lease makes them wait.
    fn cut_off(&mut self) {
        let victim = self.victim;
        self.cluster.loses = Box::new(move |from, to, _| from == victim || to == victim);
        for node in (1..=3).filter(|node| *node != victim) {
            self.cluster.input(node, Event::Unreachable(NodeId(victim)));
        }
    }

    pub(super) fn change_during_stall(&mut self, change: &[&str]) {
        self.cluster.paused.insert(self.victim);
        self.cut_off();
        self.succeed(self.leader, change);
        self.cluster.loses = Box::new(|_, _, _| false);
        self.cluster.paused.clear();
    }
}

/// Whether the victim's first reply after a stall is already its final one.
fn is_followed_after_stall(case: &Case) -> bool {
    let mut scene = Scene::new(case.setup);
    let old = scene.call(scene.victim, case.probe);
    scene.change_during_stall(case.change);
    let first = scene.call(scene.victim, case.probe);
    scene.cluster.advance(1_000);
    let new = scene.call(scene.victim, case.probe);
    assert_ne!(old, new, "{} must show {:?}", case.probe, case.change);
    first == new
}

#[test]
fn a_stalled_node_catches_up_before_it_acts() {
    for case in cases() {
        assert!(is_followed_after_stall(case), "{:?}", case.change);
    }
}

#[test]
fn both_halves_of_the_lease_are_needed() {
    let case = Case { setup: &[LIBRARY], change: &[REPLACEMENT], probe: "FCALL f 1 own:k" };
    for bug in [NodeBug::CatalogLeaseNeverEnds, NodeBug::ChangeIgnoresLeases] {
        assert!(!bug.planted_in(|| is_followed_after_stall(&case)), "{bug:?}");
    }
}

#[test]
fn a_node_that_is_cut_off_uses_indexes_and_functions_only_on_partitions_that_it_reaches() {
    let setup = [LIBRARY, "SCRIPT LOAD return~1", "FT.CREATE all SCHEMA n NUMERIC"];
    let mut scene = Scene::new(&[ALIASED, &setup].concat());
    scene.cut_off();
    scene.succeed(scene.leader, &[REPLACEMENT]);
    scene.succeed(scene.victim, &["FCALL f 1 own:k", "FT.SEARCH live *", "FT.AGGREGATE live *", EVALSHA]);
    for text in ["FCALL f 0", "FCALL f 2 own:k k", "FT.SEARCH all *", "FT.DROPINDEX live DD"] {
        assert_eq!(scene.call(scene.victim, text), CatalogCheck::REFUSAL.into(), "{text}");
    }
    scene.succeed(scene.victim, &["READONLY", "FT.SEARCH all *"]);
}

#[test]
fn no_command_for_a_reachable_partition_waits_when_the_catalog_is_lost() {
    let mut scene = Scene::new(&["ACL SETUSER u on", "KEYSPACE CREATE g REPLICATION gossip"]);
    scene.cut_off();
    for _ in 0..200 {
        scene.cluster.advance(30);
        let check = CatalogCheck(&scene.cluster.nodes[&scene.victim]);
        for text in ["SET own:k v", "SET g:k v", "AUTH u password"] {
            assert_eq!(
                check.judge(SessionId(1), 0, &command(text), scene.cluster.now_ns),
                CatalogVerdict::Run
            );
        }
    }
    scene.succeed(scene.victim, &["SET own:k v", "SET g:k v", "READONLY", "GET k"]);
    assert_eq!(scene.call(scene.victim, "SET k v"), CatalogCheck::REFUSAL.into());
}

#[test]
fn a_function_that_was_queued_under_a_lease_is_checked_again_at_exec() {
    let mut scene = Scene::new(&[LIBRARY, "MULTI", "FCALL f 1 k"]);
    scene.cut_off();
    scene.succeed(scene.leader, &[REPLACEMENT]);
    assert_eq!(scene.call(scene.victim, "EXEC"), CatalogCheck::REFUSAL.into());
}

#[test]
fn a_node_catches_up_from_a_peer_while_the_catalog_has_no_leader() {
    let mut scene = Scene::new(&["ACL SETUSER u on"]);
    scene.change_during_stall(&["ACL DELUSER u"]);
    scene.cluster.crash(scene.leader, true);
    scene.cluster.worlds.get_mut(&scene.victim).unwrap().disk_hangs = true;
    assert_eq!(scene.call(scene.victim, "ACL LIST"), Value::Array(Vec::new()));
}

#[test]
fn a_node_that_is_down_delays_changes_only_for_the_rest_of_its_lease() {
    let mut scene = Scene::new(&[]);
    scene.cluster.crash(scene.victim, true);
    for (text, most_ms) in [("SCRIPT LOAD return~1", 1_200), ("SCRIPT LOAD return~2", 100), (LIBRARY, 100)] {
        let began_ns = scene.cluster.now_ns;
        scene.succeed(scene.leader, &[text]);
        assert!(scene.cluster.now_ns - began_ns <= most_ms * MS, "{text}");
    }
}

#[test]
fn a_repeated_load_waits_for_the_leases_as_the_first_does() {
    let mut scene = Scene::new(&[]);
    scene.cut_off();
    scene.cluster.ask(scene.leader, 2, "SCRIPT LOAD return(1)");
    scene.cluster.advance(100);
    assert_eq!(scene.cluster.nodes[&scene.leader].catalog().tables().rows(Table::Scripts).count(), 1);
    scene.succeed(scene.leader, &["SCRIPT LOAD return(1)"]);
    assert!(!CatalogCheck(&scene.cluster.nodes[&scene.victim]).passes_all(scene.cluster.now_ns));
}

#[test]
fn a_node_that_is_cut_off_answers_between_repeated_stalls() {
    let mut scene = Scene::new(&[]);
    scene.cut_off();
    for _ in 0..20 {
        scene.cluster.paused.insert(scene.victim);
        scene.cluster.advance(700);
        scene.cluster.paused.clear();
        scene.cluster.advance(300);
    }
    let check = CatalogCheck(&scene.cluster.nodes[&scene.victim]);
    let judge = |text| check.judge(SessionId(1), 0, &command(text), scene.cluster.now_ns);
    assert_eq!(["GET own:k", "FCALL f 0"].map(judge), [CatalogVerdict::Run, CatalogVerdict::Refuse]);
}

#[test]
fn an_index_is_dropped_with_its_own_documents() {
    let mut scene = Scene::new(ALIASED);
    scene.change_during_stall(&["FT.ALIASUPDATE live green"]);
    scene.succeed(scene.victim, &["FT.DROPINDEX live DD", "FT.INFO blue"]);
    assert_eq!(scene.call(scene.victim, "EXISTS own:blue"), Value::Integer(1));
    assert_eq!(scene.call(scene.victim, "EXISTS own:green"), Value::Integer(0));
}

#[test]
fn a_drop_keeps_to_its_index_if_the_alias_changes_meanwhile() {
    let mut scene = Scene::new(ALIASED);
    scene.cluster.paused.insert(scene.victim);
    let dropped = scene.cluster.ask(scene.leader, 2, "FT.DROPINDEX live DD");
    scene.succeed(scene.leader, &["FT.ALIASUPDATE live green"]);
    scene.cluster.paused.clear();
    assert_eq!(scene.cluster.until_told(&[dropped]), ["+OK"]);
    assert_eq!(scene.call(scene.leader, "FT._LIST"), Value::Set(vec![Value::bulk("green")]));
    assert_eq!(scene.call(scene.leader, "EXISTS own:blue"), Value::Integer(0));
    assert_eq!(scene.call(scene.leader, "EXISTS own:green"), Value::Integer(1));
}
