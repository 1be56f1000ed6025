//! Eviction without a leader.
//!
//! Every replica watches the limits, and its evictions are deletions that reach the others. Only a replica with clients knows which
//! keys are in use, so one without leaves the choice to its peers for a while.

use core::ops::ControlFlow;

use keypact_data::internal::Cohort;
use keypact_data::{Command, EvictionPolicy, Statistics};
use keypact_protocol::{Context, GroupId};
use keypact_resp::Value;
use keypact_shared::env::Env;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::units::MS;

use super::GossipAdapter;
use crate::protocols::adapter::Effects;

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

/// What a replica is asked to evict.
pub(crate) struct Debt {
    pub(crate) owed_bytes: u64,
    /// The current excess over the limit. The peers' evictions may have reduced it since `owed_bytes` was planned.
    pub(crate) surplus_bytes: u64,
    /// Whether writes already wait for the eviction.
    pub(crate) is_urgent: bool,
}

/// What became of a request to evict.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// It stays open.
    Waiting,
    /// A step was made or is not needed. The next needs a new plan.
    Done,
    Failed,
}

impl GossipAdapter {
    pub(crate) fn set_eviction_policy(&mut self, policy: EvictionPolicy) {
        self.settings.eviction = policy;
    }

    /// The number with which this replica would answer `OBJECT FREQ` or `OBJECT IDLETIME`.
    pub(crate) fn access_figure(&self, command: &Command, wall_ms: u64) -> Option<i64> {
        if self.is_being_replaced() {
            return None;
        }
        match self.store().access_figure(command, self.settings.eviction, wall_ms) {
            Value::Integer(number) => Some(number),
            _ => None,
        }
    }

    pub(crate) fn eviction_cohorts(&self, wall_ms: u64) -> Vec<Cohort> {
        if self.is_being_replaced() {
            return Vec::new();
        }
        self.store().eviction_cohorts(self.settings.eviction, self.evictor.hand, wall_ms)
    }

    /// Of the counters, a gossip replica keeps only that of the keys that it has itself evicted.
    pub fn statistics(&self) -> Option<Statistics> {
        let mut statistics = Statistics::default();
        statistics.evicted = Some(self.evictor.evicted).filter(|evicted| *evicted > 0)?;
        Some(statistics)
    }

    pub fn reset_statistics(&mut self) {
        self.evictor.evicted = 0;
    }

    /// Continues with the bytes to evict now, or breaks with the reason not to. `now` is the group's time.
    pub(crate) fn plan_eviction(
        &mut self,
        Debt { owed_bytes, surplus_bytes, is_urgent }: Debt,
        group: GroupId,
        now: Context,
        env: &mut Env<'_>,
    ) -> ControlFlow<Progress, u64> {
        let node = env.id();
        let now_ns = env.now_ns();
        self.evictor.asked_ns.take_if(|_| surplus_bytes == 0);
        if owed_bytes == 0 || self.work.is_changing() {
            return ControlFlow::Break(Progress::Waiting);
        } else if surplus_bytes == 0 {
            return ControlFlow::Break(Progress::Done);
        }
        let members = self.host.protocol().view().members.iter();
        let earlier = members.filter(|row| row.node < node && env.shared.peers.is_alive(row.node)).count();
        let asked_ns = *self.evictor.asked_ns.get_or_insert(now_ns);
        let synced_ms = self.peers.all_synced_ms(self.host.protocol().view(), self.silence.peers(), now);
        let is_behind = synced_ms.saturating_add((now_ns - asked_ns) / MS) < now.wall_ms;
        let due_ns =
            asked_ns + if is_behind { CATCH_UP_NS } else { PATIENCE_NS * (earlier as u64 + 1).min(4) };
        if !is_urgent && (self.evictor.in_use_until_ns..due_ns).contains(&now_ns) {
            env.shared.timers.set_no_later(TimerKey::Replica(group, ReplicaTimer::Expiry), due_ns);
            return ControlFlow::Break(Progress::Waiting);
        }
        ControlFlow::Continue(owed_bytes.min(surplus_bytes))
    }

    /// Makes one step towards freeing this much.
    pub(crate) fn evict(&mut self, bytes: u64, fx: &mut Effects<'_>) -> Progress {
        let store = &self.host.protocol().state().0;
        let victims =
            store.victims(self.settings.eviction, bytes, &mut self.evictor.hand, fx.context.wall_ms);
        let before = store.removed_bytes();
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
