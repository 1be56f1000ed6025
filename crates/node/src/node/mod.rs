//! [`Node`]: dispatches events to the modules.

pub(crate) mod account;
mod backup;
pub(crate) mod catalog_check;
mod direct;
mod discovery;
pub(crate) mod indexes;
mod inspect;
mod invariants;
mod leases;
pub(crate) mod listings;
pub(crate) mod members;
pub(crate) mod operations;
pub(crate) mod replicas;
pub(crate) mod reports;
pub(crate) mod residency;
mod sessions;
mod tracking;
mod users;

use keypact_catalog::{CATALOG, Feature, MANIFEST, Member};
use keypact_controller::{Controller, JoinProgress, Order, OrderRefusal};
use keypact_data::{Command, Partition};
use keypact_features::{Acl, Backups, Caller, Feeds, Search, Sessions, TransactionStats, Transactions};
use keypact_protocol::{Context, NodeId};
use keypact_replica::{Groups, Lifecycle, Replica, Step};
use keypact_router::{DataPlane, Services};
use keypact_shared::api::io::{LogLevel, NodeIo};
use keypact_shared::api::job::JobId;
use keypact_shared::env::notices::{Call, Module, Notice};
use keypact_shared::env::{Env, Shared};
use keypact_shared::ids::SessionId;
use keypact_shared::jobs::Owner;
use keypact_shared::jobs::progress::Cause;
use keypact_shared::timers::TimerKey;
use keypact_shared::transport::large_frames::LargeFrames;
use keypact_shared::wire::Timestamp;
use keypact_support::units::MS;

use crate::Event;

/// One node of a cluster. See the crate's documentation.
pub struct Node {
    pub(crate) shared: Shared,
    pub(crate) plane: DataPlane,
    sessions: Sessions,
    pub(crate) controller: Controller,
    pub(crate) transactions: Transactions,
    backups: Backups,
    feeds: Feeds,
    acl: Acl,
    search: Search,
    /// The catalog's applied index and cluster version when the modules were last told of a change.
    announced_catalog: (u64, u32),
    /// The clocks at the end of the last batch.
    last_context: Option<Context>,
    checked: direct::Checked,
}

// A node owns its protocols and shares no state with its caller.
impl core::panic::UnwindSafe for Node {}

impl core::fmt::Debug for Node {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "Node({}, {} in flight)", self.id(), self.in_flight())
    }
}

impl Node {
    pub(crate) fn new(shared: Shared, groups: Groups, lifecycle: Lifecycle) -> Node {
        Node {
            plane: DataPlane::new(groups, lifecycle),
            sessions: Sessions::new(shared.boot_id),
            controller: Controller::new(&shared.options, shared.boot_id),
            transactions: Transactions::default(),
            backups: Backups::default(),
            feeds: Feeds::default(),
            acl: Acl::default(),
            search: Search::default(),
            announced_catalog: (0, shared.catalog.version()),
            last_context: None,
            checked: direct::Checked::NONE,
            shared,
        }
    }

    /// Handles one event. Call [`Node::end_batch`] after each batch of events.
    pub fn step(&mut self, event: Event, context: Context, io: &mut dyn NodeIo) {
        match event {
            _ if self.shared.fatal.is_some() => {}
            Event::Command { session, seq, command } => self.step_command(session, seq, command, context, io),
            Event::JobDone(job) => {
                self.observe_clocks(context);
                self.finish_job(job, context, io);
            }
            event => {
                self.observe_clocks(context);
                dispatch(event, &mut self.plane, &mut Env { shared: &mut self.shared, io, context });
                self.settle(context, io);
            }
        }
    }

    /// [`Node::step`] for an [`Event::Command`], which saves moving the command into the event and out of it.
    #[doc(hidden)]
    pub fn step_command(
        &mut self,
        session: SessionId,
        seq: u64,
        mut command: Command,
        context: Context,
        io: &mut dyn NodeIo,
    ) {
        if let Some(place) = self.route_in_burst(session, &mut command, context) {
            let env = &mut Env { shared: &mut self.shared, io, context };
            self.plane.router.execute_in_burst((session, seq), command, place, &mut self.plane.groups, env);
            if self.shared.burst.has_ended() {
                self.settle(context, io);
            }
        } else if self.shared.fatal.is_none() {
            self.observe_clocks(context);
            let env = Env { shared: &mut self.shared, io, context };
            self.sessions.command(
                &mut Services::new(Module::Session, &mut self.plane, env),
                session,
                seq,
                command,
            );
            self.settle(context, io);
        }
    }

    /// Sends and writes what the events of a batch have gathered, and checks invariants.
    pub fn end_batch(&mut self, context: Context, io: &mut dyn NodeIo) {
        self.keep_time(context, io);
        // A flush can release commands, whose proposals must not wait for the next batch.
        while self.shared.fatal.is_none() {
            self.plane.router.end_gathering(&mut self.shared);
            self.follow_changes(context, io);
            while self.transactions.has_input() {
                let env = Env { shared: &mut self.shared, io, context };
                self.transactions.flush(&mut Services::new(Module::Transactions, &mut self.plane, env));
                self.settle(context, io);
            }
            while self.feeds.has_input() {
                let env = Env { shared: &mut self.shared, io, context };
                self.feeds.flush(&mut Services::new(Module::Feed, &mut self.plane, env));
                self.settle(context, io);
            }
            self.with_sessions(context, io, |sessions, cx| sessions.flush(cx));
            self.with_controller(context, io, |controller, cx| controller.flush(cx));
            keypact_replica::flush_pressure(
                &mut self.plane.groups,
                &mut Env { shared: &mut self.shared, io, context },
            );
            self.start_jobs(context, io);
            let is_announced = self.announced_catalog.0 == self.shared.catalog.applied_index();
            if !self.plane.groups.has_active()
                && !self.shared.routes_changed
                && is_announced
                && !self.plane.router.is_gathering()
                && !self.controller.has_input()
                && !self.transactions.has_input()
                && !self.feeds.has_input()
            {
                return self.finish_batch(context, io);
            }
            self.plane.groups.flush(&mut Env { shared: &mut self.shared, io, context });
            self.settle(context, io);
        }
    }

    fn start_jobs(&mut self, context: Context, io: &mut dyn NodeIo) {
        if !self.shared.stopped.is_empty() {
            crate::recovery::reload::start_due(
                &mut self.plane.groups,
                &mut Env { shared: &mut self.shared, io, context },
            );
        }
        loop {
            let Shared { jobs, memory, options, used_memory, cursors, .. } = &mut self.shared;
            let margin_bytes = memory.limit_account(jobs.account(), options, *used_memory, cursors.bytes());
            jobs.set_margin(margin_bytes);
            jobs.admit_waiters(context.now_ns);
            let Some(job) = jobs.start_next() else { return };
            if let Some(job) = io.spawn(job) {
                self.finish_job(job.run(), context, io);
            }
        }
    }

    fn finish_job(&mut self, job: JobId, context: Context, io: &mut dyn NodeIo) {
        let env = &mut Env { shared: &mut self.shared, io, context };
        // Whatever a job has produced may lack the value.
        if let Some(failure) = env.shared.options.spill_area.as_ref().and_then(|area| area.failure()) {
            env.shared
                .fatal
                .get_or_insert(format!("{failure}; nothing is lost, and a restart rebuilds the spill files"));
            return;
        }
        match env.shared.jobs.finish(job) {
            (Owner::SpillFiles(group), output) => match self.plane.groups.activate(group, env.shared) {
                Some(replica) => replica.on_spill_job_done(job, output, env),
                None => env.shared.jobs.discard(output),
            },
            (Owner::Blocks, output) => keypact_replica::on_blocks_spilled(output, env),
            (Owner::Nobody, _) => {}
            (Owner::Module(module, tag), output) => env.notify(module, Notice::JobDone { tag, output }),
            (Owner::Connection(session), output) => {
                self.plane.router.on_job_done(session, job, output, &mut self.plane.groups, env)
            }
            (Owner::FrameEncoder, output) => env.shared.large_frames.on_encoded(job, output),
            (Owner::FrameDecoder, output) => self.plane.on_frame_decoded(job, output, env),
            (Owner::RetiredTables, output) => {
                env.shared.budgets.retired.on_job_done(output, &mut env.shared.timers, context.now_ns)
            }
            (Owner::Replica(group), output) => match self.plane.groups.activate(group, env.shared) {
                Some(replica) => {
                    env.shared.note_progress(group, Cause::Jobs, context.now_ns);
                    replica.on_job_done(job, output, env)
                }
                None => env.shared.jobs.discard(output),
            },
        }
        self.settle(context, io);
    }

    fn keep_time(&mut self, context: Context, io: &mut dyn NodeIo) {
        self.observe_clocks(context);
        if self.shared.leases.clock.take_renewal() && self.shared.fatal.is_none() {
            self.renew_leases(context, io);
        }
        self.shared.peers.keep_time(&self.shared.catalog, context);
        if self.shared.peers.clock.take_step() {
            self.plane.groups.schedule_flush(&self.shared, &|replica| replica.core.leads());
        }
        let Some(before) = self.last_context.replace(context) else { return };
        let expected_ms = before.wall_ms.saturating_add(context.now_ns.saturating_sub(before.now_ns) / MS);
        let jump_ms = context.wall_ms.abs_diff(expected_ms);
        if jump_ms > self.config().clock_skew_bound_ms.max(100) {
            let direction = if context.wall_ms > expected_ms { "forward" } else { "back" };
            let message = format!("the wall clock jumped {direction} by {jump_ms} ms");
            Env { shared: &mut self.shared, io, context }.log(LogLevel::Warn, "clock", None, message);
        }
    }

    fn follow_changes(&mut self, context: Context, io: &mut dyn NodeIo) {
        let DataPlane { groups, lifecycle, .. } = &mut self.plane;
        let env = &mut Env { shared: &mut self.shared, io, context };
        let index = env.shared.catalog.applied_index();
        let version = env.shared.catalog.version();
        env.shared.peers.raise_format_if_due(version, env.io);
        lifecycle.advance(groups, env);
        let (announced_index, announced_version) =
            core::mem::replace(&mut self.announced_catalog, (index, version));
        if version != announced_version {
            env.log(LogLevel::Info, "version", None, format!("the cluster is at version {version}"));
            env.shared.peers.ping_round(version, context, env.io);
        }
        if index != announced_index {
            env.shared.leases.catalog.has_round_trips = catalog_check::has_round_trips(env.shared);
            env.shared.indexes.account(&env.shared.catalog, &mut env.shared.used_memory);
            env.notify_all(Notice::CatalogChanged);
            env.shared.routes_changed = true;
        }
        self.plane.settle(env);
        if core::mem::take(&mut env.shared.routes_changed) {
            self.plane.router.on_routes_changed(&mut self.plane.groups, env);
        }
        self.settle(context, io);
    }

    /// Does nothing: a large command needs no announcement, because worker threads handle it.
    #[inline]
    pub fn expect_command(&mut self, bytes: usize) {
        let _ = bytes;
    }

    fn finish_batch(&mut self, context: Context, io: &mut dyn NodeIo) {
        let env = Env { shared: &mut self.shared, io, context };
        self.transactions.end_batch(&mut Services::new(Module::Transactions, &mut self.plane, env));
        let env = &mut Env { shared: &mut self.shared, io, context };
        assert!(
            env.shared.completions.is_empty() && env.shared.calls.is_empty(),
            "a batch leaves no work queued"
        );
        env.shared.jobs.end_turn();
        env.shared.jobs.replies.follow_budget(env.shared.memory.budget().total);
        self.plane.groups.time_sync(context.now_ns);
        if !env.shared.jobs.is_idle() {
            env.shared.schedule_progress_round(context.now_ns);
        }
        env.with_large_frames(LargeFrames::flush);
        self.plane.groups.release_log(|| self.plane.lifecycle.oldest_needed_lsn(), env);
        env.shared.outbox.flush(&env.shared.peers, env.io);
        env.shared.peers.send_heartbeats(context.wall_ms, env.io);
        if let Some(at_ns) = env.shared.timers.next_wish() {
            env.io.wake_at(at_ns);
        }
    }

    /// Runs everything that was queued, and what that queues in turn. Every input ends with this, except the commands of a burst.
    #[inline]
    fn settle(&mut self, context: Context, io: &mut dyn NodeIo) {
        self.shared.burst.end();
        loop {
            self.plane.settle(&mut Env { shared: &mut self.shared, io, context });
            let Some(call) = self.shared.calls.pop_front() else { return };
            self.call(call, context, io);
        }
    }

    #[inline(never)]
    fn call(&mut self, call: Call, context: Context, io: &mut dyn NodeIo) {
        let module = match call {
            Call::Notice(module, _) | Call::AdminCommand { module, .. } => module,
            Call::DropIndexes { .. } => Module::Search,
            Call::EnsureDatabase(_) | Call::ConfirmCatalog => Module::Controller,
        };
        let cx = &mut Services::new(module, &mut self.plane, Env { shared: &mut self.shared, io, context });
        match call {
            Call::Notice(Module::Session, notice) => self.sessions.notice(cx, notice),
            Call::Notice(Module::Controller, notice) => self.controller.notice(cx, notice),
            Call::Notice(Module::Backup, notice) => self.backups.notice(cx, notice),
            Call::Notice(Module::Feed, notice) => self.feeds.notice(cx, notice),
            Call::Notice(Module::Search, notice) => self.search.notice(cx, notice),
            Call::Notice(Module::Acl, notice) => self.acl.notice(cx, notice),
            Call::Notice(Module::Transactions, notice) => self.transactions.notice(cx, notice),
            Call::AdminCommand { module, session, seq, database, command } => match module {
                Module::Transactions => {
                    self.transactions.command(cx, Caller { session, seq }, database, command)
                }
                Module::Backup => self.backups.command(cx, session, seq, command),
                Module::Feed => self.feeds.command(cx, Caller { session, seq }, &command),
                Module::Search => self.search.command(cx, Caller { session, seq }, database, command),
                Module::Acl => self.acl.command(cx, session, seq, command),
                _ => self.controller.command(cx, session, seq, command),
            },
            Call::DropIndexes { session, seq, database, drop } => {
                self.search.drop_indexes(cx, Caller { session, seq }, database, *drop)
            }
            Call::EnsureDatabase(database) => self.controller.ensure_database(cx, database),
            Call::ConfirmCatalog => self.controller.confirm_catalog(cx),
        }
    }

    #[inline]
    pub(crate) fn with_sessions<R>(
        &mut self,
        context: Context,
        io: &mut dyn NodeIo,
        act: impl FnOnce(&mut Sessions, &mut Services<'_>) -> R,
    ) -> R {
        let env = Env { shared: &mut self.shared, io, context };
        let result = act(&mut self.sessions, &mut Services::new(Module::Session, &mut self.plane, env));
        self.settle(context, io);
        result
    }

    pub(crate) fn with_controller<R>(
        &mut self,
        context: Context,
        io: &mut dyn NodeIo,
        act: impl FnOnce(&mut Controller, &mut Services<'_>) -> R,
    ) -> R {
        let env = Env { shared: &mut self.shared, io, context };
        let result = act(&mut self.controller, &mut Services::new(Module::Controller, &mut self.plane, env));
        self.settle(context, io);
        result
    }

    /// Starts an operator's order. `Ok` means that it was proposed, or that the next leader was told.
    ///
    /// # Errors
    /// [`OrderRefusal`]; nothing has changed then.
    pub fn execute_order(
        &mut self,
        order: &Order,
        context: Context,
        io: &mut dyn NodeIo,
    ) -> Result<(), OrderRefusal> {
        self.with_controller(context, io, |controller, cx| controller.execute_order(cx, order))
    }

    /// Takes one step towards admitting `member`, whose id is 0 until one is offered. A member at the same address is replaced if it is
    /// down. `ticket` is random, and the same in all requests of one process. Repeating an old request changes nothing.
    pub fn join(
        &mut self,
        member: &Member,
        ticket: u128,
        context: Context,
        io: &mut dyn NodeIo,
    ) -> JoinProgress {
        self.with_controller(context, io, |controller, cx| controller.join(cx, member, ticket, false))
    }

    /// Hands every group that this node leads to another member, where the others can continue without it. Returns whether that is still
    /// under way; call it again shortly then.
    pub fn transfer_leadership(&mut self, context: Context, io: &mut dyn NodeIo) -> bool {
        let members = self.roster().nodes().iter().map(Member::node_id);
        let alive: Vec<NodeId> = members.filter(|id| self.shared.peers.is_alive(*id)).collect();
        let mut is_in_flight = false;
        self.shared.is_leaving = true;
        let env = &mut Env { shared: &mut self.shared, io, context };
        self.plane.groups.for_each(env, &|_| true, &mut |replica, env| {
            is_in_flight |= replica.transfer_leadership(&alive, env)
        });
        self.settle(context, io);
        is_in_flight
    }

    /// Writes the checkpoints that shorten the next start. Returns how many remain, and the milliseconds of replay that they save;
    /// call it again shortly unless none remains.
    #[doc(hidden)]
    pub fn checkpoint_before_stop(&mut self, context: Context, io: &mut dyn NodeIo) -> (usize, u64) {
        if self.shared.disks.is_own_exhausted() || self.shared.fatal.is_some() {
            return (0, 0);
        }
        let env = &mut Env { shared: &mut self.shared, io, context };
        let (count, replay_ns) = self.plane.groups.checkpoint_before_stop(env);
        self.settle(context, io);
        (count, replay_ns / MS)
    }

    /// Logs an entry in each group led here, at which every replica hashes its state. The results appear in [`Node::replica_reports`].
    ///
    /// # Errors
    /// If the cluster is still at version 1.
    pub fn begin_verify(&mut self, context: Context, io: &mut dyn NodeIo) -> Result<(), String> {
        if !self.catalog().supports(Feature::Verification) {
            return Err(String::from("verification needs cluster version 2; upgrade every node first"));
        }
        let env = &mut Env { shared: &mut self.shared, io, context };
        self.plane.groups.for_each(env, &|_| true, &mut |replica, env| replica.begin_verify(env));
        self.settle(context, io);
        Ok(())
    }

    /// Changes [`NodeOptions::maxmemory_bytes`](keypact_shared::api::options::NodeOptions::maxmemory_bytes). Evictions start with the next batch.
    pub fn set_maxmemory(&mut self, bytes: u64) {
        self.shared.options.maxmemory_bytes = bytes;
        self.shared.limits.set_maxmemory(bytes, self.shared.counted_memory());
        self.follow_memory_limits();
    }

    /// Changes the memory that the process may use in all; 0 means unknown.
    #[doc(hidden)]
    pub fn set_memory_limit(&mut self, bytes: u64) {
        if core::mem::replace(&mut self.shared.options.memory_limit_bytes, bytes) != bytes {
            self.follow_memory_limits();
        }
    }

    fn follow_memory_limits(&mut self) {
        self.shared.memory.resize(&self.shared.options, self.shared.used_memory);
        self.plane.groups.schedule_flush(&self.shared, &|_| true);
    }

    /// Changes [`NodeOptions::local_scans`](keypact_shared::api::options::NodeOptions::local_scans). A gateway, which leads nothing, keeps it off.
    pub fn set_local_scans(&mut self, is_local: bool) {
        self.shared.options.local_scans = is_local && !self.shared.options.gateway;
    }

    /// Changes [`Replicas::gathers_writes`](replicas::Replicas::gathers_writes).
    #[doc(hidden)]
    pub fn set_gathers_writes(&mut self, is_on: bool) {
        self.shared.pacing.is_gathering_off = !is_on;
    }

    /// Figures for transactions across partitions. O(local groups + prepared transactions).
    pub fn transaction_stats(&self) -> TransactionStats {
        self.transactions.stats(
            self.plane.groups.partitions_not_led_elsewhere(),
            self.last_context.map_or(0, |context| self.shared.peers.clock.base().unix_ms(context)),
        )
    }

    /// Resets the hit, miss, expiry and eviction counts of all local partitions.
    pub fn reset_statistics(&mut self) {
        self.plane
            .groups
            .unordered_mut()
            .for_each(|replica| replica.core.partition.adjust(Partition::reset_statistics));
        let gossips =
            self.plane.groups.unordered_mut().filter_map(|replica| replica.core.adapter.gossip_mut());
        gossips.for_each(|gossip| gossip.reset_statistics());
    }
}

fn dispatch(event: Event, plane: &mut DataPlane, env: &mut Env<'_>) {
    env.shared.peers.clock.advance(env.context);
    match event {
        Event::Command { .. } | Event::JobDone(_) => unreachable!("the node handles these itself"),
        Event::Peer { from, frame } => plane.receive_from_link(from, frame.0, env),
        Event::Durable(lsn) => plane.groups.on_durable(lsn, env),
        Event::Wake => fire_timers(plane, env),
        Event::Start => {
            start_clock(plane, env);
            plane.groups.for_each(env, &|_| true, &mut |replica, env| {
                replica.step(Step::Start, env);
                replica.reconfigure(env);
            });
            if Feature::PeerFrames.is_in(env.shared.options.highest_version) {
                plane.ping_round(env);
            }
            env.notify_all(Notice::Start);
        }
        Event::SessionClosed(session) => {
            plane.router.abandon_query(session, env);
            plane.router.close(session, &mut env.shared.jobs);
            env.notify(Module::Session, Notice::Closed(session));
            env.notify(Module::Backup, Notice::Closed(session));
            env.notify(Module::Feed, Notice::Closed(session));
        }
        Event::Unreachable(peer) => plane.on_link_closed(peer, env),
        Event::Reachable(peer) => plane.on_link_opened(peer, env),
        Event::CheckpointChunkWanted(MANIFEST) => plane.lifecycle.write_manifest_chunk(env),
        Event::Checkpointed(MANIFEST) => plane.lifecycle.on_manifest_durable(&mut plane.groups, env),
        Event::CheckpointDeleted(group) => plane.lifecycle.on_checkpoint_deleted(group),
        Event::CheckpointChunkWanted(group) => {
            _ = plane.with_replica(group, env, |replica, env| {
                replica.storage.checkpoints.write_chunk(&mut replica.core, env)
            })
        }
        Event::Checkpointed(group) => _ = plane.with_replica(group, env, Replica::on_checkpointed),
        Event::CheckpointRead { group, to, chunk } => {
            plane.with_replica(group, env, |replica, env| replica.on_checkpoint_read(to, chunk, env));
        }
        Event::IncomingTaken { group, chunk } => {
            plane.with_replica(group, env, |replica, env| replica.on_incoming_written(chunk, env));
        }
        Event::LogLong(group) => _ = plane.with_replica(group, env, Replica::compact),
        Event::CatalogStore(event) => {
            _ = plane.with_replica(CATALOG, env, |replica, env| {
                replica.drive(env, |adapter, fx| adapter.on_store_event(event, fx))
            })
        }
        Event::PurgeBegun(last) => plane.lifecycle.on_purge_begun(last, env),
        Event::LogDamaged => plane.lifecycle.on_log_damaged(&mut plane.groups, env),
        Event::CheckpointDamaged(MANIFEST) => plane.lifecycle.on_manifest_damaged(),
        Event::CheckpointDamaged(group) => _ = plane.with_replica(group, env, Replica::rewrite_checkpoint),
        Event::PurgeFinished => plane.lifecycle.on_purge_finished(env),
        Event::FeedFiles(event) => env.notify(Module::Feed, Notice::FeedFiles(event)),
        Event::LogSize { bytes } => plane.groups.on_log_size(bytes, env),
        Event::FormatRaised(version) => {
            env.log(
                LogLevel::Info,
                "version",
                None,
                format!("raised the data directory to version {version}"),
            );
            env.shared.peers.format_raised(version, env.io);
        }
    }
}

/// Lets the time run on from the latest that the node has stored.
fn start_clock(plane: &DataPlane, env: &mut Env<'_>) {
    let logged = plane.groups.iter().filter_map(|replica| replica.core.last_logged_ms());
    let stored_ms = logged.fold(plane.lifecycle.recorded_time_ms(), u64::max);
    if stored_ms > 0 {
        let time = Timestamp { unix_ns: stored_ms.saturating_mul(MS), is_confirmed: false };
        env.shared.peers.clock.observe(env.id(), time, env.context);
    }
    env.shared.peers.keep_time(&env.shared.catalog, env.context);
}

fn fire_timers(plane: &mut DataPlane, env: &mut Env<'_>) {
    env.shared.timers.woken();
    // Bounded, so that a timer set for the past fires with the next wake-up.
    for _ in 0..env.shared.timers.len() {
        let Some(key) = env.shared.timers.pop_due(env.context.now_ns) else { break };
        match key {
            TimerKey::Replica(group, timer) => plane.on_replica_timer(group, timer, env),
            TimerKey::Module(module, tag) => env.notify(module, Notice::Timer(tag)),
            TimerKey::Sweep => plane.router.sweep(&mut plane.groups, env),
            TimerKey::SweepInbound => plane.inbound.sweep(env),
            TimerKey::ResumeInbound(id) => plane.inbound.resume(id, &mut plane.groups, env),
            TimerKey::SweepQueries => plane.sweep_queries(env),
            TimerKey::Progress => plane.progress_round(env),
            TimerKey::Ping => plane.ping_round(env),
            TimerKey::StallProbe => keypact_router::probe_for_stalls(env),
            TimerKey::Purge => plane.lifecycle.continue_purge(&mut plane.groups, env),
            TimerKey::LazySync => plane.groups.on_lazy_sync_due(),
            TimerKey::MoveThrottle => env.release_throttled_reads(),
            TimerKey::RetiredTables => env.free_retired_tables(),
            // The end of the batch sends it.
            TimerKey::LargeFrames => {}
            TimerKey::Eviction => env.shared.limits.request_plan(),
        }
        plane.settle(env);
    }
}
