//! The clients, each of which owns some keys and their model. After a pipeline has failed, its client starts again on fresh keys.

use std::cell::Cell;
use std::rc::Rc;

use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Random, SECOND_NS, Violation};

use super::draw::{KEYS, Mode, Model, Placement, Scale};
use super::pipeline::{self, Block};
use super::reply::Reply;
use super::restart::Phase;
use crate::clients::{self, Answer, Workload};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Class, Shared, Stage};
use crate::node::disk::WALL_START_MS;

type Client<'a> = clients::Client<'a, Vec<Block>>;

pub(super) const COUNTERS: [&str; 7] = [
    "model-reply-plain",
    "model-reply-in-transaction",
    "model-reply-in-script",
    "model-keys-spread",
    "model-keys-convergent",
    "model-keys-saved",
    "model-keys-reloaded",
];

pub(super) const LARGE_COUNTER: &str = "model-reply-with-large-collections";

/// The number of replies that a client has compared at the restart, and at the end.
const GOALS: [usize; 2] = [1_200, 1_600];
const LARGE_GOALS: [usize; 2] = [350, 450];
const TIMEOUT_NS: u64 = 5 * SECOND_NS;
/// Every running node takes a step within this time.
const STEP_NS: u64 = 300 * MILLISECOND_NS;

struct Owner {
    /// The index of its keyspace.
    at: usize,
    placement: Placement,
    scale: Scale,
    model: Option<Model>,
    /// Counts its sets of keys.
    round: u32,
    last_reply: Reply,
    compared: usize,
    /// It audits all its keys at each of its goals.
    audits: usize,
    /// Whether it has reached a goal, and its model is complete.
    is_audit_due: bool,
}

impl Owner {
    fn new(at: usize, placement: Placement, scale: Scale) -> Owner {
        Owner {
            at,
            placement,
            scale,
            model: None,
            round: 0,
            last_reply: Reply::Null,
            compared: 0,
            audits: 0,
            is_audit_due: false,
        }
    }

    fn has_reached_goal(&self) -> bool {
        let goals = if self.scale == Scale::Large { LARGE_GOALS } else { GOALS };
        self.compared >= goals[self.audits]
    }

    fn fresh_model(&mut self, stage: &Stage, index: usize, random: &mut Random) -> Model {
        self.round += 1;
        let mut stem = |at, place| {
            stage.stem(stage.site(at), random.below(4), &format!("m{index}.{}.{place}", self.round))
        };
        let stems = match self.placement {
            Placement::Spread => vec![stem(0, 0), stem(1, 1), stem(2, 2), stem(2, 3)],
            _ => vec![stem(self.at, 0)],
        };
        let names = (0..KEYS).map(|key| format!("{}{key}", stems[random.index(stems.len())])).collect();
        let mut model = Model::new(names, self.placement, self.scale, random.fork());
        model.has_second_database = stage.keyspaces.iter().any(|keyspace| keyspace.database == 1);
        model.may_relocate =
            [Feature::Alter, Feature::Split, Feature::Merge].iter().any(|feature| stage.has(*feature));
        model
    }
}

pub(super) struct Owners {
    stage: Shared,
    phase: Rc<Cell<Phase>>,
    clients: Vec<Owner>,
}

impl Owners {
    pub(super) fn new(shared: Shared, phase: Rc<Cell<Phase>>, scale: Scale) -> Owners {
        let stage = shared.borrow();
        let convergent = stage.keyspaces.iter().position(|keyspace| keyspace.class == Class::Convergent);
        // An alteration may give `default` more partitions.
        let in_default =
            if stage.has(Feature::Alter) { Placement::Together } else { Placement::Unpartitioned };
        let mut places = vec![(1, Placement::Together), (2, Placement::Together), (0, Placement::Spread)];
        // `default` begins in memory, where no collection has runs.
        if scale == Scale::Small {
            places.insert(0, (0, in_default));
        }
        places.extend(convergent.map(|at| (at, Placement::Convergent)));
        let clients = places.into_iter().map(|(at, placement)| Owner::new(at, placement, scale)).collect();
        drop(stage);
        Owners { stage: shared, phase, clients }
    }
}

impl Workload for Owners {
    type Purpose = Vec<Block>;

    fn clients(&self) -> usize {
        self.clients.len()
    }

    fn act(&mut self, client: &mut Client<'_>) {
        match self.phase.get() {
            Phase::Restarted(running_ns) if client.now_ns < running_ns => return,
            Phase::Working | Phase::Saving | Phase::Idle if self.clients[client.index].is_audit_due => {
                let are_idle = self.clients.iter().all(|owner| owner.is_audit_due);
                self.phase.set(if are_idle { Phase::Idle } else { Phase::Saving });
                return;
            }
            _ => {}
        }
        let stage = self.stage.borrow();
        let owner = &mut self.clients[client.index];
        if owner.placement != Placement::Convergent {
            client.connect_anywhere(100_000);
        } else if stage.last_unconfirmed_ns.is_some_and(|at_ns| client.now_ns < at_ns + STEP_NS) {
            // Until it knows the time, a gossip replica may show keys that have expired.
            return;
        } else if client.node().is_none() {
            client.connect(NodeId(2));
        }
        let mut model = match owner.model.take() {
            Some(model) => model,
            None => owner.fresh_model(&stage, client.index, client.random),
        };
        model.now_ms = (WALL_START_MS + client.now_ns / MILLISECOND_NS).cast_signed();
        let blocks = if owner.is_audit_due {
            pipeline::audit(&mut model)
        } else {
            pipeline::draw(&mut model, &owner.last_reply, owner.has_reached_goal())
        };
        if let Some(mismatch) = model.mismatch.take() {
            client.report(Violation::new("reply-equals-model", mismatch));
        }
        let commands = blocks.iter().flat_map(|block| block.commands(&model.names)).collect();
        client.call_in(0, blocks, commands, TIMEOUT_NS);
        owner.model = Some(model);
    }

    fn answered(
        &mut self,
        client: &mut Client<'_>,
        blocks: Vec<Block>,
        answer: Answer,
    ) -> Result<(), Violation> {
        let stage = &mut *self.stage.borrow_mut();
        let owner = &mut self.clients[client.index];
        let mut rest = &answer.replies[..];
        for block in &blocks {
            let replies = rest.split_off(..block.reply_count()).expect("each command has a reply");
            let has_failed = |reply: &Value| match reply {
                Value::Error(error) => stage.explains(error, &[], answer.span()),
                _ => false,
            };
            if replies.iter().any(has_failed) {
                // An audit only reads, so it can be repeated.
                if !owner.is_audit_due {
                    owner.model = None;
                    stage.counters.add("model-keys-abandoned", 1);
                }
                client.disconnect();
                return Ok(());
            }
            owner.last_reply = block.check(replies)?;
            owner.compared += block.steps.len();
            let counter = match block.mode {
                _ if owner.scale == Scale::Large => LARGE_COUNTER,
                Mode::Plain => "model-reply-plain",
                Mode::Transaction => "model-reply-in-transaction",
                Mode::Script => "model-reply-in-script",
            };
            stage.counters.add(counter, block.steps.len() as u64);
        }
        if owner.is_audit_due {
            owner.is_audit_due = false;
            owner.audits += 1;
            let counter = if owner.audits == 1 { "model-keys-reloaded" } else { "history-checked" };
            stage.counters.add(counter, 1);
            stage.counters.add("model-keys-spread", (owner.placement == Placement::Spread).into());
            stage.counters.add("model-keys-convergent", (owner.placement == Placement::Convergent).into());
        } else {
            owner.is_audit_due =
                owner.has_reached_goal() && owner.model.as_ref().is_some_and(|model| model.sequel.is_none());
            // The connection would not survive the restart.
            if owner.is_audit_due {
                client.disconnect();
            }
        }
        Ok(())
    }

    /// A sequel follows at once, so that it can meet a key that has just expired.
    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let owner = &self.clients[client.index];
        let has_sequel = owner.model.as_ref().is_some_and(|model| model.sequel.is_some());
        let longest_ms = match owner.scale {
            _ if has_sequel => 3,
            Scale::Small => 300,
            Scale::Large => 60,
        };
        (owner.audits < GOALS.len()).then(|| client.random.between(1, longest_ms) * MILLISECOND_NS)
    }

    fn unfinished(&self) -> Option<String> {
        let Owner { placement, compared, .. } =
            self.clients.iter().find(|owner| owner.audits < GOALS.len())?;
        Some(format!("the client whose keys are {placement:?}, which has compared {compared} replies"))
    }
}
