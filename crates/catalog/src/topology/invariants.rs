//! What holds in a topology after every change.

use keypact_partitioning::Position;
use keypact_partitioning::hash::SLOTS;
use keypact_partitioning::range::RangeKey;
use keypact_protocol::NodeId;
use keypact_support::sorted::CompactSort;

use super::Topology;
use crate::keyspaces::descriptor::{GroupDescriptor, KeyspaceDescriptor, KeyspaceState, Span};
use crate::nodes::roster::Roster;

impl Topology {
    pub(crate) fn assert_invariants(&self, roster: &Roster) {
        assert!(self.is_consistent(), "keyspaces, groups and relocations name only what exists");
        for (id, keyspace) in &self.keyspaces {
            assert!(
                keyspace.id == *id && id.0 < self.next_keyspace,
                "a keyspace is stored under an allocated id"
            );
            self.assert_partitions(keyspace);
        }
        let mut names: Vec<&str> = self.keyspaces().map(|keyspace| keyspace.name.as_str()).collect();
        names.compact_sort();
        assert!(names.is_sorted_by(|a, b| a < b), "keyspaces have distinct names");
        let mut homes: Vec<u8> =
            self.user_keyspaces().map(|it| it.database).filter(|home| *home > 0).collect();
        homes.compact_sort();
        assert!(homes.is_sorted_by(|a, b| a < b), "a database without prefixes is one keyspace");
        for (id, group) in &self.groups {
            assert!(group.id.0 == *id && *id < self.next_group, "a group is stored under an allocated id");
            self.assert_copies(group);
        }
        assert!(
            self.controllers.keys().all(|group| self.group(*group).is_some()),
            "a controller's state is removed with its group"
        );
        let mut nodes = self.voters.iter().chain(&self.draining).chain(self.locations.ids());
        assert!(
            nodes.all(|node| roster.node(NodeId(*node)).is_some()),
            "only members vote, drain or have a location"
        );
        assert!(self.voters.is_disjoint(&self.gateways), "a gateway has no vote");
        for relocation in self.relocations.iter().filter(|relocation| !relocation.is_switched()) {
            let sources = &relocation.sources;
            let targets = &relocation.targets;
            assert!(sources.iter().max() < targets.iter().min(), "keys move only to higher group ids");
            assert!(
                self.keyspaces().all(|keyspace| !keyspace.groups.contains(&targets[0])),
                "no key is routed to a target before the switch"
            );
        }
    }

    fn assert_partitions(&self, keyspace: &KeyspaceDescriptor) {
        let has_groups = keyspace.state == KeyspaceState::Creating || keyspace.can_be_followed();
        assert!(
            keyspace.groups.is_empty() != has_groups,
            "a keyspace has groups unless it is being dropped or adopted"
        );
        let groups = keyspace.groups.iter().map(|id| &self.groups[&id.0]);
        assert!(
            groups.clone().all(|group| {
                group.keyspace == keyspace.id && group.policy.replication == keyspace.policy.replication
            }),
            "a partition belongs to the keyspace that lists it, and is replicated as that says"
        );
        assert!(
            !has_groups || covers_once(groups.map(|group| &group.span)),
            "the spans of keyspace '{}' cover its keys once, in order",
            keyspace.name
        );
    }

    fn assert_copies(&self, group: &GroupDescriptor) {
        for (at, copy) in group.copies().enumerate() {
            assert!(
                group.copies().take(at).all(|other| other.node != copy.node),
                "a node has at most one copy of a group"
            );
            assert!(
                self.generations.was_allocated(group.id, copy.node, copy.generation),
                "a later replica on the same node gets a higher generation"
            );
        }
    }
}

/// Whether the spans are of one kind, none is empty, and each begins where the last ended, from the first key to the last.
fn covers_once<'a>(mut spans: impl Iterator<Item = &'a Span>) -> bool {
    let Some(first) = spans.next() else { return false };
    let is_first = match first {
        Span::Slots { start, end } => *start == 0 && start < end,
        Span::Range { start, end } => {
            *start == RangeKey::first() && end.as_ref().is_none_or(|end| start < end)
        }
    };
    let last = spans.try_fold(first, |before, span| {
        let follows = match (before, span) {
            (Span::Slots { end: from, .. }, Span::Slots { start, end }) => from == start && start < end,
            (Span::Range { end: Some(from), .. }, Span::Range { start, end }) => {
                from == start && end.as_ref().is_none_or(|end| start < end)
            }
            _ => false,
        };
        follows.then_some(span)
    });
    is_first && matches!(last, Some(Span::Slots { end: SLOTS, .. } | Span::Range { end: None, .. }))
}

#[cfg(test)]
mod tests {
    use keypact_partitioning::range::KeyOrder;

    use super::*;

    #[test]
    fn spans_with_a_gap_an_overlap_or_a_missing_end_do_not_cover_the_keys() {
        let slots = |start, end| Span::Slots { start, end };
        let point = |key: &str| KeyOrder::Bytes.split_point(key.as_bytes());
        let range = |start: Option<&str>, end: Option<&str>| Span::Range {
            start: start.map_or_else(RangeKey::first, point),
            end: end.map(point),
        };
        for (spans, covers) in [
            (vec![slots(0, 9), slots(9, SLOTS)], true),
            (vec![range(None, Some("m")), range(Some("m"), None)], true),
            (vec![], false),
            (vec![slots(1, SLOTS)], false),
            (vec![slots(0, 9)], false),
            (vec![slots(0, 9), slots(10, SLOTS)], false),
            (vec![slots(0, 9), slots(9, 9), slots(9, SLOTS)], false),
            (vec![range(None, Some("m"))], false),
            (vec![range(None, Some("n")), range(Some("m"), None)], false),
            (vec![range(None, None), range(Some("m"), None)], false),
            (vec![slots(0, 9), range(Some("m"), None)], false),
        ] {
            assert_eq!(covers_once(spans.iter()), covers, "{spans:?}");
        }
    }
}
