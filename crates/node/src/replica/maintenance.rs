//! Work that no client asks for.
//!
//! Expiry, eviction and clock rebases change replicated state, so the leader proposes them as entries. Listing, hashing and freeing are
//! local, and run in slices between other work.

use keypact_data::internal::feed;
use keypact_data::{Command, ListingId, Partition, entry, once};
use keypact_protocol::{Draft, Request, RequestId};
use keypact_resp::Value;

use super::adapter::Step;
use super::locks::locks_keys;
use super::reply_expiry::ReplyExpiry;
use super::requests::{Ending, Pending};
use super::{Replica, draft};
use crate::LogLevel;
use crate::catalog::Feature;
use crate::env::{Env, MS};
use crate::plant::NodeBug;
use crate::timers::{ReplicaTimer, TimerKey};

/// A tick follows an expiry time by this much, so that it also removes the keys that expire meanwhile.
const TICK_DELAY_NS: u64 = 1_000 * MS;
/// The same while clients may be waiting for `expired` events or invalidations: Redis's default period.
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
const SLICES_PER_JOB: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Maintenance {
    /// The expiry time for which the timer is set.
    expiry_timer_for_ms: Option<u64>,
    /// The last tick, eviction or rebase. Only one is in flight, or a leader without a quorum would fill its log with them.
    proposal: Option<RequestId>,
    reply_expiry: ReplyExpiry,
    /// A term that this replica has led, and since when it has let no reply expire in it.
    pub(super) keeps_replies_since: Option<(u64, u64)>,
    /// The last resend that was queued behind a script. No reply expires until it has ended.
    pub(super) held_resend: Option<RequestId>,
    /// The index and hash of the catalog or of a protocol's own state, when last requested.
    pub(super) own_hash: Option<(u64, u64)>,
}

/// Runs at the start of every job that borrows the partition, because back-to-back jobs leave no time for slices. Returns the listings.
pub(super) fn catch_up_on_background_work(partition: &mut Partition) -> Vec<(ListingId, Value)> {
    partition.reclaim(SLICES_PER_JOB * FREE_ENTRIES);
    partition.continue_hashing(SLICES_PER_JOB * HASH_BYTES);
    let mut listings = Vec::new();
    while partition.is_listing() {
        listings.extend(partition.go_on_listing(SLICES_PER_JOB * FREE_ENTRIES));
    }
    listings
}

impl Replica {
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.partition.memory_bytes().or_else(|| Some(self.adapter.own_state()?.bytes())).unwrap_or(0)
    }

    /// Sets the timers that the state calls for. Returns whether it proposed an entry.
    pub(super) fn maintain(&mut self, env: &mut Env<'_>) -> bool {
        self.account(self.memory_bytes(), env.shared);
        self.settle_evictions(env.shared);
        let Some(partition) = self.partition.here() else { return self.evict_without_log(env) };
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
        self.may_propose()
            && env.shared.catalog.supports(Feature::MaintenanceEntries)
            && !self.is_recovering()
            && (self.log_feed_setting(env)
                || self.reconcile_relocation(env)
                || (!self.has_key_locks() && self.rebase_clock(env))
                || self.expire_replies(env)
                || self.evict(env))
    }

    fn may_propose(&mut self) -> bool {
        self.leads()
            && !self.view.paused
            && !self.scripts.is_staging()
            && self.maintenance.proposal.is_none_or(|id| self.requests.at(id).is_none())
    }

    /// Proposes a command, or a tick. Returns its id if the protocol accepted it.
    pub(super) fn propose_maintenance(
        &mut self,
        command: Option<&Command>,
        env: &mut Env<'_>,
    ) -> Option<RequestId> {
        let command = command.map_or_else(|| Draft::copy_of(&[]), |command| draft(command, env));
        let (id, last) = (self.requests.insert(Pending::Maintenance), self.view.last);
        self.maintenance.proposal = Some(id);
        self.step(Step::Request(Request::Propose { id, command }), env);
        self.locks.last_command = self.view.last;
        (self.view.last > last).then_some(id)
    }

    fn expire_replies(&mut self, env: &mut Env<'_>) -> bool {
        if self.maintenance.held_resend.is_some_and(|id| self.requests.at(id).is_some()) {
            return false;
        }
        let Some(through) = self.maintenance.reply_expiry.take_due() else { return false };
        self.maintenance.keeps_replies_since = Some((self.view.term, env.now_ns()));
        self.propose_maintenance(Some(&once::expire_replies(through)), env).is_some()
    }

    /// Whether this replica has led since that time and let no reply expire. A resend that was safe then is still safe now.
    pub(crate) fn has_kept_replies_since(&self, at_ns: u64) -> bool {
        let since = self.maintenance.keeps_replies_since;
        self.leads() && since.is_some_and(|(term, since_ns)| term == self.view.term && since_ns <= at_ns)
    }

    /// Stamps never decrease, so after clocks that were ahead are corrected, nothing would expire until they caught up.
    fn rebase_clock(&mut self, env: &mut Env<'_>) -> bool {
        let Some(partition) = self.partition.here() else { return false };
        let time_ms = partition.applied_stamp_ms().saturating_sub(partition.clock_offset_ms());
        let ahead_ms = time_ms.saturating_sub(env.context.wall_ms);
        // Two successive leaders may be a bound away from the majority, in opposite directions.
        if ahead_ms <= 2 * env.config().clock_skew_bound_ms {
            return false;
        }
        // Fenced keys may already be served by another partition, with the times that they had when they were copied.
        if !self.clocks.majority_agrees(env.context) || partition.relocation_fence().is_some() {
            let key = TimerKey::Replica(self.group, ReplicaTimer::Background);
            env.shared.timers.set_no_later(key, env.context.now_ns + REBASE_CHECK_NS);
            return false;
        }
        let is_recorded =
            env.shared.catalog.supports(Feature::RecordedRebases) && !NodeBug::RebaseUnrecorded.is_planted();
        let rebase = if is_recorded { feed::rebase_clock } else { entry::rebase_clock };
        let is_accepted = self.propose_maintenance(Some(&rebase(env.context.wall_ms)), env).is_some();
        if is_accepted {
            let message = format!(
                "the log's time is {ahead_ms} ms ahead of a majority's clocks; rebasing expiry times"
            );
            self.call(env, |_, fx| fx.log(LogLevel::Warn, "clock", message));
        }
        is_accepted
    }

    fn set_expiry_timer(&mut self, env: &mut Env<'_>) {
        let Some(partition) = self.partition.here() else { return };
        let Some(deadline_ms) = partition.next_deadline_ms() else { return };
        if self.maintenance.expiry_timer_for_ms.is_some_and(|set_ms| set_ms <= deadline_ms) {
            return;
        }
        let wait_ms = deadline_ms.saturating_sub(self.context(env.context).wall_ms).min(EXPIRY_HORIZON_MS);
        // No tick removes a key that a prepared transaction has locked.
        let is_backlog = deadline_ms <= partition.applied_stamp_ms() && !locks_keys(partition);
        let is_awaited = partition.notifies_expiry() || self.feed.is_logging();
        let delay_ns = if is_awaited { NOTIFYING_TICK_DELAY_NS } else { TICK_DELAY_NS };
        let at_ns = env.now_ns() + if is_backlog { BACKLOG_GAP_NS } else { wait_ms * MS + delay_ns };
        self.maintenance.expiry_timer_for_ms = Some(deadline_ms);
        env.shared.timers.set(TimerKey::Replica(self.group, ReplicaTimer::Expiry), at_ns);
    }

    pub(crate) fn on_timer(&mut self, timer: ReplicaTimer, env: &mut Env<'_>) {
        match timer {
            ReplicaTimer::Protocol | ReplicaTimer::Adapter => self.step(Step::Timer, env),
            ReplicaTimer::Background => self.run_slice(env),
            ReplicaTimer::Waiters | ReplicaTimer::Hold | ReplicaTimer::Readers => {}
            ReplicaTimer::Loan => self.on_loan_overdue(env),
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
        self.retry_reload(env);
        let Some(partition) = self.partition.here_mut() else { return };
        partition.reclaim(FREE_ENTRIES);
        if partition.is_hashing() {
            partition.continue_hashing(HASH_BYTES);
        }
        if let Some((id, value)) = partition.go_on_listing(env.config().keys_at_once) {
            self.end_listing(id, value, env);
        }
    }

    pub(super) fn end_listing(&mut self, id: ListingId, value: Value, env: &mut Env<'_>) {
        let ticket = self.listings.remove(&id).expect("each listing has a client");
        env.shared.counters.reads_answered += 1;
        env.shared.counters.listings += 1;
        self.complete(ticket, Ending::Reply(value, None), env);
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
        if self.leads() && self.partition.exists() {
            self.propose_maintenance(Some(&entry::state_hash()), env);
        }
    }

    /// Stops the replica for good. A worker frees its data and its log.
    pub(crate) fn stop(mut self, env: &mut Env<'_>) {
        self.cancel_batch(env);
        self.end_feed(env);
        self.pass_on_whole_feed(env);
        self.fail_all(env);
        self.set_usage(crate::memory::Usage::default(), env);
        self.account(0, env.shared);
        for timer in [
            ReplicaTimer::Protocol,
            ReplicaTimer::Adapter,
            ReplicaTimer::Expiry,
            ReplicaTimer::Background,
            ReplicaTimer::Loan,
            ReplicaTimer::Waiters,
            ReplicaTimer::Hold,
            ReplicaTimer::Readers,
        ] {
            env.shared.timers.cancel(TimerKey::Replica(self.group, timer));
        }
        env.shared.jobs.discard(self);
    }
}
