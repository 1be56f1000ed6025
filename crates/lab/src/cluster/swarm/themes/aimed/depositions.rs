//! Isolates one node after another, so that its partitions get new leaders without its knowledge.
//!
//! The [probes](super::probes) meanwhile write every key at the other nodes. As soon as a write is known, they read its key at the isolated
//! node, in transactions that write nothing. Those log no entry, so only a proof of leadership keeps them from showing the old state.

use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, Outage, Random, SECOND_NS, Swarm, Violation};

use super::cues::{Cue, Event};
use super::{Aimed, probes};
use crate::clients::{self, Answer, Workload};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::themes::Theme;
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

type Client<'a> = clients::Client<'a, ()>;

/// The shorter isolations outlast only an election timeout, and the longer ones also a lease from the catalog.
const ISOLATION_MS: (u64, u64) = (700, 2_500);
/// A paused node stays cut off for this long after it resumes, so that its clients' commands reach it first.
const RECONNECTION_NS: u64 = 300 * MILLISECOND_NS;
/// The time before each isolation, in which the last node catches up.
const RECOVERY_NS: u64 = 600 * MILLISECOND_NS;
const POLL_NS: u64 = 20 * MILLISECOND_NS;

pub(in crate::cluster::swarm::themes) struct DeposedLeaders;

impl Theme for DeposedLeaders {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        Aimed.draw_features(random)
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        Aimed.prepare(swarm, stage, random);
        swarm.safety_ns = 8 * SECOND_NS;
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        add(clients, Some(probes::Probes::new(Shared::clone(stage), random)));
        add(clients, Some(Isolations { stage: Shared::clone(stage), last_node: None, next_ns: None }));
    }

    fn configure(&self, setup: &mut SwarmSetup, random: &mut Random) {
        Aimed.configure(setup, random);
    }

    fn counters(&self) -> Vec<&'static str> {
        vec![probes::ISOLATED_READ_CHECKED]
    }
}

/// Its one client makes no calls.
struct Isolations {
    stage: Shared,
    last_node: Option<NodeId>,
    /// When the next isolation begins, once the client runs.
    next_ns: Option<u64>,
}

impl Isolations {
    /// Returns when the isolation ends.
    fn isolate(&mut self, client: &mut Client<'_>) -> u64 {
        let stage = &mut *self.stage.borrow_mut();
        // The last node has lost its partitions to the others.
        let nodes = (1..=stage.nodes).map(NodeId);
        let candidates: Vec<NodeId> = nodes.filter(|node| Some(*node) != self.last_node).collect();
        let node = client.random.pick(&candidates);
        self.last_node = Some(node);
        let mut length_ns = client.random.between(ISOLATION_MS.0, ISOLATION_MS.1) * MILLISECOND_NS;
        if client.random.chance(600_000) {
            client.controls.outage_at(client.now_ns, Outage::Paused, vec![node], length_ns);
            length_ns += RECONNECTION_NS;
        }
        client.controls.outage_at(client.now_ns, Outage::CutOff, vec![node], length_ns);
        let cue = Cue { event: Event::Isolated, node, keyspace: stage.focus };
        stage.cues.get_or_insert_default().push(cue);
        client.now_ns + length_ns
    }
}

impl Workload for Isolations {
    type Purpose = ();

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let next_ns = *self.next_ns.get_or_insert(client.now_ns + RECOVERY_NS);
        if client.now_ns >= next_ns && !self.stage.borrow().have_faults_ended {
            let end_ns = self.isolate(client);
            self.next_ns = Some(end_ns + RECOVERY_NS);
        }
    }

    fn answered(&mut self, _: &mut Client<'_>, (): (), _: Answer) -> Result<(), Violation> {
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        (!client.is_healed()).then_some(POLL_NS)
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
