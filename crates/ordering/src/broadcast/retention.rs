//! Running a group without agreed views: each member bounds what it retains, and decides on its own which
//! peers to wait for.
//!
//! A member that needs a discarded message skips ahead, which [`Broadcast::gaps`] reports. So an absent member never blocks a sender.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{Lsn, NodeId, Sink};

use super::{Broadcast, Order, View};
use crate::clock::{ReplicaId, VectorClock};

impl<O: Order> Broadcast<O> {
    /// Replaces the members without a new view number. Messages are kept for `absent` members too, but repair does not wait for them.
    /// Call it after every recovery, and do not combine it with [`Body::View`](super::Body::View).
    ///
    /// # Panics
    /// If [`View::is_sound`] rejects `members`.
    pub fn set_members(&mut self, members: Vec<NodeId>, absent: Vec<NodeId>, out: &mut impl Sink<Self>) {
        if members == self.view.members && absent == self.absent {
            return;
        }
        let view = View::new(self.view.number, members);
        self.peers.retain(|peer, _| view.has(*peer));
        (self.view, self.absent) = (view, absent);
        self.asked.clear();
        self.gone.clear();
        self.pace.repair_due = true;
        self.send_status(out);
    }

    /// The peers that repair waits for: all that are not marked absent.
    pub(super) fn present(&self) -> impl Iterator<Item = NodeId> {
        self.others().filter(|member| !self.absent.contains(member))
    }

    /// Discards the messages logged before `lsn`, then the oldest until `max_bytes` remain, even if a member lacks them.
    pub fn discard(&mut self, lsn: Lsn, max_bytes: usize) {
        while let Some((oldest, dot)) = self.store.oldest()
            && (oldest < lsn || self.store.bytes() > max_bytes)
        {
            self.store.forget(dot.replica, dot.counter);
        }
    }

    /// An estimate of the memory used by messages retained for peers, in bytes.
    #[must_use]
    pub fn kept_bytes(&self) -> usize {
        self.store.bytes()
    }

    /// Checkpoint metadata to pass to `begin`, and the LSN of the oldest retained message, from which
    /// recovery must still replay the log. For a host that has no state of its own.
    #[must_use]
    pub fn checkpoint(&self) -> (Bytes, Option<Lsn>) {
        (self.meta(), self.store.oldest_lsn())
    }

    /// Whether each message in `clock` was delivered here, or never will be.
    #[must_use]
    pub fn covers(&self, clock: &VectorClock) -> bool {
        clock
            .iter()
            .all(|(replica, counter)| self.delivered.get(replica) >= counter || self.is_closed(replica))
    }

    /// Whether every peer that is not absent has reported its clock, and holds nothing that is still to be
    /// delivered here.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.present().all(|member| self.peers.get(&member).is_some_and(|holds| self.covers(holds)))
    }

    /// A count of delivery gaps. It increases when this member skips ahead, or learns of a message that it
    /// will never deliver because the sender's disk was replaced.
    #[must_use]
    pub fn gaps(&self) -> u64 {
        if self.delivered.iter().all(|(replica, _)| replica.life().1.0 <= 1) {
            return self.counters.jumps;
        }
        let mut held = VectorClock::new();
        self.peers.values().for_each(|holds| held.merge(holds));
        let missing = |(replica, last): (ReplicaId, u64)| last.saturating_sub(self.delivered.get(replica));
        let closed = held.iter().filter(|(replica, _)| self.is_closed(*replica));
        closed.map(missing).fold(self.counters.jumps, u64::saturating_add)
    }
}
