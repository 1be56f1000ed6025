//! Scenario `swarm`: each seed draws a random subset of all [`workloads`], [`operations`], [`followers`] and faults, and runs them together.
//!
//! This is swarm testing (Groce et al., 2012). A feature that is always on can keep another from reaching a state, and with random subsets
//! every pair of features meets, sometimes undisturbed by the rest. All clients use the same few keyspaces, so that an operation hits the
//! partitions that the workloads are using. The [`stage`] tells them what they may expect, and [`features`] counts the pairs.
//!
//! A seed's cluster is a [`plan`] with [`faults`] and [`settings`]. The [`presets`] are fixed choices of those, each with its own clients.
//!
//! To add a feature, give it a row in [`features`], write its workload or operation, and add its clients in [`assemble_clients`].

mod clocks;
mod conditions;
mod director;
mod faults;
mod features;
mod followers;
pub(super) mod gateways;
mod health;
mod injected;
mod layouts;
mod open_resets;
mod operations;
pub(super) mod plan;
pub(crate) mod presets;
pub(super) mod settings;
mod snapshot;
mod stage;
mod themes;
mod variations;
mod workloads;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::LazyLock;

use keypact_checker::DeliveryOrder;
use keypact_simulator::{
    Counters, FaultKind, FaultSet, Judged, MILLISECOND_NS, Random, SECOND_NS, Scenario, Setup, Swarm,
    Violation, World,
};

use self::clocks::ClockWatch;
use self::conditions::ConditionWatch;
use self::director::SwarmDirector;
pub use self::features::PAIR_PREFIX;
use self::features::{CLOCK_FAULTS, Feature};
use self::followers::{FollowedBackup, Import, Operator, Standby};
use self::health::HealthWatch;
use self::injected::FaultWatch;
use self::open_resets::ResetWatch;
use self::operations::{Backups, Changes, DelayedFrames, Probes, Resets, SlowNode, StandingFault, Stops};
use self::plan::{Plan, add_observer, loses_disks};
use self::settings::{Setting, side_generator};
use self::stage::{Class, IMPORTED_DATABASE, Keyspace, Shared, Stage};
use self::themes::{CueWatch, Theme};
use self::workloads::{
    Announcements, Backlogs, Bank, COMMAND_TIMEOUT_MS, Cursors, Deadlines, Definitions, Documents, Evictions,
    Filters, Histories, Mirrors, Panics, Queues, Quotas, Resends, Revisions, Revocations, Selections,
    StopWatch, Temporaries, Users,
};
use super::caching::{CachedKeyspace, CachingWorkload};
use super::keyspace::Replication;
use super::regions::geography::Geography;
use super::topics::{Settings, TopicWorkload};
use super::{ClusterProcess, ClusterWatch, DAMAGE};
use crate::clients::{Driver, Mix, Workload};
use crate::node::front;

type SwarmClients = Mix<SwarmDirector, ClusterProcess>;
type SwarmObserver = (
    ClusterWatch,
    ((FaultWatch, ClockWatch), ((ConditionWatch, ResetWatch), (StopWatch, (CueWatch, HealthWatch)))),
);
type SwarmSetup = Setup<ClusterProcess, SwarmClients, SwarmObserver>;
type SwarmWorld = World<ClusterProcess, SwarmClients, SwarmObserver>;

const HOUR_MS: u64 = 3_600_000;
/// A backup whose client has vanished delays moves for two minutes.
const ABANDONED_BACKUP_NS: u64 = 130 * SECOND_NS;

/// The counters of checks that must have had something to check.
const CHECKED: &[&str] = &[
    "repair-spooled",
    "served-on-slow-disks",
    "command-resent",
    "background-work-paused",
    "backup-read-checked",
    "backup-total-checked",
    "reset-checked",
    "catalog-compared",
    "revision-queried",
    "temporary-index-expired",
    "poisoned-query-answered",
    "query-timed-out",
    "cursor-read-to-end",
    "queue-drained",
    "backlog-checked",
    "selected-database-checked",
    "mirror-compared",
    "cached-value-confirmed",
    "cache-size-checked",
    "feed-file-replaced",
    "feed-filtered",
    "transaction-denied",
    "feed-bytes-read-from-disk",
    "feed-bytes-fetched",
];

static SOMETIMES: LazyLock<Vec<&'static str>> = LazyLock::new(|| {
    features::counter_names()
        .chain(CHECKED.iter().copied())
        .chain(Definitions::COUNTERS)
        .chain(followers::COUNTERS)
        .chain(front::COUNTERS)
        .chain(themes::counter_names())
        .collect()
});

#[derive(Clone, Copy, Debug)]
pub(crate) struct SwarmScenario;

/// Where a seed has the first feature, it mostly gets the second too, without which the first would have little to disturb.
const COMPANIONS: [(Feature, Feature); 5] = [
    (Feature::WrongClock, Feature::KeyDeadlines),
    (Feature::WrongClock, Feature::Alter),
    (Feature::DelayedFrames, Feature::Pipelines),
    (Feature::Backup, Feature::Transactions),
    (Feature::Blocking, Feature::Move),
];

/// Sets of features that meet only after a long sequence of steps, which further operations and faults would nearly always interrupt.
/// A *focused* seed has one of these sets and one more workload, linearizable keyspaces only on Raft, and none of the simulator's faults.
const FOCUSES: [&[Feature]; 3] = [
    &[Feature::Swap],
    &[Feature::WrongClock, Feature::KeyDeadlines, Feature::Alter],
    &[Feature::DelayedFrames, Feature::Pipelines],
];
const FOCUSED_PPM: u32 = 150_000;
/// A follower makes a seed much slower, so each is rarer than the other features.
const FOLLOWER_PPM: u32 = 120_000;
const LATER_WORKLOAD_PPM: u32 = 200_000;
/// A slow node makes a seed last until its breaker has closed again.
const SLOW_NODE_PPM: u32 = 100_000;
/// Of the seeds with feeds, these have such small ones that readers depend on the changes on disk. They also alter keyspaces, so
/// that retired logs are among those.
const SMALL_FEEDS_PPM: u32 = 350_000;

/// Short timeouts and small limits.
const SMALL_LIMITS: [Setting; 7] = [
    Setting::CheckpointAfterBytes(&[4_000, 40_000]),
    Setting::MemoryBudgetBytes(&[None, None, None, Some(16_000)]),
    Setting::QuiesceAfterMs(&[100]),
    Setting::FewHeartbeats { default_ppm: 100_000, quiesce_after_ms: 100 },
    Setting::ShortTimeouts,
    Setting::ShortScanLease,
    Setting::CommandTimeoutMs(COMMAND_TIMEOUT_MS),
];

fn draw_focus(has_slow_disks: bool, random: &mut Random) -> Vec<Feature> {
    let mut features = if has_slow_disks { Vec::new() } else { random.pick(&FOCUSES).to_vec() };
    features.push(random.pick(Feature::WORKLOADS));
    features
}

/// Draws the workloads, the operations, and those faults that the simulator does not inject itself.
fn draw_features(random: &mut Random) -> Vec<Feature> {
    // A generator of their own leaves the seeds without a follower or a later workload as they are, whatever changes here.
    let mut own = side_generator(random, 1);
    let mut features: Vec<Feature> =
        Feature::FOLLOWERS.iter().copied().filter(|_| own.chance(FOLLOWER_PPM)).collect();
    features.push(random.pick(Feature::WORKLOADS));
    features.extend(Feature::LATER_WORKLOADS.iter().filter(|_| own.chance(LATER_WORKLOAD_PPM)));
    let rare = [
        (Feature::WrongClock, 250_000),
        (Feature::DelayedFrames, 250_000),
        (Feature::Regions, 60_000),
        (Feature::Edges, 60_000),
    ];
    let common = Feature::WORKLOADS.iter().chain(Feature::OPERATIONS).map(|feature| (*feature, 300_000));
    for (feature, ppm) in common.chain(rare) {
        if random.chance(ppm) {
            features.push(feature);
        }
    }
    let has_geography = features.contains(&Feature::Regions) || features.contains(&Feature::Edges);
    let is_slow = side_generator(random, 2).chance(SLOW_NODE_PPM);
    if is_slow && !has_geography {
        features.push(Feature::SlowNode);
    }
    for (feature, companion) in COMPANIONS {
        if features.contains(&feature) && random.chance(500_000) {
            features.push(companion);
        }
    }
    features
}

/// Draws the [broad](faults::BROAD) faults in a shorter run, and the stage without its keyspaces.
fn draw_faults(features: Vec<Feature>, is_focused: bool, random: &mut Random) -> (Swarm, Stage) {
    let mut swarm = faults::BROAD.draw(random).swarm;
    if is_focused {
        swarm = Swarm { liveness_ns: swarm.liveness_ns, ..Swarm::calm(swarm.nodes) };
    }
    let mut stage = Stage { features, ..Stage::default() };
    // TCP loses no request or push from the middle of a connection.
    swarm.faults = swarm.faults.without(FaultSet::of(&[FaultKind::ClientLoss]));
    swarm.client_loss_ppm = 0;
    if loses_disks(&swarm) && random.chance(500_000) {
        add_faults(&mut swarm, &[FaultKind::Skew, FaultKind::SlowDisk]);
    }
    if stage.has(Feature::WrongClock) {
        stage.clock_error_ms =
            random.between(2 * HOUR_MS, 5 * HOUR_MS).cast_signed() * random.pick(&[1, 1, -1]);
        // Only a minority of the clocks may be wrong.
        swarm.faults = swarm.faults.without(FaultSet::of(&[FaultKind::Jump]));
    }
    if stage.has(Feature::Regions) || stage.has(Feature::Edges) {
        let geography = stage.geography.insert(Geography::draw(random).within(30 * MILLISECOND_NS));
        swarm.nodes = geography.nodes().count();
        swarm.faults = swarm.faults.without(DAMAGE);
    } else if is_focused {
        // With five nodes, a partition's majority can be a minority of the catalog.
        swarm.nodes = if stage.has(Feature::Swap) { 5 } else { 3 };
    } else if !loses_disks(&swarm) {
        let sizes: &[usize] = if stage.has(Feature::Swap) { &[3, 4, 5, 5] } else { &[3, 3, 4, 4, 5] };
        swarm.nodes = if random.chance(30_000) { 9 } else { random.pick(sizes) };
    }
    // Operations need several partitions at once, and a short run must leave them time for that.
    swarm.fault_gap_ns = swarm.fault_gap_ns.clamp(SECOND_NS / 2, 2 * SECOND_NS);
    swarm.loss_ppm = swarm.loss_ppm.min(20_000);
    swarm.crash_after_send_ppm /= 5;
    swarm.safety_ns = if is_focused { 7 * SECOND_NS } else { random.between(3 * SECOND_NS, 6 * SECOND_NS) };
    if stage.has_any(&[Feature::Backup, Feature::Restore]) || stage.has_any(Feature::FOLLOWERS) {
        swarm.liveness_ns += ABANDONED_BACKUP_NS;
    }
    stage.nodes = swarm.nodes as u64;
    stage.loses_disks = loses_disks(&swarm);
    add_clock_faults(&mut swarm, &mut stage, random);
    stage.clocks_jump = swarm.faults.has(FaultKind::Jump);
    // With skew, every clock is off by up to a second in either direction. Otherwise only the skew bound applies.
    stage.time_error_ms = if swarm.faults.has(FaultKind::Skew) { 2_000 } else { 500 };
    stage.are_clocks_right =
        !stage.has(Feature::WrongClock) && swarm.faults.and(CLOCK_FAULTS) == FaultSet::NONE;
    stage.replications = vec![Replication::Raft, Replication::Raft];
    if !is_focused {
        stage.replications.push(Replication::Synchronous);
        // Other faults can shorten a chain to the one member whose disk is then damaged.
        if !stage.loses_disks {
            stage.replications.push(Replication::Chain);
        }
    }
    (swarm, stage)
}

fn add_faults(swarm: &mut Swarm, added: &[FaultKind]) {
    let kinds: Vec<FaultKind> = swarm.faults.iter().chain(added.iter().copied()).collect();
    swarm.faults = FaultSet::of(&kinds);
}

/// Adds the faults under which the cluster's time matters most. The generator is left as it is.
fn add_clock_faults(swarm: &mut Swarm, stage: &mut Stage, random: &Random) {
    let is_drawn = side_generator(random, 1).chance(600_000);
    if stage.has(Feature::WrongClock) {
        stage.has_outage = is_drawn
            && stage.has(Feature::KeyDeadlines)
            && !stage.loses_disks
            && !stage.has(Feature::SlowNode);
        if stage.has_outage {
            swarm.safety_ns += Deadlines::OUTAGE_NS;
        }
    } else if is_drawn && stage.has(Feature::FollowedBackup) {
        add_faults(swarm, &[FaultKind::Skew]);
    }
}

fn draw_keyspaces(stage: &Stage, random: &mut Random) -> Vec<Keyspace> {
    let mut keyspaces =
        Vec::from(["default", "s1", "s2"].map(|name| Keyspace::new(name, 0, Class::Linearizable)));
    if stage.has(Feature::Adopt) && random.chance(500_000) {
        keyspaces[2].leave();
    }
    if stage.has(Feature::Eviction) || random.chance(200_000) {
        keyspaces.push(Keyspace::new("s3", 0, Class::Cache));
    }
    if random.chance(if stage.has(Feature::WrongClock) { 850_000 } else { 400_000 }) {
        keyspaces.push(Keyspace::new("s4", 0, Class::Convergent));
    }
    if stage.has(Feature::Swap) || random.chance(100_000) {
        keyspaces.extend([
            Keyspace::new("s5", 1, Class::Linearizable),
            Keyspace::new("s6", 2, Class::Linearizable),
        ]);
    }
    if stage.has(Feature::Import) {
        keyspaces.push(Keyspace::new("s7", IMPORTED_DATABASE, Class::Imported));
    }
    keyspaces
}

/// Draws the features, faults and keyspaces.
fn draw_stage(theme: Option<&dyn Theme>, random: &mut Random) -> (Swarm, Stage) {
    let mut variations = variations::Variations::draw(random);
    variations.has_slow_disks &= theme.is_none();
    // A script in two databases locks their partitions. On slow disks that takes seconds, for which the probes' bounds do not allow.
    variations.has_selections &= theme.is_none() && !variations.has_slow_disks;
    let is_focused = random.chance(FOCUSED_PPM) || variations.has_slow_disks || theme.is_some();
    let features = match theme {
        Some(theme) => theme.draw_features(random),
        None if is_focused => draw_focus(variations.has_slow_disks, random),
        None => draw_features(random),
    };
    let (mut swarm, mut stage) = draw_faults(features, is_focused, random);
    stage.variations = variations;
    if !is_focused {
        if variations.has_panics {
            stage.features.push(Feature::Panics);
        }
        if variations.has_definitions {
            stage.features.push(Feature::Definitions);
        }
        gateways::draw(&mut swarm, &mut stage, random);
    }
    stage.has_small_feeds = stage.has(Feature::Feeds) && side_generator(random, 1).chance(SMALL_FEEDS_PPM);
    if stage.has_small_feeds && !stage.has(Feature::Alter) {
        stage.features.push(Feature::Alter);
    }
    stage.variations.ends_with_probes &= !is_focused && StandingFault::can_follow(&stage);
    if variations.has_slow_disks {
        // With `default`, every linearizable replication then meets the slow disks.
        stage.first_replications = [(1, Replication::Chain), (2, Replication::Synchronous)].into();
    }
    stage.keyspaces = draw_keyspaces(&stage, random);
    if let Some(theme) = theme {
        theme.prepare(&mut swarm, &mut stage, random);
        stage.nodes = swarm.nodes as u64;
    }
    stage.are_links_ordered = swarm.ordered && swarm.reorder_ppm == 0 && swarm.duplicate_ppm == 0;
    (swarm, stage)
}

/// Clients that cache the keys of one database.
fn draw_caching(stage: &Stage, random: &mut Random) -> CachingWorkload {
    let at = stage.pick(|keyspace| keyspace.class != Class::Imported, random).expect("`default` is one");
    let database = stage.keyspaces[at].database;
    let local = stage.keyspaces.iter().filter(|keyspace| keyspace.database == database);
    let mut keyspaces = Vec::new();
    for keyspace in local {
        let holds_hashes = keyspace.class == Class::Linearizable && random.chance(250_000);
        keyspaces.push(CachedKeyspace::existing(&keyspace.prefix, holds_hashes));
    }
    random.shuffle(&mut keyspaces);
    keyspaces.truncate(2);
    CachingWorkload::new(database, keyspaces, 1, 2)
}

fn add<W: Workload + 'static>(clients: &mut SwarmClients, workload: Option<W>) {
    if let Some(workload) = workload {
        clients.add(Driver::new(workload).closing_connections());
    }
}

/// Adds the clients of each feature that the seed has drawn. Their order decides their numbers, and so what every seed does.
fn assemble_clients(stage: Stage, theme: Option<&dyn Theme>, random: &mut Random) -> SwarmClients {
    keypact_data::containment::injected::allow();
    let caching = stage.has(Feature::Tracking).then(|| draw_caching(&stage, random));
    let shared: Shared = Rc::new(RefCell::new(stage));
    let director = SwarmDirector::new(&shared, random);
    let mut clients = Mix::new(Driver::new(director).closing_connections());
    add_workloads(&mut clients, &shared, caching, random);
    add_operations(&mut clients, &shared, random);
    add_continuous_copies(&mut clients, &shared, random);
    add_later_workloads(&mut clients, &shared, random);
    match theme {
        Some(theme) => theme.add_clients(&mut clients, &shared, random),
        None => add_variations(&mut clients, &shared),
    }
    clients
}

fn draw_topics(stage: &Stage, random: &mut Random) -> TopicWorkload {
    let settings = Settings {
        clients_per_topic: 4,
        think_max_ns: 400 * MILLISECOND_NS,
        retains_all: false,
        loses_disks: stage.loses_disks,
    };
    TopicWorkload::new(settings, &[random.pick(&DeliveryOrder::ALL)])
}

fn add_workloads(
    clients: &mut SwarmClients,
    shared: &Shared,
    caching: Option<CachingWorkload>,
    random: &mut Random,
) {
    let has = |feature| shared.borrow().has(feature);
    let has_any = |features| shared.borrow().has_any(features);
    let stage = || Shared::clone(shared);
    add(clients, has_any(Histories::FEATURES).then(|| Histories::new(stage())));
    add(clients, has(Feature::Blocking).then(|| Queues::of_lists(stage())));
    add(clients, has(Feature::Groups).then(|| Queues::of_streams(stage())));
    add(clients, has(Feature::Transactions).then(|| Bank::new(stage())));
    add(clients, has_any(Deadlines::FEATURES).then(|| Deadlines::new(stage())));
    add(clients, has(Feature::Eviction).then(|| Evictions::new(stage())));
    add(clients, caching);
    add(clients, has(Feature::Feeds).then(|| Mirrors::new(stage(), random)));
    add(clients, has(Feature::Topics).then(|| draw_topics(&shared.borrow(), random)));
    add(clients, has(Feature::Users).then(|| Users::new(stage())));
}

fn add_operations(clients: &mut SwarmClients, shared: &Shared, random: &mut Random) {
    let has = |feature| shared.borrow().has(feature);
    let has_any = |features| shared.borrow().has_any(features);
    let stage = || Shared::clone(shared);
    add(clients, has_any(Changes::FEATURES).then(|| Changes::new(stage())));
    add(clients, has_any(Resets::FEATURES).then(|| Resets::new(stage())));
    add(clients, has_any(&[Feature::Backup, Feature::Restore]).then(|| Backups::new(stage())));
    add(clients, has_any(&[Feature::PlannedStop, Feature::Upgrade]).then(|| Stops::new(stage(), random)));
    add(clients, has(Feature::DelayedFrames).then(|| DelayedFrames::new(stage())));
    let standing_faults = StandingFault::of_variations(&shared.borrow(), random);
    add(clients, Probes::new(stage(), standing_faults));
    add(clients, has(Feature::SlowNode).then(|| SlowNode::new(stage())));
}

fn add_later_workloads(clients: &mut SwarmClients, shared: &Shared, random: &mut Random) {
    let has = |feature| shared.borrow().has(feature);
    // Some workloads need the newest cluster version from the start.
    let has_without_upgrade = |feature| has(feature) && !has(Feature::Upgrade);
    let stage = || Shared::clone(shared);
    add(clients, has(Feature::Filters).then(|| Filters::new(stage())));
    add(clients, has(Feature::Announcements).then(|| Announcements::new(stage())));
    add(clients, has(Feature::Resends).then(|| Resends::new(stage())));
    add(clients, has(Feature::Quotas).then(|| Quotas::new(stage())));
    add(clients, has(Feature::Documents).then(|| Documents::new(stage(), random)));
    add(clients, has_without_upgrade(Feature::Documents).then(|| Revisions::new(stage())));
    add(clients, has_without_upgrade(Feature::Panics).then(|| Panics::new(stage(), random)));
    add(clients, has(Feature::Users).then(|| Revocations::new(stage())));
    add(clients, has_without_upgrade(Feature::Definitions).then(|| Definitions::new(stage())));
    add(clients, has_without_upgrade(Feature::Documents).then(|| Cursors::new(stage())));
}

/// Adds the workloads that join another one in some seeds. They need the newest cluster version from the start.
fn add_variations(clients: &mut SwarmClients, shared: &Shared) {
    let has = |feature| shared.borrow().has(feature);
    if has(Feature::Upgrade) {
        return;
    }
    let variations = shared.borrow().variations;
    // An edge takes no lease on the catalog, so it may not know a new index yet.
    let has_temporaries = variations.has_temporaries && has(Feature::Documents) && !has(Feature::Edges);
    add(clients, has_temporaries.then(|| Temporaries::new(Shared::clone(shared))));
    let has_backlogs = variations.has_backlogs && has(Feature::Storage);
    add(clients, has_backlogs.then(|| Backlogs::new(Shared::clone(shared))));
    add(clients, Selections::new(Shared::clone(shared)).filter(|_| variations.has_selections));
}

fn add_continuous_copies(clients: &mut SwarmClients, shared: &Shared, random: &mut Random) {
    let has = |feature| shared.borrow().has(feature);
    let stage = || Shared::clone(shared);
    add(clients, has(Feature::FollowedBackup).then(|| Operator::new(stage(), FollowedBackup::new(), random)));
    add(clients, has(Feature::Standby).then(|| Operator::new(stage(), Standby::new(random), random)));
    add(clients, has(Feature::Import).then(|| Operator::new(stage(), Import::new(random), random)));
}

/// The settings that a seed's features and variations call for.
fn settings_of(stage: &Stage) -> Vec<Setting> {
    let mut settings = Vec::new();
    if stage.has(Feature::Gateways) {
        settings.push(Setting::Gateway);
    }
    if stage.has(Feature::Upgrade) {
        settings.push(Setting::OldRelease(stage.variations.released_version));
    }
    settings.extend([Setting::Workers, Setting::Relocations, Setting::ClockErrorMs(stage.clock_error_ms)]);
    // A bypassed node leaves fewer copies than a lost disk needs.
    if !stage.loses_disks {
        settings.push(Setting::FullDisk { ppm: 150_000 });
    }
    settings.push(Setting::FrontEnds);
    settings.extend(SMALL_LIMITS);
    if stage.variations.spills_buffers {
        settings.push(Setting::SpilledBuffers);
    }
    settings.extend([Setting::FeedDisks, Setting::Yielding]);
    // A write in parts takes dozens of slow syncs, and its progress extends every deadline.
    if !stage.variations.has_slow_disks {
        settings.push(Setting::Staging);
    }
    settings.push(Setting::Spooling);
    if stage.has(Feature::Repairs) {
        settings.push(Setting::Repairs);
    }
    if stage.has(Feature::Storage) && !stage.has(Feature::Upgrade) {
        settings.push(Setting::Residency);
    }
    settings
}

/// Records the settings under which a fault of one keyspace may fail the commands of any other.
fn couple_by_settings(stage: &mut Stage, setup: &SwarmSetup) {
    // One partition's log or copy can fill a small budget, and all writes then wait.
    let has_small_budget = setup.configs.iter().any(|(options, _)| options.memory_budget_bytes.is_some());
    // Old releases do not resend every write, so they have errors without a fault. Those need not stay within a changed keyspace.
    if has_small_budget || stage.has(Feature::Upgrade) {
        stage.faults.couplings.couple_all();
    }
}

/// Gives the nodes of a further cluster the same kind of limits as the seed's own.
fn draw_settings<C>(setup: &mut Setup<ClusterProcess, C, ClusterWatch>, random: &mut Random) {
    settings::apply(&SMALL_LIMITS, setup, random);
}

impl Scenario for SwarmScenario {
    type Process = ClusterProcess;
    type Clients = SwarmClients;
    type Observer = SwarmObserver;

    fn name(&self) -> &'static str {
        "swarm"
    }

    fn setup(&self, random: &mut Random) -> SwarmSetup {
        let theme = themes::draw(random);
        let (swarm, stage) = draw_stage(theme, random);
        let variations = stage.variations;
        let plan =
            Plan { geography: stage.geography.clone(), settings: settings_of(&stage), ..Plan::new(swarm) };
        let clients = assemble_clients(stage, theme, random);
        let stage = Shared::clone(clients.director().stage());
        let setup = plan.assemble(clients, random);
        let faults = FaultWatch::new(Shared::clone(&stage));
        let clocks = ClockWatch::new(Shared::clone(&stage), &setup.disks);
        let conditions = ConditionWatch(Shared::clone(&stage));
        let resets = ResetWatch::new(Shared::clone(&stage));
        let cues = CueWatch::new(Shared::clone(&stage));
        let health = HealthWatch::new(Shared::clone(&stage));
        let stops = StopWatch(Shared::clone(&stage));
        let mut setup =
            add_observer(setup, ((faults, clocks), ((conditions, resets), (stops, (cues, health)))));
        if let Some(theme) = theme {
            theme.configure(&mut setup, random);
        } else if variations.has_probes() {
            StandingFault::configure(&mut setup);
        }
        couple_by_settings(&mut stage.borrow_mut(), &setup);
        setup
    }

    /// The workloads have judged their histories by now.
    fn judge(&self, world: &SwarmWorld) -> Result<Judged, Violation> {
        Ok(crate::clients::judged(world.counters()))
    }

    fn count_run(&self, world: &SwarmWorld, counters: &mut Counters) {
        features::count_pairs(counters, world.faults());
    }

    fn sometimes(&self) -> &'static [&'static str] {
        &SOMETIMES
    }
}
