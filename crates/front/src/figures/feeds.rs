//! The figures of change feeds, for `INFO`, the metrics and the console.

use keypact_node::Node;
use keypact_node::internal::FeedReader;
use keypact_node::internal::sorted::SortedMap;
use serde::Serialize;

#[derive(Clone, Debug, Serialize)]
pub struct FeedFigures {
    /// The changes in this node's replicas, by keyspace.
    pub(super) bytes: SortedMap<String, u64>,
    /// The changes in this node's files, and how much it has read from those.
    pub(super) disk_bytes: u64,
    pub(super) disk_read_bytes: u64,
    /// The named readers of the whole cluster.
    pub(super) readers: Vec<ReaderFigures>,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct ReaderFigures {
    pub(super) name: String,
    pub(super) keyspaces: String,
    pub(super) saved_ms: u64,
    /// `None` if there is an error.
    pub(super) lag: Option<Lag>,
    /// Whether the reader must start again from a copy.
    pub(super) has_gap: bool,
    /// Such a reader is the warning `follower_missing`. It has no metric of its gap, which would raise a critical alert on each test restore.
    #[serde(skip)]
    pub(super) is_inherited: bool,
    error: Option<String>,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Lag {
    pub(super) bytes: u64,
    pub(super) ms: u64,
}

impl FeedFigures {
    pub fn of(node: &Node) -> FeedFigures {
        let retention = node.figures().feed_retention;
        FeedFigures {
            bytes: node.replicas().feed_bytes().into_iter().collect(),
            disk_bytes: retention.disk_bytes,
            disk_read_bytes: retention.read_bytes,
            readers: node.feed_readers().into_iter().map(ReaderFigures::of).collect(),
        }
    }
}

impl ReaderFigures {
    fn of(reader: FeedReader) -> ReaderFigures {
        let has_gap = reader.has_gap();
        let is_inherited = reader.earlier_cluster().is_some();
        let FeedReader { name, keyspaces, saved_ms, lag_bytes, lag_ms, error, .. } = reader;
        let lag = error.is_none().then_some(Lag { bytes: lag_bytes, ms: lag_ms });
        ReaderFigures { name, keyspaces, saved_ms, lag, has_gap, is_inherited, error }
    }
}
