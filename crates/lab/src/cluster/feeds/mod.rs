//! The clients of preset `feeds`: readers follow the change feeds of keyspaces that are written, flushed, altered, moved and split under faults.
//!
//! The first three keyspaces are linearizable, and hold the bank of scenario `transactions`. The fourth is a cache, which may be
//! asynchronous, evict keys, or be dropped. [`delivered`] checks each transaction that a reader gets, and [`reader`] its errors and its
//! final mirror.

pub(super) mod audit;
pub(super) mod change;
mod clients;
pub(super) mod commands;
mod delivered;
mod facts;
mod operator;
mod reader;
mod scope;
mod switches;
mod writer;

use keypact_simulator::{FaultKind, FaultSet, MILLISECOND_NS, Random, Violation};

pub(super) use self::clients::FeedWorkload;
use self::clients::Role;
use self::facts::{CACHE, Facts, Flushes};
use self::operator::Operator;
use self::reader::Reader;
pub(super) use self::switches::SwitchWatch;
use self::writer::Writer;
use super::admin::Admin;
use super::keyspace::{Keyspace, Replication};
use super::process::CLOCK_HOURS_WRONG;
use super::swarm::plan::Plan;
use super::swarm::presets::PresetWorld;
use super::swarm::settings::Setting;
use crate::clients::Driver;
use crate::exemptions::Exemption;
use crate::node::driver::CLOCK_REBASED;

type FeedClients = Driver<FeedWorkload>;

const WRITERS: usize = 3;
const READERS: usize = 4;

fn draw_cache(admin: &Admin, random: &mut Random) -> Keyspace {
    let (replication, later) = match random.below(10) {
        0..=3 => (Replication::Asynchronous, None),
        4 => (random.pick(&admin.replications), Some(Replication::Asynchronous)),
        _ => (random.pick(&admin.replications), None),
    };
    let mut cache = Keyspace::draw(CACHE, replication, later, admin.loses_disks, random);
    cache.is_fixed = false;
    if replication == Replication::Asynchronous {
        cache.options += random.pick(&["", " ATOMICITY partition"]);
    }
    cache.options += random.pick(&["", "", " MAXMEMORY 2000 EVICTION allkeys-random"]);
    cache
}

pub(super) fn draw_clients(plan: &mut Plan, random: &mut Random) -> (FeedClients, SwitchWatch) {
    plan.require_linearizable();
    if !plan.is_calm {
        plan.settings.push(Setting::ClocksSetBack { ppm: 50_000 });
    }
    let admin = Admin {
        never_drops: random.chance(750_000),
        relocation_ppm: super::draw_relocation_ppm(random),
        ..plan.admin()
    };
    let watch = SwitchWatch::default();
    let mut keyspaces = super::transactions::draw_keyspaces(&admin.replications, admin.loses_disks, random);
    keyspaces[CACHE] = draw_cache(&admin, random);
    let mut facts = Facts::draw(keyspaces, watch.switches(), random);
    facts.is_calm = plan.swarm.faults == FaultSet::NONE;
    facts.flushes = random.pick(&[Flushes::None, Flushes::None, Flushes::Atomic, Flushes::Plain]);
    // The first writer and the last reader stay with an asynchronous leader while it is cut off.
    let is_asynchronous = facts.keyspaces[CACHE].replication == Replication::Asynchronous;
    let isolates = is_asynchronous && !facts.is_calm && !admin.loses_disks;
    let think_max_ns = random.pick(&[40, 120]) * MILLISECOND_NS;
    let mut roles: Vec<Box<dyn Role>> = vec![Box::new(Operator::new(admin, isolates, random))];
    for number in 0..WRITERS {
        roles.push(Box::new(Writer::new(think_max_ns, isolates && number == 0)));
    }
    for number in 0..READERS {
        roles.push(Box::new(Reader::draw(number == 0, isolates && number == READERS - 1, random)));
    }
    (Driver::new(FeedWorkload::new(facts, roles)), watch)
}

/// Checks the order of the changes' times, which holds only if no clock has jumped or been rebased.
pub(super) fn check_times(world: &PresetWorld<FeedClients, SwitchWatch>) -> Result<(), Violation> {
    let Some(violation) = &world.clients().workload.facts.time_violation else { return Ok(()) };
    let has_jumped = world.faults().of(FaultKind::Jump) > 0 || world.counters().of(CLOCK_HOURS_WRONG) > 0;
    // Skew seldom causes a rebase, but it is what shows a time that ignores its causes. So it excuses nothing by itself.
    let is_rebased_by_skew = world.faults().of(FaultKind::Skew) > 0 && world.counters().of(CLOCK_REBASED) > 0;
    let is_excused = has_jumped || is_rebased_by_skew;
    if Exemption::MostClocksWrong.applies(is_excused) { Ok(()) } else { Err(violation.clone()) }
}
