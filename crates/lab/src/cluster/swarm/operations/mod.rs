//! The operators of scenario `swarm`. Each has its own client, so that operations of different kinds overlap.

mod backups;
mod changes;
mod delayed_frames;
mod plans;
mod probes;
mod resets;
mod slow_node;
mod standing_faults;
mod stops;

pub(super) use self::backups::{Backup, Backups};
pub(super) use self::changes::Changes;
pub(super) use self::delayed_frames::DelayedFrames;
pub(super) use self::probes::Probes;
pub(super) use self::resets::Resets;
pub(super) use self::slow_node::SlowNode;
pub(super) use self::standing_faults::StandingFault;
pub(super) use self::stops::Stops;
