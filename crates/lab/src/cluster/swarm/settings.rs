//! The options and machines of a seed's nodes. Most settings make a state common that a few small keys would never reach.

use keypact_node::NodeOptions;
use keypact_simulator::{FaultKind, FaultSet, MILLISECOND_NS, Random, SECOND_NS, Setup, Swarm};
use keypact_storage::WalOptions;

use super::gateways;
use super::plan::loses_disks;
use super::stage::SCAN_LEASE_NS;
use crate::cluster::relocations::CopyPace;
use crate::cluster::{AimedFaults, ClusterProcess};
use crate::node::disk::NodeDisk;
use crate::node::front::FrontModel;
use crate::node::workers::WorkerModel;

const YIELDING_PPM: u32 = 200_000;
const YIELDING_COST_FACTOR: u64 = 500;
const STAGING_PPM: u32 = 120_000;
const SPOOLING_PPM: u32 = 200_000;

/// One choice about all nodes. Where it lists values, each seed picks one of them.
///
/// Settings draw from the seed's generator in the order of their list, so a new order changes what every seed does.
#[derive(Clone, Copy, Debug)]
pub(in crate::cluster) enum Setting {
    CheckpointAfterBytes(&'static [usize]),
    LogLimitBytes(&'static [u64]),
    SegmentBytes(u64),
    /// A small budget forces checkpoints, paces writes, and leaves no space to load a snapshot beside the old data.
    MemoryBudgetBytes(&'static [Option<u64>]),
    QuiesceAfterMs(&'static [u64]),
    QuiesceAllAboveGroups(&'static [usize]),
    CommandTimeoutMs(u64),
    /// Nodes soon give up on a command that they hold or have forwarded.
    ShortTimeouts,
    /// An abandoned scan delays the end of a relocation only briefly.
    ShortScanLease,
    /// Heartbeats are much of a seed's cost, so only `default_ppm` of the seeds have as many as the defaults send.
    FewHeartbeats {
        default_ppm: u32,
        quiesce_after_ms: u64,
    },
    /// Draws which commands become jobs, and how long those take.
    Workers,
    /// The same, except in a seed without faults, because a stalled job is one.
    WorkersUnderFaults,
    /// Every command becomes a slow job. This must follow [`Setting::Workers`].
    SlowJobs,
    /// Draws how fast relocations copy, and which faults aim at them.
    Relocations,
    /// The last node is a gateway.
    Gateway,
    /// In half of the seeds that can spare it, the last node joins later.
    Joiner,
    /// Five nodes are in two regions. A node without a replica then sends stale reads to its neighbor, which need not lead.
    TwoRegions,
    /// All nodes begin with the release that has this cluster version.
    OldRelease(u32),
    /// One seed in four is in a rolling upgrade from a version between 2 and 5, which ends when its first node restarts.
    RollingUpgrade,
    /// One node's clock is ahead by this much.
    ClockErrorMs(i64),
    /// In this share of the seeds, all clocks are set back together, so that the partitions rebase their times.
    ClocksSetBack {
        ppm: u32,
    },
    /// In this share of the seeds, one disk is full for a while.
    FullDisk {
        ppm: u32,
    },
    /// So many times, a disk is full for a while. No disk is in a seed that loses one.
    FullDisks(&'static [usize]),
    /// Every node runs behind its front end. This must follow the settings that fill disks.
    FrontEnds,
    /// Damaged files are repaired.
    Repairs,
    /// Small feeds, copies and recoveries take the path of those that do not fit in memory.
    SpilledBuffers,
    /// Each node has its own memory for the values of disk keyspaces, so that replicas differ in what they keep there.
    Residency,
    /// Nodes have disk space for the changes of named readers. In half of the seeds, some have too little and depend on the others.
    FeedDisks,
    /// In some seeds, background work is charged so much more than it takes that a few keys yield to the clients.
    Yielding,
    /// In some seeds, leaders log the longer writes in several entries, as they do with large values.
    Staging,
    /// In some seeds, gossip repairs of a few keys take the path of those that do not fit in memory.
    Spooling,
}

pub(super) fn apply<C, O>(
    settings: &[Setting],
    setup: &mut Setup<ClusterProcess, C, O>,
    random: &mut Random,
) {
    let mut nodes = Nodes { swarm: &setup.swarm, configs: &mut setup.configs, disks: &mut setup.disks };
    for setting in settings {
        nodes.apply(*setting, random);
    }
}

/// A generator that leaves the seed's own as it is, so that a rare choice does not alter the seeds without it.
/// Choices with different depths are independent.
pub(super) fn side_generator(random: &Random, depth: usize) -> Random {
    let mut side = random.clone();
    for _ in 0..depth {
        side = side.fork();
    }
    side
}

/// The parts of a set-up that settings read and change.
struct Nodes<'a> {
    swarm: &'a Swarm,
    configs: &'a mut [(NodeOptions, WalOptions)],
    disks: &'a mut [NodeDisk],
}

impl Nodes<'_> {
    fn apply(&mut self, setting: Setting, random: &mut Random) {
        match setting {
            Setting::CheckpointAfterBytes(values) => {
                self.pick_option(values, random, |options| &mut options.config.checkpoint_after_bytes);
            }
            Setting::LogLimitBytes(values) => {
                self.pick_option(values, random, |options| &mut options.log_limit_bytes);
            }
            Setting::SegmentBytes(bytes) => {
                self.configs.iter_mut().for_each(|(_, wal)| wal.segment_bytes = bytes)
            }
            Setting::MemoryBudgetBytes(values) => {
                self.pick_option(values, random, |options| &mut options.memory_budget_bytes);
            }
            Setting::QuiesceAfterMs(values) => {
                self.pick_option(values, random, |options| &mut options.quiesce_after_ms);
            }
            Setting::QuiesceAllAboveGroups(values) => {
                self.pick_option(values, random, |options| &mut options.quiesce_all_above_groups);
            }
            Setting::CommandTimeoutMs(ms) => self.configure(|options| options.command_timeout_ms = ms),
            Setting::ShortTimeouts => self.shorten_timeouts(),
            Setting::ShortScanLease => self.configure(|options| options.scan_lease_ns = SCAN_LEASE_NS),
            Setting::FewHeartbeats { default_ppm, quiesce_after_ms } => {
                self.draw_heartbeats(default_ppm, quiesce_after_ms, random);
            }
            Setting::WorkersUnderFaults if self.swarm.faults == FaultSet::NONE => {}
            Setting::Workers | Setting::WorkersUnderFaults => {
                WorkerModel::draw(self.swarm, random).install(self.disks)
            }
            Setting::SlowJobs => self.equip(|disk| disk.workers = disk.workers.with_slow_jobs()),
            Setting::Relocations => self.draw_relocations(random),
            Setting::Gateway => self.add_gateway(),
            Setting::Joiner => self.draw_joiner(random),
            Setting::TwoRegions => self.place_in_two_regions(),
            Setting::OldRelease(version) => self.install_release(version),
            Setting::RollingUpgrade => self.draw_rolling_upgrade(random),
            Setting::ClockErrorMs(error_ms) => self.pick_disk(random).clock_error_ms = error_ms,
            Setting::ClocksSetBack { ppm } => self.draw_clocks_set_back(ppm, random),
            Setting::FullDisk { ppm } => self.draw_full_disk(ppm, random),
            Setting::FullDisks(counts) => self.draw_full_disks(counts, random),
            Setting::FrontEnds => self.add_front_ends(),
            Setting::Repairs => self.equip(|disk| disk.is_repaired = true),
            Setting::SpilledBuffers => self.configure(|options| options.resident_buffer_bytes = Some(0)),
            Setting::Residency => self.draw_residency(random),
            Setting::FeedDisks => self.draw_feed_disks(&mut side_generator(random, 2)),
            Setting::Yielding => self.draw_yielding(&mut side_generator(random, 3)),
            Setting::Staging => self.draw_staging(&mut side_generator(random, 4)),
            Setting::Spooling => self.draw_spooling(&mut side_generator(random, 5)),
        }
    }

    /// Changes the options of every node.
    fn configure(&mut self, mut change: impl FnMut(&mut NodeOptions)) {
        self.configs.iter_mut().for_each(|(options, _)| change(options));
    }

    /// Changes the machine of every node.
    fn equip(&mut self, change: impl FnMut(&mut NodeDisk)) {
        self.disks.iter_mut().for_each(change);
    }

    /// Gives an option the same value at every node. A single value takes no draw.
    fn pick_option<T: Copy>(
        &mut self,
        values: &[T],
        random: &mut Random,
        option: fn(&mut NodeOptions) -> &mut T,
    ) {
        let value = if let [only] = values { *only } else { random.pick(values) };
        self.configure(|options| *option(options) = value);
    }

    fn pick_disk(&mut self, random: &mut Random) -> &mut NodeDisk {
        let at = random.index(self.disks.len());
        &mut self.disks[at]
    }

    fn shorten_timeouts(&mut self) {
        self.configure(|options| {
            options.config.hold_ms = 800;
            options.config.forward_timeout_ms = 1_000;
        });
    }

    fn draw_heartbeats(&mut self, default_ppm: u32, quiesce_after_ms: u64, random: &mut Random) {
        if random.chance(default_ppm) {
            return;
        }
        self.configure(|options| {
            options.config.heartbeat_ms = 100;
            options.quiesce_after_ms = quiesce_after_ms;
            options.quiesce_all_above_groups = 0;
        });
    }

    fn draw_relocations(&mut self, random: &mut Random) {
        let pace = CopyPace::draw(random);
        let faults = AimedFaults::draw(self.swarm, random);
        self.configure(|options| pace.configure(options));
        self.equip(|disk| disk.aimed_faults = faults);
    }

    fn add_gateway(&mut self) {
        self.configure(gateways::configure);
        self.equip(|disk| disk.admits_gateways = true);
    }

    fn draw_joiner(&mut self, random: &mut Random) {
        let can_spare_node = self.swarm.nodes > 3 && !loses_disks(self.swarm);
        if !can_spare_node || !random.chance(500_000) {
            return;
        }
        let founders = self.swarm.nodes - 1;
        self.configure(|options| {
            options.config.founder = options.config.id.0 <= founders as u64;
            if options.config.founder {
                options.config.members.truncate(founders);
            }
        });
    }

    fn place_in_two_regions(&mut self) {
        if self.swarm.nodes != 5 {
            return;
        }
        self.configure(|options| {
            let region = if options.config.id.0 <= 3 { "us" } else { "eu" };
            options.location = options.location.clone().with_region(region);
        });
    }

    fn install_release(&mut self, version: u32) {
        self.disks.fill_with(|| NodeDisk::released(version, Some(version)));
        // A node with a corrupt disk stays down, and so prevents the upgrade.
        let can_upgrade = !self.swarm.faults.has(FaultKind::BitRot);
        self.equip(|disk| disk.must_upgrade = can_upgrade);
    }

    /// It replaces the disks, so it must precede the settings that change them.
    fn draw_rolling_upgrade(&mut self, random: &mut Random) {
        if !random.chance(250_000) {
            return;
        }
        let mut side = side_generator(random, 1);
        let older = side.pick(&[3, 4]);
        let recent = side.pick(&[older, older, 5]);
        let version = random.pick(&[2, 2, recent]);
        for (at, disk) in self.disks.iter_mut().enumerate() {
            *disk = NodeDisk::released(version, (at == 0).then_some(version));
        }
    }

    fn draw_clocks_set_back(&mut self, ppm: u32, random: &mut Random) {
        if !random.chance(ppm) {
            return;
        }
        let lasts_ms = random.between(4_000, 6_000);
        self.equip(|disk| {
            disk.clock_error_ms = 60_000;
            disk.clock_error_lasts_ms = lasts_ms;
        });
    }

    fn draw_full_disk(&mut self, ppm: u32, random: &mut Random) {
        if random.chance(ppm) {
            self.fill_disk(random);
        }
    }

    fn draw_full_disks(&mut self, counts: &[usize], random: &mut Random) {
        // A bypassed node leaves fewer copies than a lost disk needs.
        if loses_disks(self.swarm) {
            return;
        }
        for _ in 0..random.pick(counts) {
            self.fill_disk(random);
        }
    }

    /// Tells one node for a while that its disk is full.
    fn fill_disk(&mut self, random: &mut Random) {
        let disk = self.pick_disk(random);
        let start_ns = random.between(1, 4) * SECOND_NS;
        let length_ns = random.between(500, 4_000) * MILLISECOND_NS;
        disk.full_during_ns = start_ns..start_ns + length_ns;
    }

    fn add_front_ends(&mut self) {
        let expects_full_disk = self.disks.iter().any(|disk| !disk.full_during_ns.is_empty());
        self.equip(|disk| disk.front = Some(FrontModel { expects_full_disk }));
    }

    fn draw_residency(&mut self, random: &mut Random) {
        self.configure(|options| {
            options.resident_value_bytes = Some(random.pick(&[0, 0, 0, 16, 200, 1 << 20]));
            options.checkpoint_chunk_bytes = random.pick(&[512, 4_096, options.checkpoint_chunk_bytes]);
        });
    }

    fn draw_feed_disks(&mut self, random: &mut Random) {
        const AMPLE: u64 = 1 << 30;
        let sizes: &[u64] =
            if random.chance(500_000) { &[AMPLE] } else { &[0, 1, 1, 200 << 10, AMPLE, AMPLE, AMPLE] };
        self.configure(|options| options.feed_disk_bytes = random.pick(sizes));
    }

    fn draw_yielding(&mut self, random: &mut Random) {
        if random.chance(YIELDING_PPM) {
            self.configure(|options| options.background_cost_factor = YIELDING_COST_FACTOR);
        }
    }

    fn draw_staging(&mut self, random: &mut Random) {
        if random.chance(STAGING_PPM) {
            self.configure(|options| {
                options.large_value_bytes = 512 << 20;
                options.staging_above_bytes = random.pick(&[0, 80]);
                options.entry_part_bytes = random.pick(&[48, 256]);
            });
        }
    }

    fn draw_spooling(&mut self, random: &mut Random) {
        if random.chance(SPOOLING_PPM) {
            self.configure(|options| options.spooled_part_bytes = Some(random.pick(&[64, 200])));
        }
    }
}
