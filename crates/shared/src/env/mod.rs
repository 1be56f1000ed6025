//! The state that every module may use, and the queues through which modules reach each other.
//!
//! A replica never calls the router, and the data plane never calls the session module or the controller. They queue results here, and
//! the node drains the queues after each event. So no module is entered while it is already running.
//!
//! Each part of [`Shared`] is defined in a module of its own, which takes what it needs as arguments and does not import this one. Only
//! the operations that combine several parts are here. State that belongs to one feature or layer does not go into `Shared`.

pub mod burst;
pub mod completion;
mod disks;
mod keyspaces;
pub mod lease_clock;
pub mod leases;
pub mod notices;

use std::collections::VecDeque;

use keypact_catalog::Catalog;
use keypact_catalog::Feature;
use keypact_catalog::Followers;
use keypact_catalog::PlacementState;
use keypact_catalog::Roster;
use keypact_data::script::Evaluation;
use keypact_protocol::{Context, DraftArena, GroupId, NodeId, SnapshotRead};
use keypact_support::sorted::SortedSet;

use crate::api::config::NodeConfig;
use crate::api::io::{LogEvent, LogLevel, NodeIo, Traffic};
use crate::api::options::NodeOptions;
use crate::api::status::Counters;
use crate::env::completion::{Completion, Resume};
use crate::env::leases::Leases;
use crate::env::notices::{Call, Module, Notice, TrimmedSegments};
use crate::interpreters::{Interpreters, Runner};
use crate::jobs::Jobs;
use crate::jobs::progress::{Cause, Progress, round_ns};
use crate::peers::Peers;
use crate::resources::budgets::{Budgets, CHUNK_BYTES, Work, move_throttle};
use crate::resources::capacity::copies::SecondCopies;
use crate::resources::capacity::disks::Disks;
use crate::resources::capacity::limits::Limits;
use crate::resources::memory::Memory;
use crate::timers::{TimerKey, Timers};
use crate::transport::large_frames;
use crate::transport::large_frames::{LargeFrames, Link};
use crate::transport::outbox::Outbox;
use crate::transport::pacing::Pacing;
use crate::transport::tracking::Streams;
use crate::wire::batch::EncodedBatch;
use crate::wire::{Frame, PeerFrame};

pub struct Shared {
    pub options: NodeOptions,
    /// It differs in every boot.
    pub boot_id: u64,
    /// The newest known catalog. It can be ahead of the local catalog replica.
    pub catalog: Catalog,
    pub leases: Leases,
    pub peers: Peers,
    pub outbox: Outbox,
    pub pacing: Pacing,
    pub timers: Timers,
    pub counters: Counters,
    /// The commands that were resent with a trailer.
    pub resent_count: u64,
    pub budgets: Budgets,
    pub memory: Memory,
    pub jobs: Jobs,
    pub progress: Progress,
    pub interpreters: Interpreters,
    pub large_frames: LargeFrames,
    /// Every replica writes to these.
    pub tracking: Streams,
    pub arena: DraftArena,
    pub burst: burst::Burst,
    /// The memory used by all replicas' data, as of their last flush, and by the definitions of indexes.
    pub used_memory: u64,
    /// The part of it that limits do not count.
    pub second_copies: SecondCopies,
    pub spills: crate::resources::capacity::spills::Spills,
    pub indexes: keypact_catalog::Indexes,
    pub queries: crate::queries::Queries,
    pub cursors: crate::queries::cursors::Cursors,
    pub limits: Limits,
    pub disks: Disks,
    pub completions: VecDeque<Completion>,
    pub resumes: VecDeque<Resume>,
    pub calls: VecDeque<Call>,
    pub trimmed_segments: Vec<TrimmedSegments>,
    /// Something that routing depends on changed in this batch.
    pub routes_changed: bool,
    /// The groups whose local replica has stopped at an entry.
    pub stopped: SortedSet<keypact_protocol::GroupId>,
    pub is_leaving: bool,
    pub fatal: Option<String>,
}

impl Shared {
    pub fn new(options: NodeOptions, boot_id: u64, catalog: Catalog, roster: Roster) -> Shared {
        Shared {
            cursors: crate::queries::cursors::Cursors::new(options.config.id, boot_id),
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
            leases: Leases::new(),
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
    pub fn use_tool_lease(&mut self, now_ns: u64) -> bool {
        let age_ns = self.leases.confirmation_age_ns(now_ns);
        if age_ns > Followers::TOOL_LEASE_NS / 4 {
            self.calls.push_back(Call::ConfirmCatalog);
        }
        age_ns < Followers::TOOL_LEASE_NS
    }

    /// What `maxmemory` limits. A node without keys counts for a little, so that `maxmemory 1` refuses writes as it does in Redis.
    #[inline]
    pub fn counted_memory(&self) -> u64 {
        const EMPTY_NODE_BYTES: u64 = 64;
        let data_bytes = self.used_memory - self.spills.spillable_bytes - self.second_copies.bytes();
        (data_bytes + self.memory.counted_token_bytes(&self.options)).max(EMPTY_NODE_BYTES)
    }

    /// Whether the state that a connection has for each group is unlikely to be in the processor's cache, and so is worth prefetching.
    #[inline]
    pub fn has_many_groups(&self) -> bool {
        const GROUPS_MIN: usize = 12;
        self.catalog.groups().len() >= GROUPS_MIN
    }

    /// The size of all replicas' data, in memory or on disk.
    pub fn stored_bytes(&self) -> u64 {
        self.used_memory + self.spills.cold_bytes
    }

    /// Whether the checkpoints of disk keyspaces refer to their spill files.
    pub fn links_checkpoints(&self) -> bool {
        self.catalog.supports(Feature::LinkedCheckpoints)
            && Feature::LinkedCheckpoints.is_in(self.peers.directory_version())
    }

    /// About what the checkpoints of all local replicas have to write.
    pub fn checkpoint_bytes(&self) -> u64 {
        if self.links_checkpoints() { self.used_memory } else { self.stored_bytes() }
    }

    /// Sends a frame by the end of the turn.
    #[inline]
    pub fn send(&mut self, to: NodeId, traffic: Traffic, frame: PeerFrame, io: &mut dyn NodeIo) {
        self.outbox.send(to, traffic, frame, &self.catalog, &self.peers, io);
    }

    /// Has the next round of progress reports consider a local group.
    pub fn note_progress(&mut self, group: GroupId, cause: Cause, now_ns: u64) {
        self.progress.note(group, cause);
        self.schedule_progress_round(now_ns);
    }

    pub fn schedule_progress_round(&mut self, now_ns: u64) {
        self.timers.set_no_later(TimerKey::Progress, now_ns + round_ns(&self.options));
    }

    /// Frees a reply that nobody waits for any more; a large one in a job.
    pub fn discard_reply(&mut self, reply: keypact_resp::Value) {
        if crate::wire::value::measure(&reply).is_none() {
            self.jobs.discard(reply);
        }
    }

    /// Whether this node knows that it is no longer a member of the cluster.
    pub fn is_removed(&self) -> bool {
        let config = &self.options.config;
        self.peers.roster().is_gone(config.id, config.incarnation)
    }

    /// A line for the log. One about a group begins with the partition's name.
    pub fn log_event(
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
    pub fn awaits_catalog(&self) -> bool {
        Feature::Keyspaces.is_in(self.options.format) && !self.catalog.is_founded()
    }

    /// Whether the cluster has turned the own ports on, or this node's setting is about to.
    pub fn uses_own_ports(&self) -> bool {
        self.catalog.tables().has_own_ports() || self.options.location.own_port().is_wanted()
    }

    /// Whether cluster clients need own ports, because they may see several primaries.
    pub fn needs_own_ports(&self) -> bool {
        let default = self.catalog.database(self.catalog.databases().default_number());
        self.uses_own_ports()
            && self.catalog.data_nodes().count() > 1
            && default.is_some_and(|default| default.groups.len() > 1)
    }

    /// Whether the slots have been divided into shares, or the catalog's leader may have done that without this node knowing it yet.
    pub fn may_have_shares(&self) -> bool {
        self.catalog.tables().has_shares() || self.needs_own_ports()
    }
}

/// The environment of one event.
pub struct Env<'a> {
    pub shared: &'a mut Shared,
    pub io: &'a mut dyn NodeIo,
    /// The node's own clocks, not bounded by any group's.
    pub context: Context,
}

impl Env<'_> {
    pub fn id(&self) -> NodeId {
        self.shared.options.config.id
    }

    pub fn config(&self) -> &NodeConfig {
        &self.shared.options.config
    }

    pub fn now_ns(&self) -> u64 {
        self.context.now_ns
    }

    /// What leaders may still do for blocked clients in this turn.
    pub fn waiter_allowance(&mut self) -> &mut crate::resources::budgets::Allowance {
        self.shared.budgets.waiters.at(self.context.now_ns)
    }

    #[inline]
    pub fn send(&mut self, to: NodeId, traffic: Traffic, frame: Frame) {
        self.shared.send(to, traffic, PeerFrame(frame), self.io);
    }

    /// Sends a command, reply or module message of any size. The receiver must accept this kind of frame in parts.
    #[inline]
    pub fn send_large(&mut self, to: NodeId, frame: Frame) {
        let is_small = large_frames::is_small(&frame, &mut self.shared.jobs);
        match is_small && self.shared.large_frames.is_idle() {
            true => self.send(to, Traffic::Bulk, frame),
            false => self.with_large_frames(|frames, link| frames.enqueue(to, frame, is_small, link)),
        }
    }

    /// The batch into which a short command or reply may be encoded, instead of going through [`Env::send_large`].
    #[inline]
    pub fn open_batch(&mut self, to: NodeId, is_reply: bool) -> Option<&mut EncodedBatch> {
        let Shared { outbox, large_frames, .. } = &mut *self.shared;
        outbox.open_batch(to, Traffic::Bulk, is_reply).filter(|_| large_frames.is_idle())
    }

    #[inline]
    pub fn with_large_frames(&mut self, act: impl FnOnce(&mut LargeFrames, &mut Link<'_>)) {
        let Shared { large_frames, outbox, peers, catalog, jobs, timers, boot_id, .. } = &mut *self.shared;
        let io = &mut *self.io;
        let boot_id = *boot_id;
        let now_ns = self.context.now_ns;
        act(large_frames, &mut Link { outbox, peers, catalog, jobs, timers, io, boot_id, now_ns });
    }

    /// Charges a step of background work that has been made. Returns when its task may make the next.
    pub fn charge_background(&mut self, work: Work) -> u64 {
        self.shared.budgets.background.charge(work, self.shared.options.background_cost_factor, self.context)
    }

    /// Has the load measured during a step that draws on no allowance. Returns when its task may make the next.
    pub fn observe_background(&mut self, work: Work) -> u64 {
        self.shared.budgets.background.observe(work, self.shared.options.background_cost_factor, self.context)
    }

    /// Reads a chunk of a checkpoint for a peer, at once unless its replica is joining or is a reader. The group's log has `log_bytes`.
    pub fn read_snapshot_chunk(&mut self, group: GroupId, read: SnapshotRead, log_bytes: usize) {
        if !move_throttle::is_throttled(group, read.to, &self.shared.catalog) {
            return self.io.checkpoint_read(group, read.to, read.chunk);
        }
        let yields = self.may_move_yield(group, read.to, log_bytes);
        self.shared.budgets.moves.enqueue(group, read, yields, self.context.now_ns);
        self.release_throttled_reads();
    }

    fn may_move_yield(&self, group: GroupId, to: NodeId, log_bytes: usize) -> bool {
        let is_up = |node| node == self.id() || self.shared.peers.is_alive(node);
        // The log is retained during the transfer. Before it is so long that writes are paced, a faster transfer serves clients better.
        log_bytes < self.config().tail_limit_bytes / 4
            && !self.shared.memory.is_tight()
            && move_throttle::is_optional(group, to, &self.shared.catalog, is_up)
    }

    /// Whether a replica is joining the group in a move that yields to clients. The group's log has `log_bytes`.
    pub fn has_yielding_move(&self, group: GroupId, log_bytes: usize) -> bool {
        let mut placements = self.shared.catalog.group(group).into_iter().flat_map(|group| &group.replicas);
        placements.any(|placement| {
            placement.state == PlacementState::Joining
                && self.may_move_yield(group, placement.node, log_bytes)
        })
    }

    pub fn release_throttled_reads(&mut self) {
        let Shared { budgets, options, timers, .. } = &mut *self.shared;
        let Budgets { moves, background, client_latency, .. } = budgets;
        let bytes_per_second = move_throttle::move_bytes_per_second(options, client_latency.cluster_load());
        let factor = options.background_cost_factor;
        let now = self.context;
        let charge = &mut || background.charge(Work::Chunk(CHUNK_BYTES), factor, now);
        moves.release(bytes_per_second, now.now_ns, charge, timers, self.io);
    }

    /// Frees the next part of the relocations' dropped sources. No limit counts their memory, so they must not keep what others may use.
    pub fn free_retired_tables(&mut self) {
        let Shared { budgets: Budgets { retired, .. }, memory, used_memory, jobs, .. } = &mut *self.shared;
        let is_full = used_memory.saturating_add(retired.backlog_bytes()) > memory.budget().data;
        retired.on_timer(is_full || memory.is_tight(), jobs);
    }

    /// Takes a runner back, and reports the log lines and denied commands of its batch. Returns how long it ran.
    pub fn return_runner(&mut self, runner: Runner, evaluation: &mut Evaluation) -> u64 {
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

    pub fn notify(&mut self, module: Module, notice: Notice) {
        self.shared.calls.push_back(Call::Notice(module, notice));
    }

    pub fn notify_all(&mut self, notice: Notice) {
        for module in [Module::Controller, Module::Backup, Module::Acl, Module::Transactions, Module::Feed] {
            self.notify(module, notice.clone());
        }
        self.notify(Module::Search, notice.clone());
        self.notify(Module::Session, notice);
    }

    pub fn log(&mut self, level: LogLevel, kind: &'static str, group: Option<GroupId>, message: String) {
        self.io.log(self.shared.log_event(level, kind, group, message));
    }

    /// Logs a message about a group.
    pub fn log_group(&mut self, kind: &'static str, group: GroupId, message: core::fmt::Arguments<'_>) {
        self.log(LogLevel::Info, kind, Some(group), message.to_string());
    }
}
