//! Commands for a whole database, at a node that has missed the creation of a keyspace.

use keypact_catalog::{CATALOG, DEFAULT, KeyspaceState};
use keypact_resp::Value;

use super::cluster::{Cluster, command};

/// Five nodes, in which the leader and a follower of `default` do not lead the catalog.
struct Setup {
    cluster: Cluster,
    controller: u64,
    leader: u64,
    follower: u64,
}

impl Setup {
    fn new() -> Setup {
        let mut cluster = Cluster::current(5, |_| ());
        let leads =
            |node: &u64| cluster.nodes[node].plane.groups.get(CATALOG).is_some_and(|it| it.core.leads());
        let controller = (1..=5).find(leads).expect("the cluster is ready");
        assert_eq!(cluster.call(controller, 1, "KEYSPACE ALTER default REPLICAS 3"), Value::ok());
        cluster.advance(5_000);
        let placements = &cluster.nodes[&1].catalog().group(DEFAULT).expect("it exists").replicas;
        assert_eq!(placements.len(), 3);
        let members: Vec<u64> =
            placements.iter().map(|it| it.node.0).filter(|node| *node != controller).collect();
        let leader = members[0];
        let follower = members[1];
        assert_eq!(
            cluster.call(controller, 1, &format!("KEYSPACE FAILOVER default TO {leader}")),
            Value::ok()
        );
        cluster.advance(100);
        Setup { cluster, controller, leader, follower }
    }

    /// Cuts these nodes off from the others, but not from each other.
    fn cut_off(&mut self, nodes: Vec<u64>) {
        self.cluster.loses = Box::new(move |from, to, _| nodes.contains(&from) != nodes.contains(&to));
    }

    fn state_at(&self, node: u64) -> Option<KeyspaceState> {
        self.cluster.nodes[&node].catalog().topology().user_keyspace(b"new").map(|keyspace| keyspace.state)
    }

    fn step_until(&mut self, holds: impl Fn(&Setup) -> bool) {
        while !holds(self) {
            if !self.cluster.settle_step() {
                self.cluster.wake_next();
            }
        }
    }

    /// The follower and its leader can serve `default`, but must not answer for the whole database.
    fn assert_refused(&mut self, commands: &[&str]) {
        self.cut_off(vec![self.follower, self.leader]);
        self.cluster.advance(3_000);
        assert_eq!(self.cluster.call(self.follower, 1, "SET plain v"), Value::ok());
        for text in commands {
            let reply = self.cluster.call(self.follower, 1, text);
            assert!(matches!(reply, Value::Error(_)), "{text}: {reply:?}");
        }
        self.cut_off(Vec::new());
        self.step_until(|setup| setup.state_at(setup.follower) == Some(KeyspaceState::Active));
        self.cluster.advance(3_000);
    }

    fn assert_flushed(&mut self, database: u8, flush: &str) {
        for text in [&format!("SELECT {database}"), "SET new:key v"] {
            assert_eq!(self.cluster.call(self.controller, 2, text), Value::ok(), "{text}");
        }
        assert_eq!(self.cluster.call(self.follower, 1, flush), Value::ok());
        assert_eq!(self.cluster.call(self.controller, 2, "EXISTS new:key"), Value::Integer(0));
    }
}

#[test]
fn a_node_that_has_missed_a_creation_does_not_answer_for_the_whole_database() {
    let rows = [(0, "KEYSPACE CREATE new", "FLUSHDB"), (1, "KEYSPACE CREATE new DATABASE 1", "FLUSHALL")];
    for (database, create, flush) in rows {
        let mut setup = Setup::new();
        setup.cut_off(vec![setup.follower]);
        setup.cluster.advance(5_000);
        assert_eq!(setup.cluster.call(setup.controller, 1, create), Value::ok());
        setup.cluster.advance(100);
        assert_eq!(setup.state_at(setup.follower), None);
        setup.assert_refused(if database == 0 {
            &["FLUSHDB", "DBSIZE", "KEYS *", "SCAN 0"]
        } else {
            &["FLUSHALL"]
        });
        setup.assert_flushed(database, flush);
    }
}

/// The leader of `default` has missed the end too, so it cannot tell that the sender is behind.
#[test]
fn a_node_that_has_missed_the_end_of_a_creation_does_not_answer_for_the_whole_database() {
    let mut setup = Setup::new();
    let created = setup.cluster.ask(setup.controller, 1, "KEYSPACE CREATE new");
    setup.step_until(|setup| !setup.cluster.nodes[&setup.leader].partition().owns(b"new:key"));
    setup.cut_off(vec![setup.follower, setup.leader]);
    assert_eq!(setup.cluster.until_told(&[created]), ["+OK"]);
    assert_eq!(
        [setup.follower, setup.leader].map(|node| setup.state_at(node)),
        [Some(KeyspaceState::Creating); 2]
    );
    setup.assert_refused(&["FLUSHDB", "DBSIZE"]);
    setup.assert_flushed(0, "FLUSHDB");
}

/// With a second keyspace, `EXEC` goes straight to a transaction's driver. It arrives before the follower has caught up.
#[test]
fn a_transaction_does_not_miss_a_keyspace_whose_creation_has_ended() {
    let mut setup = Setup::new();
    let Setup { controller, leader, follower, .. } = setup;
    assert_eq!(setup.cluster.call(controller, 1, "KEYSPACE CREATE old"), Value::ok());
    setup.cluster.ask(controller, 1, "KEYSPACE CREATE new");
    setup.step_until(|setup| !setup.cluster.nodes[&leader].partition().owns(b"new:key"));
    setup.cut_off(vec![follower]);
    setup.step_until(|setup| setup.state_at(controller) == Some(KeyspaceState::Active));
    assert_eq!(setup.cluster.call(controller, 2, "SET new:key v"), Value::ok());
    assert_eq!(setup.state_at(follower), Some(KeyspaceState::Creating));

    setup.cut_off(Vec::new());
    let asked = setup.cluster.ask_together(follower, 1, ["MULTI", "DBSIZE", "EXEC"].map(command).into());
    setup.cluster.until_told(&asked);
    assert_eq!(setup.cluster.answer(asked[2]), Some(&Value::Array(vec![Value::Integer(1)])));
}
