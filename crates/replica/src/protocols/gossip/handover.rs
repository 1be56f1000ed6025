//! An edge's replica of a relocation's target, which receives the edge's copy of the sources.

use bytes::Bytes;
use keypact_crdt::clock::DotContext;
use keypact_protocol::{Lsn, NodeId};

use super::GossipAdapter;
use crate::protocols::adapter::Effects;

/// What a handover, a backup or a restore needs to know about a local gossip replica.
#[derive(Clone, Copy)]
pub struct HandoverState<'a> {
    adapter: &'a GossipAdapter,
    pub last_lsn: Lsn,
}

impl HandoverState<'_> {
    pub fn has_synced(self, lsn: Lsn) -> bool {
        lsn <= self.adapter.durable
    }

    /// Whether it has executed and synced every command that it has accepted.
    pub fn is_settled(self) -> bool {
        self.adapter.work.is_idle() && self.has_synced(self.last_lsn)
    }

    /// Whether it has applied these events, including those that the group has since forgotten.
    pub fn has(self, events: &DotContext) -> bool {
        self.adapter.host.protocol().has_seen(events)
    }

    /// The events that it has applied, and that its version no longer lists. All that they wrote has been replaced or deleted.
    pub fn forgotten(self) -> DotContext {
        let protocol = self.adapter.host.protocol();
        // A replica that does not serve may lack what has replaced them.
        if !protocol.serves() {
            return DotContext::new();
        }
        let events: DotContext = protocol.view().forgets.iter().map(|forget| forget.events).collect();
        events.difference(protocol.version())
    }

    pub fn peer_has(self, peer: NodeId, events: &DotContext) -> bool {
        self.adapter.host.protocol().peer_version(peer).is_some_and(|version| version.contains_all(events))
    }

    /// The index of the part that it expects; `None` while it can take none.
    pub fn next_part(self) -> Option<u32> {
        let protocol = self.adapter.host.protocol();
        (!self.adapter.work.is_changing() && protocol.replica().is_some()).then(|| protocol.local_parts())
    }
}

impl GossipAdapter {
    /// `last_lsn` is the replica's last record.
    pub(crate) fn handover_state(&self, last_lsn: Lsn) -> HandoverState<'_> {
        HandoverState { adapter: self, last_lsn }
    }

    /// `place` is the part's index, and whether it is the last. A part that cannot be taken now is dropped.
    pub fn take_handover_part(&mut self, place: (u32, bool), part: Bytes, fx: &mut Effects<'_>) {
        if !self.work.is_changing() && !fx.shared.disks.is_own_exhausted() {
            self.resume(fx);
            self.host.with(fx, |protocol, now, sink| protocol.repair_locally(place, part, now, sink));
            self.merge_in_job(fx);
        }
    }
}
