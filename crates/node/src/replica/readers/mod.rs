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

pub(super) mod adapter;
mod backlog;
mod log;
pub(super) mod shipping;
pub(super) mod staleness;

use core::any::Any;

use keypact_protocol::NodeId;

use super::Replica;
use crate::Traffic;
use crate::env::Env;
use crate::timers::{ReplicaTimer, TimerKey};
use crate::wire::Frame;
use crate::wire::readers::{ReaderFrame, ReaderMessage};
use adapter::Reader;

impl Replica {
    pub(crate) fn is_reader(&self) -> bool {
        (self.adapter() as &dyn Any).is::<Reader>()
    }

    /// Only entries advance a partition's time, so a reader without a leader would show expired keys for as long as it is cut off.
    pub(super) fn expire_by_clock_while_cut_off(&mut self) {
        let is_on = self.is_reader() && self.view.leader.is_none();
        if let Some(partition) = self.partition.here_mut() {
            partition.set_expiry_by_clock(is_on);
        }
    }

    pub(crate) fn receive_reader_frame(&mut self, from: NodeId, frame: ReaderFrame, env: &mut Env<'_>) {
        match frame.message {
            ReaderMessage::Pull(pull) => self.on_pull(from, pull, env),
            ReaderMessage::Probe(probe) => self.on_probe(from, probe, env),
            ReaderMessage::Fresh(probe, position) => self.on_fresh(probe, position, env),
            _ => self.drive(env, |adapter, fx| {
                if let Some(reader) = (adapter as &mut dyn Any).downcast_mut::<Reader>() {
                    reader.receive(from, frame, fx);
                }
            }),
        }
    }

    fn send_reader_frame(&self, to: NodeId, traffic: Traffic, frame: ReaderFrame, env: &mut Env<'_>) {
        env.send(to, traffic, Frame::Reader { group: self.group, frame });
    }

    fn flush_no_later(&self, at_ns: u64, env: &mut Env<'_>) {
        env.shared.timers.set_no_later(TimerKey::Replica(self.group, ReplicaTimer::Readers), at_ns);
    }
}
