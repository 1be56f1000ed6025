//! Three services have two or three cores each. A core is drained and taken back, and then single cores and a whole service fail, while
//! ordinary workloads run. Then all services give up a core and get it back, as when `cores` is lowered and raised. While the partitions
//! move, a service fails, or the services stop in turn as soon as `can-stop` allows it.
//!
//! Some seeds run the latest release, whose moves do not survive every failure. There, nothing stops during a move unless `can-stop` agrees.
//! Besides the properties of [shared hosts](super::hosts):
//!
//! | property | must hold |
//! |---|---|
//! | `replicas-keep-lanes` | without a rebalance, each partition ends up on cores with the same number |
//! | `served-despite-lasting-fault` | every partition serves without a service that has failed during a move, or was allowed to stop |
//! | `write-is-kept` | the others have the writes that were acknowledged during the move |
//! | `sibling-is-no-copy` | a service that is cut off during a move acknowledges no write that needs a second copy |

use keypact_node::Location;
use keypact_node::internal::Core;
use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, Outage, Random, SECOND_NS, Swarm};

use super::Theme;
use super::hosts::{divide, lose, prepare_outages};
use super::lasting::script::{Check, Role, Script, Step};
use super::lasting::{WORKLOADS, ledger};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::health::Reports;
use crate::cluster::swarm::operations::StandingFault;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

/// The service of each node. Nodes 1 to 3 are the first cores, nodes 4 to 6 the second, and so on.
const SERVICES: &str = "abcabcabc";
const LANE_NODES: u64 = 3;
/// The cluster version of the latest release, and the share of the seeds that stay at it.
const RELEASED_VERSION: u32 = 5;
const RELEASED_PPM: u32 = 250_000;
/// A drained lane may hold no partition, and then nothing moves.
const MOVE_WAIT_NS: u64 = 2 * SECOND_NS;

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

/// One change of the cores, and the failures during its moves.
struct Change<'a> {
    services: &'a str,
    /// Distinguishes its keys from those of the other changes.
    number: usize,
    command: String,
    has_gossip_acks: bool,
}

impl Change<'_> {
    fn begin(&self, random: &mut Random) -> Vec<Step> {
        let longest_ms = random.pick(&[30, 150, 600]);
        vec![
            Step::Call(Role::Operator, NodeId(1), vec![Check::succeeds(self.command.clone())]),
            Step::AwaitMove(MOVE_WAIT_NS),
            Step::Wait(random.below(longest_ms * MILLISECOND_NS)),
        ]
    }

    /// In half of the cases, the writes are acknowledged right before the service fails, so that the fewest replicas have them.
    fn with_failure(&self, random: &mut Random) -> Vec<Step> {
        let (lost, others) = divide(self.services, random.pick(b"abc"));
        let asked = random.pick(&others);
        let outage =
            random.pick(&[Outage::Down, Outage::Down, Outage::Suspended, Outage::CutOff, Outage::CutOff]);
        let tag = format!("change-{}", self.number);
        let mut steps = self.begin(random);
        if random.chance(500_000) {
            steps.push(Step::Call(Role::Operator, asked, ledger::tagged_writes(&tag)));
        } else {
            steps.insert(0, Step::Call(Role::Operator, asked, ledger::tagged_writes(&tag)));
        }
        steps.push(Step::Begin(outage, lost.clone(), Outage::ENDLESS_NS));
        if outage == Outage::CutOff {
            let writes = ledger::lone_writes(&tag, self.has_gossip_acks);
            steps.push(Step::Call(Role::Operator, random.pick(&lost), writes));
        }
        steps.extend([
            Step::Call(Role::Operator, asked, ledger::tagged_reads(&tag)),
            Step::Call(Role::Operator, asked, ledger::tagged_writes(&tag)),
            Step::EndOutages,
            Step::Count("failure-during-move-survived"),
        ]);
        steps
    }

    /// After each stop, the next service is asked too early, and stops as well if `can-stop` lets it.
    fn with_rolling_stops(&self, random: &mut Random) -> Vec<Step> {
        let mut order = *b"abc";
        random.shuffle(&mut order);
        let tag = |turn: usize| format!("change-{}-{turn}", self.number);
        let mut steps = vec![Step::Call(Role::Operator, NodeId(1), ledger::tagged_writes(&tag(0)))];
        steps.extend(self.begin(random));
        for turn in 0..2 {
            let [stopped, next, staying] = order.map(|service| divide(self.services, service).0);
            let asked = random.pick(&staying);
            steps.extend([
                Step::StopOnceAllowed(stopped),
                Step::StopIfAllowed(next),
                Step::Call(Role::Operator, asked, ledger::tagged_reads(&tag(turn))),
                Step::Call(Role::Operator, asked, ledger::tagged_writes(&tag(turn + 1))),
                Step::EndOutages,
            ]);
            order.rotate_left(1);
        }
        steps
    }
}

/// The catalog drains the surplus cores of a lower setting in the same way. Draining the first lane also moves the catalog's votes.
fn change_cores(stage: &Stage, random: &mut Random) -> Vec<Step> {
    let nodes = stage.nodes;
    let services = &SERVICES[..nodes as usize];
    let drained = random.between(1, lane(NodeId(nodes)));
    let ids: Vec<String> =
        (1..=nodes).filter(|id| lane(NodeId(*id)) == drained).map(|id| id.to_string()).collect();
    let drain = format!("KEYSPACE DRAIN {}", ids.join(" "));
    let commands = [drain.clone(), drain + " CANCEL", "KEYSPACE REBALANCE".to_owned()];
    // Each service then leads a partition in each lane, so whichever fails is the worst one for some move. `DBSIZE` needs them all.
    let create = |replication: &str| {
        let command =
            format!("KEYSPACE CREATE wide-{replication} REPLICATION {replication} PARTITIONS {nodes}");
        Step::Order(vec![NodeId(1)], command)
    };
    let mut steps = vec![create("raft"), create("leader-follower"), Step::AwaitLanes(NodeId(1), lane)];
    for (number, command) in commands.into_iter().enumerate() {
        let change = Change { services, number, command, has_gossip_acks: stage.has_gossip_acks };
        if stage.stays_released || random.chance(400_000) {
            steps.extend(change.with_rolling_stops(random));
        } else {
            steps.extend(change.with_failure(random));
        }
        steps.push(Step::AwaitLanes(NodeId(1), lane));
    }
    steps
}

impl Theme for Cores {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        vec![random.pick(&WORKLOADS)]
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        swarm.nodes = random.pick(&[6, 9]);
        prepare_outages(swarm, stage);
        swarm.liveness_ns += 100 * SECOND_NS;
        stage.reports = Some(Reports::default());
        stage.stays_released = random.chance(RELEASED_PPM);
        stage.has_gossip_acks = random.chance(600_000);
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
        steps.extend(change_cores(&stage.borrow(), random));
        add(clients, Some(Script::new(Shared::clone(stage), steps)));
    }

    fn configure(&self, setup: &mut SwarmSetup, _: &mut Random) {
        StandingFault::configure(setup);
        if setup.clients.director().stage().borrow().stays_released {
            setup.disks.iter_mut().for_each(|disk| disk.keep_release(RELEASED_VERSION));
        }
        let count = lane(NodeId(setup.swarm.nodes as u64)) as u8;
        for (options, _) in &mut setup.configs {
            let service = ((options.config.id.0 - 1) % LANE_NODES) as usize;
            let core = Core::new(lane(options.config.id) as u8, count, &options.config.members[service].resp);
            options.location = Location::new("", &SERVICES[service..=service]).with_core(Some(core));
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        vec!["core-outage-survived", "failure-during-move-survived", "stop-allowed-during-move"]
    }
}
