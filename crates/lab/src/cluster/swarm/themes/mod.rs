//! Seeds that are devoted to one subject, which a random mix of features and faults would rarely reach or could not judge.
//!
//! A themed seed begins with three nodes, Raft keyspaces, no faults and no clients. Its [`Theme`] adds what it needs.

mod aimed;
mod availability;
mod backups;
mod builds;
mod commands;
mod cores;
mod extensions;
mod flushes;
mod hosts;
mod last_resort;
mod lasting;
mod listings;
mod model;
mod pauses;
mod power;
mod queries;
mod resources;
mod rounds;
mod sessions;
mod transfers;

use keypact_simulator::{Random, Swarm};

pub(super) use self::aimed::{Cue, CueWatch};
use super::features::Feature;
use super::stage::{Shared, Stage};
use super::{SwarmClients, SwarmSetup};

/// The steps of a seed's set-up that a theme can change, in the order in which they run.
pub(super) trait Theme {
    /// The ordinary workloads and operations that run beside the theme's own clients.
    fn draw_features(&self, _: &mut Random) -> Vec<Feature> {
        Vec::new()
    }

    /// Changes the nodes, faults, duration or keyspaces.
    fn prepare(&self, _: &mut Swarm, _: &mut Stage, _: &mut Random) {}

    fn add_clients(&self, _: &mut SwarmClients, _: &Shared, _: &mut Random) {}

    /// Changes the settings and machines of the nodes.
    fn configure(&self, _: &mut SwarmSetup, _: &mut Random) {}

    /// The coverage counters that a long run must reach.
    fn counters(&self) -> Vec<&'static str> {
        Vec::new()
    }
}

/// Each theme, with its percentage of the seeds.
const THEMES: [(&dyn Theme, u64); 8] = [
    (&commands::EveryCommand, 6),
    (&model::ExactReplies, 5),
    (&sessions::Sessions, 3),
    (&aimed::Aimed, 6),
    (&availability::Availability, 3),
    (&lasting::LastingFaults, 3),
    (&last_resort::LostMajority, 2),
    (&last_resort::DamagedFiles, 2),
];

/// Any salt would do. This one spares the recorded seeds of the injected bugs that are rarely caught.
const SALT: u64 = 375_902;
/// Each of these themes takes so many parts per million of the seeds that are left. It has its own salt, for the same reason.
const LATER_THEMES: [(&dyn Theme, u32, u64); 17] = [
    (&builds::SlowBuilds, 40_000, 3_168),
    (&hosts::SharedHosts, 25_000, 3),
    (&cores::Cores, 20_000, 21),
    (&flushes::Flushes, 15_000, 156),
    (&pauses::PausedMachines, 15_000, 147),
    (&extensions::Extensions, 15_000, 146),
    (&backups::KeptMoments, 15_000, 170),
    (&resources::ScarceResources, 30_000, 158),
    (&listings::Listings, 15_000, 212),
    (&power::PowerFailures, 40_000, 167),
    (&rounds::Rounds, 20_000, 199),
    (&queries::Queries, 40_000, 701),
    (&model::LargeCollections, 40_000, 323),
    (&aimed::DeposedLeaders, 25_000, 276),
    (&aimed::StoppedReplicas, 25_000, 280),
    (&transfers::LargeValues, 20_000, 448),
    (&transfers::Handovers, 20_000, 406),
];

/// Draws the seed's theme, if it has one. The generator is left as it is.
pub(super) fn draw(random: &Random) -> Option<&'static dyn Theme> {
    let bits = random.clone().bits();
    let mut point = Random::new(bits ^ SALT).below(100);
    for (theme, percentage) in THEMES {
        if point < percentage {
            return Some(theme);
        }
        point -= percentage;
    }
    for (theme, ppm, salt) in LATER_THEMES {
        if Random::new(bits ^ salt).chance(ppm) {
            return Some(theme);
        }
    }
    None
}

pub(super) fn counter_names() -> impl Iterator<Item = &'static str> {
    let later = LATER_THEMES.iter().flat_map(|(theme, ..)| theme.counters());
    THEMES.iter().flat_map(|(theme, _)| theme.counters()).chain(later)
}
