//! Stops a partition with a write that panics, while the [probes](super::probes) have writes in its log, and then has those resent.
//!
//! The writes behind the panic are applied once the operator has refused its entry. So the stopped replicas must hold their resends, although
//! they refuse new writes. The client's node turns the refusal of a resend into `UNCERTAIN`, which must not come before the deadline. The
//! [ledger](super::ledger) finds any write that was reported as not applied, and shows later.

use keypact_data::containment::Panic;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Outage, Random, SECOND_NS, Swarm, Violation};

use super::cues::{Cue, Event};
use super::{Aimed, probes};
use crate::clients::{self, Answer, Workload, unexpected};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::themes::Theme;
use crate::cluster::swarm::workloads::{COMMAND_TIMEOUT_MS, draw_refusal};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

type Client<'a> = clients::Client<'a, ()>;

const STRUCK: &str = "aimed-strike-at-stop";

/// The client that controls the faults, the one whose write panics, and the one that refuses its entry.
const STRIKER: usize = 0;
const BREAKER: usize = 1;
const OPERATOR: usize = 2;

const POLL_NS: u64 = 10 * MILLISECOND_NS;
/// The time before each round, in which the waiting writes end.
const RECOVERY_NS: u64 = 300 * MILLISECOND_NS;
/// While every sync takes this much longer, several writes enter the log between the panicking one and its commit.
const SYNC_DELAY_NS: u64 = 20 * MILLISECOND_NS;
/// A round ends if no replica has stopped by then, for example because the write found no leader.
const STOPPING_NS: u64 = SECOND_NS;

pub(in crate::cluster::swarm::themes) struct StoppedReplicas;

impl Theme for StoppedReplicas {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        Aimed.draw_features(random)
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        Aimed.prepare(swarm, stage, random);
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        add(clients, Some(probes::Probes::new(Shared::clone(stage), random).checking_uncertainty()));
        add(clients, Some(Stops { stage: Shared::clone(stage), key: 0, phase: Phase::Refusing }));
    }

    fn configure(&self, setup: &mut SwarmSetup, random: &mut Random) {
        Aimed.configure(setup, random);
    }

    fn counters(&self) -> Vec<&'static str> {
        vec![STRUCK, probes::REFUSED_BY_STOP]
    }
}

#[derive(Clone, Copy)]
enum Phase {
    Recovering {
        until_ns: u64,
    },
    Stopping {
        until_ns: u64,
    },
    /// The operator waits, so that the resends meet the stop.
    Stopped {
        until_ns: u64,
    },
    Refusing,
}

struct Stops {
    stage: Shared,
    /// The probes' key whose partition the round stops.
    key: usize,
    phase: Phase,
}

impl Stops {
    fn has_stop(&self) -> bool {
        self.stage.borrow().stops.values().any(|entries| !entries.is_empty())
    }

    fn delay_syncs(&self, client: &mut Client<'_>, delay_ns: u64) {
        for node in 1..=self.stage.borrow().nodes {
            client.controls.set_sync_delay(NodeId(node), delay_ns);
        }
    }

    /// Makes the probes write to the round's keyspace. Returns the cue's node, which is a random one.
    fn cue(&self, client: &mut Client<'_>, event: Event) -> NodeId {
        let stage = &mut *self.stage.borrow_mut();
        let node = NodeId(client.random.between(1, stage.nodes));
        stage.cues.get_or_insert_default().push(Cue { event, node, keyspace: self.key / 2 });
        node
    }

    fn begin_round(&mut self, client: &mut Client<'_>) -> Phase {
        self.key = client.random.index(probes::KEYS);
        self.delay_syncs(client, SYNC_DELAY_NS);
        self.cue(client, Event::Panics);
        let delay_ns = client.random.below(SYNC_DELAY_NS / 2);
        client.wake(BREAKER, client.now_ns + delay_ns);
        Phase::Stopping { until_ns: client.now_ns + STOPPING_NS }
    }

    /// Causes resends, by a lost connection, a new leader or a timeout alone.
    fn strike(&self, client: &mut Client<'_>) -> Phase {
        let node = self.cue(client, Event::Struck);
        let random = &mut *client.random;
        let (outage, length_ms) = match random.below(4) {
            0 | 1 => (Outage::Reset, 0),
            2 => (Outage::Down, random.between(1, 100)),
            _ => (Outage::CutOff, random.between(500, 1_200)),
        };
        // Some stops outlast the deadline of the writes, which must then end as uncertain.
        let outlasts_deadline = random.chance(150_000);
        let stop_ms = random.between(200, 1_500) + if outlasts_deadline { COMMAND_TIMEOUT_MS } else { 0 };
        if random.chance(850_000) {
            client.controls.outage_at(client.now_ns, outage, vec![node], length_ms * MILLISECOND_NS);
            self.stage.borrow_mut().counters.add(STRUCK, 1);
        }
        Phase::Stopped { until_ns: client.now_ns + stop_ms * MILLISECOND_NS }
    }

    fn poll(&mut self, client: &mut Client<'_>) {
        let have_faults_ended = self.stage.borrow().have_faults_ended;
        let now_ns = client.now_ns;
        self.phase = match self.phase {
            _ if have_faults_ended => Phase::Refusing,
            Phase::Recovering { .. } if self.has_stop() => Phase::Refusing,
            Phase::Recovering { until_ns } if now_ns >= until_ns => self.begin_round(client),
            Phase::Stopping { .. } if self.has_stop() => self.strike(client),
            Phase::Stopping { until_ns } | Phase::Stopped { until_ns } if now_ns >= until_ns => {
                Phase::Refusing
            }
            Phase::Refusing if !self.has_stop() => Phase::Recovering { until_ns: now_ns + RECOVERY_NS },
            phase => phase,
        };
        if !matches!(self.phase, Phase::Stopping { .. }) {
            self.delay_syncs(client, 0);
        }
    }
}

impl Workload for Stops {
    type Purpose = ();

    fn clients(&self) -> usize {
        OPERATOR + 1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let command = match (client.index, self.phase) {
            (STRIKER, _) => return self.poll(client),
            (BREAKER, _) => {
                Some(format!("PANIC.WRITE {}-panic failed", probes::key_name(&self.stage.borrow(), self.key)))
            }
            (_, Phase::Refusing) => draw_refusal(&self.stage.borrow(), client.random),
            _ => None,
        };
        if let Some(command) = command {
            client.connect_anywhere(1_000_000);
            self.stage.borrow().call(client, 0, (), &[command], 0);
        }
    }

    /// The operator's request is refused, for example, while a node has not reported. It is repeated until no replica is stopped.
    fn answered(&mut self, client: &mut Client<'_>, (): (), mut answer: Answer) -> Result<(), Violation> {
        if client.index == OPERATOR || *answer.last() == Value::Error(Panic::REPLY) {
            return Ok(());
        }
        let stage = self.stage.borrow();
        let has_succeeded = stage.screen(&[stage.site(self.key / 2)], &mut answer)?;
        if has_succeeded { Err(unexpected(answer.last())) } else { Ok(()) }
    }

    /// The operator stays after the faults, because a delayed write can still stop a partition.
    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        match client.index {
            STRIKER => Some(POLL_NS),
            OPERATOR => Some(5 * POLL_NS),
            _ => None,
        }
    }

    fn unfinished(&self) -> Option<String> {
        self.has_stop().then(|| format!("the refusal of {:?}", self.stage.borrow().stops))
    }
}
