//! Work that no client asks for.
//!
//! Expiry, eviction and clock rebases change replicated state, so the leader proposes them as entries. Listing, hashing and freeing are
//! local, and run in slices between other work.

use keypact_data::{Command, EvictionPolicy, Partition, entry, once, transaction};
use keypact_protocol::{Draft, Request, RequestId};

use super::adapter::Step;
use super::reply_expiry::ReplyExpiry;
use super::requests::{Ending, Pending};
use super::{Replica, draft};
use crate::LogLevel;
use crate::catalog::{Eviction, Feature, Policy};
use crate::env::{Env, MS, Shared};
use crate::timers::{ReplicaTimer, TimerKey};

/// A tick follows an expiry time by this much, so that it also removes the keys that expire meanwhile.
const TICK_DELAY_NS: u64 = 1_000 * MS;
/// The same while clients may be waiting for `expired` events: Redis's default period.
const NOTIFYING_TICK_DELAY_NS: u64 = 100 * MS;
/// The gap between ticks while more keys have expired than one tick removes.
const BACKLOG_GAP_NS: u64 = 10 * MS;
/// A later expiry time is checked again after this long, because the wall clock may be set.
const EXPIRY_HORIZON_MS: u64 = 60_000;
/// How often a leader whose clock is behind the log checks whether a majority agrees.
const REBASE_CHECK_NS: u64 = 200 * MS;
const SLICE_GAP_NS: u64 = 100_000;
const FREE_GAP_NS: u64 = MS;
/// Entries freed in one slice: about half a millisecond.
const FREE_ENTRIES: usize = 4_096;
const HASH_BYTES: usize = 256 << 10;
/// Writes may exceed a memory limit by this much, or by an eighth of the limit, before they wait for evictions.
const EVICTION_SLACK_BYTES: u64 = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Maintenance {
    /// The expiry time for which the timer is set.
    expiry_timer_for_ms: Option<u64>,
    /// The last tick, eviction or rebase. Only one is in flight, or a leader without a quorum would fill its log with them.
    proposal: Option<RequestId>,
    reply_expiry: ReplyExpiry,
    /// The last resend that was queued behind a script. No reply expires until it has ended.
    pub(super) held_resend: Option<RequestId>,
    /// This partition's share of the keyspace's memory limit; 0 means none.
    memory_limit: u64,
    evicts: bool,
    has_nothing_to_evict: bool,
    pub(super) is_behind_on_evictions: bool,
    /// This replica's part of [`Shared::used_memory`].
    accounted_bytes: u64,
    /// The index and hash of the catalog or of a protocol's own state, when last requested.
    pub(super) own_hash: Option<(u64, u64)>,
}

impl Maintenance {
    pub(super) fn set_memory_policy(
        &mut self,
        policy: &Policy,
        partitions: usize,
        partition: Option<&mut Partition>,
    ) {
        self.memory_limit = policy.max_memory.div_ceil(partitions.max(1) as u64);
        self.evicts = policy.eviction != Eviction::NoEviction;
        if let Some(partition) = partition {
            let eviction = EvictionPolicy::parse(policy.eviction.name().as_bytes());
            partition.set_eviction_policy(eviction.expect("both enums use Redis's names"));
        }
    }
}

/// A limit of 0 means none.
fn excess(used: u64, limit: u64) -> u64 {
    if limit == 0 { 0 } else { used.saturating_sub(limit) }
}

impl Replica {
    pub(crate) fn memory_bytes(&self) -> u64 {
        match &self.partition {
            Some(partition) => partition.memory_bytes(),
            None => self.adapter.own_state().map_or(0, |state| state.bytes()),
        }
    }

    /// By how much the keyspace's or the node's memory limit is exceeded.
    #[inline]
    fn excess_bytes(&self, shared: &Shared) -> u64 {
        let of_keyspace = excess(self.maintenance.accounted_bytes, self.maintenance.memory_limit);
        of_keyspace.max(excess(shared.counted_memory(), shared.options.maxmemory_bytes))
    }

    /// Caches keep the node a twentieth below its limit, so that keyspaces without eviction can still grow. Each evicts its share.
    pub(crate) fn bytes_to_evict(&self, shared: &Shared) -> u64 {
        let Maintenance { evicts: true, accounted_bytes, memory_limit, .. } = self.maintenance else {
            return 0;
        };
        let of_node = excess(
            shared.counted_memory(),
            shared.options.maxmemory_bytes - shared.options.maxmemory_bytes / 20,
        );
        let share = (u128::from(of_node) * u128::from(accounted_bytes))
            .div_ceil(u128::from(shared.used_memory.max(1)));
        excess(accounted_bytes, memory_limit).max(share as u64).max(of_node.min(1))
    }

    /// Whether a limit is exceeded and eviction cannot help.
    #[inline]
    pub(crate) fn is_out_of_memory(&self, shared: &Shared) -> bool {
        self.excess_bytes(shared) > 0 && (!self.maintenance.evicts || self.maintenance.has_nothing_to_evict)
    }

    /// Sets the timers that the state calls for. Returns whether it proposed an entry.
    pub(super) fn maintain(&mut self, env: &mut Env<'_>) -> bool {
        let bytes = self.memory_bytes();
        env.shared.used_memory = env.shared.used_memory - self.maintenance.accounted_bytes + bytes;
        self.maintenance.accounted_bytes = bytes;
        let Some(partition) = &self.partition else { return false };
        assert!(self.listings.is_empty() != partition.is_listing(), "each listing has a client");
        let is_urgent = partition.is_listing() || partition.is_hashing();
        if is_urgent || partition.has_discarded() {
            let at_ns = env.now_ns() + if is_urgent { SLICE_GAP_NS } else { FREE_GAP_NS };
            env.shared.timers.set_no_later(TimerKey::Replica(self.group, ReplicaTimer::Background), at_ns);
        }
        if !self.leads() {
            return false;
        }
        if let Some(at_ns) =
            self.maintenance.reply_expiry.advance(partition.kept_replies(), self.view.term, env.now_ns())
        {
            env.shared.timers.set_no_later(TimerKey::Replica(self.group, ReplicaTimer::Background), at_ns);
        }
        self.set_expiry_timer(env);
        let is_far_over = self.excess_bytes(env.shared) > EVICTION_SLACK_BYTES.max(bytes / 8);
        let has_proposed = self.may_propose()
            && env.shared.catalog.supports(Feature::MaintenanceEntries)
            && !self.is_recovering()
            && ((!self.has_locks() && self.rebase_clock(env)) || self.expire_replies(env) || self.evict(env));
        self.maintenance.is_behind_on_evictions = is_far_over && !self.is_out_of_memory(env.shared);
        has_proposed
    }

    fn may_propose(&mut self) -> bool {
        self.leads()
            && !self.view.paused
            && self.maintenance.proposal.is_none_or(|id| self.requests.at(id).is_none())
    }

    /// Proposes a command, or a tick. Returns whether the protocol accepted it.
    fn propose_maintenance(&mut self, command: Option<&Command>, env: &mut Env<'_>) -> bool {
        let command = command.map_or_else(|| Draft::copy_of(&[]), |command| draft(command, env));
        let (id, last) = (self.requests.insert(Pending::Maintenance), self.view.last);
        self.maintenance.proposal = Some(id);
        self.step(Step::Request(Request::Propose { id, command }), env);
        self.locks.last_command = self.view.last;
        self.view.last > last
    }

    fn expire_replies(&mut self, env: &mut Env<'_>) -> bool {
        if self.maintenance.held_resend.is_some_and(|id| self.requests.at(id).is_some()) {
            return false;
        }
        let Some(through) = self.maintenance.reply_expiry.take_due() else { return false };
        self.propose_maintenance(Some(&once::expire_replies(through)), env)
    }

    fn evict(&mut self, env: &mut Env<'_>) -> bool {
        let excess = self.bytes_to_evict(env.shared);
        self.maintenance.has_nothing_to_evict = false;
        let Some(partition) = self.partition.as_ref().filter(|_| excess > 0) else {
            return false;
        };
        let eviction = partition.plan_eviction(partition.memory_bytes().saturating_sub(excess));
        self.maintenance.has_nothing_to_evict = eviction.is_none();
        let eviction = eviction.and_then(|eviction| match self.has_locks() {
            true => transaction::spare(&eviction, &|lock| self.is_locked(&[lock])),
            false => Some(eviction),
        });
        eviction.is_some() && self.propose_maintenance(eviction.as_ref(), env)
    }

    /// Stamps never decrease, so after clocks that were ahead are corrected, nothing would expire until they caught up.
    fn rebase_clock(&mut self, env: &mut Env<'_>) -> bool {
        let Some(partition) = &self.partition else { return false };
        let time_ms = partition.applied_stamp_ms().saturating_sub(partition.clock_offset_ms());
        let ahead_ms = time_ms.saturating_sub(env.context.wall_ms);
        // Two successive leaders may be a bound away from the majority, in opposite directions.
        if ahead_ms <= 2 * env.config().clock_skew_bound_ms {
            return false;
        }
        if !self.clocks.majority_agrees(env.context) {
            let key = TimerKey::Replica(self.group, ReplicaTimer::Background);
            env.shared.timers.set_no_later(key, env.context.now_ns + REBASE_CHECK_NS);
            return false;
        }
        let is_accepted = self.propose_maintenance(Some(&entry::rebase_clock(env.context.wall_ms)), env);
        if is_accepted {
            let message = format!(
                "the log's time is {ahead_ms} ms ahead of a majority's clocks; rebasing expiry times"
            );
            self.call(env, |_, fx| fx.log(LogLevel::Warn, "clock", message));
        }
        is_accepted
    }

    fn set_expiry_timer(&mut self, env: &mut Env<'_>) {
        let Some(partition) = &self.partition else { return };
        let Some(deadline_ms) = partition.next_deadline_ms() else { return };
        if self.maintenance.expiry_timer_for_ms.is_some_and(|set_ms| set_ms <= deadline_ms) {
            return;
        }
        let wait_ms = deadline_ms.saturating_sub(self.context(env.context).wall_ms).min(EXPIRY_HORIZON_MS);
        // No tick removes a key that a prepared transaction has locked.
        let is_backlog = deadline_ms <= partition.applied_stamp_ms() && partition.prepared_count() == 0;
        let delay_ns = if partition.notifies_expiry() { NOTIFYING_TICK_DELAY_NS } else { TICK_DELAY_NS };
        let at_ns = env.now_ns() + if is_backlog { BACKLOG_GAP_NS } else { wait_ms * MS + delay_ns };
        self.maintenance.expiry_timer_for_ms = Some(deadline_ms);
        env.shared.timers.set(TimerKey::Replica(self.group, ReplicaTimer::Expiry), at_ns);
    }

    pub(crate) fn on_timer(&mut self, timer: ReplicaTimer, env: &mut Env<'_>) {
        match timer {
            ReplicaTimer::Protocol | ReplicaTimer::Adapter => self.step(Step::Timer, env),
            ReplicaTimer::Background => self.run_slice(env),
            ReplicaTimer::Expiry => {
                self.maintenance.expiry_timer_for_ms = None;
                let wall_ms = self.context(env.context).wall_ms;
                if self.partition().is_some_and(|partition| partition.has_deadline_at_or_before(wall_ms))
                    && self.may_propose()
                {
                    env.shared.counters.idle_ticks += 1;
                    self.propose_maintenance(None, env);
                }
            }
        }
    }

    fn run_slice(&mut self, env: &mut Env<'_>) {
        let Some(partition) = &mut self.partition else { return };
        partition.reclaim(FREE_ENTRIES);
        if partition.is_hashing() {
            partition.continue_hashing(HASH_BYTES);
        }
        if let Some((id, value)) = partition.go_on_listing(env.config().keys_at_once) {
            let ticket = self.listings.remove(&id).expect("each listing has a client");
            env.shared.counters.reads_answered += 1;
            env.shared.counters.listings += 1;
            self.complete(ticket, Ending::Reply(value, None), env);
        }
    }

    /// If this replica leads, logs an entry at which every replica hashes its state.
    pub(crate) fn begin_verify(&mut self, env: &mut Env<'_>) {
        self.maintenance.own_hash = self.adapter.own_state().map(|state| (0, state.state_hash()));
        if self.group == crate::CATALOG {
            let catalog = &env.shared.catalog;
            let digest = keypact_data::script::digest(&catalog.to_chunk());
            let digits = digest.iter().filter_map(|digit| char::from(*digit).to_digit(16));
            let hash = digits.fold(0, |hash: u64, digit| hash << 4 | u64::from(digit));
            self.maintenance.own_hash = Some((catalog.applied_index(), hash));
        }
        if self.leads() && self.partition.is_some() {
            self.propose_maintenance(Some(&entry::state_hash()), env);
        }
    }

    /// Stops the replica for good. Returns its data, which the caller frees incrementally.
    pub(crate) fn stop(mut self, env: &mut Env<'_>) -> Option<Box<Partition>> {
        self.fail_all(env);
        env.shared.used_memory -= self.maintenance.accounted_bytes;
        for timer in
            [ReplicaTimer::Protocol, ReplicaTimer::Adapter, ReplicaTimer::Expiry, ReplicaTimer::Background]
        {
            env.shared.timers.cancel(TimerKey::Replica(self.group, timer));
        }
        self.partition
    }
}
