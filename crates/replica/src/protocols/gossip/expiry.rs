//! When expired keys are deleted.
//!
//! A peer may have extended a deadline, so deletion waits for the [promises](super::promises) of all. As the node fills up, it waits less:
//!
//! | data, of what the node can hold | also deleted |
//! |---|---|
//! | half | keys written after the peers fell silent, which they cannot have extended |
//! | three quarters | all expired keys, and the resets of silent peers' counts, unless this replica is in a minority |
//!
//! An offline edge and the replicas that miss it always delete the first kind. At three quarters the edge deletes
//! all expired keys that only its own site wrote.
//!
//! With ample memory the first kind is deleted after ten minutes. For other keys, only a lack of memory ends the wait.

use keypact_crdt::clock::{Dot, DotContext, ReplicaId};
use keypact_protocol::NodeId;
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;

use super::GossipAdapter;
use crate::protocols::adapter::Effects;

/// When the node's memory is short, the time for which a connected peer's promise is awaited.
const SHORT_PATIENCE_MS: u64 = 2_000;
/// The time for which any peer's is awaited when a keyspace is nearly full, and for which keys that it has not seen are kept.
const LONG_PATIENCE_MS: u64 = 10 * 60 * 1_000;
/// A node that has just started does not know yet which peers are silent, and may be far behind them.
const STARTUP_NS: u64 = 5_000 * MS;

/// The silent peers, and what they may know.
#[derive(Debug, Default)]
pub(super) struct Silence {
    peers: Vec<NodeId>,
    /// When that list last changed.
    changed_ms: u64,
    /// This replica's version once it had all that the connected peers had then. Until then it may lack what the silent ones saw.
    seen: Option<DotContext>,
    /// The last deadline that was examined for keys that they have not seen.
    cursor: Option<(u64, Dot)>,
}

impl Silence {
    pub(super) fn peers(&self) -> &[NodeId] {
        &self.peers
    }

    /// Treats all events of these writers as unseen. After each restart, everything counts as seen again.
    fn disregard(&mut self, is_local: impl Fn(ReplicaId) -> bool) {
        if let Some(seen) = self.seen.as_mut().filter(|seen| seen.spans().any(|span| is_local(span.replica)))
        {
            *seen = seen.spans().filter(|span| !is_local(span.replica)).collect();
            self.cursor = None;
        }
    }

    /// `version` has the connected peers' writes up to `connected_ms`.
    fn update(&mut self, silent: &[NodeId], version: &DotContext, connected_ms: u64, now_ms: u64) {
        if silent != self.peers {
            *self = Silence { peers: silent.to_vec(), changed_ms: now_ms, seen: None, cursor: None };
        }
        if self.seen.is_none() && connected_ms >= self.changed_ms {
            self.seen = Some(version.clone());
        }
    }
}

impl GossipAdapter {
    /// Whether this partition has three quarters of its share of the keyspace's `MAXMEMORY`.
    fn fills_keyspace(&self, fx: &Effects<'_>) -> bool {
        fx.shared.keyspace_of_group(fx.group).is_some_and(|keyspace| {
            let limit = keyspace.policy.max_memory;
            let partitions = keyspace.groups.len() as u64;
            limit > 0 && self.store().memory_bytes() as u64 * partitions >= limit / 4 * 3
        })
    }

    /// Has the next step follow at once if more may be left.
    fn continue_sweep(&mut self, has_more: bool, fx: &mut Effects<'_>) {
        if has_more {
            self.resume(fx);
            fx.wake_at(fx.context().now_ns);
        }
    }

    /// Brings the provisional deadlines up to date, and decides whether new ones are provisional.
    pub(super) fn read_stopwatches(&mut self, fx: &Effects<'_>) {
        let is_provisional =
            fx.shared.peers.clock.may_be_behind() && !NodeBug::GossipDeadlineNotProvisional.is_planted();
        self.stopwatches.advance(fx.context.now_ns / MS, fx.context.wall_ms);
        self.settings.stopwatch = is_provisional.then(|| {
            // Relocations bring the deadlines of several groups together.
            let names = [fx.shared.boot_id, self.host.protocol().config().id.0, fx.group.0];
            let seed = names
                .iter()
                .fold(0, |seed: u64, name| (seed ^ name).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(32));
            self.stopwatches.read_own(seed)
        });
        if is_provisional || self.store().has_provisional_deadlines() {
            self.host.protocol_mut().maintain(|state| state.0.set_stopwatches(self.stopwatches.clone()));
        }
    }

    /// Does one step of turning provisional deadlines into Unix times.
    pub(super) fn settle_deadlines(&mut self, fx: &mut Effects<'_>) {
        if !self.store().has_provisional_deadlines() {
            return;
        }
        self.resume(fx);
        self.stopwatches.advance(fx.context.now_ns / MS, fx.context.wall_ms);
        self.stopwatches.discover(&self.host.protocol().state().0);
        self.read_stopwatches(fx);
        let is_confirmed = fx.shared.peers.clock.is_confirmed() && !fx.shared.peers.clock.may_be_behind();
        if self.store().needs_settling(is_confirmed) {
            // A refused change is tried again by a later timer.
            let settled = self.mutate(None, fx, |store, origin| ((), store.settle(origin, is_confirmed)));
            self.continue_sweep(settled.is_ok(), fx);
        }
    }

    /// Does one step: a bounded number of keys, in a job if their values are large.
    pub(super) fn sweep(&mut self, fx: &mut Effects<'_>) {
        let view = self.host.protocol().view().clone();
        let own = self.host.protocol().replica();
        let now = fx.context();
        let used = fx.shared.used_memory;
        let capacity = fx.shared.memory.budget().data;
        let has_started = self.peers.uptime_ns(now.now_ns) >= STARTUP_NS;
        let others = self.peers.others(&view).map(|row| row.node);
        let silent: Vec<NodeId> =
            others.filter(|node| has_started && !fx.shared.peers.is_alive(*node)).collect();
        let synced_ms = self.peers.all_synced_ms(&view, &silent, now);
        self.silence.update(&silent, self.host.protocol().version(), synced_ms, now.wall_ms);
        self.peers.forget_promises_after(now.wall_ms + 2 * fx.shared.options.config.clock_skew_bound_ms);
        let connected_ms = self.peers.all_promised_ms(&view, &silent, now);
        let is_short = used >= capacity / 4 * 3;
        let is_cut_off = self.peers.is_cut_off(&view, &silent);
        let ignores_silent = is_short && !is_cut_off;
        let is_offline_edge = is_cut_off && self.peers.is_edge();
        if is_offline_edge && is_short {
            self.silence.disregard(|writer| view.has_replica(writer) && !silent.contains(&writer.life().0));
        }
        // An edge may still be counting, or extending deadlines, under its identity in the previous partitions.
        let is_owed = !fx.shared.catalog.topology().relocations().edges_owing_to(fx.group).is_empty();
        let horizon_ms = |patience_ms| self.peers.expiry_horizon_ms(&view, patience_ms, now);
        let before_ms = match is_short {
            true => horizon_ms(Some(SHORT_PATIENCE_MS)).max(if ignores_silent { connected_ms } else { 0 }),
            false if self.fills_keyspace(fx) => horizon_ms(Some(LONG_PATIENCE_MS)),
            false if is_owed => 0,
            false => horizon_ms(None),
        };
        let has_silent = !silent.is_empty();
        let lacks_only_edges = silent.iter().all(|node| fx.shared.catalog.locations().is_edge(*node));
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
        if has_silent {
            let is_prompt = used >= capacity / 2 || is_offline_edge || lacks_only_edges;
            let delay_ms = if is_prompt { 0 } else { LONG_PATIENCE_MS };
            self.sweep_unseen(connected_ms.min(now.wall_ms.saturating_sub(delay_ms)), fx);
        }
    }

    /// Does one step of deleting the keys that expired before this time, and that the silent peers have not seen.
    fn sweep_unseen(&mut self, before_ms: u64, fx: &mut Effects<'_>) {
        if !self.store().needs_sweep(before_ms, &|_| false) {
            return;
        }
        let Some(seen) = self.silence.seen.clone() else { return };
        let mut cursor = self.silence.cursor;
        self.maintain_store(
            self.store().sweep_cost_ns(cursor, before_ms, fx.shared.options.inline_budget_ns),
            fx,
            move |store, origin| {
                let (has_more, delta) = store.sweep_unseen(origin, before_ms, &seen, &mut cursor);
                ((has_more, cursor), delta)
            },
            |adapter, ((has_more, cursor), _), fx| {
                adapter.silence.cursor = cursor;
                adapter.continue_sweep(has_more, fx);
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_is_behind_does_not_know_what_a_silent_peer_has_seen() {
        let version =
            |last| (1..=last).map(|counter| Dot::new(ReplicaId(1), counter)).collect::<DotContext>();
        let mut silence = Silence::default();
        let core = NodeId(2);
        let edge = NodeId(9);
        // The silent peers, this replica's version, up to when it has the others' writes, the time, and what counts as seen.
        let steps = [
            (&[core, edge][..], 1, 10, 10, Some(1)),
            (&[edge], 2, 5, 20, None),
            (&[edge], 7, 25, 30, Some(7)),
            (&[edge], 9, 35, 40, Some(7)),
        ];
        for (silent, last, connected_ms, now_ms, seen) in steps {
            silence.update(silent, &version(last), connected_ms, now_ms);
            assert_eq!(silence.seen, seen.map(version), "at {now_ms}");
        }
    }
}
