//! The thread that reads and writes the feed files, so that a reader waits for no checkpoint, and no client for a reader.

use std::io;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use keypact_node::Event;
use keypact_node::internal::{FeedFileEvent, FeedFileRequest};
use keypact_storage::scrub::FeedExtents;
use keypact_storage::{FeedFiles, FileDisk};
use tokio::sync::mpsc;

use super::Answer;

/// The node's end.
#[derive(Debug)]
pub(crate) struct FeedThread {
    requests: Option<Sender<FeedFileRequest>>,
    thread: Option<JoinHandle<()>>,
    /// The files that existed at the start, until the node is told.
    found: Vec<u64>,
    pub(crate) extents: FeedExtents,
}

fn execute(files: &mut FeedFiles<FileDisk>, request: FeedFileRequest) -> FeedFileEvent {
    let text = |error: io::Error| error.to_string();
    match request {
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

impl FeedThread {
    pub(crate) fn spawn(disk: FileDisk, answers: mpsc::Sender<Answer>) -> io::Result<FeedThread> {
        let (mut files, (requests, queue)) = (FeedFiles::new(disk), channel());
        let found = files.list()?;
        let extents = files.extents();
        let run = move || {
            for request in queue {
                // A node that stops no longer listens, but its last segments are still written.
                let _ = answers.blocking_send(Ok(Event::FeedFiles(execute(&mut files, request))));
            }
        };
        let thread = std::thread::Builder::new().name("feed".to_owned()).spawn(run)?;
        Ok(FeedThread { requests: Some(requests), thread: Some(thread), found, extents })
    }

    /// The event that tells the node of the existing files, if there are any.
    pub(crate) fn take_found(&mut self) -> Option<Event> {
        let files = std::mem::take(&mut self.found);
        (!files.is_empty()).then_some(Event::FeedFiles(FeedFileEvent::Found { files }))
    }

    /// Queues a request. The node bounds their size.
    pub(crate) fn ask(&self, request: FeedFileRequest) {
        // If the thread has ended, the node learns it from the closed channel of answers.
        let _ = self.requests.as_ref().expect("it is open until it is dropped").send(request);
    }
}

impl Drop for FeedThread {
    /// The thread holds the directory's lock, which must be free when this returns.
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
