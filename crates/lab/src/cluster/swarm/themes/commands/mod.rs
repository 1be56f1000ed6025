//! Runs every command that has keys, and checks what must hold whichever command it is.
//!
//! The command table supplies only the names. The [`forms`] supply the arguments and the role of each key, so a wrong row is noticed.
//! No model says what a command does: a [`tester`] reads the keys before and after, and so learns which have changed.
//!
//! | property | must hold |
//! |---|---|
//! | `change-breaks-watch` | a change aborts a transaction that watches the key, and a read or an error does not |
//! | `change-invalidates`, `read-is-tracked` | a change invalidates the key for each tracking client that has read it, with any command |
//! | `change-is-notified` | a change causes the form's keyspace event, and a read or an error causes none |
//! | `change-is-in-feed`, `feed-whole` | the feed repeats the changes on a copy, as one transaction |
//! | `command-is-refused` | a command needs its category, its databases and each key's permission, and no write runs in a read-only script |
//! | `only-writes-change` | source keys stay as they are, and so do all keys after an error, a refusal or a script that is undone |
//! | `command-is-answered` | without faults or operations, no command hangs or must be repeated |
//! | `no-empty-collection` | a collection ends with its last element |
//! | `same-in-every-way` | equal keys give the same reply and effect in all [`ways`], and an expired key counts as missing |
//! | `once-is-once` | a repeat under `ONCE` gets the first reply |
//! | `effect-lasts`, `dump-is-complete` | values and deadlines outlast such a repeat, faults, keyspace changes, and `DUMP` with `RESTORE` |

mod execution;
mod forms;
mod keys;
mod link;
mod reports;
mod tester;
mod ways;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::LazyLock;

use keypact_data::table::TABLE;
use keypact_data::{Family, Flags};
use keypact_simulator::{FaultKind, FaultSet, MILLISECOND_NS, Random, SECOND_NS, Swarm};

use self::forms::FORMS;
use self::tester::{Agenda, Tester};
use super::Theme;
use crate::cluster::keyspace::Replication;
use crate::cluster::swarm::features::Feature;
use crate::cluster::swarm::stage::{Class, Keyspace, Shared, Stage};
use crate::cluster::swarm::{SwarmClients, SwarmSetup, add};

const TESTERS: usize = 12;
const COMMANDS_PER_SEED: usize = 104;
/// A leader logs about one part per step. In parts of 16 bytes, a long element holds up its partition for half a second, and a
/// transaction that waits behind a few of them outlasts its client's timeout.
const PART_BYTES_MIN: usize = 48;
/// Applications use these most, and the nodes have special paths for them, so they are in every seed.
const COMMON: [&str; 6] = ["get", "set", "del", "mset", "rename", "expire"];
const CHANGES: [Feature; 3] = [Feature::Alter, Feature::Split, Feature::Merge];
/// A seed without any of these is *calm*: its leaders stay, so no call may fail and no notification be lost.
const DISTURBANCES: [Feature; 6] =
    [Feature::Alter, Feature::Split, Feature::Merge, Feature::Move, Feature::PlannedStop, Feature::Crashes];

const CHECKED: [&str; 8] = [
    "twins-compared",
    "watch-broken-by-command",
    "refusal-checked",
    "command-repeated",
    "round-found-in-feed",
    "round-invalidated",
    "round-notified",
    "effect-audited",
];

/// The counter of each command of the table that has keys. A shard channel only stands in the place of one.
static COUNTER_OF: LazyLock<BTreeMap<&'static str, &'static str>> = LazyLock::new(|| {
    TABLE
        .iter()
        .filter(|spec| {
            spec.has_keys() && spec.family() != Family::Internal && !spec.flags.contains(Flags::PUBSUB)
        })
        .map(|spec| (spec.name, &*format!("command:{}", spec.name).leak()))
        .collect()
});

fn is_calm(stage: &Stage) -> bool {
    !DISTURBANCES.iter().any(|feature| stage.has(*feature))
}

/// What the testers of a seed use and expect. Each kind of report is off in some seeds, since writes then take other paths.
#[derive(Clone, Copy)]
struct Plan {
    has_changes: bool,
    has_tracking: bool,
    has_events: bool,
    has_feeds: bool,
    /// The share of the changes that stay until the end. Keys make a seed slower.
    kept_ppm: u32,
}

impl Plan {
    fn draw(stage: &Stage, random: &mut Random) -> Plan {
        let has_any = |features: &[Feature]| features.iter().any(|feature| stage.has(*feature));
        let is_calm = is_calm(stage);
        Plan {
            has_changes: has_any(&CHANGES),
            has_tracking: random.chance(750_000),
            has_events: is_calm && random.chance(900_000),
            has_feeds: stage.has(Feature::Feeds),
            kept_ppm: if is_calm && !has_any(Feature::FOLLOWERS) { 50_000 } else { 400_000 },
        }
    }
}

pub(super) struct EveryCommand;

impl Theme for EveryCommand {
    fn draw_features(&self, random: &mut Random) -> Vec<Feature> {
        let mut features = Vec::new();
        if random.chance(500_000) {
            features.push(random.pick(&[Feature::Alter, Feature::Crashes]));
            features.push(random.pick(&DISTURBANCES));
        }
        let others =
            [(Feature::Storage, 400_000), (Feature::Standby, 120_000), (Feature::FollowedBackup, 120_000)];
        for (feature, ppm) in others {
            if random.chance(ppm) {
                features.push(feature);
            }
        }
        features
    }

    fn prepare(&self, swarm: &mut Swarm, stage: &mut Stage, random: &mut Random) {
        // Feeds are added only now, so that they are never small.
        if random.chance(750_000) {
            stage.features.push(Feature::Feeds);
        }
        stage.replications = Replication::LINEARIZABLE.to_vec();
        stage.keyspaces.truncate(3);
        stage.keyspaces.push(Keyspace::new("s5", 1, Class::Linearizable));
        swarm.nodes = if stage.has(Feature::Move) { 4 } else { 3 };
        let is_calm = is_calm(stage);
        swarm.safety_ns = if is_calm { 2 * SECOND_NS } else { 3 * SECOND_NS };
        // Busy nodes take many commands in a batch. That makes a seed cheaper, and lets the commands last as long as the faults.
        swarm.step_ns = if is_calm { MILLISECOND_NS } else { 2 * MILLISECOND_NS };
        if stage.has(Feature::Crashes) {
            let mut faults: Vec<_> = swarm.faults.iter().collect();
            faults.extend([FaultKind::Crash, FaultKind::CrashAll]);
            swarm.faults = FaultSet::of(&faults);
        }
    }

    fn add_clients(&self, clients: &mut SwarmClients, stage: &Shared, random: &mut Random) {
        let plan = Plan::draw(&stage.borrow(), random);
        let mut names: Vec<&str> = COUNTER_OF.keys().copied().filter(|name| FORMS.has(name)).collect();
        random.shuffle(&mut names);
        names.truncate(COMMANDS_PER_SEED);
        names.extend(COMMON);
        let agenda = Rc::new(RefCell::new(Agenda { names, ..Agenda::default() }));
        for index in 0..TESTERS {
            let sets_up = index == 0;
            let tester = Tester::start(stage, plan, Rc::clone(&agenda), sets_up, random.fork());
            add(clients, Some(tester));
        }
    }

    fn configure(&self, setup: &mut SwarmSetup, _: &mut Random) {
        for (options, _) in &mut setup.configs {
            // With so many writes, the smaller limits would have the nodes write checkpoints all the time.
            options.config.checkpoint_after_bytes = 40_000;
            options.memory_budget_bytes = None;
        }
        // A stalled job or a full disk would replace a leader.
        for disk in &mut setup.disks {
            disk.workers = disk.workers.punctual().with_parts_of_at_least(PART_BYTES_MIN);
            disk.full_during_ns = 0..0;
        }
    }

    fn counters(&self) -> Vec<&'static str> {
        COUNTER_OF.values().copied().chain(CHECKED).collect()
    }
}
