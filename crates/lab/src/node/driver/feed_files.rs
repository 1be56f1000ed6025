//! The feed files of a simulated node, over the server's storage code.

use std::collections::VecDeque;

use keypact_node::internal::{FeedFileEvent, FeedFileRequest};
use keypact_simulator::DiskWork;
use keypact_storage::scrub::FeedExtents;
use keypact_storage::{FeedFiles, MemoryDisk};

/// A read's size matters only for its duration.
const READ_BYTES: u64 = 64 << 10;

/// Stands for the server's thread.
pub(super) struct FeedDisk {
    files: FeedFiles<MemoryDisk>,
    queue: VecDeque<FeedFileRequest>,
}

impl FeedDisk {
    pub(super) fn new(disk: MemoryDisk) -> FeedDisk {
        FeedDisk { files: FeedFiles::new(disk), queue: VecDeque::new() }
    }

    /// The event that names the existing files, if there are any.
    pub(super) fn found(&self) -> Option<FeedFileEvent> {
        self.files.list().ok().filter(|files| !files.is_empty()).map(|files| FeedFileEvent::Found { files })
    }

    pub(super) fn extents(&self) -> FeedExtents {
        self.files.extents()
    }

    /// Queues a request, and returns the work that must be done first.
    pub(super) fn ask(&mut self, request: FeedFileRequest) -> DiskWork {
        let work = match &request {
            FeedFileRequest::Append { body, .. } => DiskWork::Checkpoint { bytes: body.len_bytes() },
            _ => DiskWork::Read { bytes: READ_BYTES },
        };
        self.queue.push_back(request);
        work
    }

    /// Executes the oldest request, whichever job has ended.
    pub(super) fn finish_one(&mut self) -> FeedFileEvent {
        let files = &mut self.files;
        let text = |error: std::io::Error| error.to_string();
        match self.queue.pop_front().expect("each job has its request") {
            FeedFileRequest::Scan { file } => {
                FeedFileEvent::Scanned { file, labels: files.scan(file).unwrap_or_default() }
            }
            FeedFileRequest::Append { address, label, body } => FeedFileEvent::Appended {
                file: address.0,
                result: match body.read() {
                    Some(body) => files.append(address, &label, &body).map_err(text),
                    None => Err(String::from("the changes cannot be read from their spill file")),
                },
            },
            FeedFileRequest::Read { id, addresses } => FeedFileEvent::Read {
                id,
                result: addresses.into_iter().map(|it| files.read(it).map_err(text)).collect(),
            },
            FeedFileRequest::Delete { file } => {
                FeedFileEvent::Deleted { file, result: files.delete(file).map_err(text) }
            }
        }
    }
}
