//! The clients of preset `caching` use `CLIENT TRACKING` to cache keys of every replication, under faults, expiry, eviction, moves,
//! splits, changes of policy, flushes and drops.
//!
//! Each key is written during a fraction of a second and never again, so a missed invalidation is not hidden by a later one. Clients
//! compare cached values with fresh reads. A difference must be followed by an invalidation: within five seconds if the read was
//! answered by a leader, during faults too, and otherwise before the run ends.

mod cache;
mod clients;
mod workload;

use keypact_simulator::Random;

pub(super) use self::clients::CachingWorkload;
pub(super) use self::workload::Keyspace as CachedKeyspace;
use super::swarm::plan::Plan;
use crate::clients::Driver;

pub(super) fn draw_clients(plan: &mut Plan, random: &mut Random) -> (Driver<CachingWorkload>, ()) {
    (Driver::new(CachingWorkload::draw(plan.swarm.nodes as u64, random)), ())
}
