//! Raft unit tests. They use a small driver with queues for a network and disks that sync on command, and run
//! all cluster-wide invariants after every step.

mod distance;
mod driver;
mod elections;
mod limits;
mod membership;
mod overlap;
mod progress;
mod randomized;
mod reads;
mod recovery;
mod replication;
mod rng;
mod shared_pacing;
mod snapshots;
mod wire;
