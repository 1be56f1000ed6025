//! Clients that read and write at the very moment of a change, where a random client would hardly ever arrive.
//!
//! - [`strikes`] cause changes, and make them last longer.
//! - [`probes`] go to the node at which something has just changed, and to all nodes after each write. The [`ledger`] judges them.
//! - [`races`] set a command, a deadline or an eviction against the locks of a transaction.
//!
//! [`depositions`] and [`stops`] are themes of their own, in which the same probes meet longer faults.
//!
//! The [`cues`] come from inside the nodes, but they decide only when and where a client acts. All checks use replies alone.

mod cues;
mod depositions;
mod forms;
mod ledger;
mod probes;
mod races;
mod stops;
mod strikes;

use keypact_resp::Value;
use keypact_simulator::{FaultKind, FaultSet, MICROSECOND_NS, MILLISECOND_NS, Random, SECOND_NS, Swarm};

pub(in crate::cluster::swarm) use self::cues::{Cue, CueWatch};
pub(super) use self::depositions::DeposedLeaders;
pub(super) use self::stops::StoppedReplicas;
use super::Theme;
use crate::cluster::history::items;
use crate::cluster::keyspace::Replication;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

/// The theme keeps the stage's first keyspaces, which are linearizable.
const KEYSPACES: usize = 3;
/// How often clients look for new cues.
const POLL_NS: u64 = MILLISECOND_NS;

pub(super) struct Aimed;

impl Theme for Aimed {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        let changes: [&[Feature]; 4] = [
            &[],
            &[Feature::Move],
            &[Feature::Split, Feature::Merge],
            &[Feature::Alter, Feature::Split, Feature::Merge, Feature::Move],
        ];
        let mut features = random.pick(&changes).to_vec();
        for feature in [Feature::Storage, Feature::PlannedStop] {
            if random.chance(150_000) {
                features.push(feature);
            }
        }
        features
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        // A fourth node takes moved replicas, and keeps transactions from committing early.
        swarm.nodes = if stage.has(Feature::Move) { 4 } else { 3 };
        swarm.faults = FaultSet::of(&[FaultKind::UnsyncedLost, FaultKind::Torn]);
        swarm.safety_ns = 6 * SECOND_NS;
        // Each step of a commit then lasts for about one poll.
        swarm.delay_spread_ns = 400 * MICROSECOND_NS;
        swarm.sync_ns = random.pick(&[500, 1_500]) * MICROSECOND_NS;
        stage.keyspaces.truncate(KEYSPACES);
        // `default` begins with Raft, and chains have the most roles.
        stage.replications = [&Replication::LINEARIZABLE[..], &[Replication::Chain]].concat();
        stage.cues = Some(Vec::new());
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        add(clients, Some(probes::Probes::new(Shared::clone(stage), random)));
        add(clients, Some(races::Races::new(Shared::clone(stage))));
        add(clients, Some(strikes::Strikes::new(Shared::clone(stage))));
    }

    fn configure(&self, setup: &mut SwarmSetup, random: &mut Random) {
        // With the smaller size, many checkpoints hold a prepared transaction.
        let checkpoint_after_bytes = random.pick(&[500, 4_000]);
        for (options, _) in &mut setup.configs {
            options.config.checkpoint_after_bytes = checkpoint_after_bytes;
            options.config.heartbeat_ms = 100;
            options.memory_budget_bytes = None;
        }
        for disk in &mut setup.disks {
            disk.full_during_ns = 0..0;
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        [&probes::COUNTERS[..], &races::COUNTERS, &strikes::COUNTERS].concat()
    }
}

/// Returns the cues from the index `next_cue` on, and moves that index past them.
fn take_new_cues(stage: &Stage, next_cue: &mut usize) -> Vec<Cue> {
    let Some(cues) = &stage.cues else { return Vec::new() };
    let new = cues[*next_cue..].to_vec();
    *next_cue = cues.len();
    new
}

/// Fills in the variables of a pipeline whose commands are separated by semicolons.
fn expand(template: &str, variables: &[(&str, &str)]) -> Vec<String> {
    let text = variables.iter().fold(template.to_owned(), |text, (name, value)| text.replace(name, value));
    text.split("; ").map(str::to_owned).collect()
}

/// The values in some replies as a flat list, without statuses such as `OK` and `QUEUED`.
fn words(replies: &[Value]) -> Vec<String> {
    let words_of = |reply: &Value| match reply {
        Value::Simple(_) | Value::Status(_) => Vec::new(),
        Value::Null | Value::NullArray => vec!["nil".to_owned()],
        Value::Integer(number) => vec![number.to_string()],
        Value::Bulk(bytes) => vec![String::from_utf8_lossy(bytes).into_owned()],
        _ => items(reply).map_or_else(|| vec![format!("{reply:?}")], words),
    };
    replies.iter().flat_map(words_of).collect()
}
