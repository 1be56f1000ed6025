//! The tail: commits entries, and reports when a syncing member can become the new tail.

use keypact_protocol::{Plant, Sink, planted};

use super::{Body, CATALOG, Chain, MemberState};

impl Chain {
    /// At the tail, commits the entries that are durable on every serving member and, once it is counted, on
    /// the syncing member.
    pub(super) fn advance_commit(&mut self, out: &mut impl Sink<Self>) {
        if !self.is_tail() {
            return;
        }
        let mut index = self.watermark();
        if planted(Plant::ChainTailAcknowledgesEarly) {
            let upstream = if self.predecessor.is_some() { self.upstream_durable } else { u64::MAX };
            index = upstream.min(self.agreed);
        }
        let read_index = self.read_index();
        if let Some(syncing) = &mut self.successor {
            assert!(syncing.state == MemberState::Syncing, "the tail's successor is syncing");
            // Once counted, the member stays counted for the epoch: the catalog may make it the tail at any
            // moment, and it must then have every committed entry.
            let near = syncing.durable + self.distance.window(self.config.sync_lag_entries) >= read_index;
            // A small lag may still need a large snapshot, and commits must not wait for that.
            let needs_snapshot = syncing.received() < self.tail.base().index;
            if !syncing.counted && syncing.has_responded() && near && !needs_snapshot {
                syncing.counted = true;
                self.counters.counted += 1;
                self.counters.counted_under_way += u64::from(self.commit < self.tail.last().index);
            }
            if syncing.counted {
                index = index.min(syncing.durable);
            }
        }
        self.commit_to(index, out);
        self.report_synced(out);
    }

    /// The `Synced` report, if the syncing member has every committed entry and commits wait for it.
    fn synced(&self) -> Option<Body> {
        let syncing = self.successor.as_ref().filter(|syncing| self.is_tail() && syncing.counted)?;
        // This member's commit index is not enough, because the previous epoch's tail may have been ahead. A
        // new tail that knew of no commit yet would report a member with an empty log as synced.
        assert!(syncing.state == MemberState::Syncing, "only a syncing member is counted");
        let caught_up = syncing.durable >= self.read_index() && syncing.outgoing.is_none();
        caught_up.then_some(Body::Synced { node: syncing.id, life: syncing.life })
    }

    pub(super) fn report_synced(&mut self, out: &mut impl Sink<Self>) {
        if let Some(body) = self.synced() {
            assert!(self.epoch > 0, "a tail has an epoch");
            self.counters.synced_reports += 1;
            // Early: the report is about the other member's disk, which holds the committed entries even if
            // this member crashes.
            out.send_early(CATALOG, self.message(body));
        }
    }
}
