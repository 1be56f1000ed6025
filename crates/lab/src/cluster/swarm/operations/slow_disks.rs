//! Makes all disks slow for longer than any failover takes, and then crashes a node. One client writes to each keyspace.
//!
//! | property | must hold |
//! |---|---|
//! | `served-on-slow-disks` | while all nodes run, no write fails; after the crash, each keyspace takes writes again before the node returns |

use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, Outage, Random, SECOND_NS, Setup, Violation};

use crate::clients::{self, Answer, Workload, parse_command, require};
use crate::cluster::swarm::stage::{Class, Shared};
use crate::cluster::{ClusterProcess, ClusterWatch};
use crate::node::workers::WorkerModel;

/// A call's purpose is the phase in which it was sent.
type Client<'a> = clients::Client<'a, Phase>;

/// Every sync outlasts the nodes' `disk_hang_ms`.
const DISK_HANG_MS: u64 = 500;
const SYNC_MS: (u64, u64) = (600, 900);
/// A server's default. A write behind scripts waits for several commits in turn.
const COMMAND_TIMEOUT_MS: u64 = 10_000;
/// The longest failover logs ten records in turn, with those of the catalog's election, and each may wait for two syncs.
const FAILOVER_SYNCS: u64 = 20;
const DETECTION_NS: u64 = 3 * SECOND_NS;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::cluster::swarm) enum Phase {
    Fast,
    Slow,
    NodeDown { node: NodeId, until_ns: u64 },
    Ended,
}

pub(in crate::cluster::swarm) struct SlowDisks {
    stage: Shared,
    sync_ns: u64,
    phase: Phase,
    /// By keyspace, whether a write of this phase has been acknowledged.
    served: Vec<bool>,
}

impl SlowDisks {
    pub(in crate::cluster::swarm) fn draw(shared: &Shared, random: &mut Random) -> Option<SlowDisks> {
        let stage = &mut *shared.borrow_mut();
        stage.running_operations += u32::from(stage.variations.has_slow_disks);
        stage.variations.has_slow_disks.then(|| SlowDisks {
            stage: Shared::clone(shared),
            sync_ns: random.between(SYNC_MS.0, SYNC_MS.1) * MILLISECOND_NS,
            phase: Phase::Fast,
            served: vec![false; stage.keyspaces.len()],
        })
    }

    /// Takes out the other reasons for which a write may fail: full disks, stalled workers, and a job timeout shorter than one sync.
    pub(in crate::cluster::swarm) fn configure<C>(setup: &mut Setup<ClusterProcess, C, ClusterWatch>) {
        setup.swarm.liveness_ns += outage_ns(SYNC_MS.1 * MILLISECOND_NS);
        setup.disks.iter_mut().for_each(|disk| disk.full_during_ns = 0..0);
        WorkerModel::default().install(&mut setup.disks);
        for (options, _) in &mut setup.configs {
            options.config.disk_hang_ms = DISK_HANG_MS;
            options.command_timeout_ms = COMMAND_TIMEOUT_MS;
        }
    }

    /// Begins the next phase if it is due. Every keyspace has been served in this one.
    fn advance(&mut self, client: &mut Client<'_>) {
        let stage = &mut *self.stage.borrow_mut();
        self.phase = match self.phase {
            Phase::Fast => Phase::Slow,
            // The end of the simulator's faults would end the outage too.
            Phase::Slow if stage.have_faults_ended => {
                let node = NodeId(client.random.between(1, stage.nodes));
                client.controls.outage_at(client.now_ns, Outage::Down, vec![node], outage_ns(self.sync_ns));
                Phase::NodeDown { node, until_ns: client.now_ns + outage_ns(self.sync_ns) }
            }
            Phase::NodeDown { until_ns, .. } if client.now_ns >= until_ns => {
                stage.running_operations -= 1;
                stage.counters.add("served-on-slow-disks", 1);
                Phase::Ended
            }
            _ => return,
        };
        self.served.fill(false);
        let delay_ns = if self.phase == Phase::Ended { 0 } else { self.sync_ns };
        (1..=stage.nodes).for_each(|node| client.controls.set_sync_delay(NodeId(node), delay_ns));
    }
}

fn outage_ns(sync_ns: u64) -> u64 {
    DETECTION_NS + FAILOVER_SYNCS * sync_ns
}

impl Workload for SlowDisks {
    type Purpose = Phase;

    fn clients(&self) -> usize {
        self.served.len()
    }

    fn act(&mut self, client: &mut Client<'_>) {
        if !self.served.contains(&false) {
            self.advance(client);
        }
        let stage = self.stage.borrow();
        let keyspace = &stage.keyspaces[client.index];
        let mut node = client.random.between(1, stage.nodes);
        if matches!(self.phase, Phase::NodeDown { node: down, .. } if down.0 == node) {
            node = node % stage.nodes + 1;
        }
        client.connect(NodeId(node));
        // A full cache may refuse a new key.
        let command = match keyspace.class {
            Class::Cache => format!("DEL {}:slow", keyspace.prefix),
            _ => format!("SET {}:slow 1", keyspace.prefix),
        };
        let timeout_ns = COMMAND_TIMEOUT_MS * MILLISECOND_NS + SECOND_NS;
        client.call_in(keyspace.database, self.phase, vec![parse_command(&command)], timeout_ns);
    }

    fn answered(&mut self, client: &mut Client<'_>, sent_in: Phase, answer: Answer) -> Result<(), Violation> {
        if sent_in != self.phase {
            return Ok(());
        }
        let holds = match self.phase {
            Phase::Slow => answer.error().is_none(),
            Phase::NodeDown { until_ns, .. } => self.served[client.index] || client.now_ns < until_ns,
            Phase::Fast | Phase::Ended => true,
        };
        self.served[client.index] |= answer.error().is_none();
        require(holds, "served-on-slow-disks", || {
            let name = &self.stage.borrow().keyspaces[client.index].name;
            let sync_ms = self.sync_ns / MILLISECOND_NS;
            format!("{name} was not served in {sent_in:?} with syncs of {sync_ms} ms: {:?}", answer.last())
        })
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        (self.phase != Phase::Ended).then(|| client.random.between(50, 500) * MILLISECOND_NS)
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
