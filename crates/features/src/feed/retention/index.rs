//! The segments of one log that this node knows of outside memory, and where each is stored.
//!
//! A segment continues another if it starts at the point where that one ends. Points have tags, so a chain of segments that ends at
//! a point of the leader's log belongs to that log's history, whichever nodes have stored them.

use keypact_data::internal::feed::{Point, SegmentHeader};
use keypact_protocol::NodeId;
use keypact_shared::api::feed_files::BlockAddress;
use keypact_support::sorted::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

/// Names the segment with which a chain ends. Of two anchors in one log, the later is the greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(in crate::feed) enum Anchor {
    /// It ends at this position, with this tag.
    End(u64, u32),
    /// It has the fence of this epoch, at which its group was retired.
    Fence(u64),
}

impl From<Point> for Anchor {
    fn from(point: Point) -> Anchor {
        Anchor::End(point.position, point.tag)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Location {
    Local(BlockAddress),
    Peer(NodeId),
}

impl Location {
    pub(super) fn is_in_file(self, number: u64) -> bool {
        matches!(self, Location::Local((file, _)) if file == number)
    }
}

pub(super) struct Entry {
    pub(super) header: SegmentHeader,
    pub(super) location: Location,
}

/// No two of its segments overlap. All of its collections are keyed by the position at which a segment ends.
#[derive(Default)]
pub(in crate::feed) struct Index {
    entries: SortedMap<u64, Entry>,
    /// The segments that continue no other.
    chain_starts: SortedSet<u64>,
    /// The segments that have a fence.
    fenced: SortedSet<u64>,
}

impl Index {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn find(&self, anchor: Anchor) -> Option<&Entry> {
        match anchor {
            Anchor::End(position, tag) => self.entries.get(&position).filter(|it| it.header.end.tag == tag),
            Anchor::Fence(epoch) => {
                let mut fenced = self.fenced.iter().map(|end| &self.entries[end]);
                fenced.rfind(|entry| entry.header.fences.iter().any(|fence| fence.0 == epoch))
            }
        }
    }

    /// The same, if this node's files have it.
    pub(super) fn find_local(&self, anchor: Anchor) -> Option<(&SegmentHeader, BlockAddress)> {
        match self.find(anchor)? {
            Entry { header, location: Location::Local(address) } => Some((header, *address)),
            Entry { location: Location::Peer(_), .. } => None,
        }
    }

    /// The end of the anchor's segment, if a chain leads there from `position`. Otherwise the latest segment that is missing.
    pub(super) fn chain_end(&self, position: u64, anchor: Anchor) -> Result<Point, Anchor> {
        let end = self.find(anchor).ok_or(anchor)?.header.end;
        let first = self.chain_starts.range(..=end.position).next_back().expect("each chain has a start");
        let start = self.entries[first].header.start;
        if start.position <= position { Ok(end) } else { Err(start.into()) }
    }

    /// The segments that end after `position`, and not after `end`.
    pub(in crate::feed) fn between(
        &self,
        position: u64,
        end: u64,
    ) -> impl DoubleEndedIterator<Item = &SegmentHeader> {
        self.entries.range(position.min(end) + 1..end + 1).map(|(_, entry)| &entry.header)
    }

    pub(super) fn ending_within(&self, ends: core::ops::RangeInclusive<u64>) -> impl Iterator<Item = &Entry> {
        self.entries.range(ends).map(|(_, entry)| entry)
    }

    /// The position after the fence of this epoch, if it is in one of those segments.
    pub(in crate::feed) fn fence_between(&self, epoch: u64, position: u64, end: u64) -> Option<u64> {
        let fenced = self.fenced.range(position.min(end) + 1..end + 1);
        let mut fences = fenced.flat_map(|end| &self.entries[end].header.fences);
        fences.find(|fence| fence.0 == epoch).map(|(_, position)| *position)
    }

    /// Adds a segment in place of those that it overlaps, which may belong to another history.
    pub(super) fn insert(&mut self, header: SegmentHeader, location: Location) {
        let start = header.start.position;
        let end = header.end.position;
        let overlapped = self.entries.range(start + 1..).take_while(|(_, it)| it.header.start.position < end);
        overlapped.map(|(end, _)| *end).collect::<Vec<_>>().into_iter().for_each(|end| self.remove(end));
        self.fenced.extend((!header.fences.is_empty()).then_some(end));
        self.entries.insert(end, Entry { header, location });
        self.link_next_after(start);
        self.link_next_after(end);
    }

    /// Adds a segment unless it overlaps one, which is the newer.
    pub(super) fn insert_if_free(&mut self, header: SegmentHeader, location: Location) {
        let next = self.entries.range(header.start.position + 1..).next();
        if next.is_none_or(|(_, next)| next.header.start.position >= header.end.position) {
            self.insert(header, location);
        }
    }

    fn remove(&mut self, end: u64) {
        self.entries.remove(&end);
        self.chain_starts.remove(&end);
        self.fenced.remove(&end);
        self.link_next_after(end);
    }

    /// Finds out again whether the first segment that ends after `position` continues another.
    fn link_next_after(&mut self, position: u64) {
        let Some((&end, entry)) = self.entries.range(position + 1..).next() else { return };
        match self.find(entry.header.start.into()) {
            Some(_) => _ = self.chain_starts.remove(&end),
            None => _ = self.chain_starts.insert(end),
        }
    }

    /// Removes the segments that end within `ends`, and whose location is chosen.
    pub(super) fn remove_if(
        &mut self,
        ends: impl core::ops::RangeBounds<u64>,
        is_chosen: impl Fn(Location) -> bool,
    ) {
        let chosen = self.entries.range(ends).filter(|(_, entry)| is_chosen(entry.location));
        chosen.map(|(end, _)| *end).collect::<Vec<_>>().into_iter().for_each(|end| self.remove(end));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each point is a position and a tag.
    fn add(index: &mut Index, start: [u8; 2], end: [u8; 2]) {
        let header = SegmentHeader::decode(&mut &[&start[..], &end, &[0; 3]].concat()[..]).unwrap();
        index.insert(header, Location::Peer(NodeId(end[0].into())));
    }

    #[test]
    fn a_chain_has_no_hole_and_one_history() {
        let index = &mut Index::default();
        let anchor = Anchor::End(40, 4);
        let whole = Ok(Point { position: 40, tag: 4 });
        assert_eq!(index.chain_end(5, anchor), Err(anchor));
        add(index, [30, 3], [40, 4]);
        add(index, [0, 9], [10, 1]);
        assert_eq!([30, 29].map(|from| index.chain_end(from, anchor)), [whole, Err(Anchor::End(30, 3))]);
        add(index, [10, 1], [30, 7]);
        assert_eq!(
            index.chain_end(5, anchor),
            Err(Anchor::End(30, 3)),
            "another history has the same position"
        );
        add(index, [20, 2], [30, 3]);
        assert_eq!(index.chain_end(5, anchor), Err(Anchor::End(20, 2)));
        add(index, [10, 1], [20, 2]);
        assert_eq!((index.chain_end(0, anchor), index.between(10, 40).count()), (whole, 3));
        assert_eq!(index.chain_end(0, Anchor::End(40, 5)), Err(Anchor::End(40, 5)));
        index.remove_if(.., |location| location == Location::Peer(NodeId(20)));
        assert_eq!([20, 19].map(|from| index.chain_end(from, anchor)), [whole, Err(Anchor::End(20, 2))]);
        index.remove_if(..=30, |_| true);
        assert_eq!(index.chain_end(29, anchor), Err(Anchor::End(30, 3)));
    }
}
