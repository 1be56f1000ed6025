//! Three services have two or three cores each. A core is drained and taken back, and then single cores and a whole service fail, while
//! ordinary workloads run. Besides the properties of [shared hosts](super::hosts):
//!
//! | property | must hold |
//! |---|---|
//! | `replicas-keep-lanes` | without a rebalance, each partition ends up on cores with the same number |

use keypact_node::Location;
use keypact_node::internal::Core;
use keypact_protocol::NodeId;
use keypact_simulator::{Outage, Random, Swarm};

use super::Theme;
use super::hosts::{lose, prepare_outages};
use super::lasting::script::{Check, Role, Script, Step};
use super::lasting::{WORKLOADS, ledger};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::operations::StandingFault;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

/// The service of each node. Nodes 1 to 3 are the first cores, nodes 4 to 6 the second, and so on.
const SERVICES: &str = "abcabcabc";
const LANE_NODES: u64 = 3;

pub(super) struct Cores;

fn lane(node: NodeId) -> u64 {
    node.0.div_ceil(LANE_NODES)
}

/// Its replicas can only go to other cores of its service, and so leave their lanes.
fn drain_and_take_back(core: NodeId) -> Vec<Step> {
    let asked = NodeId(1);
    let command = format!("KEYSPACE DRAIN {}", core.0);
    vec![
        Step::Call(Role::Operator, asked, vec![Check::succeeds(command.clone())]),
        Step::AwaitRedundancy(asked),
        Step::Order(vec![asked], command + " CANCEL"),
        Step::AwaitLanes(asked, lane),
    ]
}

/// Two cores of different services and lanes fail together.
fn lose_two_cores() -> Vec<Step> {
    let asked = NodeId(3);
    vec![
        Step::Begin(Outage::Down, vec![NodeId(1), NodeId(5)], Outage::ENDLESS_NS),
        Step::Call(Role::Operator, asked, ledger::linearizable_reads()),
        Step::EndOutages,
        Step::AwaitLanes(asked, lane),
        Step::Count("core-outage-survived"),
    ]
}

impl Theme for Cores {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        vec![random.pick(&WORKLOADS)]
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        swarm.nodes = random.pick(&[6, 9]);
        prepare_outages(swarm, stage);
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        let nodes = stage.borrow().nodes;
        let first = NodeId(1);
        let mut steps = vec![
            Step::Call(Role::Operator, first, ledger::transactions()),
            Step::AwaitLanes(first, lane),
            Step::Call(Role::Operator, first, ledger::writes()),
        ];
        let drained = NodeId(nodes - random.below(LANE_NODES));
        steps.extend(drain_and_take_back(drained));
        let service = random.pick(b"abc");
        steps.extend(lose(&SERVICES[..nodes as usize], service, random));
        steps.push(Step::AwaitLanes(first, lane));
        steps.extend(lose_two_cores());
        add(clients, Some(Script::new(Shared::clone(stage), steps)));
    }

    fn configure(&self, setup: &mut SwarmSetup, _: &mut Random) {
        StandingFault::configure(setup);
        let count = lane(NodeId(setup.swarm.nodes as u64)) as u8;
        for (options, _) in &mut setup.configs {
            let service = ((options.config.id.0 - 1) % LANE_NODES) as usize;
            let core = Core::new(lane(options.config.id) as u8, count, &options.config.members[service].resp);
            options.location = Location::new("", &SERVICES[service..=service]).with_core(Some(core));
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        vec!["core-outage-survived"]
    }
}
