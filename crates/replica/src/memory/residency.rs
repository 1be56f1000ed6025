//! Writes the cold values of a disk keyspace's replica to its spill files, compacts those, and reads ahead for checkpoints and other walks.
//!
//! The node asks for a spill when its memory runs short (`groups/pressure/spills.rs`). The partition chooses the values in the next flush,
//! and a job writes them. No job here borrows the partition. [`Misses`](super::misses::Misses) reads the values that commands need.

use keypact_data::Loader;
use keypact_data::internal::account::{Purpose, Reservation};
use keypact_data::internal::spill::{Loaded, Occupancy, Spill, Spilled};
use keypact_protocol::GroupId;
use keypact_shared::api::io::LogLevel;
use keypact_shared::api::job::JobId;
use keypact_shared::env::notices::{Module, Notice};
use keypact_shared::env::{Env, Shared};
use keypact_shared::jobs::{Claim, Lane, Output, Owner};
use keypact_shared::resources::capacity::spills::ResidencyFigures;
use keypact_shared::resources::memory::blocks::BLOCK_WRITE_BYTES;
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::sorted::SortedSet;
use keypact_support::units::MS;

use super::misses::MissTally;
use crate::checkpoints::shrinking::relieves_full_disk;
use crate::replica::Core;

/// About the most that one spill frees.
const SPILL_BYTES: u64 = 2 << 20;
/// The pause after a step that has found no value. It grows with each further one, up to that after a failed write.
const EMPTY_STEP_NS: u64 = 20_000;
const RETRY_NS: u64 = 1_000 * MS;
/// How often the files are checked for unused space while nothing is written.
const REVIEW_NS: u64 = 100 * MS;
/// A checkpoint keeps its turn to read for at most this long. A script may hold it up for much longer, and others must not wait for that.
const ENCODING_NS_MAX: u64 = 10_000 * MS;
/// Access times are in seconds.
const ACCESS_CLOCK_NS: u64 = 1_000 * MS;

#[derive(Default)]
pub struct Residency {
    is_on_disk: bool,
    /// The commands that the replica had executed when its keyspace got that option.
    earlier_commands: u64,
    /// What the node has asked it to free.
    requested_bytes: Option<u64>,
    /// The write in progress, and what it will free.
    write: Option<(JobId, u64)>,
    /// A write has ended, and the values that it replaced have not been given to a job yet.
    has_spilled: bool,
    retry_ns: u64,
    empty_steps: u64,
    review_ns: u64,
    /// About when the values that left last had been used.
    spilled_use_ns: u64,
    read_ahead: SortedSet<JobId>,
    /// The memory of the values that were read last for a checkpoint, and until when they keep its turn to read.
    unencoded: Option<(Reservation, u64)>,
    /// The notices that are repeated once a walk has received values.
    postponed: Vec<(Module, Notice)>,
}

fn submit(spill: Spill, group: GroupId, env: &mut Env<'_>) -> JobId {
    let bytes = spill.freed_bytes();
    // The values count as data, but their images for the file do not.
    let claim = Claim { purpose: Purpose::Spills, bytes: bytes as usize };
    env.shared
        .jobs
        .submit_in_turn(Owner::SpillFiles(group), Lane::Spills, bytes, claim, |_memory| spill.run())
}

fn take_spilled(output: Output, group: GroupId, env: &mut Env<'_>) -> Spilled {
    let spilled: Spilled = output.take();
    if let Some(error) = spilled.error() {
        env.log(
            LogLevel::Warn,
            "disk",
            Some(group),
            format!("cannot write a spill file, so its values stay in memory: {error}"),
        );
    }
    spilled
}

/// A file that a checkpoint names is freed only by the next one. So on a full disk, a compaction must leave room for that checkpoint, and
/// waits for it once the files that it has emptied take the replica's part of a quarter of the free space.
fn has_room_to_compact(core: &Core, shared: &Shared) -> bool {
    if shared.disks.is_own_exhausted() {
        return false;
    }
    if !shared.disks.is_own_full() || !core.links_checkpoints {
        return true;
    }
    let retired_bytes = core.partition().map_or(0, |partition| partition.storage().retired_file_bytes());
    relieves_full_disk(core, shared)
        && retired_bytes * (shared.spills.groups.len() as u64) < shared.disks.available_bytes / 4
}

/// A loader for a snapshot of the replica.
pub(crate) fn loader(core: &Core, shared: &Shared) -> Loader {
    let loader =
        match shared.options.spill_area.clone().filter(|_| shared.spills.groups.contains(&core.group)) {
            Some(area) => Loader::spilling(area, shared.options.resident_value_bytes.unwrap_or(SPILL_BYTES)),
            None => Loader::new(),
        };
    loader.with_feed_spills(shared.options.spill_area.clone())
}

/// Starts the write that must end before the loader gets another chunk, if it needs one.
pub(crate) fn spill_loaded(loader: &mut Loader, group: GroupId, env: &mut Env<'_>) -> Option<JobId> {
    let spill = loader.plan_spill();
    // The segments of a feed can arrive faster than they are written.
    let area = env.shared.options.spill_area.clone().filter(|_| env.shared.memory.blocks.is_behind());
    if spill.is_none() && area.is_none() {
        return None;
    }
    let kept_bytes = env.shared.memory.allowed_block_bytes(&env.shared.options);
    let cost_ns = spill.as_ref().map_or(BLOCK_WRITE_BYTES, Spill::freed_bytes);
    Some(env.shared.jobs.submit(Owner::SpillFiles(group), Lane::Spills, cost_ns, move || {
        // The node's other writes of blocks report a failure.
        area.iter().for_each(|area| _ = area.spill_blocks(kept_bytes, BLOCK_WRITE_BYTES));
        spill.map(|spill| Output::of(spill.run()))
    }))
}

/// Takes the result of that write.
pub(crate) fn on_loaded_spilled(loader: &mut Loader, output: Output, group: GroupId, env: &mut Env<'_>) {
    if let Some(output) = output.take::<Option<Output>>()
        && let Some(replaced) = loader.finish_spill(take_spilled(output, group, env))
    {
        env.shared.jobs.discard(replaced);
    }
}

impl Residency {
    #[inline(always)]
    pub(crate) fn is_on_disk(&self) -> bool {
        self.is_on_disk
    }

    /// Follows the option `STORAGE`. A group never returns to memory, because that change copies the keys into new groups.
    pub(crate) fn follow_policy(&mut self, core: &Core, commands: u64, shared: &mut Shared) {
        let is_asked = || shared.catalog.group(core.group).is_some_and(|group| group.policy.is_on_disk());
        // After a start, the checkpoint can be ahead of the catalog.
        let has_files = || core.partition().is_some_and(|partition| partition.storage().has_spill_area());
        if !self.is_on_disk && shared.options.spill_area.is_some() && (is_asked() || has_files()) {
            self.is_on_disk = true;
            self.earlier_commands = commands;
            shared.spills.groups.insert(core.group);
        }
    }

    /// Returns `None` unless the replica belongs to a disk keyspace.
    pub(crate) fn figures(
        &self,
        occupancy: Occupancy,
        commands: u64,
        [reads, others]: [MissTally; 2],
    ) -> Option<ResidencyFigures> {
        let misses = reads.count + others.count;
        self.is_on_disk.then(|| ResidencyFigures {
            resident_bytes: occupancy.resident_bytes,
            stored_bytes: occupancy.resident_bytes + occupancy.cold_bytes,
            cold_keys: occupancy.cold_keys,
            hits: (commands - self.earlier_commands).saturating_sub(misses),
            misses,
            miss_us: reads.total_us + others.total_us,
        })
    }

    /// What it is about to free, unless it is ready for a request.
    pub(crate) fn freeing_bytes(&self) -> Option<u64> {
        self.requested_bytes.or(self.write.map(|(_, bytes)| bytes).filter(|bytes| *bytes > 0))
    }

    /// About how long its least recently used values have been idle, unless it pauses.
    pub(crate) fn idle_ns(&self, now_ns: u64) -> Option<u64> {
        (now_ns >= self.retry_ns).then(|| now_ns.saturating_sub(self.spilled_use_ns) + ACCESS_CLOCK_NS)
    }

    /// Returns the part of `bytes` that it takes on.
    pub(crate) fn request_spill(&mut self, bytes: u64) -> u64 {
        *self.requested_bytes.insert(bytes.min(SPILL_BYTES))
    }

    /// Repeats a notice once a walk, which must be waiting for the disk, has received values.
    pub fn postpone(&mut self, module: Module, notice: Notice) {
        self.postponed.push((module, notice));
    }

    /// Starts the jobs that are due.
    pub(crate) fn flush(&mut self, is_checkpointing: bool, core: &mut Core, env: &mut Env<'_>) {
        self.unencoded.take_if(|_| !is_checkpointing);
        self.end_long_turn(core.group, env);
        let group = core.group;
        let Some(partition) = core.partition_mut() else { return };
        env.shared.options.spill_area.iter().for_each(|area| partition.spiller().allow_spills(area));
        if partition.spiller().release_spill_files() {
            // The next flush decides whether a checkpoint should free them.
            env.shared
                .timers
                .set_no_later(TimerKey::Replica(group, ReplicaTimer::Background), env.now_ns() + REVIEW_NS);
        }
        // Values can leave for the disk much faster than the main thread frees them in slices.
        if core::mem::take(&mut self.has_spilled)
            && let Some(values) = partition.take_discarded()
        {
            env.shared.jobs.discard(values);
        }
        for load in partition.spiller().plan_read_ahead() {
            // A walk asks for more once it has used what it had.
            self.unencoded = None;
            let bytes = load.bytes();
            // A value exists a second time as its image from the file.
            let claim = Claim { purpose: Purpose::ReadAhead, bytes: 2 * bytes as usize };
            let work = |memory| (load.run(), memory);
            let job =
                env.shared.jobs.submit_in_turn(Owner::SpillFiles(group), Lane::ReadAhead, bytes, claim, work);
            self.read_ahead.insert(job);
        }
        if self.read_ahead.is_empty() {
            self.repeat_notices(env);
        }
        let blocked_ns = partition.spiller().take_blocked_ns();
        core.applied_cost_ns = core.applied_cost_ns.wrapping_add(blocked_ns);
        if self.write.is_none() {
            let due_ns = self.retry_ns.max(if self.requested_bytes.is_some() { 0 } else { self.review_ns });
            match env.now_ns() >= due_ns {
                true => self.start_write(core, env),
                false => {
                    env.shared.timers.set_no_later(TimerKey::Replica(group, ReplicaTimer::Background), due_ns)
                }
            }
        }
    }

    /// Lets other checkpoints read if this one is held up. Its values still count.
    fn end_long_turn(&mut self, group: GroupId, env: &mut Env<'_>) {
        let Some((memory, until_ns)) = &mut self.unencoded else { return };
        if env.now_ns() < *until_ns {
            env.shared.timers.set_no_later(TimerKey::Replica(group, ReplicaTimer::Background), *until_ns);
        } else if memory.purpose() == Purpose::ReadAhead {
            *memory = env.shared.jobs.account().occupy(Purpose::Loads, memory.bytes());
        }
    }

    /// A spill goes before a compaction, unless too much of the files' space is unused.
    fn start_write(&mut self, core: &mut Core, env: &mut Env<'_>) {
        let group = core.group;
        let wall_ms = core.context(env.context).wall_ms;
        let now_ns = env.now_ns();
        let may_compact = has_room_to_compact(core, env.shared);
        let Some(partition) = core.partition_mut() else { return };
        let spill = if may_compact && partition.storage().needs_compaction(self.requested_bytes.is_some()) {
            partition.spiller().plan_compaction()
        } else if let Some(bytes) = self.requested_bytes.take() {
            partition.spiller().plan_spill(bytes, wall_ms).inspect(|spill| {
                env.shared.spills.idle_ms = spill.idle_ms;
                self.spilled_use_ns = now_ns.saturating_sub(spill.idle_ms * MS);
            })
        } else {
            return self.review_ns = now_ns + REVIEW_NS;
        };
        self.review_ns = 0;
        if let Some(spill) = spill {
            let bytes = spill.freed_bytes();
            self.write = Some((submit(spill, group, env), bytes));
            self.empty_steps = 0;
        } else {
            // Each step through a small table sees all of it.
            self.empty_steps += 1 + (1 << 22) / (partition.len() as u64 + 4_096);
            self.retry_ns = now_ns + (self.empty_steps * EMPTY_STEP_NS).min(RETRY_NS);
            env.shared.timers.set_no_later(TimerKey::Replica(group, ReplicaTimer::Background), self.retry_ns);
        }
    }

    /// Takes the result of one of its jobs, and frees that of any other. Returns whether a walk has received values.
    pub(crate) fn on_job_done(
        &mut self,
        job: JobId,
        output: Output,
        core: &mut Core,
        env: &mut Env<'_>,
    ) -> bool {
        if self.read_ahead.remove(&job) {
            let (loaded, memory): (Loaded, Reservation) = output.take();
            // The images are gone, and the values remain.
            memory.set(memory.bytes() / 2);
            self.unencoded = Some((memory, env.now_ns() + ENCODING_NS_MAX));
            core.partition.adjust(|partition| partition.spiller().install(loaded));
            self.repeat_notices(env);
            env.notify_all(Notice::Returned { group: core.group });
            return true;
        }
        if self.write.take_if(|(own, _)| *own == job).is_some() {
            let spilled = take_spilled(output, core.group, env);
            self.retry_ns = spilled.error().map_or(0, |_| env.now_ns() + RETRY_NS);
            core.partition.adjust(|partition| partition.spiller().finish_spill(spilled));
            self.has_spilled = true;
        } else {
            env.shared.jobs.discard(output);
        }
        false
    }

    fn repeat_notices(&mut self, env: &mut Env<'_>) {
        self.postponed.drain(..).for_each(|(module, notice)| env.notify(module, notice));
    }

    pub(crate) fn stop(&mut self, group: GroupId, env: &mut Env<'_>) {
        env.shared.spills.groups.remove(&group);
        self.unencoded = None;
        self.repeat_notices(env);
    }
}
