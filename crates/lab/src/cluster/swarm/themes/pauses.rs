//! Each machine in turn is paused while its monotonic clock stands still, and the others change keys, users and scripts. The commands that
//! its clients have sent meanwhile reach it before any message of its peers. Finally one is paused with both clocks, which only a keyspace
//! with `READS read-index` must withstand.
//!
//! | property | must hold at the resumed node |
//! |---|---|
//! | `raft-read-is-current`, `chain-read-is-current`, `leader-follower-read-is-current` | a read has the writes that were acknowledged during the pause |
//! | `definition-is-current` | a script that was flushed meanwhile is gone |
//! | `deleted-user-cannot-write` | a user that was deleted meanwhile writes nothing |
//!
//! Only this theme lets `read-index` confirm the catalog, so it also runs an ordinary workload. [`AimedDefinitions`] follow the pauses.

use keypact_protocol::NodeId;
use keypact_simulator::{MILLISECOND_NS, Outage, Random, SECOND_NS, Swarm};

use super::Theme;
use super::hosts::prepare_outages;
use super::lasting::WORKLOADS;
use super::lasting::script::{Check, Role, Script, Step};
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::operations::StandingFault;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::workloads::AimedDefinitions;
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

const NODES: u64 = 3;
/// Enough for the catalog and then each partition to fail over.
const PAUSE_NS: u64 = 4 * SECOND_NS;
/// The peers' retransmissions come this much later than the clients' commands.
const RECONNECTION_NS: u64 = 300 * MILLISECOND_NS;
/// Every command and every lease from before has ended after this time.
const SETTLING_NS: u64 = 1_500 * MILLISECOND_NS;
const SCRIPT: &str = "return(1)";
const DIGEST: &str = "930269f31393d0be681588b6ab08dccee7d6bb67";

/// A keyspace, and the property of its reads.
type Subject = (&'static str, &'static str);

const LEASED: [Subject; 3] = [
    ("leased", "raft-read-is-current"),
    ("s1", "chain-read-is-current"),
    ("s2", "leader-follower-read-is-current"),
];
const CONFIRMED: [Subject; 1] = [("confirmed", "raft-read-is-current")];

/// By the number of a pause: the connection of its user, and the length of the values that are written during it.
static PAUSES: [(Role, [i64; 1]); 4] =
    [(Role::PresentWatcher, [1]), (Role::AbsentWatcher, [2]), (Role::Writer, [3]), (Role::Transaction, [4])];

pub(super) struct PausedMachines;

/// The commands for the resumed node. The first violation ends a seed, so each has only some of them.
fn draw_reads(number: usize, outage: Outage, subjects: &[Subject], random: &mut Random) -> Vec<Check> {
    let (_, length) = &PAUSES[number];
    let read = |&(keyspace, property): &Subject| {
        Check::new(property, format!("STRLEN {keyspace}:k0-paused"), length)
    };
    let mut reads: Vec<Check> = subjects.iter().map(read).collect();
    if outage == Outage::Frozen {
        reads.push(Check::new("definition-is-current", format!("SCRIPT EXISTS {DIGEST}"), &[0]));
    }
    reads.retain(|_| random.chance(600_000));
    random.shuffle(&mut reads);
    reads.push(Check::succeeds("PING"));
    reads
}

fn pause(
    number: usize,
    outage: Outage,
    victim: NodeId,
    subjects: &[Subject],
    random: &mut Random,
) -> Vec<Step> {
    let other = NodeId(victim.0 % NODES + 1);
    let (user, _) = PAUSES[number];
    let (first_keyspace, _) = subjects[0];
    let forbidden = format!("{first_keyspace}:k0-forbidden");
    let on_each_key = |name: &str, rest: &str| -> Vec<Check> {
        let command =
            |(keyspace, _): &Subject| Check::succeeds(format!("{name} {keyspace}:k0-paused {rest}"));
        subjects.iter().map(command).collect()
    };
    let mut changes = on_each_key("SET", &"x".repeat(number + 1));
    changes.extend(["ACL DELUSER clerk", "SCRIPT FLUSH"].map(Check::succeeds));
    vec![
        Step::Order(vec![other], "ACL SETUSER clerk on >secret ~* +@all".to_owned()),
        Step::Call(Role::Operator, other, vec![Check::succeeds(format!("SCRIPT LOAD {SCRIPT}"))]),
        Step::Call(user, victim, vec![Check::succeeds("AUTH clerk secret")]),
        // An idle group lets its leases expire.
        Step::Call(Role::Operator, victim, on_each_key("STRLEN", "")),
        Step::Begin(outage, vec![victim], PAUSE_NS),
        Step::Begin(Outage::CutOff, vec![victim], PAUSE_NS + RECONNECTION_NS),
        Step::Call(Role::Operator, other, changes),
        Step::Send(user, victim, vec![format!("SET {forbidden} x")]),
        Step::Call(Role::Operator, victim, draw_reads(number, outage, subjects, random)),
        Step::Wait(SETTLING_NS),
        Step::Call(
            Role::Operator,
            other,
            vec![Check::new("deleted-user-cannot-write", format!("EXISTS {forbidden}"), &[0])],
        ),
        Step::AwaitRedundancy(other),
        Step::Count("paused-machine-checked"),
    ]
}

impl Theme for PausedMachines {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        vec![random.pick(&WORKLOADS)]
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, _: &mut Random) {
        swarm.nodes = NODES as usize;
        stage.are_clocks_right = false;
        prepare_outages(swarm, stage);
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        let mut victims: Vec<NodeId> = (1..=NODES).map(NodeId).collect();
        random.shuffle(&mut victims);
        let mut steps = vec![
            Step::Order(victims.clone(), "KEYSPACE CREATE leased READS lease".to_owned()),
            Step::Order(victims.clone(), "KEYSPACE CREATE confirmed READS read-index".to_owned()),
        ];
        for (number, victim) in victims.iter().enumerate() {
            steps.extend(pause(number, Outage::Frozen, *victim, &LEASED, random));
        }
        // The workload's keyspaces rest on leases.
        steps.extend([Step::HoldOthers, Step::Wait(SETTLING_NS)]);
        let victim = random.pick(&victims);
        steps.extend(pause(victims.len(), Outage::FrozenWithWallClock, victim, &CONFIRMED, random));
        steps.push(Step::ReleaseOthers);
        add(clients, Some(Script::new(Shared::clone(stage), steps)));
        add(clients, Some(AimedDefinitions::new(Shared::clone(stage))));
    }

    fn configure(&self, setup: &mut SwarmSetup, _: &mut Random) {
        StandingFault::configure(setup);
    }

    fn counters(&self) -> Vec<&'static str> {
        vec!["paused-machine-checked", "aimed-definition-changed"]
    }
}
