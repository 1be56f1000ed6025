//! The model's verdicts on described clusters. `tests/e2e/test_health.py` checks the observations.

use super::*;

const GROUP: u64 = 7;
const RAFT: Quorum = Quorum::Majority;

/// Five nodes that all vote in the catalog, and keyspace `k` with partitions on nodes 1 to 3.
struct Cluster {
    layout: Layout,
    nodes: Vec<NodeState>,
}

fn cluster(quorum: Quorum) -> Cluster {
    let keyspace = |name: &str, group, quorum, active: Vec<u64>| KeyspaceLayout {
        name: name.to_owned(),
        replicas: 3,
        partitions: vec![PartitionLayout {
            group,
            quorum,
            wanted: active.len(),
            active,
            joining: Vec::new(),
            leaving: Vec::new(),
            voters: Vec::new(),
            edges: Vec::new(),
            crowded: None,
        }],
        unmet: None,
        max_staleness_ms: None,
    };
    let nodes: Vec<u64> = (1..=5).collect();
    let keyspaces =
        vec![keyspace("catalog", 1, RAFT, nodes.clone()), keyspace("k", GROUP, quorum, vec![1, 2, 3])];
    Cluster {
        layout: Layout {
            cores: Vec::new(),
            revision: 1,
            nodes,
            drained: Vec::new(),
            edges: Vec::new(),
            sites: Vec::new(),
            hosts: Vec::new(),
            tolerates_full_disks: true,
            keyspaces,
        },
        nodes: vec![NodeState::Observed(Observation::default()); 5],
    }
}

impl Cluster {
    fn state(mut self, nodes: &[u64], state: &NodeState) -> Cluster {
        nodes.iter().for_each(|node| self.nodes[*node as usize - 1] = state.clone());
        self
    }

    fn down(self, nodes: &[u64]) -> Cluster {
        let mut cluster = self.state(nodes, &NodeState::Down(None));
        for state in &mut cluster.nodes {
            if let NodeState::Observed(observation) = state {
                observation.unreachable.extend(nodes);
            }
        }
        cluster
    }

    fn observing(mut self, node: u64, change: impl FnOnce(&mut Observation)) -> Cluster {
        let NodeState::Observed(observation) = &mut self.nodes[node as usize - 1] else {
            panic!("it is down")
        };
        change(observation);
        self
    }

    fn fault_in(self, group: u64, nodes: &[u64], fault: Fault) -> Cluster {
        nodes.iter().fold(self, |cluster, &node| {
            cluster.observing(node, |seen| seen.findings.push(Finding { group, node, fault }))
        })
    }

    fn fault(self, nodes: &[u64], fault: Fault) -> Cluster {
        self.fault_in(GROUP, nodes, fault)
    }

    fn full(self, node: u64) -> Cluster {
        self.observing(node, |seen| seen.is_disk_full = true)
    }

    fn placed(mut self, wanted: usize, active: &[u64], joining: &[u64], leaving: &[u64]) -> Cluster {
        let partition = &mut self.layout.keyspaces[1].partitions[0];
        partition.wanted = wanted;
        partition.active = active.to_vec();
        partition.joining = joining.to_vec();
        partition.leaving = leaving.to_vec();
        self
    }

    fn voting(mut self, voters: &[u64]) -> Cluster {
        self.layout.keyspaces[1].partitions[0].voters = voters.to_vec();
        self
    }

    /// Each name is `REGION/ZONE`.
    fn located(mut self, names: [&str; 5]) -> Cluster {
        let site = |(node, name): (u64, &str)| {
            let (region, zone) = name.split_once('/').unwrap();
            Site {
                node,
                region: region.to_owned(),
                zone: zone.to_owned(),
                address: format!("10.0.0.{node}:7001"),
            }
        };
        self.layout.sites = (1..).zip(names).map(site).collect();
        self
    }

    fn snapshot(self) -> Snapshot {
        Snapshot::new(self.layout, (1..).zip(self.nodes).collect(), &Unrestricted)
    }
}

#[test]
fn each_state_of_a_partition_has_its_conditions_and_decides_whether_node_1_can_stop() {
    use Fault::{Lagging, MemoryFull, NoLeader, Rebuilding, Stuck};
    let raft = || cluster(RAFT);
    let chain = || cluster(Quorum::Chain);
    let gossip = |size| cluster(Quorum::Leaderless(size));
    let rows = [
        (raft(), "", true),
        (raft().down(&[4]), "", true),
        (raft().down(&[1]), "replica_down 1", true),
        (raft().down(&[3]), "replica_down 3", false),
        (raft().down(&[2, 3]).fault(&[1], NoLeader), "no_quorum", false),
        (raft().fault(&[1, 2, 3], NoLeader), "no_leader", false),
        (raft().fault(&[3], NoLeader), "replica_lagging 3", false),
        (raft().fault(&[1], Lagging), "replica_lagging 1", true),
        (raft().fault(&[2], Lagging), "replica_lagging 2", false),
        (raft().fault(&[1], MemoryFull), "memory_full 1", true),
        (raft().full(3), "replica_lagging 3", false),
        (raft().full(2).full(3), "no_space", false),
        (raft().observing(2, |seen| seen.is_stopping = true), "", false),
        (raft().observing(2, |seen| seen.unreachable = vec![3]), "", false),
        (raft().observing(2, |seen| seen.relayed = vec![(3, 1)]), "", false),
        (raft().observing(2, |seen| seen.relayed = vec![(3, 4)]), "", true),
        // A lost disk; a move; a removed node; growth from one replica.
        (raft().placed(3, &[1, 2], &[3], &[]), "replica_rebuilding 3", false),
        (raft().placed(3, &[1, 2], &[4], &[3]).fault(&[4], Rebuilding), "", true),
        (raft().placed(3, &[1, 2], &[], &[]), "replica_missing", false),
        (raft().placed(3, &[1], &[2, 3], &[]), "replica_rebuilding 2, replica_rebuilding 3", false),
        // The asked node has no replica, and the others are of a release that sends no observations.
        (raft().state(&[1, 2, 3], &NodeState::Unobserved), "", true),
        (raft().state(&[1], &NodeState::Unobserved).down(&[2, 3]), "no_quorum", false),
        (chain().down(&[2]), "replica_down 2", true),
        (chain().down(&[2]).fault(&[3], Rebuilding), "replica_down 2, replica_rebuilding 3", false),
        (chain().fault(&[1, 2, 3], Rebuilding), "no_leader", false),
        (chain().full(2).full(3), "no_space", false),
        (chain().fault(&[1], Stuck), "stuck 1", true),
        (chain().fault_in(1, &[1, 2, 3, 4, 5], NoLeader), "no_leader", true),
        (cluster(Quorum::Leased(2)).down(&[2, 3]), "no_quorum", false),
        (gossip(1).down(&[2, 3]), "replica_down 2, replica_down 3", false),
        (gossip(2).down(&[2]).fault(&[3], Rebuilding), "no_quorum", false),
    ];
    for (row, (cluster, expected, can_stop)) in rows.into_iter().enumerate() {
        let snapshot = cluster.snapshot();
        let conditions = snapshot.assess().conditions.into_iter();
        let found: Vec<String> = conditions
            .filter(|condition| condition.keyspace.as_deref() == Some("k"))
            .map(|c| c.kind.name().to_owned() + &c.node.map_or(String::new(), |node| format!(" {node}")))
            .collect();
        assert_eq!(found.join(", "), expected, "row {row}");
        let obstacles = snapshot.obstacles_to_stopping(&[1]);
        assert_eq!(obstacles.iter().all(|obstacle| obstacle.keyspace != "k"), can_stop, "row {row}");
        assert!(obstacles.iter().all(|obstacle| !obstacle.permanent), "row {row}");
    }
}

#[test]
fn an_election_is_no_critical_condition_until_it_has_lasted() {
    let electing = |cluster: Cluster, nodes: &[u64]| {
        nodes.iter().fold(cluster, |cluster, node| cluster.observing(*node, |seen| seen.electing.push(GROUP)))
    };
    let leaderless = || cluster(RAFT).fault(&[1, 2, 3], Fault::NoLeader);
    let unfounded = || cluster(Quorum::Chain).fault(&[1, 2, 3], Fault::Rebuilding);
    let alone = || cluster(RAFT).down(&[2, 3]).fault(&[1], Fault::NoLeader);
    let rows = [
        (electing(leaderless(), &[1, 2, 3]), Severity::Degraded),
        (electing(unfounded(), &[1]), Severity::Degraded),
        (alone().observing(1, |seen| seen.is_connecting = true), Severity::Degraded),
        // A node that restarts does not hide what the others have seen for long.
        (electing(leaderless(), &[1, 2]), Severity::Critical),
        (electing(alone(), &[1]), Severity::Critical),
    ];
    for (row, (cluster, worst)) in rows.into_iter().enumerate() {
        let health = cluster.snapshot().assess();
        assert_eq!((health.conditions[0].severity, health.unavailable_partitions), (worst, 1), "row {row}");
    }
}

#[test]
fn nodes_can_stop_only_if_a_failover_would_succeed_before_and_after_a_move() {
    let leased = |acks: usize| cluster(Quorum::Leased(acks + 1));
    let wide = |acks| leased(acks).placed(5, &[1, 2, 3, 4, 5], &[], &[]);
    let moving = |quorum| cluster(quorum).placed(3, &[1, 2], &[4], &[3]);
    let rows: [(Cluster, &[u64], bool); 12] = [
        (wide(1), &[1], true),
        // The two could have the only copies of a write.
        (wide(1), &[1, 2], false),
        (wide(2), &[1, 2], true),
        (wide(0), &[1, 2], true),
        (leased(1).placed(3, &[1], &[4, 5], &[2, 3]).voting(&[1, 2, 3]), &[2, 4], true),
        // The joiners of an older release vote.
        (leased(1).placed(3, &[1], &[4, 5], &[2, 3]), &[2, 4], false),
        // A joiner that is down matters once it has replaced the leaving replica.
        (moving(Quorum::Leased(2)).voting(&[1, 2, 3]).down(&[4]), &[1], true),
        (moving(Quorum::Leased(2)).voting(&[1, 2, 4]).down(&[4]), &[1], false),
        (moving(RAFT).down(&[4]), &[1], false),
        (moving(Quorum::Chain).voting(&[1]).down(&[4]), &[1, 2], false),
        // The move may end before the nodes stop.
        (moving(RAFT), &[1, 4], false),
        (moving(Quorum::Leaderless(2)), &[1, 4], false),
    ];
    for (row, (cluster, stopped, can_stop)) in rows.into_iter().enumerate() {
        let obstacles = cluster.snapshot().obstacles_to_stopping(stopped);
        assert_eq!(obstacles.iter().all(|obstacle| obstacle.keyspace != "k"), can_stop, "row {row}");
    }
}

#[test]
fn a_partition_without_a_spare_replica_is_a_permanent_obstacle() {
    for nodes in [&[1][..], &[1, 2]] {
        let snapshot = cluster(RAFT).placed(nodes.len(), nodes, &[], &[]).snapshot();
        assert!(matches!(snapshot.obstacles_to_stopping(&[1])[..], [Obstacle { permanent: true, .. }]));
        assert_eq!(snapshot.obstacles_to_stopping(&[3]), []);
    }
}

#[test]
fn warnings_leave_a_cluster_healthy() {
    let warned = cluster(RAFT).placed(2, &[1, 2], &[], &[]).observing(1, |seen| {
        seen.is_open = true;
        seen.is_disk_low = true;
        seen.relayed = vec![(2, 3)];
    });
    let health = warned.snapshot().assess();
    let kinds: Vec<&str> = health.conditions.iter().map(|condition| condition.kind.name()).collect();
    assert_eq!(kinds, ["no_password", "disk_low", "link_relayed", "replicas_reduced"]);
    assert!(health.is_healthy());
    assert!(!cluster(RAFT).down(&[5]).snapshot().assess().is_healthy());
    assert!(Kind::ALL.is_sorted_by_key(|kind| kind.severity()), "the worst conditions are listed first");
}

#[test]
fn suspended_expiry_is_one_warning_and_otherwise_leaves_the_encoding_as_released() {
    let suspend = |seen: &mut Observation| seen.tools.push(ToolFault::ExpirySuspended);
    let health = cluster(RAFT).observing(1, suspend).observing(2, suspend).snapshot().assess();
    assert!(matches!(health.conditions[..], [Condition { kind: Kind::ExpirySuspended, .. }]));
    for (tools, length) in [(Vec::new(), 9), (vec![ToolFault::ExpirySuspended], 11)] {
        let observation = Observation { tools, ..Observation::default() };
        let bytes = postcard::to_vec(&observation).unwrap();
        assert_eq!((bytes.len(), postcard::from_bytes(&bytes).unwrap()), (length, observation));
    }
}

#[test]
fn a_follower_is_behind_only_if_most_nodes_say_so() {
    let report = |seen: &mut Observation| seen.tools.push(ToolFault::Behind("backup-live".to_owned()));
    let minority = || cluster(RAFT).observing(1, report).observing(2, report);
    assert_eq!(minority().snapshot().assess().conditions, []);
    let health = minority().observing(3, report).snapshot().assess();
    assert!(matches!(health.conditions[..], [Condition { kind: Kind::FollowerBehind, .. }]));
}

#[test]
fn conditions_are_grouped_by_their_cause() {
    let regional = || cluster(RAFT).located(["us/a", "eu/a", "eu/b", "us/b", "us/b"]);
    let mut shared = cluster(RAFT);
    shared.layout.hosts = vec![HostLayout { name: "db4".to_owned(), nodes: vec![4, 5] }];
    let rows: [(Cluster, &[&str]); 9] = [
        (shared.down(&[4, 5]), &["host db4 (nodes 4-5) does not answer"]),
        (regional(), &[]),
        (
            regional().down(&[3]),
            &["node 3 does not answer; 2 partitions are under-replicated (catalog and k); start it,"],
        ),
        (
            regional().down(&[2, 3]).fault(&[1], Fault::NoLeader),
            &[
                "region eu (nodes 2-3) does not answer; 1 partition is unavailable (k) and 1 partition is under-replicated (catalog)",
            ],
        ),
        (regional().down(&[4, 5]), &["zone b of region us (nodes 4-5) does not answer; 1 partition is"]),
        (regional().down(&[2, 3, 5]), &["region eu (nodes 2-3) and node 5 do not answer"]),
        (cluster(RAFT).down(&[3, 5]), &["nodes 3, 5 do not answer"]),
        (regional().down(&[5]).full(1), &["node 1 has a nearly full disk", "node 5 does not answer"]),
        (
            regional().down(&[5]).fault(&[1, 2, 3], Fault::NoLeader),
            &["k has no leader", "node 5 does not answer"],
        ),
    ];
    for (cluster, starts) in rows {
        let health = cluster.snapshot().assess();
        let messages: Vec<&str> = health.causes.iter().map(|cause| cause.message.as_str()).collect();
        assert_eq!(messages.len(), starts.len(), "{messages:?}");
        assert!(
            messages.iter().zip(starts).all(|(message, start)| message.starts_with(start)),
            "{messages:?}"
        );
        let grouped: usize = health.causes.iter().map(|cause| cause.conditions.len()).sum();
        assert_eq!(grouped, health.summaries().len(), "no condition is lost");
    }
}

#[test]
fn a_thousand_partitions_are_one_summary() {
    let mut wide = cluster(RAFT).down(&[3]);
    let partitions = &mut wide.layout.keyspaces[1].partitions;
    *partitions = vec![partitions[0].clone(); 1_000];
    partitions[5].active = vec![1, 2, 4];
    let health = wide.snapshot().assess();
    assert_eq!((health.unavailable_partitions, health.under_replicated_partitions), (0, 1_000));
    let [_node, _catalog, keyspace] = &health.summaries()[..] else { panic!("{:?}", health.summaries()) };
    assert!(keyspace.message.starts_with("k/0 is under-replicated"), "{}", keyspace.message);
    assert!(
        keyspace.parts.brief().ends_with("(also 998 more partitions: 1-4, 6-999)"),
        "{}",
        keyspace.message
    );
}

#[test]
fn a_node_cannot_stop_while_others_lack_its_indexes() {
    use BuildState::{Building, Built, Rebuilding, Stalled};
    let rows = [
        ([Built, Built, Rebuilding], false),
        ([Built, Building, Building], false),
        ([Rebuilding, Built, Built], true),
        ([Building, Building, Building], true),
        ([Built, Built, Stalled], true),
        ([Built, Stalled, Stalled], false),
        ([Stalled, Stalled, Stalled], true),
    ];
    for quorum in [RAFT, Quorum::Chain, Quorum::Leased(2)] {
        for (states, can_stop) in rows {
            let observe = |cluster: Cluster, (node, state)| {
                cluster.observing(node, |seen| seen.indexes.push((GROUP, state)))
            };
            let snapshot = (1..).zip(states).fold(cluster(quorum), observe).snapshot();
            assert_eq!(snapshot.obstacles_to_stopping(&[1]).is_empty(), can_stop, "{states:?}");
        }
    }
}

#[test]
fn a_stalled_partition_is_unavailable_and_its_client_is_disconnected_at_its_own_node() {
    let fields = Fields {
        value: Some(12_000),
        command: Some("SORT".to_owned()),
        client: Some("id=4000000000007 addr=10.1.1.1:5000 name=report node=4".to_owned()),
        ..Fields::nodes([4])
    };
    let report = Report::of_partition(Case::StalledByCommand, GROUP, fields);
    let stalled = cluster(RAFT).located(["eu/a"; 5]).observing(2, |seen| seen.reports.push(report));
    let health = stalled.snapshot().assess();
    assert_eq!((health.is_healthy(), health.unavailable_partitions), (false, 1));
    let [condition] = &health.conditions[..] else { panic!("{:?}", health.conditions) };
    assert_eq!(condition.parts.next_command, "redis-cli -h 10.0.0.4 -p 7001 CLIENT KILL ID 4000000000007");
}

#[test]
fn a_full_partition_has_the_next_command_for_its_own_limit() {
    let fields = || Fields { proposal: Some("40mb".to_owned()), ..Fields::measured(33, 32) };
    let of_node = || Report::of_node(Case::NodeMemoryFull, fields());
    let of_keyspace = |name| Report::of_keyspace(Case::KeyspaceMemoryFull, name, fields());
    for (reports, next_command) in [
        (vec![of_keyspace("other"), of_node()], "redis-cli -h 10.0.0.1 -p 7001 CONFIG SET maxmemory 40mb"),
        (vec![of_keyspace("k"), of_node()], "keypact keyspace alter k --maxmemory 40mb"),
        (Vec::new(), "keypact keyspace info k"),
    ] {
        let full = cluster(RAFT).located(["eu/a"; 5]).fault(&[1], Fault::MemoryFull);
        let health = full.observing(1, |seen| seen.reports = reports).snapshot().assess();
        let [condition] = &health.conditions[..] else { panic!("{:?}", health.conditions) };
        assert_eq!((condition.parts.next_command.as_str(), health.unavailable_partitions), (next_command, 0));
    }
}

#[test]
fn a_transaction_in_doubt_is_said_to_lock_keys_only_with_a_key() {
    for (key, is_locking) in [(Some("k:1"), true), (None, false)] {
        let fields = Fields {
            key: key.map(str::to_owned),
            detail: Some("9@1.1".to_owned()),
            ..Fields::measured(12_000, 10_000)
        };
        let report = Report::of_partition(Case::TransactionInDoubt, GROUP, fields);
        let health = cluster(RAFT).observing(2, |seen| seen.reports.push(report)).snapshot().assess();
        let [condition] = &health.conditions[..] else { panic!("{:?}", health.conditions) };
        let problem = &condition.parts.problem;
        assert!(problem.starts_with("transaction 9@1.1 has been in doubt for 12 s"), "{problem}");
        assert_eq!(problem.contains("locked"), is_locking, "{problem}");
    }
}

#[test]
fn every_template_names_only_fields_that_exist() {
    let text = |text: &str| Some(text.to_owned());
    let fields = Fields {
        nodes: vec![2],
        via: Some(3),
        key: text("key"),
        command: text("command"),
        client: text("id=7 addr=10.0.0.9:4000"),
        reader: text("reader"),
        entry: text("7-1"),
        proposal: text("1gb"),
        detail: text("detail"),
        ..Fields::measured(1, 2)
    };
    let snapshot = cluster(RAFT).located(["us/a"; 5]).snapshot();
    let subject = condition::Subject::Partition(&snapshot.layout.keyspaces[1], 0);
    for case in Case::ALL {
        let wording = case.wording();
        let condition = snapshot.condition(&subject, condition::Verdict::at(1, *case, fields.clone()));
        let Message { problem, advice, next_command, .. } = &condition.parts;
        assert!(!case.kind().runbook().meaning.starts_with(problem), "the problem of {case:?}");
        assert_eq!(advice.is_empty(), wording.advice.is_empty(), "the advice of {case:?}");
        let is_fallback = *next_command == format!("keypact runbook {}", case.kind().name());
        assert_eq!(is_fallback, matches!(wording.next, table::Next::Runbook), "the command of {case:?}");
        assert!(condition.message.contains("node 1 is at 10.0.0.1:7001"), "{}", condition.message);
        assert!(condition.message.ends_with(&format!("`{next_command}`")), "{}", condition.message);
    }
}

#[test]
fn a_stall_leaves_the_other_conditions_and_prefers_the_report_with_a_client() {
    let stall = |fields| Report::of_partition(Case::StalledByScript, GROUP, fields);
    let with_client =
        Fields { client: Some("id=7".to_owned()), nodes: vec![4], ..Fields::measured(12_000, 10_000) };
    let stalled = cluster(RAFT)
        .down(&[3])
        .observing(1, |seen| seen.reports.push(stall(Fields::measured(11_000, 10_000))))
        .observing(2, |seen| seen.reports.push(stall(with_client)));
    let health = stalled.snapshot().assess();
    let of_keyspace = health.conditions.iter().filter(|it| it.keyspace.as_deref() == Some("k"));
    let found: Vec<_> = of_keyspace.map(|it| (it.kind, it.node)).collect();
    assert_eq!(found, [(Kind::PartitionStalled, Some(2)), (Kind::ReplicaDown, Some(3))]);
    assert_eq!(health.unavailable_partitions, 1);
}
