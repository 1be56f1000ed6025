//! Replaces a damaged feed file. Its segments are copied to another file one at a time, and then it is deleted.
//!
//! A segment that cannot be read is requested from each other node in turn. If none has it, it is dropped.

use bytes::Bytes;
use keypact_catalog::Member;
use keypact_data::internal::feed::{Segment, SegmentHeader};
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;

use super::Retention;
use super::index::Location;
use super::loads::{Load, Requester};
use crate::feed::link::Link;

/// While it exists, exactly one of its loads is in flight.
pub(super) struct Repair {
    file: u64,
    /// The nodes that have not been asked for the current segment yet.
    unasked: Vec<NodeId>,
}

impl Retention {
    /// The driver repeats its report until the file is gone, so one that comes at a bad time is ignored.
    pub(super) fn begin_repair(&mut self, cx: &mut Services<'_>, link: &mut Link, file: u64) {
        if self.repair.is_none() && !self.files.is_scanning() {
            self.files.retire(file);
            self.copy_next_segment(cx, link, file);
        }
    }

    fn first_segment_in(&self, file: u64) -> Option<(GroupId, SegmentHeader, Location)> {
        self.files.get(file)?.ends.iter().find_map(|(log, (lowest, highest))| {
            let mut entries = self.indexes.get(log)?.ending_within(*lowest..=*highest);
            let entry = entries.find(|entry| entry.location.is_in_file(file))?;
            Some((*log, entry.header.clone(), entry.location))
        })
    }

    fn copy_next_segment(&mut self, cx: &mut Services<'_>, link: &mut Link, file: u64) {
        let Some((log, header, location)) = self.first_segment_in(file) else {
            return self.delete(cx, file);
        };
        if cx.now_ns() < self.failed_until_ns {
            return;
        }
        let is_source = |node: &NodeId| {
            *node != cx.id() && cx.peers().is_alive(*node) && !cx.catalog().topology().is_gateway(*node)
        };
        let unasked = cx.peers().roster().nodes().iter().map(Member::node_id).filter(is_source).collect();
        self.repair = Some(Repair { file, unasked });
        let segments = vec![(header, location)];
        self.begin_load(
            cx,
            link,
            Load { requester: Requester::Repair, log, segments, began_ns: cx.now_ns() },
        );
    }

    /// Takes the result of the repair's load. `records` is `None` if that has failed.
    pub(super) fn continue_repair(
        &mut self,
        cx: &mut Services<'_>,
        link: &mut Link,
        mut load: Load,
        records: Option<Bytes>,
    ) {
        let mut repair = self.repair.take().expect("the load belongs to a repair");
        let (header, _) = load.segments.pop().expect("a repair loads one segment");
        if records.is_none()
            && let Some(peer) = repair.unasked.pop()
        {
            self.repair = Some(repair);
            load.segments.push((header, Location::Peer(peer)));
            load.began_ns = cx.now_ns();
            return self.begin_load(cx, link, load);
        }
        // Meanwhile the file may have been deleted, or the segment replaced by one of another history.
        if let Some(keyspace) = self.files.get(repair.file).and_then(|file| file.keyspace)
            && let Some(index) = self.indexes.get_mut(&load.log)
            && index.find(header.end.into()).is_some_and(|entry| entry.location.is_in_file(repair.file))
        {
            if let Some(records) = records {
                let segment = Segment { header, records: records.into() };
                let address = self.files.append(cx, keyspace, load.log, &segment, 0);
                index.insert(segment.header, Location::Local(address));
            } else {
                index.remove_if(header.end.position..=header.end.position, |_| true);
                self.searches.forget(load.log);
                self.warn(cx, "a file is damaged, and no other node has sent them".to_owned());
            }
        }
        self.copy_next_segment(cx, link, repair.file);
    }
}
