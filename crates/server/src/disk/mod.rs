//! The data directory: identity, recovery, and the threads that write the log, the checkpoints and the feed files.

pub(crate) mod checkpoint_thread;
pub(crate) mod feed_thread;
pub(crate) mod log_thread;
mod recovery;
pub(crate) mod scrub;
pub(crate) mod space;
mod spill;
pub(crate) mod stored;

pub(crate) use checkpoint_thread::{ANSWERS, Answer, CheckpointThread, Job};
pub(crate) use feed_thread::FeedThread;
pub(crate) use log_thread::{LogThread, PurgeStep};
pub(crate) use recovery::{Opened, recover};

/// The threads that answer the node's own requests.
pub(crate) type DiskThreads = (CheckpointThread, FeedThread);
