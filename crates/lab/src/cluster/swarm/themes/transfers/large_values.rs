//! A keyspace of large values goes through a few changes and planned failovers, and finally all nodes crash.

use keypact_protocol::NodeId;
use keypact_simulator::{Random, Swarm};

use super::editor::{Editor, Mode};
use super::script::{Script, Step};
use super::{EDITED, KEYSPACE};
use crate::cluster::keyspace::Replication;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::themes::Theme;
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// So many elements exceed the 16 KiB from which a value is sent in patches.
const ELEMENTS: usize = 220;
const THINK_MS: u64 = 30;
/// A group of any replication has quiesced after this time.
const IDLE_MS: u64 = 600;

const RELOCATED: &str = "large-values-relocated";
const CONVERTED: &str = "large-values-through-gossip";
const ADOPTED: &str = "large-values-adopted";
const FAILED_OVER: &str = "large-values-failed-over";

/// The steps of one seed, while they are drawn.
struct Plan<'a> {
    steps: Vec<Step>,
    /// The layout of the latest policy. The next one differs, so that its change copies the keys.
    layout: &'static str,
    random: &'a mut Random,
}

impl Plan<'_> {
    fn draw_policy(&mut self, replication: Replication) -> String {
        let is_gossip = replication == Replication::Gossip;
        let mut layouts = vec!["hash PARTITIONS 1", "hash PARTITIONS 2", "ring PARTITIONS 3", "range"];
        layouts.retain(|layout| *layout != self.layout && !(is_gossip && *layout == "range"));
        self.layout = self.random.pick(&layouts);
        let options = replication.draw_options(false, self.random);
        format!("REPLICATION {options} PARTITIONING {}", self.layout)
    }

    fn draw_linearizable_policy(&mut self) -> String {
        let replication = self.random.pick(&Replication::LINEARIZABLE);
        self.draw_policy(replication)
    }

    /// Makes a request beside the editors, and waits for its end.
    fn change(&mut self, mode: Mode, request: String) {
        self.steps.extend([
            Step::Edit(mode),
            Step::Request(request),
            Step::AwaitChanges,
            Step::Edit(Mode::Idle),
        ]);
    }

    fn compare(&mut self, counter: &'static str) {
        self.steps.extend([Step::Compare(self.random.pick(&NODES)), Step::Count(counter)]);
    }

    fn create(&mut self) {
        let policy = self.draw_linearizable_policy();
        self.change(Mode::Idle, format!("CREATE {KEYSPACE} {policy}"));
        self.steps.extend([Step::Edit(Mode::Linearizable), Step::WaitMs(100)]);
    }

    /// The keys begin in `default`, which uses gossip and must delete them after the switch.
    fn adopt(&mut self) {
        self.change(Mode::Idle, "ALTER default REPLICATION gossip".to_owned());
        self.steps.extend([Step::Edit(Mode::Convergent), Step::WaitMs(100)]);
        let policy = self.draw_linearizable_policy();
        self.change(Mode::Convergent, format!("CREATE {KEYSPACE} ADOPT {policy}"));
        self.compare(ADOPTED);
    }

    fn relocate(&mut self) {
        if self.layout == "range" && self.random.chance(700_000) {
            self.change(Mode::Linearizable, format!("SPLIT {KEYSPACE} {KEYSPACE}:k2"));
            self.compare(RELOCATED);
        }
        let policy = self.draw_linearizable_policy();
        self.change(Mode::Linearizable, format!("ALTER {KEYSPACE} {policy}"));
        self.compare(RELOCATED);
    }

    fn pass_through_gossip(&mut self) {
        let policy = self.draw_policy(Replication::Gossip);
        self.change(Mode::Convergent, format!("ALTER {KEYSPACE} {policy}"));
        self.steps.push(Step::AwaitEqual(self.random.pick(&NODES)));
        let policy = self.draw_linearizable_policy();
        self.change(Mode::Convergent, format!("ALTER {KEYSPACE} {policy}"));
        self.compare(CONVERTED);
    }

    /// The first failover finds the groups quiesced, and the editors wake them at the same moment.
    fn fail_over(&mut self) {
        self.steps.extend([Step::Edit(Mode::Idle), Step::WaitMs(IDLE_MS), Step::Edit(Mode::Linearizable)]);
        for _ in 0..2 {
            self.steps.extend([Step::Request(format!("FAILOVER {KEYSPACE}")), Step::WaitMs(100)]);
        }
        self.steps.push(Step::Edit(Mode::Idle));
        self.compare(FAILED_OVER);
    }
}

fn draw_steps(random: &mut Random) -> Vec<Step> {
    let mut plan = Plan { steps: Vec::new(), layout: "", random };
    let mut episodes = vec![Plan::relocate, Plan::fail_over];
    if plan.random.chance(300_000) {
        plan.adopt();
    } else {
        plan.create();
        episodes.push(plan.random.pick(&[
            Plan::relocate,
            Plan::pass_through_gossip,
            Plan::pass_through_gossip,
        ]));
    }
    plan.random.shuffle(&mut episodes);
    for episode in episodes {
        episode(&mut plan);
    }
    plan.steps.extend([Step::Crash(NODES.into()), Step::Compare(plan.random.pick(&NODES))]);
    plan.steps
}

pub(in crate::cluster::swarm::themes) struct LargeValues;

impl Theme for LargeValues {
    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, _: &mut Random) {
        super::prepare(swarm, stage);
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        let editors = vec![Editor::new(random.pick(&NODES), ELEMENTS, random)];
        let steps = draw_steps(random);
        add(clients, Some(Script::new(Shared::clone(stage), editors, THINK_MS, steps)));
    }

    fn configure(&self, setup: &mut SwarmSetup, random: &mut Random) {
        super::configure(setup, random);
    }

    fn counters(&self) -> Vec<&'static str> {
        vec![EDITED, RELOCATED, CONVERTED, ADOPTED, FAILED_OVER]
    }
}
