//! Writes a replica's state to disk while commands continue.
//!
//! The protocol requests a checkpoint at an index. Once that index is applied, the replica either logs a [mark](crate::checkpoints::marks) or captures
//! its state. The node's writer then asks for one chunk at a time, and the protocol is told when the file is durable.
//!
//! A partition that is lent cannot give the writer a chunk, so each job first encodes chunks in proportion to its own length, and the
//! writer takes those while the next job runs.
//!
//! No client waits for the checkpoints of a relocation's target, so they draw on the allowance for background work.

pub(crate) mod hints;
pub(crate) mod links;
pub(crate) mod marks;
pub(crate) mod outgoing;
pub(crate) mod reload;
pub(crate) mod replay;
pub(crate) mod shrinking;
pub(crate) mod snapshots;
pub(crate) mod storage;

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_catalog::{CATALOG, CatalogWriter};
use keypact_data::Partition;
use keypact_data::internal::spill::{LinkedFiles, SpillArea};
use keypact_log::CheckpointMeta;
use keypact_shared::env::Env;
use keypact_shared::resources::budgets::{CHUNK_BYTES, Work};
use keypact_shared::resources::memory::{Usage, remaining_work};
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::units::MS;
use marks::Marks;
use replay::Replay;
use shrinking::Shrinking;

use crate::protocols::adapter::View;
use crate::replica::Core;
use crate::replica::core::loan::{Borrower, Holding, Terms};

/// A checkpoint cannot read a lent partition, so each job encodes chunks first: one byte for this much of its estimated time.
const JOB_NS_PER_BYTE: u64 = 8;
/// The number of those chunks stays within these bounds. They may fill half of what is free of the snapshots' share of memory.
const AHEAD_CHUNKS: (u64, u64) = (4, 256);
/// A chunk can need all keys of a bucket encoded, which is one in 1,024 at about 150 ns each.
const KEYS_PER_STEP_NS: u64 = 7;
/// A checkpoint that yields to clients may use only this fraction of a turn's budget on the main thread.
const YIELDING_DIVISOR: u64 = 8;

/// What the writer gets next.
pub(crate) enum Piece {
    Chunk(Bytes),
    /// The end, with the spill files of a linked checkpoint.
    End(Option<LinkedFiles>),
}

impl Piece {
    fn of(chunk: Option<Bytes>) -> Piece {
        chunk.map_or(Piece::End(None), Piece::Chunk)
    }

    fn chunk(&self) -> Option<&Bytes> {
        if let Piece::Chunk(chunk) = self { Some(chunk) } else { None }
    }
}

/// A piece, with the bytes of the data that precede it and those in total.
pub(crate) type Encoded = (Piece, (u64, u64));

/// Begins the snapshot of a checkpoint. With `links`, it refers to the partition's files in that area.
pub fn begin_checkpoint(partition: &mut Partition, links: Option<&SpillArea>) {
    partition.begin_snapshot();
    if let Some(area) = links {
        partition.walker().link_snapshot(area);
    }
}

pub struct Checkpoints {
    pub(crate) marks: Marks,
    pub(crate) replay: Replay,
    pub shrinking: Shrinking,
    /// A requested checkpoint and its index, until that index is applied.
    requested: Option<(Bytes, u64)>,
    writing: Option<Checkpoint>,
    /// The number of the last checkpoint that was completed since the start.
    last_number: u64,
}

struct Checkpoint {
    meta: Bytes,
    /// The metadata as the file has it.
    stored_meta: Bytes,
    /// The file has chunks of a capture that was lost, and must begin again.
    must_restart: bool,
    index: u64,
    /// Counts the node's checkpoints in the order of their capture.
    number: u64,
    /// Whether the protocol waits for it.
    is_requested: bool,
    catalog: CatalogWriter,
    /// Chunks that jobs have encoded.
    ahead: VecDeque<Encoded>,
    /// The writer waits for a chunk that a job must encode, or whose values a job reads.
    is_awaited: bool,
    /// The writer waits for a chunk that the allowance for background work admits only at `resume_ns`.
    is_paused: bool,
    resume_ns: u64,
    /// The writer has asked for a chunk, so the checkpoint no longer waits for others.
    has_begun: bool,
    is_finished: bool,
    captured_ns: u64,
    written_bytes: usize,
    /// The size of the group's log at capture.
    log_bytes: usize,
    /// Bytes of the data written, and those in total. Counting keys would show no progress within a large one.
    progress: (u64, u64),
    /// The size of the data at capture.
    data_bytes: u64,
    /// What the disk lets the log grow by until this checkpoint has returned space.
    log_growth_bytes_max: Option<u64>,
}

impl Checkpoint {
    /// Whether the log takes the disk's free space too fast for it. Half of the limit is free, and the rest follows its progress.
    fn is_outrun_by_log(&self, log_bytes: usize) -> bool {
        self.log_growth_bytes_max.filter(|_| self.has_begun).is_some_and(|limit_bytes| {
            let (done, total) = self.progress;
            let earned_bytes = u128::from(limit_bytes / 2) * u128::from(done) / u128::from(total.max(1));
            log_bytes.saturating_sub(self.log_bytes) as u64 > limit_bytes / 2 + earned_bytes as u64
        })
    }

    /// What it uses of the memory budget, given the current size of the log.
    fn usage(&self, log_bytes: usize) -> Usage {
        let size = self.data_bytes;
        let (done, total) = self.progress;
        // A write replaces about as many bytes as it logs.
        let replaced = (log_bytes.saturating_sub(self.log_bytes) as u64).min(size);
        // The eighth stands for the final sync. Gossip reports no progress.
        let work = match total {
            0 => remaining_work(size, self.written_bytes as u64),
            _ => {
                size / 8
                    + (u128::from(size) * u128::from(total.saturating_sub(done)) / u128::from(total)) as u64
            }
        };
        let ahead =
            self.ahead.iter().filter_map(|(piece, _)| piece.chunk()).map(|chunk| chunk.len() as u64).sum();
        Usage { replaced, duplicated: ahead, work: CHUNK_BYTES as u64 + work, ..Usage::default() }
    }
}

fn encode(partition: &mut Partition, chunk_bytes: usize) -> Encoded {
    let progress = partition.snapshot_progress_bytes().unwrap_or((1, 1));
    match partition.next_chunk(chunk_bytes) {
        Some(chunk) => (Piece::Chunk(chunk), progress),
        None => (Piece::End(partition.walker().take_linked_files()), progress),
    }
}

/// The estimated time of the longest step of encoding: a bucket, or a value of average size.
fn step_ns(partition: &Partition) -> u64 {
    let keys = partition.len() as u64;
    (keys / KEYS_PER_STEP_NS).max((partition.memory_bytes() / keys.max(1)).min(64 << 20) / 8)
}

/// Whether the checkpoint is background work: no client uses the group yet, and neither its log nor others will soon have to wait for it.
fn is_background(core: &Core, env: &Env<'_>) -> bool {
    core.partition.exists()
        && env.shared.catalog.topology().relocations().is_filling(core.group)
        && core.view.log_bytes <= core.view.checkpoint_due_bytes / 2 * 3
        && !env.shared.memory.is_tight()
        && !env.shared.is_leaving
}

/// Encodes up to `count` chunks, in a job.
pub(crate) fn encode_ahead(partition: &mut Partition, count: usize, chunk_bytes: usize) -> Vec<Encoded> {
    let mut chunks: Vec<Encoded> = Vec::new();
    while chunks.len() < count
        && chunks.last().is_none_or(|(piece, _)| piece.chunk().is_some())
        && partition.walker().prepare_chunk(chunk_bytes, true)
    {
        chunks.push(encode(partition, chunk_bytes));
    }
    chunks
}

impl Checkpoints {
    pub(crate) fn new(marks: Marks) -> Checkpoints {
        Checkpoints {
            marks,
            replay: Replay::default(),
            shrinking: Shrinking::default(),
            requested: None,
            writing: None,
            last_number: 0,
        }
    }

    /// Whether writes must wait. Once the log is twice its checkpoint threshold, it may fill its remaining capacity only as fast as the
    /// checkpoint is written. Writers then slow down instead of hitting the limit and being refused.
    #[inline]
    pub(crate) fn holds_back_log(&self, view: &View, limit_bytes: usize) -> bool {
        self.writing.as_ref().is_some_and(|checkpoint| {
            let free = (2 * view.checkpoint_due_bytes).min(limit_bytes / 4 * 3);
            let (done, total) = checkpoint.progress;
            // The last eighth is for entries already proposed, and for the time that the final sync takes.
            let capacity = (limit_bytes / 8 * 7).saturating_sub(checkpoint.log_bytes) as u128;
            let allowed = || (capacity * u128::from(done.min(total)) / u128::from(total.max(1))) as usize;
            let is_long =
                free > 0 && view.log_bytes > free && view.log_bytes > checkpoint.log_bytes + allowed();
            is_long || checkpoint.is_outrun_by_log(view.log_bytes)
        })
    }

    /// What the checkpoint that is being written uses of the memory budget, given the current size of the log.
    pub(crate) fn usage(&self, log_bytes: usize) -> Usage {
        self.writing.as_ref().map_or_else(Usage::default, |checkpoint| checkpoint.usage(log_bytes))
    }

    /// The index at which a requested checkpoint is to be captured.
    pub(crate) fn requested_index(&self) -> Option<u64> {
        self.requested.as_ref().map(|(_, index)| *index)
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// The replay that a new checkpoint would save; 0 unless one can begin and is worth its cost.
    #[inline]
    pub(crate) fn avoidable_replay_ns(&self, core: &Core) -> u64 {
        if self.is_in_progress() { 0 } else { self.replay.avoidable_ns(core) }
    }

    /// Whether a checkpoint is being written, or waits for its index to be applied.
    pub(crate) fn is_in_progress(&self) -> bool {
        self.writing.is_some() || self.requested.is_some()
    }

    /// Notes the protocol's request. Deliveries that belong in the checkpoint may still wait, so it is captured when its index is applied.
    fn request(&mut self, meta: Bytes, core: &Core) {
        let is_writing = self.writing.as_ref().is_some_and(|checkpoint| checkpoint.is_requested);
        assert!(!is_writing && self.requested.is_none(), "one checkpoint at a time");
        let decoded = CheckpointMeta::decode(&meta).filter(|_| core.adapter.own_state().is_none());
        let index = decoded.map_or(0, |meta| meta.position.index);
        self.requested = Some((meta, index));
    }

    /// Removes the requested checkpoint if the state has reached its index.
    fn take_due_request(&mut self, core: &Core, env: &Env<'_>) -> Option<(Bytes, u64)> {
        let is_due = |index: u64| match &core.partition {
            // The catalog may be ahead of its checkpoint's index, so a request can wait for a rewrite.
            Holding::Absent => self.writing.is_none() && index <= env.shared.catalog.applied_index(),
            Holding::Here(partition) => index <= partition.applied_index(),
            Holding::Lent(_) => false,
        };
        self.requested.take_if(|(_, index)| is_due(*index))
    }

    /// Writes a needed checkpoint if no entry follows the last mark. The protocol would not request it, since it has one there.
    ///
    /// `is_busy` means that a snapshot is being installed, or that work waits for a job.
    #[inline]
    pub(crate) fn capture_at_last_mark(&mut self, is_busy: bool, core: &mut Core, env: &mut Env<'_>) {
        if let Some((meta, index)) = self.marks.due_for_checkpoint(core)
            && !(self.is_in_progress() || is_busy)
        {
            self.capture(meta.clone(), *index, false, core, env);
        }
    }

    /// Writes the catalog's checkpoint again at the same index, unless Raft has delivered entries since and so can request a later one.
    /// A node without a vote gets no further entries through Raft.
    pub(crate) fn rewrite_catalog(&mut self, core: &mut Core, env: &mut Env<'_>) {
        let Some((raft, tail)) = core.raft().zip(core.adapter.tail()) else { return };
        let meta = raft.delivered_meta();
        let base = tail.base();
        if CheckpointMeta::decode(&meta).is_some_and(|delivered| delivered.position == base) {
            self.capture(meta, base.index, false, core, env);
        }
    }

    /// Whether a checkpoint is being written that the protocol has not requested.
    pub(crate) fn is_writing_unrequested(&self) -> bool {
        self.writing.as_ref().is_some_and(|checkpoint| !checkpoint.is_requested)
    }

    fn capture(&mut self, meta: Bytes, index: u64, is_requested: bool, core: &mut Core, env: &mut Env<'_>) {
        assert!(self.writing.is_none(), "one checkpoint at a time");
        if let Some(partition) = core.partition.here_mut() {
            begin_checkpoint(
                partition,
                env.shared.options.spill_area.as_ref().filter(|_| core.links_checkpoints),
            );
        }
        env.shared.counters.checkpoints += 1;
        let stored_meta = self.marks.label_checkpoint(meta.clone(), core, env.shared);
        self.writing = Some(Checkpoint {
            meta,
            stored_meta: stored_meta.clone(),
            must_restart: false,
            index,
            number: env.shared.counters.checkpoints,
            is_requested,
            catalog: if core.group == CATALOG {
                CatalogWriter::new(&env.shared.catalog)
            } else {
                CatalogWriter::default()
            },
            ahead: VecDeque::new(),
            is_awaited: false,
            is_paused: false,
            resume_ns: 0,
            has_begun: false,
            is_finished: false,
            captured_ns: env.now_ns(),
            written_bytes: 0,
            log_bytes: core.view.log_bytes,
            progress: (0, core.partition.exists().into()),
            data_bytes: core.checkpoint_bytes(),
            log_growth_bytes_max: env
                .shared
                .disks
                .log_bytes_beside(core.checkpoint_bytes(), env.shared.options.log_segment_bytes)
                .filter(|_| core.partition.exists()),
        });
        self.replay.on_captured(core.applied_cost_ns);
        env.shared.budgets.queue_checkpoint(core.group, stored_meta, env.io);
    }

    /// Forgets the chunks of a partition whose state is lost. Returns the index at which a reload must capture the state again.
    pub(crate) fn lose_capture(&mut self) -> Option<u64> {
        let checkpoint = self.writing.as_mut().filter(|checkpoint| !checkpoint.is_finished)?;
        checkpoint.ahead.clear();
        checkpoint.must_restart |= checkpoint.written_bytes > 0;
        checkpoint.written_bytes = 0;
        Some(checkpoint.index)
    }

    /// How many chunks a job of this cost encodes before its own work.
    pub(crate) fn chunks_to_encode(&self, cost_ns: u64, env: &Env<'_>) -> usize {
        let Some(checkpoint) = self.writing.as_ref().filter(|it| it.has_begun && !it.is_finished) else {
            return 0;
        };
        let memory = &env.shared.memory;
        let chunk_bytes = CHUNK_BYTES as u64;
        let wanted = (cost_ns / JOB_NS_PER_BYTE / chunk_bytes).clamp(AHEAD_CHUNKS.0, AHEAD_CHUNKS.1);
        let missing = (wanted as usize).saturating_sub(checkpoint.ahead.len());
        let fitting = (1..=missing).take_while(|count| memory.may_duplicate(2 * *count as u64 * chunk_bytes));
        fitting.count().max(checkpoint.ahead.is_empty().into())
    }

    /// Takes the chunks that a job has encoded.
    pub(crate) fn take_encoded(&mut self, chunks: Vec<Encoded>, core: &mut Core, env: &mut Env<'_>) {
        let Some(checkpoint) = &mut self.writing else { return };
        checkpoint.ahead.extend(chunks);
        if checkpoint.is_awaited {
            self.write_chunk(core, env);
        }
    }

    /// Starts a job only to encode chunks, if the writer waits and no other job has begun.
    pub(crate) fn lend_if_awaited(&self, core: &mut Core, env: &mut Env<'_>) {
        if self.writing.as_ref().is_some_and(|checkpoint| checkpoint.is_awaited)
            && let Some(partition) =
                core.partition.here().filter(|partition| !partition.walks().snapshot_awaits_disk())
        {
            core.lend(Terms::new(Borrower::Checkpoint, step_ns(partition), self, env), env, |_| ());
        }
    }

    /// Continues a checkpoint that waits for the allowance, if its time has come.
    pub(crate) fn resume(&mut self, core: &mut Core, env: &mut Env<'_>) {
        if self.writing.as_ref().is_some_and(|checkpoint| checkpoint.is_paused) {
            self.write_chunk(core, env);
        }
    }

    pub fn write_chunk(&mut self, core: &mut Core, env: &mut Env<'_>) {
        let Some(checkpoint) = self.writing.as_mut().filter(|it| !it.is_finished) else {
            return;
        };
        if checkpoint.must_restart {
            checkpoint.must_restart = false;
            checkpoint.is_awaited = false;
            checkpoint.is_paused = false;
            return env.io.checkpoint_begin(core.group, checkpoint.stored_meta.clone());
        }
        let is_background = is_background(core, env);
        // A move often begins with a checkpoint, whose rate depends on the load as that of the transfer does.
        let is_moving = !env.shared.is_leaving && env.has_yielding_move(core.group, core.view.log_bytes);
        checkpoint.is_paused = (is_background || is_moving) && env.now_ns() < checkpoint.resume_ns;
        checkpoint.has_begun = true;
        // This stays set if a job must produce the chunk, so that the job's return continues the checkpoint.
        checkpoint.is_awaited = !checkpoint.is_paused;
        if checkpoint.is_paused {
            let timer = TimerKey::Replica(core.group, ReplicaTimer::Background);
            env.shared.timers.set_no_later(timer, checkpoint.resume_ns);
            return env.shared.budgets.yield_checkpoint(core.group, env.io);
        }
        let yields = is_background && env.shared.budgets.background.is_yielding();
        let inline_ns = env.shared.options.inline_budget_ns / if yields { YIELDING_DIVISOR } else { 1 };
        let (piece, progress) = match (checkpoint.ahead.pop_front(), &mut core.partition) {
            (Some(encoded), _) => encoded,
            (None, Holding::Here(partition)) if step_ns(partition) <= inline_ns => {
                let chunk_bytes = env.shared.options.checkpoint_chunk_bytes.min(CHUNK_BYTES);
                if !partition.walker().prepare_chunk(chunk_bytes, false) {
                    return;
                }
                encode(partition, chunk_bytes)
            }
            (None, Holding::Here(_) | Holding::Lent(_)) => {
                return env.shared.budgets.yield_checkpoint(core.group, env.io);
            }
            (None, Holding::Absent) => match core.adapter.own_state_mut() {
                Some(state) => (Piece::of(state.next_chunk(CHUNK_BYTES)), (0, 0)),
                None => (Piece::of(checkpoint.catalog.next()), (0, 0)),
            },
        };
        checkpoint.is_awaited = false;
        let chunk = piece.chunk();
        checkpoint.is_finished = chunk.is_none();
        checkpoint.progress = progress;
        checkpoint.written_bytes += chunk.map_or(0, Bytes::len);
        match chunk.map(|chunk| Work::Chunk(chunk.len())) {
            Some(work) if is_background => checkpoint.resume_ns = env.charge_background(work),
            Some(work) if is_moving => checkpoint.resume_ns = env.observe_background(work),
            _ => {}
        }
        match piece {
            Piece::Chunk(chunk) => env.io.checkpoint_chunk(core.group, chunk),
            Piece::End(None) => env.io.checkpoint_finish(core.group),
            Piece::End(Some(files)) => env.io.checkpoint_finish_linked(core.group, files),
        }
    }

    /// Ends the checkpoint that is being written, which has become durable. Returns its metadata if the protocol waits for it.
    pub(crate) fn finish(&mut self, core: &mut Core, env: &mut Env<'_>) -> Option<Bytes> {
        let checkpoint = self.writing.take()?;
        self.last_number = checkpoint.number;
        let Checkpoint { meta, index, is_requested, captured_ns, written_bytes, data_bytes, .. } = checkpoint;
        env.shared.budgets.end_checkpoint(core.group, env.io);
        let took_ms = env.now_ns().saturating_sub(captured_ns) / MS;
        env.log_group(
            "checkpoint",
            core.group,
            format_args!("wrote a checkpoint at index {index}: {written_bytes} bytes in {took_ms} ms"),
        );
        self.replay.on_checkpointed();
        self.shrinking.on_stored(data_bytes);
        self.marks.follow_checkpoint(index, core, env);
        is_requested.then_some(meta)
    }
}
