//! Runs `keypact backup --follow`, `export --follow` and `import --follow` against the cluster, with the code of the real commands.
//!
//! ```text
//! operator ── starts, interrupts, kills ─▶ process ── sockets ─┬─▶ gateway ─▶ the simulated nodes
//!    └── after exit code 0: backup, standby or import checks   └─▶ redis, a model of the other server
//! ```
//!
//! | property | must hold |
//! |---|---|
//! | `success-is-complete` | after exit code 0, the copy has every write that was acknowledged before the request to finish |
//! | `lag-is-true` | a standby has every write that was older at the measurement than the lag that it reports |
//! | `tool-reads-latest` | a tool's connection reads every acknowledged write, although the keyspace has `READS stale` |
//! | `moment-is-exact` | unless clocks jump, a restore of a moment has the writes before it, and none that were sent later by the cluster's time |
//! | `moment-is-causal` | it has no write without those that were acknowledged before on the same connection |
//! | `copy-equals-store` | finally a backup or standby has exactly the cluster's keys and values |
//! | `copy-is-usable` | a backup can be restored, a standby accepts each change, and no deadline stays postponed after the end |
//! | `rehearsal-is-exact` | with a cluster to itself, a tool copies exactly the chosen databases, and leaves the others alone |
//! | `definitions-are-restored` | a restore has the users, libraries, indexes and other definitions of its moment |
//! | `incomplete-is-reported` | an import has all keys but those that the target refuses, and exits with 1 exactly if there are such keys |

mod application;
mod archive;
mod backup;
mod contents;
mod gateway;
mod import;
mod latest;
mod new_cluster;
mod operator;
mod process;
mod redis;
mod rehearsal;
mod socket;
mod standby;
mod witnesses;

pub(super) use self::archive::Archive;
pub(super) use self::backup::FollowedBackup;
pub(super) use self::import::Import;
pub(super) use self::new_cluster::NewCluster;
pub(super) use self::operator::Operator;
pub(super) use self::rehearsal::kept_moments;
pub(super) use self::standby::Standby;

/// The counters of the situations and checks that the followers must reach.
pub(super) const COUNTERS: [&str; 12] = [
    "follower-killed",
    "follower-killed-during-copy",
    "follower-stall-released",
    "follower-failed",
    "follower-rehearsed",
    "witness-checked",
    "lag-checked",
    "moment-checked",
    "copy-compared",
    "import-compared",
    "import-by-events",
    rehearsal::definitions::COUNTER,
];
