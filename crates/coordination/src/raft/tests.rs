//! Unit tests on a small driver: members, a network of queues, disks that sync when told. Every step is followed by all cluster-wide checks.

mod chance;
mod driver;
mod elections;
mod limits;
mod membership;
mod progress;
mod reads;
mod recovery;
mod replication;
mod rough;
mod snapshots;
mod wire;
