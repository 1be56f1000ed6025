//! When expired keys are deleted.
//!
//! A silent peer may have extended a deadline, so deletion normally waits for it. As the node fills up, it waits less:
//!
//! | data, of what the node can hold | also deleted |
//! |---|---|
//! | half | keys written after the peers fell silent, which they cannot have extended |
//! | three quarters | all expired keys, and the resets of silent peers' counts, unless this replica is in a minority |
//!
//! An offline edge and the replicas that miss it always delete the first kind. At three quarters the edge deletes
//! all expired keys that only its own site wrote.

use keypact_crdt::clock::{Dot, DotContext, ReplicaId};
use keypact_protocol::NodeId;

use super::GossipAdapter;
use super::peers::EXPIRY_GRACE_MS;
use crate::env::MS;
use crate::replica::adapter::Effects;

/// When memory is short, the time for which a connected peer's writes are awaited.
const SHORT_GRACE_MS: u64 = 2_000;
/// A node that has just started does not know yet which peers are silent, and may be far behind them.
const STARTUP_NS: u64 = 5_000 * MS;

/// The silent peers, and what they may know.
#[derive(Debug, Default)]
pub(super) struct Silence {
    peers: Vec<NodeId>,
    /// This replica's version when the last of them fell silent.
    seen: DotContext,
    /// The last deadline that was examined for keys that they have not seen.
    cursor: Option<(u64, Dot)>,
}

impl Silence {
    /// Treats all events of these writers as unseen. After each restart, everything counts as seen again.
    fn disregard(&mut self, is_local: impl Fn(ReplicaId) -> bool) {
        if self.seen.spans().any(|span| is_local(span.replica)) {
            (self.seen, self.cursor) =
                (self.seen.spans().filter(|span| !is_local(span.replica)).collect(), None);
        }
    }

    fn update(&mut self, silent: &[NodeId], version: &DotContext) {
        if silent.iter().any(|node| !self.peers.contains(node)) {
            (self.seen, self.cursor) = (version.clone(), None);
        }
        silent.clone_into(&mut self.peers);
    }
}

impl GossipAdapter {
    /// Has the next step follow at once if more may be left.
    fn continue_sweep(&mut self, has_more: bool, fx: &mut Effects<'_>) {
        if has_more {
            self.resume(fx);
            fx.wake_at(fx.context().now_ns);
        }
    }

    /// Does one step: a bounded number of keys, in a job if their values are large.
    pub(super) fn sweep(&mut self, fx: &mut Effects<'_>) {
        let (view, own) = (self.host.protocol().view().clone(), self.host.protocol().replica());
        let (now, used, capacity) = (fx.context(), fx.shared.used_memory, fx.shared.memory.budget().data);
        let has_started = self.peers.uptime_ns(now.now_ns) >= STARTUP_NS;
        let others = self.peers.others(&view).map(|row| row.node);
        let silent: Vec<NodeId> =
            others.filter(|node| has_started && !fx.shared.peers.is_alive(*node)).collect();
        self.silence.update(&silent, self.host.protocol().version());
        let is_short = used >= capacity / 4 * 3;
        let is_cut_off = self.peers.is_cut_off(&view, &silent);
        let (ignores_silent, is_offline_edge) = (is_short && !is_cut_off, is_cut_off && self.peers.is_edge());
        if is_offline_edge && is_short {
            self.silence.disregard(|writer| view.has_replica(writer) && !silent.contains(&writer.life().0));
        }
        // An edge may still be counting under its identity in the previous partitions.
        let is_owed = !fx.shared.catalog.topology().relocations().edges_owing_to(fx.group).is_empty();
        let connected_ms = self.peers.all_synced_ms(&view, &silent, now);
        let grace_ms = if is_short { SHORT_GRACE_MS } else { EXPIRY_GRACE_MS };
        let before_ms = self.peers.expiry_horizon_ms(&view, grace_ms, now).max(if ignores_silent {
            connected_ms
        } else {
            0
        });
        let has_silent = !silent.is_empty();
        let lacks_only_edges = silent.iter().all(|node| fx.shared.catalog.is_edge(*node));
        let is_settled = move |replica: ReplicaId| {
            let is_silent =
                || view.members.iter().any(|row| row.replica == replica && silent.contains(&row.node));
            Some(replica) == own || !(is_owed || view.has_replica(replica)) || (ignores_silent && is_silent())
        };
        let budget_ns = fx.shared.options.inline_budget_ns;
        if self.store().needs_sweep(before_ms, &is_settled) {
            return self.maintain_store(
                self.store().sweep_cost_ns(None, before_ms, budget_ns),
                fx,
                move |store, origin| ((), store.sweep(origin, before_ms, &is_settled)),
                |adapter, ((), changed), fx| adapter.continue_sweep(changed, fx),
            );
        }
        if (used < capacity / 2 && !is_offline_edge && !lacks_only_edges)
            || !has_silent
            || !self.store().needs_sweep(connected_ms, &|_| false)
        {
            return;
        }
        let (seen, mut cursor) = (self.silence.seen.clone(), self.silence.cursor);
        self.maintain_store(
            self.store().sweep_cost_ns(cursor, connected_ms, budget_ns),
            fx,
            move |store, origin| {
                let (has_more, delta) = store.sweep_unseen(origin, connected_ms, &seen, &mut cursor);
                ((has_more, cursor), delta)
            },
            |adapter, ((has_more, cursor), _), fx| {
                adapter.silence.cursor = cursor;
                adapter.continue_sweep(has_more, fx);
            },
        );
    }
}
