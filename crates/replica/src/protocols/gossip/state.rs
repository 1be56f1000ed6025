//! The convergent store as the state of the gossip protocol.

use std::collections::BTreeSet;

use bytes::Bytes;
use keypact_crdt::Lattice;
use keypact_crdt::clock::{Dot, DotContext, ReplicaId};
use keypact_data::Command;
use keypact_data::convergent::{Delta, Origin, Store};
use keypact_data::internal::spill::Spool;
use keypact_protocol::{DecodeError, Refusal, Wire};
use keypact_replication::gossip::{Replicated, Writer};

/// A part of a repair that takes longer to merge is left for a job.
const INLINE_PART_NS: u64 = 1_000_000;

/// The staged state of a large repair also has the parts that wait on disk; see `repair`.
#[derive(Debug, Default)]
pub(super) struct GossipState(pub(super) Store, pub(super) Option<Spool>);

impl Clone for GossipState {
    fn clone(&self) -> GossipState {
        assert!(self.1.is_none(), "a staged state is never copied");
        GossipState(self.0.clone(), None)
    }
}

impl PartialEq for GossipState {
    fn eq(&self, other: &GossipState) -> bool {
        self.0 == other.0
    }
}

impl Wire for GossipState {
    fn encode(&self, out: &mut Vec<u8>) {
        self.delta_since(&DotContext::new()).encode(out);
    }

    fn decode(bytes: Bytes) -> Result<GossipState, DecodeError> {
        let mut store = Store::default();
        store.apply(&Delta::decode(bytes)?);
        Ok(GossipState(store, None))
    }
}

impl Lattice for GossipState {
    type Delta = Delta;

    fn merge(&mut self, other: GossipState) -> bool {
        self.apply(other.delta_since(self.0.version()))
    }

    fn apply(&mut self, delta: Delta) -> bool {
        let before = self.0.version().dot_count();
        self.0.apply(&delta);
        self.0.version().dot_count() != before
    }

    fn version(&self) -> DotContext {
        self.0.version().clone()
    }

    fn delta_since(&self, seen: &DotContext) -> Delta {
        if seen.contains_all(self.0.version()) {
            Delta::default()
        } else {
            self.0.repair_part(seen, None, usize::MAX).0
        }
    }

    fn living(&self) -> BTreeSet<ReplicaId> {
        self.0.living()
    }

    fn forget(&mut self, replica: ReplicaId) {
        self.0.forget(replica);
    }
}

impl Replicated for GossipState {
    const STREAMED: bool = true;

    fn carry_out(&mut self, command: Bytes, writer: Writer) -> Result<Delta, Refusal> {
        let command = Command::decode(command).map_err(|_| Refusal::TooLarge)?;
        Ok(self
            .0
            .execute(&command, Origin::new(writer.replica, writer.stamp, writer.stamp.wall_ms, writer.seed))
            .1)
    }

    fn reset(&mut self) {
        self.0.reset();
    }

    fn repair_part(&self, seen: &DotContext, from: Option<Dot>, bytes_max: usize) -> (Delta, Option<Dot>) {
        self.0.repair_part(seen, from, bytes_max)
    }

    fn apply_step(&mut self, part: Delta) -> bool {
        self.1.is_none() && self.0.merge_cost_ns(&part) <= INLINE_PART_NS && self.0.apply_step(&part)
    }

    fn discard(&mut self, copy: GossipState) {
        self.0.discard(copy.0);
    }
}
