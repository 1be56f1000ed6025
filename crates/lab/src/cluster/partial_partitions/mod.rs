//! The clients of preset `partial-partitions`: whole nodes must keep serving *during* lasting partial and one-way partitions.
//!
//! A few [topologies](topology) follow each other, for several
//! seconds each. At every node that is connected to the majority, directly or through others, each keyspace and a transaction across
//! keyspaces must be served within three seconds.

mod clients;
pub(super) mod topology;

use keypact_simulator::Random;

pub(super) use self::clients::ProgressWorkload;
use super::swarm::plan::Plan;
use crate::clients::Driver;

pub(super) fn draw_clients(plan: &mut Plan, random: &mut Random) -> (Driver<ProgressWorkload>, ()) {
    (Driver::new(ProgressWorkload::new(plan.swarm.nodes as u64, random)), ())
}
