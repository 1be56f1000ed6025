//! The clients of preset `transactions` commit across partitions and keyspaces, which are altered, moved, split and dropped under faults.
//! See [`workload`] for what is checked.

mod clients;
pub(super) mod workload;

use keypact_simulator::{MILLISECOND_NS, Random};

pub(super) use self::clients::{Pace, TransactionWorkload};
use super::admin::Admin;
use super::keyspace::{Keyspace, Replication};
use super::swarm::plan::Plan;
use super::swarm::settings::Setting;
use crate::clients::Driver;

pub(super) fn draw_keyspaces(
    replications: &[Replication],
    loses_disks: bool,
    random: &mut Random,
) -> Vec<Keyspace> {
    let mut keyspaces = vec![Keyspace::initial()];
    for number in 1..=workload::SCRATCH {
        keyspaces.push(Keyspace::draw(number, random.pick(replications), None, loses_disks, random));
    }
    keyspaces
}

pub(super) fn draw_clients(plan: &mut Plan, random: &mut Random) -> (Driver<TransactionWorkload>, ()) {
    plan.require_linearizable();
    let keyspaces = draw_keyspaces(&plan.replications, plan.loses_disks(), random);
    let admin = Admin { relocation_ppm: super::draw_relocation_ppm(random), ..plan.admin() };
    // A transaction, a rival for its locks and a job then often meet at one partition.
    let is_crowded = random.chance(333_333);
    if is_crowded {
        plan.settings.push(Setting::SlowJobs);
    }
    let pace = Pace {
        is_in_step: is_crowded,
        clients: random.between(3, 7) as u32,
        think_max_ns: random.pick(&[30, 100, 300]) * MILLISECOND_NS,
        admin_max_ns: random.pick(&[200, 1_000]) * MILLISECOND_NS,
    };
    (Driver::new(TransactionWorkload::new(pace, admin, keyspaces)), ())
}
