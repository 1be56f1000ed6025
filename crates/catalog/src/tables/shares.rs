//! The row of [`Table::Shares`]: which hash slots each node lists at its own port (`docs/decisions/0158-scope-of-an-address.md`).
//!
//! Invariant: every slot is in exactly one share, and the share of a member never shrinks. A cluster client may keep its map for as long
//! as it likes, and still finds every key at the addresses in that map.

use std::ops::Range;

use keypact_partitioning::hash::{SLOTS, Slot};
use keypact_protocol::NodeId;
use keypact_support::sorted::SortedSet;

use super::{RecordChange, Table, Tables};
use crate::keyspaces::descriptor::Span;

const KEY: &[u8] = b"slots";

/// The holder of every slot. It is empty from when the cluster has turned the own ports on until the slots are assigned.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Shares(Vec<(Range<u16>, NodeId)>);

/// The slots of one node. It may have none.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Share(Vec<Range<u16>>);

impl Tables {
    /// Whether the cluster has turned the own ports on.
    pub fn has_own_ports(&self) -> bool {
        self.get(Table::Shares, KEY).is_some()
    }

    /// Whether the slots have been assigned.
    pub fn has_shares(&self) -> bool {
        self.get(Table::Shares, KEY).is_some_and(|row| !row.is_empty())
    }

    /// O(the partitions of `default` at the time of the assignment).
    pub fn shares(&self) -> Shares {
        let row = self.get(Table::Shares, KEY);
        let ranges: Vec<(Range<u16>, u64)> =
            row.and_then(|row| postcard::from_bytes(row).ok()).unwrap_or_default();
        Shares(ranges.into_iter().map(|(slots, node)| (slots, NodeId(node))).collect())
    }

    /// What a node lists at its own port. `None` stands for all keys.
    pub fn share_of(&self, node: NodeId) -> Option<Share> {
        self.has_shares().then(|| self.shares().of(node))
    }
}

impl Shares {
    /// Divides the slots as those of a keyspace with one partition for each of these nodes. A node may repeat.
    pub fn among(holders: &[NodeId]) -> Shares {
        let bound = |index: usize| (index * usize::from(SLOTS)).div_ceil(holders.len()) as u16;
        let range = |(index, holder): (usize, &NodeId)| (bound(index)..bound(index + 1), *holder);
        Shares(holders.iter().enumerate().map(range).collect())
    }

    pub fn holders(&self) -> SortedSet<NodeId> {
        self.0.iter().map(|(_, holder)| *holder).collect()
    }

    pub fn of(&self, node: NodeId) -> Share {
        let own = self.0.iter().filter(|(_, holder)| *holder == node);
        Share(own.map(|(slots, _)| slots.clone()).collect())
    }

    /// Adds the share of one node to that of another.
    pub fn transfer(&mut self, from: NodeId, to: NodeId) {
        for (_, holder) in self.0.iter_mut().filter(|(_, holder)| *holder == from) {
            *holder = to;
        }
    }

    /// The change that stores them. It fails if the table has changed since `tables`, so a delayed proposal shrinks no share.
    pub fn replace(&self, tables: &Tables) -> Vec<RecordChange> {
        let ranges: Vec<(Range<u16>, u64)> =
            self.0.iter().map(|(slots, node)| (slots.clone(), node.0)).collect();
        let row = if ranges.is_empty() {
            Vec::new()
        } else {
            postcard::to_vec(&ranges).expect("a vector takes any length")
        };
        vec![
            RecordChange::Expect { table: Table::Shares, revision: tables.revision(Table::Shares) },
            RecordChange::put(Table::Shares, KEY, &row),
        ]
    }
}

impl Span {
    /// The slots that its keys can have.
    pub fn slots(&self) -> Range<u16> {
        match self {
            Span::Slots { start, end } => *start..*end,
            Span::Range { .. } => 0..SLOTS,
        }
    }
}

impl Share {
    pub fn first_slot(&self) -> Option<u16> {
        self.0.first().map(|slots| slots.start)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        let slot = Slot::of(key).number();
        let at = self.0.partition_point(|slots| slots.end <= slot);
        self.0.get(at).is_some_and(|slots| slots.contains(&slot))
    }

    pub fn overlaps(&self, partition: &Range<u16>) -> bool {
        self.within(partition).next().is_some()
    }

    pub fn covers(&self, partition: &Range<u16>) -> bool {
        self.within(partition).map(|slots| slots.len()).sum::<usize>() == partition.len()
    }

    /// Its part of a partition's `count`, by the number of slots. The parts of all shares add up to `count` exactly.
    pub fn portion(&self, count: u64, partition: &Range<u16>) -> u64 {
        let below =
            |slot: u16| u128::from(count) * u128::from(slot - partition.start) / partition.len() as u128;
        self.within(partition).map(|slots| (below(slots.end) - below(slots.start)) as u64).sum()
    }

    fn within(&self, partition: &Range<u16>) -> impl Iterator<Item = Range<u16>> {
        let common = |slots: &Range<u16>| slots.start.max(partition.start)..slots.end.min(partition.end);
        self.0.iter().map(common).filter(|slots| !slots.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_and_each_count_is_divided_exactly() {
        let shares = Shares::among(&[1, 2, 3, 1, 2].map(NodeId));
        let all = [1, 2, 3, 4].map(|node| shares.of(NodeId(node)));
        for key in (0..500).map(|number| format!("key-{number}")) {
            assert_eq!(all.iter().filter(|share| share.contains(key.as_bytes())).count(), 1, "{key}");
        }
        for partition in [0..SLOTS, 100..5_000, 3_277..6_554] {
            for count in [0, 1, 7, 1_000_003] {
                assert_eq!(all.iter().map(|share| share.portion(count, &partition)).sum::<u64>(), count);
            }
        }
        assert!(all[1].covers(&(3_277..6_554)) && !all[0].overlaps(&(3_277..6_554)));
    }

    #[test]
    fn a_delayed_proposal_does_not_replace_the_shares() {
        let mut tables = Tables::default();
        let delayed = Shares::default().replace(&tables);
        let shares = Shares::among(&[NodeId(1), NodeId(2)]);
        assert!(tables.apply(shares.replace(&tables)).is_ok());
        assert!(!tables.apply(delayed).is_ok());
        assert_eq!(tables.shares(), shares);
    }
}
