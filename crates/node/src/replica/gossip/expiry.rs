//! When expired keys are deleted.
//!
//! A silent peer may have extended a deadline, so deletion normally waits for it. As the node fills up, it waits less:
//!
//! | data, of what the node can hold | also deleted |
//! |---|---|
//! | half | keys written after the peers fell silent, which they cannot have extended |
//! | three quarters | all expired keys, and the resets of silent peers' counts, unless this replica is in a minority |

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
    fn update(&mut self, silent: &[NodeId], version: &DotContext) {
        if silent.iter().any(|node| !self.peers.contains(node)) {
            (self.seen, self.cursor) = (version.clone(), None);
        }
        silent.clone_into(&mut self.peers);
    }
}

impl GossipAdapter {
    /// Does one bounded step. Returns whether more may be left.
    pub(super) fn sweep(&mut self, fx: &mut Effects<'_>) -> bool {
        let (view, own) = (self.host.protocol().view().clone(), self.host.protocol().replica());
        let (now, used, capacity) = (fx.context(), fx.shared.used_memory, fx.shared.memory.budget().data);
        let has_started = self.peers.uptime_ns(now.now_ns) >= STARTUP_NS;
        let others = self.peers.others(&view).map(|row| row.node);
        let silent: Vec<NodeId> =
            others.filter(|node| has_started && !fx.shared.peers.is_alive(*node)).collect();
        self.silence.update(&silent, self.host.protocol().version());
        let is_short = used >= capacity / 4 * 3;
        let ignores_silent = is_short && silent.len() <= view.members.len() / 2;
        let connected_ms = self.peers.all_synced_ms(&view, &silent, now);
        let grace_ms = if is_short { SHORT_GRACE_MS } else { EXPIRY_GRACE_MS };
        let before_ms = self.peers.expiry_horizon_ms(&view, grace_ms, now).max(if ignores_silent {
            connected_ms
        } else {
            0
        });
        let is_ignored =
            |replica| view.members.iter().any(|row| row.replica == replica && silent.contains(&row.node));
        let is_settled = |replica: ReplicaId| {
            Some(replica) == own || !view.has_replica(replica) || (ignores_silent && is_ignored(replica))
        };
        if self.store().needs_sweep(before_ms, &is_settled) {
            let swept =
                self.mutate(None, fx, |store, origin| ((), store.sweep(origin, before_ms, &is_settled)));
            return swept.is_ok_and(|((), changed)| changed);
        }
        if used < capacity / 2 || silent.is_empty() || !self.store().needs_sweep(connected_ms, &|_| false) {
            return false;
        }
        let (seen, mut cursor) = (self.silence.seen.clone(), self.silence.cursor);
        let swept = self
            .mutate(None, fx, |store, origin| store.sweep_unseen(origin, connected_ms, &seen, &mut cursor));
        self.silence.cursor = cursor;
        swept.is_ok_and(|(has_more, _)| has_more)
    }
}
