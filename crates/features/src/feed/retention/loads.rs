//! The reads of segments that are in flight, from this node's files or from another node.

use bytes::Bytes;
use keypact_data::internal::feed::{self, SegmentHeader};
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_support::sorted::SortedMap;

use super::index::Location;
use crate::feed::SECOND_NS;

/// Beyond this many bytes in flight, no further load begins.
const BYTES_MAX: u64 = 64 << 20;
/// A load from another node fails if nothing arrives for this long.
const PATIENCE_NS: u64 = 2 * SECOND_NS;

/// Who gets the segments.
#[derive(Clone, Copy)]
pub(super) enum Requester {
    /// The question that waits under this tag.
    Question(u64),
    /// A leader, and the id of its own load.
    Peer(NodeId, u64),
    /// The repair of a damaged file.
    Repair,
}

pub(super) struct Load {
    pub(super) requester: Requester,
    pub(super) log: GroupId,
    /// All are in this node's files, or all are at one other node.
    pub(super) segments: Vec<(SegmentHeader, Location)>,
    pub(super) began_ns: u64,
}

impl Load {
    fn bytes(&self) -> u64 {
        self.segments.iter().map(|(header, _)| header.len_bytes()).sum()
    }

    pub(super) fn peer(&self) -> Option<NodeId> {
        self.segments
            .iter()
            .find_map(|(_, it)| if let Location::Peer(node) = it { Some(*node) } else { None })
    }

    /// Divides a peer's reply into the segments' records. Returns `None` if it has the wrong size.
    pub(super) fn split(&self, mut reply: Bytes) -> Option<Vec<Bytes>> {
        let is_whole = reply.len() as u64 == self.bytes();
        is_whole
            .then(|| self.segments.iter().map(|(it, _)| reply.split_to(it.len_bytes() as usize)).collect())
    }

    /// Whether these are the records that the headers describe.
    pub(super) fn matches(&self, records: &[Bytes]) -> bool {
        let found = records.iter().map(|records| (records.len() as u64, feed::last_tag(records)));
        found.eq(self.segments.iter().map(|(header, _)| (header.len_bytes(), Some(header.end.tag))))
    }
}

#[derive(Default)]
pub(super) struct Loads {
    by_id: SortedMap<u64, Load>,
    bytes: u64,
}

impl Loads {
    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.bytes < BYTES_MAX
    }

    pub(super) fn is_for_repair(&self, id: u64) -> bool {
        self.by_id.get(&id).is_some_and(|load| matches!(load.requester, Requester::Repair))
    }

    pub(super) fn begin(&mut self, id: u64, load: Load) {
        self.bytes += load.bytes();
        self.by_id.insert(id, load);
    }

    pub(super) fn end(&mut self, id: u64) -> Option<Load> {
        self.by_id.remove(&id).inspect(|load| self.bytes -= load.bytes())
    }

    /// The loads whose request or reply seems to be lost.
    pub(super) fn overdue(&self, cx: &Services<'_>) -> Vec<u64> {
        let is_overdue = |load: &Load, peer| {
            let is_silent = cx.now_ns() >= load.began_ns.max(cx.peers().part_received_ns(peer)) + PATIENCE_NS;
            is_silent || !cx.peers().is_alive(peer)
        };
        let overdue =
            self.by_id.iter().filter(|(_, load)| load.peer().is_some_and(|it| is_overdue(load, it)));
        overdue.map(|(id, _)| *id).collect()
    }
}
