//! Causes changes, and widens the windows in which the nodes disagree about them.
//!
//! Each round hinders one node or link, and mostly asks for a failover meanwhile. Some rounds also wait for a cue, and then strike at once.

use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, Outage, Violation};

use super::cues::{Cue, Event};
use super::{KEYSPACES, POLL_NS, take_new_cues};
use crate::clients::{self, Answer, Workload};
use crate::cluster::swarm::stage::Shared;

type Client<'a> = clients::Client<'a, ()>;

pub(super) const COUNTERS: [&str; 3] = [FAILOVER, STRUCK, STRUCK_PREPARED];
const FAILOVER: &str = "aimed-failover";
const STRUCK: &str = "aimed-strike";
const STRUCK_PREPARED: &str = "aimed-strike-at-prepare";

/// The client that controls the faults, and the one that asks for the failovers.
const STRIKER: usize = 0;
const OPERATOR: usize = 1;

const ROUND_NS: u64 = 250 * MILLISECOND_NS;
/// Little happens during an outage, so none begins before this time. After it, this share of the rounds waits for a cue.
const FIRST_AMBUSH_NS: u64 = 3_000 * MILLISECOND_NS;
const AMBUSH_PPM: u32 = 600_000;

/// A delay that is too short to cause a failover.
#[derive(Clone, Copy)]
enum Hindrance {
    /// The node learns everything late, for example that it no longer leads.
    LateInput,
    /// One of its peers learns everything from it late, for example the outcome of a transaction.
    LateLink,
    /// It gets roles and leases at once, but entries and commit indexes only in bursts.
    LateEntries,
    SlowSyncs,
}

const HINDRANCES: [Hindrance; 6] = [
    Hindrance::LateInput,
    Hindrance::LateInput,
    Hindrance::LateLink,
    Hindrance::LateEntries,
    Hindrance::LateEntries,
    Hindrance::SlowSyncs,
];

struct Round {
    keyspace: usize,
    node: NodeId,
    hindrance: Hindrance,
    delay_ns: u64,
    next_burst_ns: u64,
    awaited: Option<Event>,
    end_ns: u64,
}

pub(super) struct Strikes {
    stage: Shared,
    nodes: Vec<NodeId>,
    next_cue: usize,
    /// The node that last became a leader in each keyspace.
    leaders: [NodeId; KEYSPACES],
    round: Option<Round>,
}

impl Strikes {
    pub(super) fn new(stage: Shared) -> Strikes {
        let nodes = (1..=stage.borrow().nodes).map(NodeId).collect();
        Strikes { stage, nodes, next_cue: 0, leaders: [NodeId(1); KEYSPACES], round: None }
    }

    fn peers_of(&self, node: NodeId) -> Vec<NodeId> {
        self.nodes.iter().copied().filter(|peer| *peer != node).collect()
    }

    fn begin_round(&self, client: &mut Client<'_>) -> Round {
        let keyspace = client.random.index(KEYSPACES);
        let node = if client.random.chance(700_000) {
            self.leaders[keyspace]
        } else {
            client.random.pick(&self.nodes)
        };
        let hindrance = client.random.pick(&HINDRANCES);
        let delay_ns = client.random.between(10, 35) * MILLISECOND_NS;
        let peers = self.peers_of(node);
        match hindrance {
            Hindrance::LateInput => {
                for peer in peers {
                    client.controls.set_link_delay(peer, node, (delay_ns, delay_ns));
                }
            }
            Hindrance::LateLink => {
                let peer = client.random.pick(&peers);
                client.controls.set_link_delay(node, peer, (delay_ns, delay_ns));
            }
            Hindrance::LateEntries => {}
            Hindrance::SlowSyncs => client.controls.set_sync_delay(node, delay_ns),
        }
        if client.random.chance(800_000) {
            client.wake(OPERATOR, client.now_ns);
        }
        let events = [
            Event::Leads,
            Event::EndsChain,
            Event::Prepared,
            Event::Prepared,
            Event::Relocates,
            Event::Struck,
        ];
        let is_ambush = client.now_ns > FIRST_AMBUSH_NS && client.random.chance(AMBUSH_PPM);
        let awaited = is_ambush.then(|| client.random.pick(&events));
        // Writes are then in flight as the round begins.
        let cue = Cue { event: Event::Struck, node, keyspace };
        self.stage.borrow_mut().cues.get_or_insert_default().push(cue);
        Round {
            keyspace,
            node,
            hindrance,
            delay_ns,
            next_burst_ns: 0,
            awaited,
            end_ns: client.now_ns + ROUND_NS,
        }
    }

    fn end_round(&self, client: &mut Client<'_>, node: NodeId) {
        client.controls.set_sync_delay(node, 0);
        for peer in self.peers_of(node) {
            client.controls.set_link_delay(peer, node, (0, 0));
            client.controls.set_link_delay(node, peer, (0, 0));
        }
    }

    /// Hits the node of the cue, or another, which may be its coordinator or its predecessor. Returns when the outage ends.
    fn strike(&self, client: &mut Client<'_>, cue: Cue) -> u64 {
        let random = &mut *client.random;
        let node = if random.chance(600_000) { cue.node } else { random.pick(&self.nodes) };
        // The longer outages outlast an election timeout, and some a lease from the catalog.
        let (outage, nodes, length_ms) = match random.below(8) {
            0 => (Outage::Down, self.nodes.clone(), 5),
            1..4 => (Outage::Down, vec![node], random.between(1, 100)),
            4 => (Outage::Congested, vec![node], random.between(100, 600)),
            5 => (Outage::Paused, vec![node], random.between(500, 1_800)),
            _ => (Outage::CutOff, vec![node], random.between(500, 1_800)),
        };
        let at_ns = client.now_ns + random.below(4 * MILLISECOND_NS);
        client.controls.outage_at(at_ns, outage, nodes, length_ms * MILLISECOND_NS);
        let counter = if cue.event == Event::Prepared { STRUCK_PREPARED } else { STRUCK };
        self.stage.borrow_mut().counters.add(counter, 1);
        at_ns + length_ms * MILLISECOND_NS
    }

    fn poll(&mut self, client: &mut Client<'_>) {
        let have_faults_ended = self.stage.borrow().have_faults_ended;
        let ended = self.round.take_if(|round| have_faults_ended || client.now_ns >= round.end_ns);
        if let Some(round) = ended {
            self.end_round(client, round.node);
        }
        if have_faults_ended {
            return;
        }
        let cues = take_new_cues(&self.stage.borrow(), &mut self.next_cue);
        for cue in cues.iter().filter(|cue| cue.event == Event::Leads) {
            self.leaders[cue.keyspace] = cue.node;
        }
        let Some(mut round) = self.round.take() else {
            self.round = Some(self.begin_round(client));
            return;
        };
        if let Some(cue) = cues.iter().find(|cue| Some(cue.event) == round.awaited) {
            round.awaited = None;
            let outage_end_ns = self.strike(client, *cue);
            round.end_ns = outage_end_ns + ROUND_NS;
        }
        if matches!(round.hindrance, Hindrance::LateEntries) && client.now_ns >= round.next_burst_ns {
            round.next_burst_ns = client.now_ns + round.delay_ns;
            for peer in self.peers_of(round.node) {
                client.controls.stall_link(peer, round.node, round.next_burst_ns);
            }
        }
        self.round = Some(round);
    }
}

impl Workload for Strikes {
    type Purpose = ();

    fn clients(&self) -> usize {
        2
    }

    fn act(&mut self, client: &mut Client<'_>) {
        if client.index == STRIKER {
            self.poll(client);
        } else if let Some(round) = &self.round {
            let stage = self.stage.borrow();
            client.connect_anywhere(1_000_000);
            let request = format!("KEYSPACE FAILOVER {}", stage.keyspaces[round.keyspace].name);
            stage.call(client, 0, (), &[request], 0);
        }
    }

    /// A failover is refused, for example, while no other replica has caught up.
    fn answered(&mut self, _: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        let is_accepted = answer.error().is_none();
        self.stage.borrow_mut().counters.add(FAILOVER, is_accepted.into());
        Ok(())
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        let has_work = self.round.is_some() || !client.is_healed();
        (client.index == STRIKER && has_work).then_some(POLL_NS)
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
