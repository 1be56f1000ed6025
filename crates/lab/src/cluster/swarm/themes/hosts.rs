//! Nodes share three or four hosts unevenly, and nobody rebalances. Whole hosts then fail in turn, while ordinary workloads run.
//!
//! One host is first drained and taken back, so that replicas have had to share the others. Besides the properties of the [`ledger`]:
//!
//! | property | must hold |
//! |---|---|
//! | `served-despite-lasting-fault` | the other hosts serve a keyspace of each replication, transactions and changes of the catalog |
//! | `redundancy-is-restored` | the moves between hosts end, and every partition has three replicas |

use keypact_node::Location;
use keypact_protocol::NodeId;
use keypact_simulator::{FaultKind, FaultSet, Outage, Random, SECOND_NS, Swarm};

use super::Theme;
use super::availability::use_every_replication;
use super::lasting::script::{Check, Role, Script, Step};
use super::lasting::{WORKLOADS, ledger};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::operations::StandingFault;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

/// The host of each node, for clusters of different sizes. With a vote on each node or on the first five, host `a` would stop each of them.
const CLUSTERS: [&str; 5] = ["abca", "aabac", "abacad", "abacbaa", "aaabbbccc"];

pub(super) struct SharedHosts;

fn cluster_of(nodes: u64) -> &'static str {
    CLUSTERS.into_iter().find(|hosts| hosts.len() as u64 == nodes).expect("the size was drawn from these")
}

/// The nodes on this host, and the others.
pub(super) fn divide(cluster: &str, host: u8) -> (Vec<NodeId>, Vec<NodeId>) {
    let nodes = (1..=cluster.len() as u64).map(NodeId);
    nodes.partition(|node| cluster.as_bytes()[node.0 as usize - 1] == host)
}

fn drain_and_take_back(cluster: &str, host: u8) -> Vec<Step> {
    let (drained, others) = divide(cluster, host);
    let ids: Vec<String> = drained.iter().map(|node| node.0.to_string()).collect();
    let command = format!("KEYSPACE DRAIN {}", ids.join(" "));
    vec![
        Step::Call(Role::Operator, others[0], vec![Check::succeeds(command.clone())]),
        Step::AwaitRedundancy(others[0]),
        Step::Order(others.clone(), command + " CANCEL"),
        Step::AwaitRedundancy(others[0]),
    ]
}

pub(super) fn lose(cluster: &str, host: u8, random: &mut Random) -> Vec<Step> {
    let (lost, others) = divide(cluster, host);
    let outage = random.pick(&[Outage::Down, Outage::Down, Outage::Suspended, Outage::CutOff]);
    let node = random.pick(&others);
    vec![
        Step::Begin(outage, lost, Outage::ENDLESS_NS),
        Step::Call(Role::Operator, node, [ledger::changes(), ledger::transactions()].concat()),
        Step::Call(Role::Operator, node, ledger::linearizable_reads()),
        Step::Order(others, format!("ACL SETUSER without-{} off", char::from(host))),
        Step::EndOutages,
        Step::AwaitRedundancy(node),
        Step::Count("host-outage-survived"),
    ]
}

/// Leaves the outages to the theme's script, and gives it time and a keyspace of each replication.
pub(super) fn prepare_outages(swarm: &mut Swarm, stage: &mut Stage) {
    swarm.faults = FaultSet::of(&[FaultKind::UnsyncedLost, FaultKind::Torn]);
    swarm.safety_ns = SECOND_NS;
    swarm.liveness_ns += 100 * SECOND_NS;
    // Small feeds bring alterations with them. A copy of `default` fixes its number of replicas, and a drain would rightly be refused.
    stage.features.retain(|feature| *feature != Feature::Alter);
    stage.keyspaces.truncate(3);
    use_every_replication(stage);
}

impl Theme for SharedHosts {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        vec![random.pick(&WORKLOADS)]
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        swarm.nodes = random.pick(&CLUSTERS).len();
        prepare_outages(swarm, stage);
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        let cluster = cluster_of(stage.borrow().nodes);
        let first = NodeId(1);
        let mut steps = vec![
            Step::Call(Role::Operator, first, ledger::transactions()),
            Step::AwaitRedundancy(first),
            Step::Call(Role::Operator, first, ledger::writes()),
        ];
        let drained = random.pick(b"bc");
        steps.extend(drain_and_take_back(cluster, drained));
        let lost_second = random.pick(b"bc");
        for host in [b'a', lost_second] {
            steps.extend(lose(cluster, host, random));
        }
        add(clients, Some(Script::new(Shared::clone(stage), steps)));
    }

    fn configure(&self, setup: &mut SwarmSetup, _: &mut Random) {
        StandingFault::configure(setup);
        let cluster = cluster_of(setup.swarm.nodes as u64);
        for (options, _) in &mut setup.configs {
            let at = options.config.id.0 as usize - 1;
            options.location = Location::new("", &cluster[at..=at]);
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        vec!["host-outage-survived"]
    }
}
