//! Completes a node's jobs. They share the process's single wake-up with the node's timers, so a paused process completes none.

use keypact_node::internal::{DefragmentationPass, Job};
use keypact_node::{Event, Node};
use keypact_protocol::{Context, GroupId};
use keypact_simulator::{Counters, MILLISECOND_NS};

use super::spill::Thread;
use super::{Engine, NodeDriver};
use crate::node::disk::NodeDisk;

const JOBS_PER_DEFRAGMENTATION: u64 = 64;
const DEFRAGMENTATION_STEPS: u32 = 16;
/// The slowest sound disk takes 16 ms for a sync.
const DISK_JOB_NS_MAX: u64 = 20 * MILLISECOND_NS;

/// Times on the node's monotonic clock, or `u64::MAX`.
pub(super) struct Alarm {
    /// The wake-up that the node has asked for.
    pub(super) node_ns: u64,
    /// The wake-up that is set in the simulator.
    set_ns: u64,
}

impl Alarm {
    pub(super) const OFF: Alarm = Alarm { node_ns: u64::MAX, set_ns: u64::MAX };
}

fn lent_groups(node: &Node) -> impl Iterator<Item = GroupId> {
    node.replicas()
        .partition_statistics()
        .map(|(group, _)| group)
        .filter(|group| node.replicas().is_lent(*group))
}

impl<E: Engine + ?Sized> NodeDriver<E> {
    /// Handles the process's wake-up. `inspect` sees the node after each job.
    pub(crate) fn wake(&mut self, disk: &mut NodeDisk, context: Context, mut inspect: impl FnMut(&Node)) {
        // A clock whose rate has changed may not show the requested time yet.
        let set_ns = core::mem::replace(&mut self.world_mut().alarm.set_ns, u64::MAX);
        let now_ns = if set_ns == u64::MAX { context.now_ns } else { context.now_ns.max(set_ns) };
        disk.workers = self.world().workers.remaining_model(context.now_ns);
        if self.world().alarm.node_ns <= now_ns {
            self.world_mut().alarm.node_ns = u64::MAX;
            self.step(Event::Wake, context);
        }
        if disk.is_repaired {
            self.report_damage(&disk.memory().clone(), context);
        }
        while let Some(job) = self.world_mut().workers.pop_done(now_ns) {
            self.complete_job(job, context);
            // It changes no state, so any moment will do. This one often lies between the plan of a spill and its end.
            if self.node().options().spill_area.is_some()
                && self.node().figures().jobs.started.is_multiple_of(JOBS_PER_DEFRAGMENTATION)
            {
                self.defragment();
            }
            inspect(self.node());
        }
    }

    /// Whether the disk or a worker is keeping a job for longer than it ever does without a fault.
    pub(crate) fn is_held_up(&self, now_ns: u64) -> bool {
        let world = self.world();
        let is_disk_late =
            world.disk_jobs_began_ns.values().any(|began_ns| began_ns + DISK_JOB_NS_MAX < now_ns);
        is_disk_late || world.workers.is_stalled(now_ns)
    }

    /// Runs a job, and gives its result to the node.
    fn complete_job(&mut self, job: Job, context: Context) {
        let lent = lent_groups(self.node()).count();
        let reads = self.node().counters().reads_answered;
        let result = Thread::Worker.run(|| job.run());
        self.step(Event::JobDone(result), context);
        // A job that answers reads but returns no partition has worked on clones.
        if self.node().counters().reads_answered > reads && lent_groups(self.node()).count() == lent {
            self.world_mut().workers.coverage.add("read-on-clones", 1);
        }
    }

    /// Runs the first steps of a pass.
    fn defragment(&mut self) {
        let (node, _) = self.engine.parts_mut();
        let mut pass = DefragmentationPass::begin(node);
        for _ in 0..DEFRAGMENTATION_STEPS {
            let _ = pass.step(node, 4_096);
        }
    }

    /// Ends the node's batch and starts its jobs. Returns the process's wake-up, if it has changed.
    pub(super) fn end_node_batch(&mut self, context: Context) -> Option<u64> {
        let lent: Vec<GroupId> =
            if self.has_jobs() { lent_groups(self.node()).collect() } else { Vec::new() };
        let engine_ns = Thread::Main.run(|| self.engine.end_batch(context));
        let world = self.world_mut();
        for _ in world.elections.drain(..).filter(|group| lent.contains(group)) {
            world.workers.coverage.add("leader-change-during-job", 1);
        }
        for job in world.spawned.drain(..) {
            world.workers.start(job, context.now_ns);
        }
        let next_ns = world.alarm.node_ns.min(world.workers.next_done_ns()).min(engine_ns);
        if world.alarm.set_ns == next_ns {
            return None;
        }
        world.alarm.set_ns = next_ns;
        Some(next_ns)
    }

    /// Counts the disk's answers that find their partition lent.
    pub(super) fn note_wait(&mut self, event: &Event) {
        let (group, counter) = match *event {
            Event::CheckpointChunkWanted(group) => (group, "checkpoint-waited-for-job"),
            Event::IncomingTaken { group, .. } => (group, "snapshot-waited-for-job"),
            _ => return,
        };
        if self.node().replicas().is_lent(group) {
            self.world_mut().workers.coverage.add(counter, 1);
        }
    }

    pub(crate) fn has_jobs(&self) -> bool {
        self.world().workers.is_busy()
    }

    pub(crate) fn count_jobs(&self, counters: &mut Counters) {
        counters.merge(&self.world().workers.coverage);
        if let Some(area) = &self.node().options().spill_area {
            counters.add("value-read-from-disk", area.counts().misses);
        }
        self.world().power.failure().into_iter().for_each(|counter| counters.add(counter, 1));
        let (waits, retries) = self.node().replicas().memory_waits_and_retries();
        for (name, count) in [
            ("job-waited-for-memory", waits),
            ("job-retried-for-memory", retries),
            ("checkpoint-replaced", self.repairs.checkpoints),
            ("log-file-replaced", self.repairs.segments),
            ("feed-file-replaced", self.repairs.feed_files),
            ("repair-spooled", self.logged("spool")),
        ] {
            if count > 0 {
                counters.add(name, count);
            }
        }
        counters.add("job-overdue", self.logged("job"));
    }
}
