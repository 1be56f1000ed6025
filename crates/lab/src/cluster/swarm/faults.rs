//! The random faults of `swarm` and its presets.

use keypact_simulator::{
    FaultKind, FaultSet, Limits, MICROSECOND_NS, MILLISECOND_NS, Random, SECOND_NS, Swarm,
};

use super::plan::Plan;
use crate::cluster::DAMAGE;
use crate::cluster::keyspace::Replication;
use crate::cluster::regions::geography::Geography;

/// With at most this many nodes, the simulator damages only one disk.
const DAMAGED_NODES_MAX: usize = 4;

/// Faults that take nodes away, and so cause failovers.
pub(super) const OUTAGES: FaultSet =
    FaultSet::of(&[FaultKind::Partition, FaultKind::OneWay, FaultKind::Pause, FaultKind::Crash]);

/// Every kind of fault, in clusters of every size.
pub(super) const BROAD: FaultMix = FaultMix {
    nodes: &[3, 4, 4, 5, 5, 8],
    kinds: FaultSet::ALL.without(DAMAGE),
    safety_ns: (6 * SECOND_NS, 12 * SECOND_NS),
    fault_max_ns: 5 * SECOND_NS,
    profiles: &[
        (Profile::OneAtATime { kinds: OUTAGES, gap_ns: SECOND_NS / 2 }, 2),
        (Profile::DamagedDisk, 1),
        (Profile::IsolatedLeaders, 1),
        (Profile::Random, 4),
    ],
};

/// The limits within which seeds draw their nodes and faults.
#[derive(Debug)]
pub(super) struct FaultMix {
    /// The sizes of the cluster to choose from.
    pub(super) nodes: &'static [usize],
    /// The kinds of [`Profile::Random`].
    pub(super) kinds: FaultSet,
    /// The shortest and the longest time for which faults strike.
    pub(super) safety_ns: (u64, u64),
    pub(super) fault_max_ns: u64,
    /// Each profile has a weight, which decides its share of the seeds.
    pub(super) profiles: &'static [(Profile, usize)],
}

/// What the faults of one seed concentrate on.
#[derive(Clone, Copy, Debug)]
pub(super) enum Profile {
    /// A random subset of the mix's kinds.
    Random,
    /// No fault at all.
    Calm,
    /// Faults that do not overlap, and may last long enough for a failover.
    OneAtATime { kinds: FaultSet, gap_ns: u64 },
    /// One disk is lost or corrupted.
    DamagedDisk,
    /// Asynchronous leaders are cut off while they acknowledge writes, for long enough to be replaced.
    IsolatedLeaders,
}

impl FaultMix {
    pub(super) fn draw(&self, random: &mut Random) -> Plan {
        let limits = Limits {
            nodes: self.nodes.to_vec(),
            faults: self.kinds,
            safety_ns: self.safety_ns,
            liveness_ns: 40 * SECOND_NS,
            fault_max_ns: self.fault_max_ns,
            ..Limits::default()
        };
        let mut plan = Plan::new(Swarm::draw(&limits, random));
        // A cluster sends many more messages than one group, and needs some quiet to finish a change.
        plan.swarm.crash_after_send_ppm /= 20;
        plan.swarm.fault_gap_ns *= 3;
        let swarm = &mut plan.swarm;
        match self.draw_profile(random) {
            Profile::Random => {}
            Profile::Calm => *swarm = without_faults(swarm),
            Profile::OneAtATime { kinds, gap_ns } => {
                let may_damage_several =
                    kinds.and(DAMAGE) != FaultSet::NONE && swarm.nodes > DAMAGED_NODES_MAX;
                if !may_damage_several {
                    swarm.faults = kinds;
                    swarm.fault_gap_ns = gap_ns;
                    swarm.fault_max_ns = self.fault_max_ns;
                    swarm.active_max = 1;
                }
            }
            Profile::DamagedDisk => damage_disk(&mut plan, random),
            Profile::IsolatedLeaders => {
                *swarm = Swarm {
                    nodes: 3,
                    faults: FaultSet::of(&[FaultKind::Partition]),
                    fault_gap_ns: SECOND_NS / 2,
                    fault_max_ns: self.fault_max_ns,
                    active_max: 1,
                    safety_ns: 20 * SECOND_NS,
                    ..without_faults(swarm)
                };
                plan.replications.fill(Replication::Asynchronous);
            }
        }
        plan
    }

    fn draw_profile(&self, random: &mut Random) -> Profile {
        let weighted: Vec<Profile> = self
            .profiles
            .iter()
            .flat_map(|&(profile, weight)| std::iter::repeat_n(profile, weight))
            .collect();
        random.pick(&weighted)
    }
}

/// The same nodes and duration, on a network without faults.
fn without_faults(swarm: &Swarm) -> Swarm {
    Swarm { safety_ns: swarm.safety_ns, liveness_ns: swarm.liveness_ns, ..Swarm::calm(swarm.nodes) }
}

fn damage_disk(plan: &mut Plan, random: &mut Random) {
    let swarm = &mut plan.swarm;
    swarm.nodes = swarm.nodes.min(DAMAGED_NODES_MAX);
    let damage = random.pick(&[FaultKind::DiskLost, FaultKind::DiskLost, FaultKind::BitRot]);
    let is_only_fault = damage == FaultKind::DiskLost && random.chance(500_000);
    if is_only_fault {
        *swarm = without_faults(swarm);
        swarm.faults = FaultSet::of(&[damage]);
        swarm.fault_gap_ns = swarm.safety_ns / 2;
    } else {
        swarm.faults = FaultSet::of(&[damage, FaultKind::Crash, FaultKind::Partition, FaultKind::Pause]);
        swarm.fault_gap_ns = SECOND_NS;
        // Other faults can shorten a chain to the one member whose disk is then damaged.
        plan.replications.retain(|replication| *replication != Replication::Chain);
    }
}

/// The nodes and faults of a preset.
#[derive(Debug)]
pub(super) enum Faults {
    Mixed(FaultMix),
    /// [`BROAD`] in a smaller and shorter run. This share of the seeds is calm.
    Short {
        calm_ppm: u32,
    },
    /// The simulator injects none, because the clients cut the links themselves.
    CutLinks,
    /// The nodes are in several regions, whose outages the clients schedule. This share of the seeds has no other fault.
    RegionalOutages {
        calm_ppm: u32,
    },
}

impl Faults {
    pub(super) fn draw(&self, random: &mut Random) -> Plan {
        match self {
            Faults::Mixed(mix) => mix.draw(random),
            Faults::Short { calm_ppm } => draw_short(*calm_ppm, random),
            Faults::CutLinks => draw_network(random),
            Faults::RegionalOutages { calm_ppm } => draw_regions(*calm_ppm, random),
        }
    }
}

fn draw_short(calm_ppm: u32, random: &mut Random) -> Plan {
    let is_calm = random.chance(calm_ppm);
    let mut plan = Plan { is_calm, ..BROAD.draw(random) };
    let swarm = &mut plan.swarm;
    swarm.nodes = swarm.nodes.min(random.pick(&[3, 4, 5]));
    if is_calm {
        *swarm = Swarm { safety_ns: 3 * SECOND_NS, ..without_faults(swarm) };
    } else {
        // Clients need several partitions at once, and a short run must leave them time for that.
        swarm.fault_gap_ns = swarm.fault_gap_ns.max(SECOND_NS / 2);
        swarm.loss_ppm = swarm.loss_ppm.min(20_000);
        // Under faults, creating the keyspaces takes a few seconds.
        swarm.safety_ns = random.between(6, 8) * SECOND_NS;
    }
    plan
}

/// Draws only the nodes and delays. The simulator's fault phase has no length.
fn draw_network(random: &mut Random) -> Plan {
    Plan::new(Swarm {
        safety_ns: 0,
        liveness_ns: 60 * SECOND_NS,
        delay_spread_ns: random.pick(&[100, 2_000]) * MICROSECOND_NS,
        outlives_cut: random.chance(500_000),
        wire: random.chance(250_000),
        sync_ns: random.pick(&[200 * MICROSECOND_NS, 2 * MILLISECOND_NS]),
        ..Swarm::calm(random.pick(&[3, 3, 4, 5, 5]))
    })
}

fn draw_regions(calm_ppm: u32, random: &mut Random) -> Plan {
    let geography = Geography::draw(random);
    let is_calm = random.chance(calm_ppm);
    let liveness_ns = geography.stretch(40 * SECOND_NS, 400);
    let swarm = Swarm { safety_ns: 0, liveness_ns, ..Swarm::calm(geography.nodes().count()) };
    Plan { geography: Some(geography), is_calm, ..Plan::new(swarm) }
}
