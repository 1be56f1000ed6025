//! Stories of one to three nodes on a small deterministic driver ([`cluster`]): no time passes and no message arrives but as a story says.

mod catalog;
mod checkpoints;
mod cluster;
mod config;
mod disk_space;
mod eviction;
mod forwarding;
mod groups;
mod limits;
mod listing;
mod members;
mod memory;
mod pipelines;
mod reads;
mod recovery;
mod relay;
mod replication;
mod resend;
mod routing;
mod scripts;
mod time;
mod topics;
mod transactions;
mod upgrades;
mod versions;
mod wire;
