//! The pacing of a leader whose host leads many busy groups.
//!
//! Left to themselves, such groups choose different quorums, and serve their spare peers at different times. The host then has something to
//! send to every peer in every batch, and the peers sync all the time. With shared pacing, all groups prefer the same peers, and serve the
//! others together, at each multiple of [`Config::spare_us`](super::Config::spare_us). No group waits for a batch of its own, because it
//! cannot predict its share of the clients' writes.

use keypact_protocol::NodeId;

use super::{Raft, RoleState};

/// Whether a leader's pacing is shared, and when its spare peers are served next.
#[derive(Debug, Default)]
pub(super) struct SharedPacing {
    is_on: bool,
    /// It is set while a spare peer waits.
    spares_due_ns: Option<u64>,
    /// The timer for that time has fired, and no flush has followed yet.
    serves_spares: bool,
}

impl SharedPacing {
    #[inline]
    pub(super) fn is_on(&self) -> bool {
        self.is_on
    }

    /// The time for which the timer must be set if a spare peer has new entries. `None` means that they are sent now.
    ///
    /// That time may have passed. The entries still wait for the timer, because the host fires those of all groups in one batch.
    pub(super) fn spares_wait_until(&mut self, now_ns: u64, period_ns: u64) -> Option<u64> {
        if self.serves_spares {
            return None;
        }
        Some(*self.spares_due_ns.get_or_insert_with(|| (now_ns / period_ns + 1).saturating_mul(period_ns)))
    }

    pub(super) fn on_timer(&mut self, now_ns: u64) {
        self.serves_spares |= self.spares_due_ns.take_if(|due_ns| *due_ns <= now_ns).is_some();
    }

    #[inline]
    pub(super) fn end_flush(&mut self) {
        self.serves_spares = false;
    }
}

impl Raft {
    /// Whether this member leads, and some peer has yet to be sent its last entry.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn has_unsent_entries(&self) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        leader.peers.iter().any(|peer| peer.next() <= self.tail.last().index)
    }

    /// Has the following flushes use shared pacing, until [`Raft::pace_alone`]. It affects only when entries are sent.
    ///
    /// `preference` rates a peer, and the quorum consists of the highest rated ones that keep up. Its second argument is how long the peer
    /// took to acknowledge an append, if it has acknowledged one since the last call.
    #[doc(hidden)]
    #[inline]
    pub fn share_pacing(&mut self, mut preference: impl FnMut(NodeId, Option<u64>) -> u32) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        leader.shared_pacing.is_on = self.distances.has_spares(&self.config);
        for peer in &mut leader.peers {
            let rating = preference(peer.id(), peer.acknowledgement_ns.take());
            let is_eligible = leader.shared_pacing.is_on && peer.keeps_up(self.commit);
            peer.preference = if is_eligible { rating.saturating_add(1) } else { 0 };
        }
    }

    /// Returns to the default, in which the leader batches its own entries and its fastest peers form the quorum.
    #[doc(hidden)]
    #[inline]
    pub fn pace_alone(&mut self) {
        if let RoleState::Leader(leader) = &mut self.state
            && leader.shared_pacing.is_on
        {
            leader.shared_pacing = SharedPacing::default();
            leader.peers.iter_mut().for_each(|peer| peer.preference = 0);
        }
    }
}
