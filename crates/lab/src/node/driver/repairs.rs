//! Tells a node now and then that one of its files is damaged, as a scrub would, so that repairs meet all other features and faults.
//!
//! The file is intact, because a crash may come before the repair ends, and the node must then be able to start. Real damage
//! needs the [guards](super::guards).

use keypact_node::Event;
use keypact_node::internal::FeedFileEvent;
use keypact_protocol::Context;
use keypact_storage::MemoryDisk;
use keypact_storage::scrub::{Extents, NeededFile, needed_files};

use super::{Engine, NodeDriver};

const REMINDER_NS: u64 = 300_000_000;
/// A boot has only so many, so that the cluster can become idle.
const REMINDERS_MAX: u64 = 16;

#[derive(Default)]
pub(super) struct Repairs {
    file: Option<NeededFile>,
    next_ns: u64,
    reminders: u64,
    pub(super) checkpoints: u64,
    pub(super) segments: u64,
    pub(super) feed_files: u64,
}

impl<E: Engine + ?Sized> NodeDriver<E> {
    pub(super) fn report_damage(&mut self, disk: &MemoryDisk, context: Context) {
        let repairs = &mut self.repairs;
        if context.now_ns < repairs.next_ns || repairs.reminders == REMINDERS_MAX {
            return;
        }
        repairs.next_ns = context.now_ns + REMINDER_NS;
        repairs.reminders += 1;
        let (_, world) = self.engine.parts();
        let mut extents = Extents { feeds: world.feed_files.extents(), ..Extents::default() };
        extents.log.update(&world.wal);
        let Some(needed) = needed_files(disk, &extents) else { return };
        // A file that the node no longer needs has been replaced.
        let replaced = repairs.file.take_if(|file| !needed.contains(file));
        match replaced {
            Some(NeededFile::Checkpoint(..)) => repairs.checkpoints += 1,
            Some(NeededFile::Segment(_)) => repairs.segments += 1,
            Some(NeededFile::Feed(_)) => repairs.feed_files += 1,
            Some(NeededFile::Small(_)) | None => {}
        }
        // The log's position stands in for a random number.
        let candidate = needed[world.wal.durable().0 as usize % needed.len()];
        // Few seeds have feed files, so one of those comes first.
        let is_first_feed_file =
            |file: &NeededFile| matches!(file, NeededFile::Feed(_)) && repairs.feed_files == 0;
        let candidate = needed.iter().copied().find(is_first_feed_file).unwrap_or(candidate);
        let file = *repairs.file.get_or_insert(candidate);
        self.step(repair_event(file), context);
    }
}

/// The event that has a node replace this file.
pub(super) fn repair_event(file: NeededFile) -> Event {
    match file {
        NeededFile::Checkpoint(group, _) => Event::CheckpointDamaged(group),
        NeededFile::Segment(_) => Event::LogDamaged,
        NeededFile::Feed(file) => Event::FeedFiles(FeedFileEvent::Damaged { file }),
        NeededFile::Small(_) => unreachable!("the driver writes the small files itself"),
    }
}
