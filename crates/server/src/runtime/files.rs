//! The tasks that watch the data directory: its free space, and the damage that scrubs have found.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use keypact_node::Event;
use keypact_node::internal::FeedFileEvent;
use keypact_storage::scrub::{NeededFile, SmallFile};

use super::engine::Engine;
use crate::disk::space::{measure, should_preallocate};

const MIB: u64 = 1 << 20;
/// The next measurement comes before writes at this rate could reach the reserve, within [`INTERVAL_MS`].
const FASTEST_BYTES_PER_MS: u64 = 4 * MIB;

const INTERVAL_MS: (u64, u64) = (20, 250);

const REMINDER_INTERVAL: Duration = Duration::from_secs(1);

impl Engine {
    pub(crate) async fn watch_space(self: Rc<Self>, directory: PathBuf) {
        loop {
            let (directory, mut wait_ms) = (directory.clone(), INTERVAL_MS.1);
            // A network file system can take long to answer.
            if let Ok(Ok(usage)) = tokio::task::spawn_blocking(move || measure(&directory)).await {
                let core = &mut *self.core.borrow_mut();
                let log_bytes = core.io().log.thread.len_bytes();
                core.front.space.update(
                    usage,
                    log_bytes,
                    &mut core.front.host,
                    &core.front.setup,
                    &core.front.cores,
                );
                let segment_bytes = core.setup.limits.segment_bytes;
                let cores = core.setup.options.core_count();
                if should_preallocate(usage, core.front.space.reserve_bytes, segment_bytes, cores) {
                    core.io_mut().log.thread.preallocate_fully();
                }
                wait_ms = usage.available_bytes.saturating_sub(core.front.space.reserve_bytes)
                    / FASTEST_BYTES_PER_MS;
                if core.io().links.has_work() || !core.front.host.inbox.is_empty() {
                    self.touch();
                }
            }
            tokio::time::sleep(Duration::from_millis(wait_ms.clamp(INTERVAL_MS.0, INTERVAL_MS.1))).await;
        }
    }

    pub(crate) async fn repair_files(self: Rc<Self>) {
        loop {
            tokio::time::sleep(REMINDER_INTERVAL).await;
            let damaged = self.core.borrow().io().scrubber.findings().damaged;
            damaged.into_iter().for_each(|file| self.repair(file));
        }
    }

    /// A small file is written by the thread that always writes it, so that no older contents can replace newer ones.
    fn repair(self: &Rc<Self>, file: NeededFile) {
        match file {
            NeededFile::Checkpoint(group, _) => self.input(Event::CheckpointDamaged(group)),
            NeededFile::Segment(_) => self.input(Event::LogDamaged),
            NeededFile::Feed(file) => self.input(Event::FeedFiles(FeedFileEvent::Damaged { file })),
            NeededFile::Small(SmallFile::LogMarker) => self.core.borrow().io().log.thread.rewrite_marker(),
            NeededFile::Small(SmallFile::Witness) => self.core.borrow().witness.request_rewrite(),
            NeededFile::Small(SmallFile::Format | SmallFile::Identity | SmallFile::Inventory) => {
                self.core.borrow().io().checkpoints.rewrite_small_files()
            }
        }
    }
}
