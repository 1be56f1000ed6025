//! What the writes in flight may add to the data beyond their own size.
//!
//! A memory limit is checked when a write is proposed, against the applied data. So a pipeline of small commands that each make a large
//! value would pass it as a whole. Such a write therefore waits while those in flight at this node may add much.

use std::collections::VecDeque;

use keypact_protocol::GroupId;
use keypact_support::sorted::SortedMap;

use crate::resources::memory::Budget;

/// A write that adds less neither counts nor waits.
const SMALL_BYTES: usize = 16 << 10;

#[derive(Debug, Default)]
pub struct Growth {
    /// The writes that are in the log, by their indexes.
    pub logged: Writes,
    /// The writes that wait to be evaluated, by the numbers of their requests.
    pub held: Writes,
}

#[derive(Debug, Default)]
pub struct Writes {
    /// The position and the estimate of each write, in order.
    writes: SortedMap<GroupId, VecDeque<(u64, usize)>>,
    total_bytes: usize,
}

impl Growth {
    /// Whether a write with this estimate must wait.
    pub fn delays(&self, budget: &Budget, bytes: impl FnOnce() -> usize) -> bool {
        self.logged.total_bytes + self.held.total_bytes > budget.headroom_bytes() / 4
            && bytes() >= SMALL_BYTES
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.logged.is_empty() && self.held.is_empty()
    }
}

impl Writes {
    pub fn add(&mut self, group: GroupId, index: u64, bytes: usize) {
        if bytes >= SMALL_BYTES {
            self.writes.entry(group).or_default().push_back((index, bytes));
            self.total_bytes += bytes;
        }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.total_bytes == 0
    }

    /// Forgets the group's writes up to `index`.
    pub fn settle(&mut self, group: GroupId, index: u64) {
        let Some(writes) = self.writes.get_mut(&group) else { return };
        while let Some((_, bytes)) = writes.pop_front_if(|(own, _)| *own <= index) {
            self.total_bytes -= bytes;
        }
        if writes.is_empty() {
            self.writes.remove(&group);
        }
    }
}
