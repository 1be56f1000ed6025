//! Readers: replicas that copy a group's committed log without being members of its protocol.
//!
//! ```text
//!   every member                  the leader                a reader
//!   deliveries ─▶ backlog ──────▶ shipping ── entries ────▶ adapter ─▶ partition
//!                 checkpoint ───▶          ── chunks ─────▶
//!                                          ◀─ pulls ───────
//! ```
//! The same code serves Raft, chain and leader-follower groups. `staleness` bounds the age of readers and followers alike.
//!
//! Invariant: no write, checkpoint or election waits for a reader. One that falls behind the backlog gets a snapshot.

pub(crate) mod adapter;
mod backlog;
mod log;
pub(crate) mod shipping;
pub(crate) mod staleness;

use keypact_protocol::{GroupId, NodeId};
use keypact_shared::api::io::Traffic;
use keypact_shared::env::Env;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_shared::wire::Frame;
use keypact_shared::wire::readers::ReaderFrame;

fn send(group: GroupId, to: NodeId, traffic: Traffic, frame: ReaderFrame, env: &mut Env<'_>) {
    env.send(to, traffic, Frame::Reader { group, frame });
}

fn flush_no_later(group: GroupId, at_ns: u64, env: &mut Env<'_>) {
    env.shared.timers.set_no_later(TimerKey::Replica(group, ReplicaTimer::Readers), at_ns);
}
