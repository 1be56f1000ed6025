//! What a node asks of the files that retain its change feeds for named readers.

use bytes::Bytes;
use keypact_data::internal::spill::Block;

/// A file's number, and the index of a block in that file.
pub type BlockAddress = (u64, usize);

/// A driver executes these in order, and answers each with one [`FeedFileEvent`].
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum FeedFileRequest {
    /// Reads the labels of a file that an earlier process has written.
    Scan { file: u64 },
    /// Writes a block. The first one creates its file. Reading `body` may wait for the disk too.
    Append { address: BlockAddress, label: Bytes, body: Block },
    /// Reads the bodies of blocks.
    Read { id: u64, addresses: Vec<BlockAddress> },
    /// Deletes a file.
    Delete { file: u64 },
}

/// The result of a [`FeedFileRequest`]. No error stops the node.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum FeedFileEvent {
    /// The files that exist at the start, in ascending order. It directly follows `Event::Start`, if there are any.
    Found { files: Vec<u64> },
    /// The labels of a file's blocks. An unreadable file has none.
    Scanned { file: u64, labels: Vec<Bytes> },
    /// The oldest block that was waiting is written, or could not be.
    Appended { file: u64, result: Result<(), String> },
    /// The bodies of all blocks that were asked for.
    Read { id: u64, result: Result<Vec<Bytes>, String> },
    /// A scrub has found damage in the file. It answers no request, and is repeated until the file is gone.
    Damaged { file: u64 },
    /// The file is gone.
    Deleted { file: u64, result: Result<(), String> },
}
