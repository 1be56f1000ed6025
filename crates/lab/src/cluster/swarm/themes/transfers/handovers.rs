//! A gossip keyspace is repartitioned while an edge node is offline, and both sides keep writing. The returning edge must merge its old
//! partitions into the new ones, so that no write is lost and nothing deleted returns.

use keypact_node::Location;
use keypact_protocol::NodeId;
use keypact_simulator::{Random, Swarm};

use super::KEYSPACE;
use super::editor::{Editor, Mode};
use super::script::{Script, Step};
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::themes::Theme;
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const EDGE: NodeId = NodeId(4);
const THINK_MS: u64 = 150;
/// An edge among the first nodes has given up its vote after this time.
const SETTLING_MS: u64 = 2_000;

const HANDED_OVER: &str = "edge-writes-merged";

fn await_equal() -> impl Iterator<Item = Step> {
    [EDGE].into_iter().chain(VOTERS).map(Step::AwaitEqual)
}

fn crash_edge() -> [Step; 4] {
    [Step::Edit(Mode::Idle), Step::Crash(vec![EDGE]), Step::AwaitService(EDGE), Step::Edit(Mode::Convergent)]
}

fn draw_steps(random: &mut Random) -> Vec<Step> {
    let mut layouts = ["hash PARTITIONS 1", "hash PARTITIONS 2", "hash PARTITIONS 3", "ring PARTITIONS 2"];
    random.shuffle(&mut layouts);
    let alter = |options: &str| [Step::Request(format!("ALTER {KEYSPACE} {options}")), Step::AwaitChanges];
    let mut steps = vec![
        Step::WaitMs(SETTLING_MS),
        Step::Request(format!("CREATE {KEYSPACE} REPLICATION gossip ACKS 0 PARTITIONING {}", layouts[0])),
        Step::AwaitChanges,
        Step::AwaitService(EDGE),
        Step::Edit(Mode::Convergent),
        Step::WaitMs(400),
        Step::Edit(Mode::Idle),
        Step::AwaitEqual(EDGE),
        Step::Edit(Mode::Convergent),
        Step::CutOff(EDGE),
        // The change may begin before the others have noticed the absence.
        Step::WaitMs(random.pick(&[0, 1_500])),
    ];
    for layout in &layouts[1..random.pick(&[2, 3])] {
        steps.extend(alter(&format!("PARTITIONING {layout}")));
        steps.push(Step::WaitMs(300));
    }
    if random.chance(300_000) {
        steps.extend(crash_edge());
    }
    steps.extend([Step::Reconnect, Step::WaitMs(random.below(600))]);
    if random.chance(400_000) {
        steps.extend(crash_edge());
    }
    steps.extend([Step::WaitMs(500), Step::Edit(Mode::Idle)]);
    steps.extend(await_equal());
    // This change is refused until the edge has reported its last handover.
    steps.extend(alter("REPLICATION raft"));
    steps.extend([Step::Compare(random.pick(&VOTERS)), Step::Count(HANDED_OVER)]);
    steps
}

pub(in crate::cluster::swarm::themes) struct Handovers;

impl Theme for Handovers {
    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, _: &mut Random) {
        super::prepare(swarm, stage);
        swarm.nodes = VOTERS.len() + 1;
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        // The larger values take several parts of a handover.
        let elements = random.pick(&[10, 10, 150]);
        let editors = [random.pick(&VOTERS), EDGE].map(|home| Editor::new(home, elements, random));
        add(clients, Some(Script::new(Shared::clone(stage), editors.into(), THINK_MS, draw_steps(random))));
    }

    fn configure(&self, setup: &mut SwarmSetup, random: &mut Random) {
        super::configure(setup, random);
        for (options, _) in &mut setup.configs {
            let is_edge = options.config.id == EDGE;
            let region = if is_edge { "ship" } else { "us" };
            options.location = Location::default().with_region(region).with_edge(is_edge);
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        vec!["handover-begun", HANDED_OVER]
    }
}
