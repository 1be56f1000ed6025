//! A gossip replica as a source or a target of a relocation.

use keypact_catalog::KeyspaceState;
use keypact_crdt::clock::DotContext;
use keypact_data::Command;
use keypact_data::convergent::relocation::{Context, Copier, Next};
use keypact_data::relocation::{CopyError, CopyStatus, Selector};
use keypact_protocol::{Lsn, NodeId, RequestId};
use keypact_resp::Value;

use super::GossipAdapter;
use super::work::busy;
use crate::protocols::adapter::Effects;

/// Whether the catalog routes keys to the group, which a target does not before the switch.
pub(super) fn is_routed(fx: &Effects<'_>) -> bool {
    let catalog = &fx.shared.catalog;
    let keyspace = catalog.group(fx.group).and_then(|group| catalog.keyspace(group.keyspace));
    keyspace.is_some_and(|it| it.state != KeyspaceState::Creating && it.groups.contains(&fx.group))
}

impl GossipAdapter {
    /// Replaces an earlier copy. The stream suits both kinds of target.
    pub(crate) fn begin_copy(&mut self, id: u64, selector: Selector) {
        self.replace_copy(Some((id, Copier::new(&selector))));
    }

    pub(crate) fn end_copy(&mut self, id: u64) {
        if self.copy.as_ref().is_some_and(|copy| copy.0 == id) {
            self.replace_copy(None);
        }
    }

    /// Returns `None` while the replica does not serve. A copy reads snapshots, so it goes on during a job, but is not drained then.
    /// `is_drained` refers to the state whose version [`GossipAdapter::settled_version`] returns.
    pub(crate) fn copy_step(
        &mut self,
        id: u64,
        max_bytes: usize,
        now_ms: u64,
        emit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Option<Result<CopyStatus, CopyError>> {
        let GossipAdapter { host, work, replaced, copy: Some((known, copier)), .. } = self else {
            return Some(Err(CopyError::Lost));
        };
        if *known != id {
            return Some(Err(CopyError::Lost));
        } else if !host.protocol().serves() || replaced.is_some() {
            return None;
        }
        let status = host.protocol_mut().maintain(|state| copier.step(&mut state.0, max_bytes, now_ms, emit));
        Some(Ok(CopyStatus { is_drained: status.is_drained && !work.is_blocked(), ..status }))
    }

    /// The events whose effects a serving replica has. It is `None` until the replica has executed every accepted command, and synced
    /// its log up to `last_lsn`.
    ///
    /// If one replica's result contains another's, it has all of the other's writes: a deletion is an event too, and a repair
    /// changes the version only as a whole. Forgotten events are included, since replicas forget them at different times.
    pub(crate) fn settled_version(&self, last_lsn: Lsn) -> Option<DotContext> {
        let protocol = self.host.protocol();
        let is_settled = protocol.serves() && self.work.is_idle() && last_lsn <= self.durable;
        let forgotten = protocol.view().forgets.iter().map(|forget| forget.events);
        is_settled.then(|| protocol.version().spans().chain(forgotten).collect())
    }

    fn replace_copy(&mut self, copy: Option<(u64, Copier)>) {
        if let Some((_, copier)) = core::mem::replace(&mut self.copy, copy) {
            self.host.protocol_mut().maintain(|state| copier.end(&mut state.0));
        }
    }

    /// Ends the imports once the group is routed, since `activate` reaches only one replica. Returns whether it is.
    pub(super) fn follow_switch(&mut self, fx: &Effects<'_>) -> bool {
        let is_routed = is_routed(fx);
        if is_routed {
            self.relocation.activate();
        }
        is_routed
    }

    pub(super) fn run_relocation(&mut self, id: RequestId, command: &Command, fx: &mut Effects<'_>) {
        let Ok(writer) = self.host.protocol_mut().admit_command(fx.context) else {
            return fx.answer(id, busy());
        };
        self.follow_switch(fx);
        self.resume(fx);
        let view = self.host.protocol().view();
        let others = self.peers.others(view).map(|row| row.node);
        let silent: Vec<NodeId> = others.filter(|node| !fx.shared.peers.is_alive(*node)).collect();
        let synced_ms = self.peers.all_synced_ms(view, &silent, fx.context);
        let context = Context { writer: writer.replica, now_ms: fx.context.wall_ms, synced_ms };
        let next = self.relocation.start(command, &self.host.protocol().state().0, context);
        self.continue_relocation(id, next, fx);
    }

    /// Every change runs in a job, because even a short record may delete a large value.
    fn continue_relocation(&mut self, id: RequestId, next: Next, fx: &mut Effects<'_>) {
        let mut change = match next {
            Next::Reply(value) => return self.replies.answer(id, value, fx),
            Next::Change(change) => change,
        };
        let started = self.mutate_in_job(
            None,
            change.cost_ns(),
            fx,
            move |store, origin| {
                let delta = change.run(store, origin);
                (change, delta)
            },
            move |adapter, (change, changed), fx| {
                if changed {
                    adapter.replies.require_sync(fx.output.last_lsn);
                }
                let next = adapter.relocation.resume(change);
                adapter.continue_relocation(id, next, fx);
            },
        );
        // Only a later delta of an import can be refused; the first was admitted above.
        if started.is_err() {
            fx.answer(id, Value::error("RESTART", "the replica stopped taking writes during an import"));
        }
    }
}
