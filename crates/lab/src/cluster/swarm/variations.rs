//! Choices that each have a generator of their own, so that a new one leaves the seeds without it as they are.

use keypact_simulator::Random;

#[derive(Clone, Copy, Default)]
pub(super) struct Variations {
    /// Whether the seed has the workload of panics.
    pub(super) has_panics: bool,
    /// The seed is focused on disks that stay slow.
    pub(super) has_slow_disks: bool,
    /// After its mixed faults, the cluster must serve during one that stays.
    pub(super) ends_with_probes: bool,
    /// Whether it has the workload of definitions.
    pub(super) has_definitions: bool,
    /// Small feeds, copies and recoveries take the path of those that do not fit in memory.
    pub(super) spills_buffers: bool,
    /// The cluster version at which an upgrade begins.
    pub(super) released_version: u32,
    /// Documents and queries also panic, time out, exceed limits and need a second round.
    pub(super) strains_search: bool,
    /// The workload of documents is joined by that of temporary indexes.
    pub(super) has_temporaries: bool,
    /// Disk keyspaces get collections that leave memory in runs of pages.
    pub(super) has_backlogs: bool,
    /// If the seed has several databases, scripts select them.
    pub(super) has_selections: bool,
}

impl Variations {
    pub(super) fn draw(random: &Random) -> Variations {
        // Any distinct salts would do. These spare the recorded seeds of the injected bugs that are rarely caught.
        let chance = |salt: u64, ppm| Random::new(random.clone().bits() ^ salt).chance(ppm);
        let older_version = if chance(930, 500_000) { 4 } else { 3 };
        Variations {
            has_panics: chance(166, 200_000),
            has_slow_disks: chance(1775, 80_000),
            ends_with_probes: chance(2207, 500_000),
            has_definitions: chance(127, 300_000),
            spills_buffers: chance(901, 200_000),
            released_version: if chance(1810, 400_000) { 5 } else { older_version },
            strains_search: chance(1021, 500_000),
            has_temporaries: chance(139, 700_000),
            has_backlogs: chance(79, 400_000),
            has_selections: chance(162, 500_000),
        }
    }

    /// Whether probes check that the cluster serves during a fault that stays.
    pub(super) fn has_probes(self) -> bool {
        self.has_slow_disks || self.ends_with_probes
    }
}
