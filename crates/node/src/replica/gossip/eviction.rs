//! Eviction without a leader.
//!
//! Every replica watches the limits, and its evictions are deletions that reach the others. Only a replica with clients knows which
//! keys are in use, so one without leaves the choice to its peers for a while.

use keypact_data::internal::Cohort;
use keypact_data::{EvictionPolicy, Statistics};

use super::GossipAdapter;
use crate::env::{Env, MS};
use crate::replica::Replica;
use crate::replica::adapter::Effects;
use crate::timers::{ReplicaTimer, TimerKey};

/// A replica has clients for this long after a command.
const IN_USE_NS: u64 = 2_000 * MS;
/// How long the first member without clients waits. The second waits twice as long, so that they do not both free the same surplus.
const PATIENCE_NS: u64 = 500 * MS;
/// The longest wait of a replica that is behind its peers, as after a restart. They may have freed its surplus already.
const CATCH_UP_NS: u64 = 10_000 * MS;

#[derive(Debug, Default)]
pub(super) struct Evictor {
    in_use_until_ns: u64,
    /// When the present surplus first led to a request.
    asked_ns: Option<u64>,
    /// The hash at which the next sample begins.
    hand: u64,
    evicted: u64,
}

impl Evictor {
    pub(super) fn note_use(&mut self, now_ns: u64) {
        self.in_use_until_ns = now_ns + IN_USE_NS;
    }
}

/// What became of a request to evict.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::replica) enum Progress {
    /// It stays open.
    Waiting,
    /// A step was made or is not needed. The next needs a new plan.
    Done,
    Failed,
}

impl Replica {
    pub(in crate::replica) fn set_gossip_eviction(&mut self, policy: EvictionPolicy) {
        if let Some(adapter) = self.gossip_mut() {
            adapter.settings.eviction = policy;
        }
    }

    pub(in crate::replica) fn gossip_cohorts(&self, wall_ms: u64) -> Option<Vec<Cohort>> {
        self.gossip().map(|it| it.store().eviction_cohorts(it.settings.eviction, it.evictor.hand, wall_ms))
    }

    /// Of the counters, a gossip replica keeps only that of the keys that it has itself evicted.
    pub(crate) fn gossip_statistics(&self) -> Option<Statistics> {
        let mut statistics = Statistics::default();
        statistics.evicted = self.gossip().map(|it| it.evictor.evicted).filter(|evicted| *evicted > 0)?;
        Some(statistics)
    }

    pub(crate) fn reset_gossip_statistics(&mut self) {
        if let Some(adapter) = self.gossip_mut() {
            adapter.evictor.evicted = 0;
        }
    }

    /// Makes one step towards freeing `owed_bytes`. The peers' evictions may have reduced `surplus_bytes` since that was planned.
    pub(in crate::replica) fn evict_from_gossip(
        &mut self,
        owed_bytes: u64,
        surplus_bytes: u64,
        env: &mut Env<'_>,
    ) -> Progress {
        let (is_urgent, node, now_ns) = (self.is_behind_on_evictions(env.shared), self.node, env.now_ns());
        let now = self.context(env.context);
        let Some(adapter) = self.gossip_mut() else { return Progress::Waiting };
        adapter.evictor.asked_ns.take_if(|_| surplus_bytes == 0);
        if owed_bytes == 0 || adapter.work.is_changing() {
            return Progress::Waiting;
        } else if surplus_bytes == 0 {
            return Progress::Done;
        }
        let members = adapter.host.protocol().view().members.iter();
        let earlier = members.filter(|row| row.node < node && env.shared.peers.is_alive(row.node)).count();
        let asked_ns = *adapter.evictor.asked_ns.get_or_insert(now_ns);
        let synced_ms =
            adapter.peers.all_synced_ms(adapter.host.protocol().view(), adapter.silence.peers(), now);
        let is_behind = synced_ms.saturating_add((now_ns - asked_ns) / MS) < now.wall_ms;
        let due_ns =
            asked_ns + if is_behind { CATCH_UP_NS } else { PATIENCE_NS * (earlier as u64 + 1).min(4) };
        if !is_urgent && (adapter.evictor.in_use_until_ns..due_ns).contains(&now_ns) {
            env.shared.timers.set_no_later(TimerKey::Replica(self.group, ReplicaTimer::Expiry), due_ns);
            return Progress::Waiting;
        }
        self.drive(env, |adapter, fx| {
            let adapter = (adapter as &mut dyn core::any::Any).downcast_mut::<GossipAdapter>();
            adapter.expect("it was found above").evict(owed_bytes.min(surplus_bytes), fx)
        })
    }
}

impl GossipAdapter {
    fn evict(&mut self, bytes: u64, fx: &mut Effects<'_>) -> Progress {
        let store = &self.host.protocol().state().0;
        let (victims, before) = (
            store.victims(self.settings.eviction, bytes, &mut self.evictor.hand, fx.context.wall_ms),
            store.removed_bytes(),
        );
        self.maintain_store(
            victims.cost_ns(),
            fx,
            move |store, origin| store.evict(&victims, origin),
            |adapter, (evicted, _), _| adapter.evictor.evicted += evicted,
        );
        if self.work.is_changing() || self.store().removed_bytes() > before {
            Progress::Done
        } else {
            Progress::Failed
        }
    }
}
