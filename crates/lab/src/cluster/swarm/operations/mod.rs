//! The operators of scenario `swarm`. Each has its own client, so that operations of different kinds overlap.

mod backups;
mod changes;
mod delayed_frames;
mod plans;
mod resets;
mod slow_disks;
mod slow_node;
mod stops;

pub(super) use self::backups::{Backup, Backups};
pub(super) use self::changes::Changes;
pub(super) use self::delayed_frames::DelayedFrames;
pub(super) use self::resets::Resets;
pub(super) use self::slow_disks::SlowDisks;
pub(super) use self::slow_node::SlowNode;
pub(super) use self::stops::Stops;
