//! What a gossip replica holds besides its data: recent deltas, and the old values that its copy-on-write snapshots keep.

use keypact_replication::gossip::Gossip;
use keypact_shared::resources::memory::{Usage, remaining_work};

use super::state::GossipState;
use crate::protocols::catch_up::STALL_NS;

/// The store as it was when a snapshot was taken.
#[derive(Clone, Copy, Debug)]
struct Snapshot {
    size: u64,
    removed_bytes: u64,
}

impl Snapshot {
    fn of(protocol: &Gossip<GossipState>) -> Snapshot {
        let store = &protocol.state().0;
        Snapshot { size: store.memory_bytes() as u64, removed_bytes: store.removed_bytes() }
    }

    fn replaced_bytes(self, protocol: &Gossip<GossipState>) -> u64 {
        protocol.state().0.removed_bytes().saturating_sub(self.removed_bytes).min(self.size)
    }
}

/// The newest repair that this replica sends.
#[derive(Debug)]
struct Repair {
    snapshot: Snapshot,
    first_part: u64,
    progress_ns: u64,
}

#[derive(Debug, Default)]
pub(super) struct Retained {
    recent_bytes: u64,
    checkpoint: Option<Snapshot>,
    repair: Option<Repair>,
    /// The protocol's counters at the last update.
    repairs_begun: u64,
    parts_sent: u64,
}

impl Retained {
    /// Called at each flush. Limits the recent deltas to `recent_bytes`.
    pub(super) fn update(
        &mut self,
        protocol: &mut Gossip<GossipState>,
        is_checkpointing: bool,
        recent_bytes: u64,
        now_ns: u64,
    ) {
        self.recent_bytes = protocol.limit_recent_bytes(recent_bytes as usize) as u64;
        self.checkpoint = is_checkpointing.then(|| self.checkpoint.unwrap_or_else(|| Snapshot::of(protocol)));
        let begun = protocol.counters().transfers_begun;
        let sent = protocol.counters().parts_sent;
        if core::mem::replace(&mut self.repairs_begun, begun) != begun {
            self.repair =
                Some(Repair { snapshot: Snapshot::of(protocol), first_part: sent, progress_ns: now_ns });
        }
        self.repair.take_if(|_| protocol.transfers_len() == 0);
        if core::mem::replace(&mut self.parts_sent, sent) != sent
            && let Some(repair) = &mut self.repair
        {
            repair.progress_ns = now_ns;
        }
    }

    /// `copied` is what the snapshots of a relocation keep. It is not charged, since no checkpoint releases it.
    pub(super) fn usage(&self, protocol: &Gossip<GossipState>, copied: u64, now_ns: u64) -> Usage {
        let snapshots = self.checkpoint.into_iter().chain(self.repair.as_ref().map(|repair| repair.snapshot));
        let replaced = snapshots.map(|snapshot| snapshot.replaced_bytes(protocol)).max().unwrap_or(0);
        let progressing = self.repair.as_ref().filter(|repair| now_ns < repair.progress_ns + STALL_NS);
        let work = progressing.map_or(0, |repair| {
            let sent = (self.parts_sent - repair.first_part) * protocol.config().budget_bytes as u64;
            remaining_work(repair.snapshot.size, sent)
        });
        let repairing =
            if protocol.is_being_repaired() { protocol.state().0.memory_bytes() as u64 } else { 0 };
        Usage {
            resident: self.recent_bytes,
            charged: replaced,
            replaced: replaced.max(copied),
            duplicated: repairing,
            repairing,
            work,
            gossip_replicas: 1,
            ..Usage::default()
        }
    }
}
