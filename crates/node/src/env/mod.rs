//! The state that every module may use, and the queues through which modules reach each other.
//!
//! A replica never calls the router, and the data plane never calls the session module or the controller. They queue results here, and
//! the node drains the queues after each event. So no module is entered while it is already running.
//!
//! Each part of [`Shared`] is defined in a module of its own, which takes what it needs as arguments and does not import this one. Only
//! the operations that combine several parts are here. State that belongs to one feature or layer does not go into `Shared`.

pub(crate) mod burst;
mod disks;
mod keyspaces;
pub(crate) mod lease_clock;

use std::collections::VecDeque;

use keypact_catalog::{Catalog, CatalogLease, Feature, Roster};
use keypact_data::script::Evaluation;
use keypact_protocol::{Context, DraftArena, GroupId, NodeId, SnapshotRead};
use keypact_support::sorted::SortedSet;

use crate::budgets::{Budgets, CHUNK_BYTES, Work, move_throttle};
use crate::capacity::copies::SecondCopies;
use crate::capacity::disks::Disks;
use crate::capacity::limits::Limits;
use crate::completion::{Completion, Resume};
use crate::interpreters::{Interpreters, Runner};
use crate::jobs::Jobs;
use crate::large_frames::{self, LargeFrames, Link};
use crate::memory::Memory;
use crate::notices::{Call, Module, Notice, TrimmedSegments};
use crate::outbox::Outbox;
use crate::pacing::Pacing;
use crate::peers::Peers;
use crate::progress::{Cause, Progress, round_ns};
use crate::timers::{TimerKey, Timers};
use crate::tracking::Streams;
use crate::wire::Frame;
use crate::wire::batch::EncodedBatch;
use crate::{Counters, LogEvent, LogLevel, NodeConfig, NodeIo, NodeOptions, PeerFrame, Traffic};

pub(crate) struct Shared {
    pub(crate) options: NodeOptions,
    /// It differs in every boot.
    pub(crate) boot_id: u64,
    /// The newest known catalog. It can be ahead of the local catalog replica.
    pub(crate) catalog: Catalog,
    /// `catalog` holds every change that was committed before this time.
    pub(crate) catalog_confirmed_ns: Option<u64>,
    pub(crate) catalog_lease: CatalogLease,
    pub(crate) lease_clock: lease_clock::LeaseClock,
    pub(crate) peers: Peers,
    pub(crate) outbox: Outbox,
    pub(crate) pacing: Pacing,
    pub(crate) timers: Timers,
    pub(crate) counters: Counters,
    /// The commands that were resent with a trailer.
    pub(crate) resent_count: u64,
    pub(crate) budgets: Budgets,
    pub(crate) memory: Memory,
    pub(crate) jobs: Jobs,
    pub(crate) progress: Progress,
    pub(crate) interpreters: Interpreters,
    pub(crate) large_frames: LargeFrames,
    /// Every replica writes to these.
    pub(crate) tracking: Streams,
    pub(crate) arena: DraftArena,
    pub(crate) burst: burst::Burst,
    /// The memory used by all replicas' data, as of their last flush, and by the definitions of indexes.
    pub(crate) used_memory: u64,
    /// The part of it that limits do not count.
    pub(crate) second_copies: SecondCopies,
    pub(crate) spills: crate::capacity::spills::Spills,
    pub(crate) indexes: keypact_catalog::Indexes,
    pub(crate) queries: crate::queries::Queries,
    pub(crate) cursors: crate::cursors::Cursors,
    pub(crate) limits: Limits,
    pub(crate) disks: Disks,
    pub(crate) completions: VecDeque<Completion>,
    pub(crate) resumes: VecDeque<Resume>,
    pub(crate) calls: VecDeque<Call>,
    pub(crate) trimmed_segments: Vec<TrimmedSegments>,
    /// Something that routing depends on changed in this batch.
    pub(crate) routes_changed: bool,
    /// The groups whose local replica has stopped at an entry.
    pub(crate) stopped: SortedSet<keypact_protocol::GroupId>,
    pub(crate) is_leaving: bool,
    pub(crate) fatal: Option<String>,
}

impl Shared {
    pub(crate) fn new(options: NodeOptions, boot_id: u64, catalog: Catalog, roster: Roster) -> Shared {
        Shared {
            cursors: crate::cursors::Cursors::new(options.config.id, boot_id),
            peers: Peers::new(&options, boot_id, roster),
            outbox: Outbox::default(),
            pacing: Pacing::default(),
            memory: Memory::new(&options),
            jobs: Jobs::new(&options),
            progress: Progress::default(),
            interpreters: Interpreters::default(),
            options,
            boot_id,
            catalog,
            catalog_confirmed_ns: None,
            catalog_lease: CatalogLease::default(),
            lease_clock: lease_clock::LeaseClock::new(),
            timers: Timers::default(),
            counters: Counters::default(),
            budgets: Budgets::default(),
            large_frames: LargeFrames::default(),
            tracking: Streams::default(),
            arena: DraftArena::default(),
            burst: burst::Burst::default(),
            used_memory: 0,
            second_copies: SecondCopies::default(),
            spills: Default::default(),
            indexes: Default::default(),
            queries: Default::default(),
            limits: Limits::default(),
            disks: Disks::default(),
            completions: VecDeque::new(),
            resumes: VecDeque::new(),
            calls: VecDeque::new(),
            trimmed_segments: Vec::new(),
            routes_changed: false,
            stopped: SortedSet::new(),
            is_leaving: false,
            resent_count: 0,
            fatal: None,
        }
    }

    /// Whether a tool's command that no log can fence may start now. This renews the lease before it ends.
    #[cold]
    pub(crate) fn use_tool_lease(&mut self, now_ns: u64) -> bool {
        let lease_time_ns = self.lease_clock.lease_time_ns(now_ns);
        let age_ns =
            self.catalog_lease.requested_ns.map_or(u64::MAX, |at_ns| lease_time_ns.saturating_sub(at_ns));
        if age_ns > Catalog::TOOL_LEASE_NS / 4 {
            self.calls.push_back(Call::ConfirmCatalog);
        }
        age_ns < Catalog::TOOL_LEASE_NS
    }

    /// What `maxmemory` limits. A node without keys counts for a little, so that `maxmemory 1` refuses writes as it does in Redis.
    #[inline]
    pub(crate) fn counted_memory(&self) -> u64 {
        const EMPTY_NODE_BYTES: u64 = 64;
        let data_bytes = self.used_memory - self.spills.spillable_bytes - self.second_copies.bytes();
        (data_bytes + self.memory.counted_token_bytes(&self.options)).max(EMPTY_NODE_BYTES)
    }

    /// The size of all replicas' data, in memory or on disk.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.used_memory + self.spills.cold_bytes
    }

    /// Sends a frame by the end of the turn.
    #[inline]
    pub(crate) fn send(&mut self, to: NodeId, traffic: Traffic, frame: PeerFrame, io: &mut dyn NodeIo) {
        self.outbox.send(to, traffic, frame, &self.catalog, &self.peers, io);
    }

    /// Has the next round of progress reports consider a local group.
    pub(crate) fn note_progress(&mut self, group: GroupId, cause: Cause, now_ns: u64) {
        self.progress.note(group, cause);
        self.schedule_progress_round(now_ns);
    }

    pub(crate) fn schedule_progress_round(&mut self, now_ns: u64) {
        self.timers.set_no_later(TimerKey::Progress, now_ns + round_ns(&self.options));
    }

    /// Frees a reply that nobody waits for any more; a large one in a job.
    pub(crate) fn discard_reply(&mut self, reply: keypact_resp::Value) {
        if crate::wire::value::measure(&reply).is_none() {
            self.jobs.discard(reply);
        }
    }

    /// Whether this node knows that it is no longer a member of the cluster.
    pub(crate) fn is_removed(&self) -> bool {
        let config = &self.options.config;
        self.peers.roster().is_gone(config.id, config.incarnation)
    }

    /// A line for the log. One about a group begins with the partition's name.
    pub(crate) fn log_event(
        &self,
        level: LogLevel,
        kind: &'static str,
        group: Option<GroupId>,
        mut message: String,
    ) -> LogEvent {
        if let Some(group) = group {
            message.insert_str(0, &format!("{}: ", self.partition_name(group)));
        }
        LogEvent { level, kind, group, message }
    }

    /// Whether keys cannot be routed yet, because the node has not learned how the cluster was founded.
    pub(crate) fn awaits_catalog(&self) -> bool {
        Feature::Keyspaces.is_in(self.options.format) && !self.catalog.is_founded()
    }
}

/// The environment of one event.
pub(crate) struct Env<'a> {
    pub(crate) shared: &'a mut Shared,
    pub(crate) io: &'a mut dyn NodeIo,
    /// The node's own clocks, not bounded by any group's.
    pub(crate) context: Context,
}

impl Env<'_> {
    pub(crate) fn id(&self) -> NodeId {
        self.shared.options.config.id
    }

    pub(crate) fn config(&self) -> &NodeConfig {
        &self.shared.options.config
    }

    pub(crate) fn now_ns(&self) -> u64 {
        self.context.now_ns
    }

    /// What leaders may still do for blocked clients in this turn.
    pub(crate) fn waiter_allowance(&mut self) -> &mut crate::budgets::Allowance {
        self.shared.budgets.waiters.at(self.context.now_ns)
    }

    #[inline]
    pub(crate) fn send(&mut self, to: NodeId, traffic: Traffic, frame: Frame) {
        self.shared.send(to, traffic, PeerFrame(frame), self.io);
    }

    /// Sends a command, reply or module message of any size. The receiver must accept this kind of frame in parts.
    #[inline]
    pub(crate) fn send_large(&mut self, to: NodeId, frame: Frame) {
        let is_small = large_frames::is_small(&frame, &mut self.shared.jobs);
        match is_small && self.shared.large_frames.is_idle() {
            true => self.send(to, Traffic::Bulk, frame),
            false => self.with_large_frames(|frames, link| frames.enqueue(to, frame, is_small, link)),
        }
    }

    /// The batch into which a short command or reply may be encoded, instead of going through [`Env::send_large`].
    #[inline]
    pub(crate) fn open_batch(&mut self, to: NodeId, is_reply: bool) -> Option<&mut EncodedBatch> {
        let Shared { outbox, large_frames, .. } = &mut *self.shared;
        outbox.open_batch(to, Traffic::Bulk, is_reply).filter(|_| large_frames.is_idle())
    }

    #[inline]
    pub(crate) fn with_large_frames(&mut self, act: impl FnOnce(&mut LargeFrames, &mut Link<'_>)) {
        let Shared { large_frames, outbox, peers, catalog, jobs, timers, boot_id, .. } = &mut *self.shared;
        let io = &mut *self.io;
        let boot_id = *boot_id;
        let now_ns = self.context.now_ns;
        act(large_frames, &mut Link { outbox, peers, catalog, jobs, timers, io, boot_id, now_ns });
    }

    /// Charges a step of background work that has been made. Returns when its task may make the next.
    pub(crate) fn charge_background(&mut self, work: Work) -> u64 {
        self.shared.budgets.background.charge(work, self.shared.options.background_cost_factor, self.context)
    }

    /// Reads a chunk of a checkpoint for a peer, at once unless its replica is joining or is a reader. The group's log has `log_bytes`.
    pub(crate) fn read_snapshot_chunk(&mut self, group: GroupId, read: SnapshotRead, log_bytes: usize) {
        if !move_throttle::is_throttled(group, read.to, &self.shared.catalog) {
            return self.io.checkpoint_read(group, read.to, read.chunk);
        }
        let is_up = |node| node == self.id() || self.shared.peers.is_alive(node);
        // The log is retained during the transfer. Before it is so long that writes are paced, a faster transfer serves clients better.
        let yields = log_bytes < self.config().tail_limit_bytes / 4
            && !self.shared.memory.is_tight()
            && move_throttle::is_optional(group, read.to, &self.shared.catalog, is_up);
        self.shared.budgets.moves.enqueue(group, read, yields, self.context.now_ns);
        self.release_throttled_reads();
    }

    pub(crate) fn release_throttled_reads(&mut self) {
        let Shared { budgets: Budgets { moves, background, .. }, options, timers, .. } = &mut *self.shared;
        let factor = options.background_cost_factor;
        let now = self.context;
        let charge = &mut || background.charge(Work::Chunk(CHUNK_BYTES), factor, now);
        moves.release(options.move_bytes_per_second, now.now_ns, charge, timers, self.io);
    }

    /// Frees the next part of the relocations' dropped sources. No limit counts their memory, so they must not keep what others may use.
    pub(crate) fn free_retired_tables(&mut self) {
        let Shared { budgets: Budgets { retired, .. }, memory, used_memory, jobs, .. } = &mut *self.shared;
        let is_full = used_memory.saturating_add(retired.backlog_bytes()) > memory.budget().data;
        retired.on_timer(is_full || memory.is_tight(), jobs);
    }

    /// Takes a runner back, and reports the log lines and denied commands of its batch. Returns how long it ran.
    pub(crate) fn return_runner(&mut self, runner: Runner, evaluation: &mut Evaluation) -> u64 {
        let Shared { interpreters, options, jobs, .. } = &mut *self.shared;
        let (group, busy_ns) = interpreters.return_runner(runner, options, jobs);
        for (origin, denial) in evaluation.denials.drain(..) {
            self.notify(Module::Acl, Notice::Denied(origin, denial));
        }
        for line in evaluation.log.drain(..) {
            self.log(LogLevel::Info, "script", Some(group), line);
        }
        busy_ns
    }

    pub(crate) fn notify(&mut self, module: Module, notice: Notice) {
        self.shared.calls.push_back(Call::Notice(module, notice));
    }

    pub(crate) fn notify_all(&mut self, notice: Notice) {
        for module in [Module::Controller, Module::Backup, Module::Acl, Module::Transactions, Module::Feed] {
            self.notify(module, notice.clone());
        }
        self.notify(Module::Search, notice.clone());
        self.notify(Module::Session, notice);
    }

    pub(crate) fn log(
        &mut self,
        level: LogLevel,
        kind: &'static str,
        group: Option<GroupId>,
        message: String,
    ) {
        self.io.log(self.shared.log_event(level, kind, group, message));
    }

    /// Logs a message about a group.
    pub(crate) fn log_group(
        &mut self,
        kind: &'static str,
        group: GroupId,
        message: core::fmt::Arguments<'_>,
    ) {
        self.log(LogLevel::Info, kind, Some(group), message.to_string());
    }
}
