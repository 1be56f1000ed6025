//! Finds out which entries the groups of a stream refer to, for the policies `DELREF` and `ACKED`.
//!
//! It starts from the pending entries, which are in memory. The other entries are only counted, so none of them is read.

use super::delete::Policy;
use super::*;
use crate::containers::tree::runs::Position;

/// The groups of a stream, as far as a policy concerns them.
pub(super) struct References {
    groups: Vec<Group>,
    /// Every group has read the entries up to this one.
    read_by_all: Id,
}

/// What trimming removes.
#[derive(Default)]
pub(super) struct Removal {
    /// The ranks of the entries, in ascending order.
    pub(super) ranges: Vec<Range<usize>>,
    /// Those of them that are pending in some group.
    pub(super) pending: Vec<Id>,
}

impl References {
    pub(super) fn of(stream: &Collection<'_>, policy: Policy) -> References {
        let groups = stream.groups().take_while(|_| policy != Policy::KeepReferences);
        let groups: Vec<Group> = groups.map(|(_, group)| group).collect();
        References { read_by_all: groups.iter().map(|group| group.last).min().unwrap_or(Id::MAX), groups }
    }

    /// Ignores the pending entries of one group.
    pub(super) fn without(mut self, ignored: Option<Group>) -> References {
        self.groups.retain(|group| ignored.is_none_or(|ignored| ignored.number != group.number));
        self
    }

    pub(super) fn include(&self, stream: &Collection<'_>, id: Id) -> bool {
        id > self.read_by_all || self.groups.iter().any(|group| stream.pending(*group, id).is_some())
    }

    pub(super) fn remove(&self, stream: &mut Collection<'_>, ids: &[Id]) {
        for group in &self.groups {
            stream.acknowledge_all(*group, ids.to_vec());
        }
    }

    /// The ids from the first entry to `last` that are pending in some group, in ascending order and with their positions.
    fn pending(&self, stream: &Collection<'_>, last: Id) -> impl Iterator<Item = (Id, Position)> {
        let first = stream.first_id();
        let ids_of = |group: &Group| stream.pending_between(*group, None, first, last).map(|it| it.id);
        let mut lists: Vec<_> = self.groups.iter().map(|group| ids_of(group).peekable()).collect();
        let mut locate = stream.entry_locator();
        core::iter::from_fn(move || {
            let id = lists.iter_mut().filter_map(|list| list.peek().copied()).min()?;
            lists.iter_mut().for_each(|list| _ = list.next_if_eq(&id));
            Some((id, locate(id)))
        })
    }

    /// The first `count` entries. Returns `None` after `visited_max` pending ones.
    pub(super) fn first_entries(
        &self,
        stream: &Collection<'_>,
        count: usize,
        visited_max: usize,
    ) -> Option<Removal> {
        let mut removal = Removal::default();
        removal.ranges.push(0..count);
        for (visited, (id, position)) in self.pending(stream, Id::MAX).enumerate() {
            match position {
                Ok(rank) | Err(rank) if rank >= count => break,
                _ if visited == visited_max => return None,
                Ok(_) => removal.pending.push(id),
                // An entry that was deleted earlier stays pending.
                Err(_) => {}
            }
        }
        Some(removal)
    }

    /// The first `count` entries before the rank `end` that every group has read and acknowledged. Returns `None` after `visited_max`
    /// pending ones.
    pub(super) fn first_acknowledged(
        &self,
        stream: &Collection<'_>,
        count: usize,
        end: usize,
        visited_max: usize,
    ) -> Option<Removal> {
        let end = end.min(stream.count_through(self.read_by_all));
        let mut pending = self.pending(stream, self.read_by_all).map(|(_, position)| position);
        let mut ranges: Vec<Range<usize>> = Vec::new();
        let mut start = 0;
        let mut left = count;
        for _ in 0..visited_max {
            // The acknowledged entries reach from `start` to the next pending id, whose own entry may be gone.
            let (stop, next_start) = match pending.next() {
                Some(Ok(rank)) => (rank, rank + 1),
                Some(Err(rank)) => (rank, rank),
                None => (end, end),
            };
            let taken = stop.min(end).saturating_sub(start).min(left);
            if taken > 0 {
                ranges.push(start..start + taken);
            }
            left -= taken;
            start = next_start;
            if left == 0 || start >= end {
                return Some(Removal { ranges, pending: Vec::new() });
            }
        }
        None
    }
}
