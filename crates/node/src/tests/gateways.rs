//! Gateways: members without data or a vote, which come and go.

use keypact_catalog::{CATALOG, Catalog, Member};
use keypact_controller::JoinProgress;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_shared::api::config::NodeConfig;
use keypact_shared::api::options::NodeOptions;

use super::cluster::{Cluster, World};
use crate::NodeInput;
use crate::health::Layout;

/// A member at the addresses of this host, before it is offered an id.
fn at_host(host: u64) -> Member {
    let [resp, peer, http] = [7001, 7101, 7201].map(|port| format!("10.0.0.{host}:{port}"));
    Member { id: 0, incarnation: 1, resp, peer, http }
}

impl Cluster {
    /// Asks node 1 until it admits or refuses the gateway. Otherwise returns its last answer.
    fn ask_for_gateway(&mut self, mut member: Member) -> JoinProgress {
        let ticket = u128::from(self.now_ns);
        let mut progress = JoinProgress::Offered(member.clone());
        for _ in 0..20 {
            let context = self.context();
            let world = self.worlds.get_mut(&1).expect("node 1 exists");
            progress =
                self.nodes.get_mut(&1).expect("node 1 runs").join_gateway(&member, ticket, context, world);
            self.input(1, NodeInput::Wake);
            match &progress {
                JoinProgress::Offered(offer) => {
                    // The driver decodes frames by their receiver's options, even before it runs.
                    let options = self.options[&1].clone();
                    self.options.entry(offer.id).or_insert(options);
                    member = offer.clone();
                }
                JoinProgress::Waiting(_) => self.advance(60),
                JoinProgress::Admitted(_) | JoinProgress::Refused(_) => break,
            }
        }
        progress
    }

    /// Starts a gateway with an empty directory, and returns its id and incarnation once it is ready.
    fn add_gateway(&mut self, host: u64) -> (u64, u64) {
        let progress = self.ask_for_gateway(at_host(host));
        let JoinProgress::Admitted(member) = progress else { panic!("{progress:?}") };
        let config = NodeConfig::new(member.node_id(), self.nodes[&1].catalog().nodes().to_vec());
        let mut options = NodeOptions::new(NodeConfig { founder: false, ..config });
        options.gateway = true;
        options.format = 2;
        self.options.insert(member.id, options);
        self.worlds.insert(member.id, World::default());
        self.start(member.id);
        self.until_ready();
        (member.id, member.incarnation)
    }

    fn member_ids(&self) -> Vec<u64> {
        self.nodes[&1].catalog().nodes().iter().map(|member| member.id).collect()
    }

    /// How long a command takes to succeed, in milliseconds.
    fn time_ms(&mut self, node: u64, text: &str) -> u64 {
        let began_ns = self.now_ns;
        let reply = self.call(node, 1, text);
        assert!(!matches!(reply, Value::Error(_)), "{text}: {reply:?}");
        (self.now_ns - began_ns) / 1_000_000
    }
}

fn with_gateway() -> Cluster {
    let mut cluster = Cluster::current(3, |_| ());
    assert_eq!(cluster.add_gateway(1), (4, 1));
    cluster
}

#[test]
fn a_gateway_serves_every_kind_of_keyspace_and_gets_no_replica_or_vote() {
    let mut cluster = with_gateway();
    let policies =
        ["REPLICATION gossip", "REPLICATION chain", "REPLICATION leader-follower", "PARTITIONING ring"];
    for (at, policy) in policies.iter().enumerate() {
        cluster.time_ms(4, &format!("KEYSPACE CREATE k{at} PARTITIONS 2 {policy}"));
        assert_eq!(cluster.call(4, 1, &format!("INCR k{at}:n")), Value::Integer(1));
    }
    for text in ["TOPIC CREATE t ORDER total", "MSET a 1 k3:a 2", "KEYSPACE REBALANCE", "KEYSPACE DRAIN 4"] {
        cluster.time_ms(4, text);
    }
    for text in ["KEYSPACE CREATE wide REPLICAS 4", "KEYSPACE MOVE k3 0 1 4"] {
        assert!(matches!(cluster.call(4, 1, text), Value::Error(_)), "{text}");
    }
    cluster.advance(2_000);
    let catalog = cluster.nodes[&1].catalog();
    assert!(catalog.groups().flat_map(|group| group.copies()).all(|copy| copy.node != NodeId(4)));
    assert_eq!(cluster.nodes[&1].raft(CATALOG).unwrap().membership().members().len(), 3);
    assert_eq!(Layout::of(&cluster.nodes[&1]).nodes, [1, 2, 3]);
    assert!(Catalog::from_chunk(&catalog.to_chunk()).unwrap().topology().is_gateway(NodeId(4)));
}

#[test]
fn a_gateway_that_hangs_delays_no_publish_and_only_briefly_a_change() {
    let changes = ["SCRIPT LOAD return(1)", "ACL SETUSER u on", "SWAPDB 1 2", "KEYSPACE CREATE k"];
    for (text, most_ms) in changes.map(|text| (text, 600)).into_iter().chain([("PUBLISH c m", 0)]) {
        let mut cluster = with_gateway();
        ["SELECT 1", "SET a 1", "SELECT 2", "SET a 2", "SELECT 0"]
            .iter()
            .for_each(|it| _ = cluster.time_ms(1, it));
        let usual_ms = cluster.time_ms(1, &text.replace('k', "j").replace("return(1)", "return(2)"));
        cluster.paused.insert(4);
        let taken_ms = cluster.time_ms(1, text);
        assert!(taken_ms <= usual_ms + most_ms, "{text} took {taken_ms} ms, and usually {usual_ms}");
    }
}

#[test]
fn subscribers_at_a_gateway_are_counted_and_served() {
    let mut cluster = with_gateway();
    cluster.add_gateway(2);
    cluster.time_ms(1, "TOPIC CREATE t ORDER fifo");
    cluster.call(4, 7, "SUBSCRIBE c");
    cluster.call(4, 8, "SUBSCRIBE t");
    cluster.advance(2_000);
    for (node, channel) in [(1, "c"), (4, "c"), (5, "c"), (1, "t"), (4, "t"), (5, "t")] {
        cluster.worlds.get_mut(&4).unwrap().pushes.clear();
        assert_eq!(
            cluster.call(node, 1, &format!("PUBLISH {channel} m")),
            Value::Integer(1),
            "{channel} at {node}"
        );
        cluster.until(|cluster| cluster.worlds[&4].pushes.len() == 1);
    }
}

#[test]
fn a_gateway_acknowledges_no_topic_message_that_only_it_has() {
    let mut cluster = with_gateway();
    cluster.time_ms(4, "TOPIC CREATE t ORDER fifo");
    cluster.loses = Box::new(|from, _, _| from == 4);
    let asked = cluster.ask(4, 1, "PUBLISH t m");
    assert_eq!(cluster.until_told(&[asked]), ["-UNCERTAIN"]);
}

#[test]
fn only_a_gateway_shows_itself_to_cluster_clients() {
    let mut cluster = with_gateway();
    for (node, lines, has_gateway) in [(1, 3, false), (4, 1, true)] {
        let Value::Verbatim { text, .. } = cluster.call(node, 1, "CLUSTER NODES") else {
            panic!("it is text")
        };
        let text = String::from_utf8_lossy(&text);
        assert_eq!((text.lines().count(), text.contains("10.0.0.1:7001")), (lines, has_gateway), "{text}");
        assert!(text.contains(" 0-16383"), "{text}");
    }
}

#[test]
fn an_absent_gateway_is_removed_and_the_next_takes_its_id() {
    let mut cluster = with_gateway();
    assert_eq!(cluster.add_gateway(2), (5, 1));
    cluster.crash(4, true);
    assert_eq!(cluster.add_gateway(1), (4, 2), "at the same address it need not wait");
    cluster.crash(4, false);
    cluster.advance(25_000);
    assert_eq!(cluster.member_ids(), [1, 2, 3, 4, 5]);
    cluster.until(|cluster| cluster.member_ids() == [1, 2, 3, 5]);
    assert_eq!(cluster.add_gateway(3), (4, 3));
    assert_eq!(cluster.call(4, 1, "INCR n"), Value::Integer(1));
    assert_eq!(cluster.nodes[&1].roster().gone(), [(4, 2)]);
}

#[test]
fn an_absent_gateway_does_not_hold_the_cluster_version_back() {
    let mut cluster = with_gateway();
    cluster.crash(4, true);
    cluster.advance(1_000);
    for node in cluster.nodes.values() {
        assert_eq!(node.shared.peers.lowest_directory_version(), keypact_catalog::CLUSTER_VERSION);
    }
}

#[test]
fn a_gateway_replaces_no_data_node_and_joins_no_earlier_version() {
    let mut cluster = Cluster::current(3, |_| ());
    cluster.crash(3, true);
    cluster.advance(2_000);
    let address = cluster.nodes[&1].roster().node(NodeId(3)).unwrap().clone();
    let progress = cluster.ask_for_gateway(Member { id: 0, ..address });
    assert!(matches!(&progress, JoinProgress::Refused(why) if why.contains("not a gateway")), "{progress:?}");
    let progress = Cluster::at_version(3, 3).ask_for_gateway(at_host(1));
    assert!(matches!(&progress, JoinProgress::Waiting(why) if why.contains("version 4")), "{progress:?}");
}

#[test]
fn a_write_through_a_gateway_survives_the_silent_death_of_its_leader() {
    let mut cluster = with_gateway();
    for count in 1..=3 {
        let leader = cluster.leader().unwrap();
        cluster.loses = Box::new(move |from, to, _| (from, to) == (leader, 4));
        let asked = cluster.ask(4, 1, "INCR n");
        cluster.settle();
        cluster.crash(leader, false);
        assert_eq!(cluster.until_told(&[asked]), [format!(":{count}")]);
        cluster.loses = Box::new(|_, _, _| false);
        cluster.start(leader);
        cluster.until_ready();
        cluster.advance(1_000);
    }
}
