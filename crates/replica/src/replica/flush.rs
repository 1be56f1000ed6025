//! Ends a batch at a replica, in phases whose order matters, and proposes the entries that the components ask for.
//!
//! During a batch, commands and messages only reach the protocol. Whatever is worth doing once for all of them waits for
//! [`Replica::flush`]: sending entries, evaluating scripts, waking waiters, maintenance and starting jobs.
//!
//! About half of a busy replica's batches only bring the news that a disk or a follower has some entries. Unless that commits one, or a
//! component has flagged that it follows such progress, only the protocol is flushed.

use core::ops::ControlFlow;

use keypact_catalog::Feature;
use keypact_data::internal::provisional;
use keypact_data::{Command, entry};
use keypact_protocol::{Draft, Request, RequestId, SnapshotInput};
use keypact_shared::api::io::LogLevel;
use keypact_shared::env::Env;

use keypact_shared::env::notices::Notice;

use keypact_shared::jobs::progress::Cause;
use keypact_support::units::MS;

use super::core::entries;
use super::core::loan::{Borrower, Terms};
use super::{Replica, draft};
use crate::executor::CommandExecutor;
use crate::health::monitor;
use crate::maintenance;
use crate::protocols::adapter::{Step, View};
use crate::protocols::gossip::eviction::Progress;
use crate::protocols::readers::staleness::expire_by_clock_without_leader;
use crate::requests::Pending;

use crate::scripts::{Due, Front, can_evaluate, is_ready};
use crate::searches::Circumstances;

/// The phases.
impl Replica {
    /// Ends a batch in which the replica had input. Returns whether it must be flushed again.
    pub(crate) fn flush(&mut self, env: &mut Env<'_>) -> bool {
        self.core.clock.refresh(&env.shared.peers);
        // The protocol decides on a checkpoint in its flush, so it must first know the state's size, the marks and what to retain.
        self.prepare_log(env);
        // Scripts may lend the partition, so the waiters look at it before them. The scripts' entries then leave with this flush.
        self.waiters.serve(&mut self.core, env);
        self.run_scripts(env);
        // The protocol sends its entries, and may deliver some or change its leader. Every later phase depends on that.
        self.flush_protocol(env);
        self.has_effects = false;
        // The other modules learn of a new leader and of changed keys before anything that waits for them continues.
        self.publish_changes(env);
        let has_resumed = self.resume_waiting(env);
        // The indexes take the keys that were changed above. Their memory is accounted for with the maintenance.
        if self.executor.searches.has_indexes() {
            self.flush_indexes(env);
        }

        // This may propose an entry, or begin a hash, whose timer the maintenance sets.
        let has_reviewed = self.residency.is_on_disk() && self.review_damage(env);

        // Maintenance spares the locks that were just granted, and waits until a new leader has recovered those of its predecessor.
        let has_proposed = self.maintain(env);
        // Readers get all that was delivered above. Shipping trims their backlog, which the usage includes, so it comes before that.
        self.serve_readers(env);
        self.account.report(&mut self.core, &self.storage, &self.shipping, &self.executor.searches, env);
        if self.residency.is_on_disk() {
            self.misses.end_batch();
            self.evictions.limit_bookkeeping(&mut self.core, env.shared);
            self.residency.flush(self.storage.checkpoints.is_writing(), &mut self.core, env);
        }
        // A job takes the partition away, and all phases above need it.
        self.start_job(env);
        has_proposed
            || has_resumed
            || has_reviewed
            || self.executor.scripts.has_due_work(&self.core, &self.executor.reads, env)
    }

    /// Ends a batch in which the replica only got acknowledgements. Returns whether that is enough; otherwise [`Replica::flush`] must follow.
    pub(crate) fn flush_protocol_alone(&mut self, env: &mut Env<'_>) -> bool {
        // Only Raft's heartbeats are sure to cause a whole flush later, which accounts for the entries that this one evicts.
        if self.has_news() || self.follows_acknowledgements(env) || self.core.raft().is_none() {
            return false;
        }
        self.core.clock.refresh(&env.shared.peers);
        self.drive(env, |adapter, fx| adapter.flush(fx));
        !self.has_news()
    }

    /// Whether the protocol has done anything that the components have not seen.
    #[inline]
    fn has_news(&self) -> bool {
        self.has_effects || !self.monitor.has_seen(self.core.view())
    }

    /// Whether a component waits for the disk or for a follower, which the protocol's view does not show.
    fn follows_acknowledgements(&self, env: &Env<'_>) -> bool {
        self.storage.follows_acknowledgements()
            || self.account.follows_acknowledgements(&env.shared.memory)
            || self.shipping.is_enabled
            || self.staleness.is_measured
    }

    fn prepare_log(&mut self, env: &mut Env<'_>) {
        if let Some(bytes) = self.core.partition.memory_bytes() {
            let staged_bytes =
                self.core.partition().map_or(0, |partition| partition.storage().staged_bytes());
            self.core
                .adapter
                .weigh_state(bytes - self.core.linked_bytes() + self.core.feed_bytes() + staged_bytes);
        }
        if let Some(meta) = self.storage.checkpoints.marks.take_completed(&self.core, env) {
            self.step(Step::Snapshot(SnapshotInput::Checkpointed { meta }), env);
            if self.storage.checkpoints.marks.needs_checkpoint() {
                self.step(Step::Compact, env);
            }
        }
        if self.ownership.is_filling()
            && !self.storage.checkpoints.is_in_progress()
            && self.storage.checkpoints.marks.take_early_mark(&self.core, env.shared)
        {
            self.step(Step::Compact, env);
        }
        if self.residency.is_on_disk() {
            self.core.links_checkpoints = env.shared.links_checkpoints();
        }
        let returns_space = self.residency.is_on_disk()
            || self.storage.checkpoints.shrinking.is_space_short(&self.core, env.shared);
        if returns_space && self.storage.take_shrinking(&self.core, env) {
            self.rewrite_checkpoint(env);
        }
        self.account.manage_log(&mut self.core, &mut self.storage, env);
    }

    fn flush_protocol(&mut self, env: &mut Env<'_>) {
        self.drive(env, |adapter, fx| adapter.flush(fx));
        let is_busy = self.storage.snapshots.is_installing() || self.has_backlog();
        self.storage.checkpoints.capture_at_last_mark(is_busy, &mut self.core, env);
    }

    /// Tells the other modules, the tracking clients, the change feed and the operator what has changed since the last flush.
    fn publish_changes(&mut self, env: &mut Env<'_>) {
        let view = self.core.view();
        let before = self.monitor.replace_view(view, env.shared);
        if (view.leader, view.term) != (before.leader, before.term) {
            self.on_leadership_changed(before, env);
        }
        self.monitor.follow_entries(before, &self.core, env);
        self.tracking.flush(&mut self.core, &self.executor.requests, &self.staleness, &self.ownership, env);
        self.change_feed.report_growth(&self.core, env);
        self.change_feed.pass_on_trimmed(&mut self.core, env);
    }

    fn on_leadership_changed(&mut self, before: View, env: &mut Env<'_>) {
        let group = self.core.group;
        let term = self.core.view.term;
        if self.core.leads() {
            self.monitor.begin_term(term);
            self.maintenance.begin_term(term, env.now_ns());
        }
        // The entries that they wait for may have been discarded.
        self.executor.retry_queued_reads(env);
        self.locks.resume_waiters(group, env);
        self.core.partition.resume_waiters(group, env);
        env.notify_all(Notice::Leadership { group });
        monitor::log_election(before, &self.core, env);
    }

    /// Continues the blocked clients, and the commands behind locks or a fence. Returns whether a stream was resumed.
    fn resume_waiting(&mut self, env: &mut Env<'_>) -> bool {
        self.waiters.serve(&mut self.core, env);
        let has_passed_locks = self.locks.advance(&self.core, self.executor.scripts.held_writes(), env);
        let has_passed_fence = self.ownership.advance(&self.core, self.executor.reads.has_listings(), env);
        has_passed_locks || has_passed_fence
    }

    /// Returns whether a review was due.
    #[inline(never)]
    fn review_damage(&mut self, env: &mut Env<'_>) -> bool {
        let is_due = self.damage.is_review_due(&self.core, env);
        if is_due && self.damage.review(self.storage.checkpoints.is_in_progress(), &mut self.core, env) {
            self.rewrite_checkpoint(env);
        }
        is_due
    }

    #[inline(never)]
    fn flush_indexes(&mut self, env: &mut Env<'_>) {
        let circumstances = Circumstances {
            refuses_writes: self.evictions.is_out_of_memory(env.shared),
            is_stopped: self.quarantine.lasting().is_some() || self.core.is_bypassed,
            is_installing: self.storage.snapshots.is_installing(),
            is_filling: self.ownership.is_filling(),
        };
        self.executor.searches.flush(circumstances, &mut self.core, &mut self.executor.requests, env);
    }

    /// Sets the timers that the state calls for, and proposes the most urgent maintenance entry. Returns whether it proposed one.
    fn maintain(&mut self, env: &mut Env<'_>) -> bool {
        self.evictions.account(&self.core, &self.executor.searches, env.shared);
        self.evictions.settle_held_growth(self.executor.scripts.held_writes(), env.shared);
        self.evictions.settle(&self.core, &self.executor.requests, env.shared);
        if self.begin_provisional_time(env) {
            return true;
        }
        let Some(partition) = self.core.partition() else { return self.evict_without_log(env) };
        assert!(self.executor.reads.has_listings() == partition.is_listing(), "each listing has a client");
        self.maintenance.set_timers(partition, &self.core, self.tracking.is_logging(), env);
        self.maintenance.may_propose(&self.core, &self.executor.requests, self.executor.scripts.is_staging())
            && env.shared.catalog.supports(Feature::MaintenanceEntries)
            && !self.locks.is_recovering()
            && self.propose_most_urgent(env)
    }

    fn serve_readers(&mut self, env: &mut Env<'_>) {
        if self.shipping.is_enabled {
            self.shipping.ship(&self.core, &self.storage, &self.account, env);
        }
        if self.staleness.is_measured {
            self.staleness.measure(&self.core, env);
            expire_by_clock_without_leader(&mut self.core);
            if self.core.provisional_time().is_some() {
                self.core.clock.note_applied(self.core.applied_stamp_ms(), env.now_ns());
            }
        }
    }

    /// Lends the partition to the first that needs it: the backlog, a walk, or the checkpoint.
    fn start_job(&mut self, env: &mut Env<'_>) {
        if self.has_backlog() && !self.core.is_lent() {
            self.start_job_for_backlog(env);
        }
        if self.core.partition().is_some_and(|partition| partition.walks().has_long_step()) {
            let terms = Terms::new(Borrower::Checkpoint, MS, &self.storage.checkpoints, env);
            self.core.lend(terms, env, |_| ());
        }
        self.storage.checkpoints.lend_if_awaited(&mut self.core, env);
    }

    /// A read comes first, because it must see the state before the waiting entries.
    fn start_job_for_backlog(&mut self, env: &mut Env<'_>) {
        let CommandExecutor { reads, requests, searches, scripts, .. } = &mut self.executor;
        let core = &mut self.core;
        if reads.lend_if_due(core, requests, searches, &self.storage.checkpoints, env) {
            return;
        }
        if self.misses.load_for_entries(core, env) {
            return;
        }
        if entries::lend(core, scripts.holds_memory(), requests, &self.storage.checkpoints, env) {
            return;
        }
        // The last read was short after all.
        self.advance(env);
    }
}

/// The entries that no client waits for.
impl Replica {
    /// Tries each kind in turn, until the protocol accepts one.
    fn propose_most_urgent(&mut self, env: &mut Env<'_>) -> bool {
        if self.log_feed_setting(env) {
            return true;
        }
        if self.core.provisional_time().is_some() && self.advance_provisional_time(env) {
            return true;
        }
        if let Some(entry) = self.ownership.reconcile(&self.core, env.shared)
            && self.propose_maintenance(Some(&entry), env).is_some()
        {
            return true;
        }
        if !self.locks.has_key_locks(&self.core)
            && let Some((entry, ahead_ms)) = maintenance::plan_rebase(&self.core, env)
            && self.propose_maintenance(Some(&entry), env).is_some()
        {
            let message = format!(
                "the log's time is {ahead_ms} ms ahead of a majority's clocks; rebasing expiry times"
            );
            self.call(env, |_, fx| fx.log(LogLevel::Warn, "clock", message));
            return true;
        }
        if let Some(entry) =
            self.maintenance.expire_replies(&self.core, &self.executor.requests, env.now_ns())
            && self.propose_maintenance(Some(&entry), env).is_some()
        {
            return true;
        }
        let Some(plan) = self.evictions.plan(&self.core, &self.locks) else { return false };
        let id = plan.entry.as_ref().and_then(|entry| self.propose_maintenance(Some(entry), env));
        self.evictions.on_proposed(plan, id, env);
        id.is_some()
    }

    /// Makes the partition's time provisional if that is owed. Returns whether it proposed so.
    #[inline]
    pub(crate) fn begin_provisional_time(&mut self, env: &mut Env<'_>) -> bool {
        if !self.core.owes_provisional_time(env.shared) || self.core.view.paused {
            return false;
        }
        let term = self.core.view.term;
        let is_logged = self.propose_maintenance(Some(&provisional::begin()), env).is_some();
        if is_logged {
            self.core.clock.provisional_term = Some(term);
        }
        is_logged
    }

    /// Ends a provisional time as soon as possible, and keeps it running until then. Returns whether it proposed an entry.
    #[cold]
    fn advance_provisional_time(&mut self, env: &mut Env<'_>) -> bool {
        let is_tick_due = self.core.clock.take_tick(self.core.group, env);
        let needs_tick = is_tick_due && !env.shared.disks.is_own_exhausted();
        let may_end = env.shared.peers.clock.is_confirmed() && !self.locks.has_key_locks(&self.core);
        if may_end {
            self.propose_maintenance(Some(&provisional::end()), env).is_some()
        } else if needs_tick {
            self.propose_maintenance(None, env).is_some()
        } else {
            false
        }
    }

    /// Proposes a command, or a tick. Returns its id if the protocol accepted it.
    pub(crate) fn propose_maintenance(
        &mut self,
        command: Option<&Command>,
        env: &mut Env<'_>,
    ) -> Option<RequestId> {
        let command = command.map_or_else(|| Draft::copy_of(&[]), |command| draft(command, env));
        let id = self.maintenance.begin_proposal(&mut self.executor.requests);
        let last = self.core.view.last;
        self.step(Step::Request(Request::Propose { id, command }), env);
        self.locks.note_command(&self.core);
        (self.core.view.last > last).then_some(id)
    }

    /// If this replica leads, proposes an empty entry.
    pub(crate) fn log_tick(&mut self, env: &mut Env<'_>) {
        if self.core.adapter.tail().is_some()
            && self.maintenance.may_propose(
                &self.core,
                &self.executor.requests,
                self.executor.scripts.is_staging(),
            )
        {
            self.propose_maintenance(None, env);
        }
    }

    /// Proposes the option `FEED` if it is owed. Returns whether it did.
    #[inline]
    pub(crate) fn log_feed_setting(&mut self, env: &mut Env<'_>) -> bool {
        if !self.change_feed.owes_setting(&self.core) {
            return false;
        }
        let term = self.core.view.term;
        let entry = self.change_feed.setting_entry();
        let is_logged = self.propose_maintenance(Some(&entry), env).is_some();
        if is_logged {
            self.change_feed.on_setting_proposed(term);
        }
        is_logged
    }

    /// Has a gossip replica evict a part of what is owed. Returns whether it must be flushed again.
    fn evict_without_log(&mut self, env: &mut Env<'_>) -> bool {
        let progress = match self.evictions.plan_without_log(&mut self.core, env) {
            ControlFlow::Break(progress) => progress,
            ControlFlow::Continue(bytes) => self.drive(env, |adapter, fx| {
                adapter.gossip_mut().expect("only a gossip replica evicts without a log").evict(bytes, fx)
            }),
        };
        self.evictions.on_progress(progress, &self.core, &self.executor.searches, env);
        progress == Progress::Done
    }

    /// If this replica leads, logs an entry at which every replica hashes its state.
    pub fn begin_verify(&mut self, env: &mut Env<'_>) {
        self.monitor.hash_own_state(&self.core, env.shared);
        if self.core.leads() && self.core.partition.exists() {
            self.propose_maintenance(Some(&entry::state_hash()), env);
        }
    }
}

/// The entries of scripts.
impl Replica {
    /// Advances the batches of scripts, and begins the next if it need not wait for them.
    fn run_scripts(&mut self, env: &mut Env<'_>) {
        if !self.executor.scripts.is_holding() {
            return;
        }
        let due = self.executor.scripts.end_first_batch(&self.core, env);
        self.do_for_scripts(due, env);
        let due = self.executor.scripts.advance(&self.core, env);
        self.do_for_scripts(due, env);
        if !self.executor.scripts.is_idle() {
            if is_ready(&self.core, &self.executor.reads, env) {
                let is_staging = self.executor.scripts.evaluate_overlapping(
                    &mut self.core,
                    &self.executor.requests,
                    &self.evictions,
                    env,
                );
                self.follow_evaluation(is_staging, env);
            }
            return;
        }
        if !self.executor.scripts.leads_held_term(&self.core) {
            return self.do_for_scripts(Due::GiveBack, env);
        }
        if can_evaluate(&self.core, &self.executor.reads, env)
            && let Some(length) = self.next_batch(env)
            && can_evaluate(&self.core, &self.executor.reads, env)
        {
            let CommandExecutor { scripts, requests, .. } = &mut self.executor;
            let is_staging = scripts.evaluate(
                length,
                &mut self.core,
                requests,
                &self.storage.checkpoints,
                &self.evictions,
                env,
            );
            self.follow_evaluation(is_staging, env);
        }
    }

    /// A batch is valid even if its undo has failed. Its entry is then applied after the reload.
    fn follow_evaluation(&mut self, is_staging: bool, env: &mut Env<'_>) {
        self.stop_if_in_doubt(env);
        if is_staging {
            self.stage_effects(env);
        }
    }

    fn do_for_scripts(&mut self, due: Due, env: &mut Env<'_>) {
        match due {
            Due::Nothing => {}
            Due::Stage => self.stage_effects(env),
            Due::Answer { answers, index } => {
                for answer in answers {
                    self.executor.answer_held(answer, index, &mut self.core, &self.ownership, env);
                }
            }
            Due::GiveBack => self.executor.give_back_held(&self.core, env),
        }
    }

    /// Proposes the writes at the front that share no batch with a script. Returns the length of the next batch.
    fn next_batch(&mut self, env: &mut Env<'_>) -> Option<usize> {
        while self.executor.scripts.is_holding() {
            let count = match self.executor.scripts.front(&self.core, &self.executor.requests, env) {
                Front::Batch(length) => return Some(length),
                Front::Writes(count) => count,
            };
            for _ in 0..count {
                let (id, command) = self.executor.scripts.pop_held().expect("it was just counted");
                let entry = draft(&command, env);
                self.step(Step::Request(Request::Propose { id, command: entry }), env);
                self.evictions.note_growth(&command, &self.core, env.shared);
                self.locks.note_command(&self.core);
            }
        }
        None
    }

    /// Logs one part of a batch's effects in each turn, and after the last one the entry that ends the batch.
    pub(crate) fn stage_effects(&mut self, env: &mut Env<'_>) {
        let group = self.core.group;
        let mut staging = self.executor.scripts.take_staging();
        // The parts do not wait for evictions, because those wait for the staging.
        if !self.is_log_full(env.shared)
            && let Some(part) = self.executor.scripts.next_part(&staging, &self.core, env.now_ns())
        {
            // A part's outcome does not matter: the last entry applies nothing unless all parts were applied.
            let id = self.executor.requests.insert(Pending::Maintenance);
            let last = self.core.view.last;
            let entry = draft(part, env);
            self.step(Step::Request(Request::Propose { id, command: entry }), env);
            let is_logged = self.core.view.last > last;
            self.executor.scripts.on_part_proposed(&mut staging, is_logged, group, env);
        }
        if staging.is_done() {
            let request = self.executor.scripts.commit(&self.core, &mut self.executor.requests, env);
            let last = self.core.view.last;
            self.step(Step::Request(request), env);
            self.executor.scripts.on_proposed(last, &self.core);
            self.executor.scripts.resume_tick_waiters(group, env);
        } else if self.executor.scripts.continue_staging(staging, group, env) && self.is_working(env.now_ns())
        {
            env.shared.note_progress(group, Cause::Jobs, env.context.now_ns);
        }
    }
}
