//! An edge's gossip replicas during a handover.

use bytes::Bytes;
use keypact_protocol::GroupId;

use super::Services;
use crate::replica::gossip::HandoverState;

impl Services<'_> {
    pub(crate) fn handover_state(&self, group: GroupId) -> Option<HandoverState<'_>> {
        self.replica(group)?.handover_state()
    }

    pub(crate) fn hand_over_part(&mut self, target: GroupId, place: (u32, bool), part: Bytes) {
        self.plane
            .with_replica(target, &mut self.env, |replica, env| replica.take_handover_part(place, part, env));
    }

    /// Lets the local replica of a target serve clients.
    pub(crate) fn end_handover(&mut self, target: GroupId) {
        self.plane.with_replica(target, &mut self.env, |replica, _| replica.end_handover());
    }
}
