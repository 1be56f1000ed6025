//! Decides on the work that no client asks for.
//!
//! The expiry of keys and of kept replies, and a rebase of the clock, change replicated state. [`Maintenance`] sets the timers for them and
//! chooses the entries, which the leader proposes one at a time. Listing, hashing and freeing are local, and run in slices between other
//! work.

pub(crate) mod reply_expiry;

use keypact_catalog::Feature;
use keypact_data::internal::feed;
use keypact_data::{Command, ListingId, Partition, entry, once};
use keypact_protocol::RequestId;
use keypact_resp::Value;
use keypact_shared::env::Env;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::plant::NodeBug;
use keypact_support::units::MS;
use reply_expiry::ReplyExpiry;

use crate::replica::Core;
use crate::requests::locks::locks_keys;
use crate::requests::{Pending, Requests};

/// A tick follows an expiry time by this much, so that it also removes the keys that expire meanwhile.
const TICK_DELAY_NS: u64 = 1_000 * MS;
/// The delay is Redis's default period while clients may be waiting for `expired` events or invalidations.
const NOTIFYING_TICK_DELAY_NS: u64 = 100 * MS;
/// The gap between ticks while more keys have expired than one tick removes.
const BACKLOG_GAP_NS: u64 = 10 * MS;
/// A later expiry time is checked again after this long, because the wall clock may be set.
const EXPIRY_HORIZON_MS: u64 = 60_000;
/// How often a leader whose time is behind the log checks whether it may rebase.
const REBASE_CHECK_NS: u64 = 200 * MS;
const SLICE_GAP_NS: u64 = 100_000;
const FREE_GAP_NS: u64 = MS;
/// Entries freed in one slice: about half a millisecond.
const FREE_ENTRIES: usize = 4_096;
const HASH_BYTES: usize = 256 << 10;
const SLICES_PER_JOB: usize = 32;

#[derive(Debug, Default)]
pub struct Maintenance {
    /// The expiry time for which the timer is set.
    expiry_timer_for_ms: Option<u64>,
    /// The last tick, eviction or rebase. Only one is in flight, or a leader without a quorum would fill its log with them.
    proposal: Option<RequestId>,
    reply_expiry: ReplyExpiry,
    /// A term that this replica has led, and since when it has let no reply expire in it.
    keeps_replies_since: Option<(u64, u64)>,
    /// The last resend that was queued behind a script. No reply expires until it has ended.
    held_resend: Option<RequestId>,
}

/// This runs at the start of every job that borrows the partition, because back-to-back jobs leave no time for slices. Returns the listings.
pub(crate) fn catch_up_on_background_work(partition: &mut Partition) -> Vec<(ListingId, Value)> {
    partition.reclaim(SLICES_PER_JOB * FREE_ENTRIES);
    partition.continue_hashing(SLICES_PER_JOB * HASH_BYTES);
    partition.walker().take_long_steps();
    let mut listings = Vec::new();
    while partition.is_listing() {
        listings.extend(partition.go_on_listing(SLICES_PER_JOB * FREE_ENTRIES));
    }
    listings
}

/// Does one slice of freeing, hashing and listing. Returns the listing that it has completed, if any.
pub(crate) fn run_slice(partition: &mut Partition, env: &Env<'_>) -> Option<(ListingId, Value)> {
    partition.reclaim(FREE_ENTRIES);
    if partition.is_hashing() {
        partition.continue_hashing(HASH_BYTES);
    }
    partition.go_on_listing(env.config().keys_at_once)
}

/// The entry that rebases the log's time, if that is far ahead, and by how many milliseconds it is.
///
/// Stamps never decrease, so after clocks that were ahead are corrected, nothing would expire until they caught up.
pub(crate) fn plan_rebase(core: &Core, env: &mut Env<'_>) -> Option<(Command, u64)> {
    let partition = core.partition()?;
    let time_ms = partition.applied_stamp_ms().saturating_sub(partition.clock_offset_ms());
    let now_ms = core.clock.unix_ms(env.context);
    let ahead_ms = time_ms.saturating_sub(now_ms);
    // The cluster's time never steps back by less.
    if ahead_ms <= 2 * env.config().clock_skew_bound_ms {
        return None;
    }
    // Fenced keys may already be served by another partition, with the times that they had when they were copied.
    if !env.shared.peers.clock.is_witnessed(env.context)
        || core.provisional_time().is_some()
        || partition.source().fence().is_some()
    {
        let key = TimerKey::Replica(core.group, ReplicaTimer::Background);
        env.shared.timers.set_no_later(key, env.context.now_ns + REBASE_CHECK_NS);
        return None;
    }
    let is_recorded =
        env.shared.catalog.supports(Feature::RecordedRebases) && !NodeBug::RebaseUnrecorded.is_planted();
    let rebase = if is_recorded { feed::rebase_clock } else { entry::rebase_clock };
    Some((rebase(now_ms), ahead_ms))
}

impl Maintenance {
    /// Sets the timers that the partition's state calls for. `is_tracked` means that clients wait for invalidations.
    pub(crate) fn set_timers(
        &mut self,
        partition: &Partition,
        core: &Core,
        is_tracked: bool,
        env: &mut Env<'_>,
    ) {
        let background = TimerKey::Replica(core.group, ReplicaTimer::Background);
        let is_urgent = partition.is_listing() || partition.is_hashing();
        if is_urgent || partition.has_discarded() {
            let at_ns = env.now_ns() + if is_urgent { SLICE_GAP_NS } else { FREE_GAP_NS };
            env.shared.timers.set_no_later(background, at_ns);
        }
        if !core.leads() {
            return;
        }
        if let Some(at_ns) = self.reply_expiry.advance(partition.kept_replies(), core.view.term, env.now_ns())
        {
            env.shared.timers.set_no_later(background, at_ns);
        }
        self.set_expiry_timer(partition, core, is_tracked, env);
    }

    fn set_expiry_timer(&mut self, partition: &Partition, core: &Core, is_tracked: bool, env: &mut Env<'_>) {
        let Some(deadline_ms) = partition.next_deadline_ms() else { return };
        if self.expiry_timer_for_ms.is_some_and(|set_ms| set_ms <= deadline_ms) {
            return;
        }
        let wait_ms = deadline_ms.saturating_sub(core.context(env.context).wall_ms).min(EXPIRY_HORIZON_MS);
        // No tick removes a key that a prepared transaction has locked.
        let is_backlog = deadline_ms <= partition.applied_stamp_ms() && !locks_keys(partition);
        let is_awaited = partition.notifies_expiry() || is_tracked;
        let delay_ns = if is_awaited { NOTIFYING_TICK_DELAY_NS } else { TICK_DELAY_NS };
        let at_ns = env.now_ns() + if is_backlog { BACKLOG_GAP_NS } else { wait_ms * MS + delay_ns };
        self.expiry_timer_for_ms = Some(deadline_ms);
        env.shared.timers.set(TimerKey::Replica(core.group, ReplicaTimer::Expiry), at_ns);
    }

    /// Notes that the expiry timer has fired. Returns whether a key has expired, so that a tick is needed.
    pub(crate) fn on_expiry_timer(&mut self, core: &Core, env: &Env<'_>) -> bool {
        self.expiry_timer_for_ms = None;
        let wall_ms = core.context(env.context).wall_ms;
        core.partition().is_some_and(|partition| partition.has_deadline_at_or_before(wall_ms))
    }

    /// Whether an entry may be proposed now. None may while a script stages its effects, because it would discard them.
    pub(crate) fn may_propose(&self, core: &Core, requests: &Requests, is_staging: bool) -> bool {
        core.leads()
            && !core.view.paused
            && !is_staging
            && self.proposal.is_none_or(|id| !requests.contains(id))
    }

    /// Registers the next proposal, and returns its id.
    pub(crate) fn begin_proposal(&mut self, requests: &mut Requests) -> RequestId {
        *self.proposal.insert(requests.insert(Pending::Maintenance))
    }

    /// Notes that this replica has become the leader.
    pub(crate) fn begin_term(&mut self, term: u64, now_ns: u64) {
        self.keeps_replies_since = Some((term, now_ns));
    }

    /// Keeps all replies until this resend, which waits behind a script, has ended.
    pub(crate) fn keep_replies_for(&mut self, resend: RequestId) {
        self.held_resend = Some(resend);
    }

    /// The entry that lets kept replies expire, if that is due. The caller must propose it.
    pub(crate) fn expire_replies(
        &mut self,
        core: &Core,
        requests: &Requests,
        now_ns: u64,
    ) -> Option<Command> {
        if self.held_resend.is_some_and(|id| requests.contains(id)) {
            return None;
        }
        let through = self.reply_expiry.take_due()?;
        self.keeps_replies_since = Some((core.view.term, now_ns));
        Some(once::expire_replies(through))
    }

    /// Whether this replica has led since that time and let no reply expire. A resend that was safe then is still safe now.
    pub fn has_kept_replies_since(&self, at_ns: u64, core: &Core) -> bool {
        let since = self.keeps_replies_since;
        core.leads() && since.is_some_and(|(term, since_ns)| term == core.view.term && since_ns <= at_ns)
    }
}
