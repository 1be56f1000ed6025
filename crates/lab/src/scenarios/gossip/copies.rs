//! Where each event is on a disk, and which events may be missing in the end.

use std::collections::BTreeMap;

use keypact_ordering::clock::{Dot, DotContext, ReplicaId};
use keypact_protocol::NodeId;
use keypact_replication::gossip::View;

/// What one node's disk has.
#[derive(Clone, Debug, Default)]
struct DiskCopy {
    losses: u64,
    replica: Option<ReplicaId>,
    /// It drains: what it takes from now on may leave with it.
    drains: bool,
    version: DotContext,
}

/// All disks.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    disks: BTreeMap<NodeId, DiskCopy>,
    /// What each node has ever had on a disk while it did not drain, or made.
    ever: BTreeMap<NodeId, DotContext>,
    /// Every copy was lost, or dropped by who came back too late.
    lost: DotContext,
    /// Names that members drop, by the view that orders it.
    forgotten: BTreeMap<u64, DotContext>,
    /// The first view in which each identity is a member's.
    admitted: BTreeMap<ReplicaId, u64>,
}

impl Copies {
    /// The node's disk was lost so often. If that is news, all that was on it is gone.
    pub(crate) fn losses(&mut self, node: NodeId, losses: u64) {
        let before = self.disks.entry(node).or_default().losses;
        if losses > before {
            self.drop_copy(node);
            self.disks.insert(node, DiskCopy { losses, ..DiskCopy::default() });
        }
    }

    /// How often the node's disk was lost, as far as is known.
    pub(crate) fn losses_of(&self, node: NodeId) -> u64 {
        self.disks.get(&node).map_or(0, |copy| copy.losses)
    }

    /// The node counts under this identity. Under a new one it has begun with nothing.
    pub(crate) fn replica(&mut self, node: NodeId, replica: Option<ReplicaId>) {
        let before = self.disks.entry(node).or_default().replica;
        if let Some(replica) = replica
            && before != Some(replica)
        {
            self.drop_copy(node);
            let copy = self.disks.entry(node).or_default();
            copy.replica = Some(replica);
            copy.version = DotContext::new();
        }
    }

    /// Whether the node drains, in its present view.
    pub(crate) fn drains(&mut self, node: NodeId, drains: bool) {
        self.disks.entry(node).or_default().drains = drains;
    }

    fn drop_copy(&mut self, node: NodeId) {
        let gone = self.disks.get(&node).map(|copy| copy.version.clone()).unwrap_or_default();
        let others = self.disks.iter().filter(|(other, _)| **other != node);
        let left = others.fold(DotContext::new(), |left, (_, copy)| left.union(&copy.version));
        self.lost.merge(&gone.difference(&left));
    }

    /// All of this is on the node's disk.
    pub(crate) fn durable(&mut self, node: NodeId, version: &DotContext) {
        let copy = self.disks.entry(node).or_default();
        copy.version.merge(version);
        if !copy.drains {
            self.ever.entry(node).or_default().merge(version);
        }
    }

    /// The node acknowledges an event that it made. One sync may bring that to its disk and, behind it, the identity that begins with nothing:
    /// then the event is gone again by the time it is acknowledged (seed 125799706).
    pub(crate) fn acknowledged(&mut self, node: NodeId, dot: Dot) {
        let event: DotContext = [dot].into_iter().collect();
        self.ever.entry(node).or_default().merge(&event);
        if self.disks.get(&node).is_none_or(|copy| copy.replica == Some(dot.replica)) {
            return self.durable(node, &event);
        }
        if !self.disks.values().any(|copy| copy.version.contains(dot)) {
            self.lost.merge(&event);
        }
    }

    /// The node says that all of this is on its disk; `present`: it is still who it was.
    pub(crate) fn advertised(&mut self, node: NodeId, version: &DotContext, present: bool) {
        if present {
            self.durable(node, version);
        } else {
            self.ever.entry(node).or_default().merge(version);
        }
    }

    /// Somebody has entered this view, perhaps the first of all, and perhaps one who does not serve yet.
    pub(crate) fn view(&mut self, view: &View) {
        for row in view.members.iter() {
            let first = self.admitted.entry(row.replica).or_insert(view.number);
            *first = view.number.min(*first);
        }
        for forget in &view.forgets {
            self.forgotten.entry(forget.view).or_default().merge(&[forget.events].into_iter().collect());
        }
    }

    /// Whether who has this identity in this view was a member each time that names were dropped: then it had these events.
    pub(crate) fn has_dropped_itself(&self, replica: Option<ReplicaId>, view: &View) -> bool {
        let Some(replica) = replica.filter(|replica| view.has_replica(*replica)) else {
            // Who is out drops nothing.
            return self.forgotten_by(view.number).is_empty();
        };
        self.forgotten_by(self.admitted[&replica]).is_empty()
    }

    /// What a member of this view has dropped.
    pub(crate) fn forgotten_by(&self, view: u64) -> DotContext {
        self.forgotten.range(..=view).fold(DotContext::new(), |all, (_, names)| all.union(names))
    }

    /// On how many nodes' disks an event has been, but for those that may take it along when they leave.
    pub(crate) fn count(&self, dot: Dot) -> usize {
        self.ever.values().filter(|version| version.contains(dot)).count()
    }

    /// What this node made under an identity and has on its disk, and no other ever had.
    pub(crate) fn only_at(&self, node: NodeId, replica: ReplicaId) -> DotContext {
        let own = self.disks.get(&node).map(|copy| copy.version.clone()).unwrap_or_default();
        let own: DotContext = own.spans().filter(|span| span.replica == replica).collect();
        let others = self.ever.iter().filter(|(other, _)| **other != node);
        own.difference(&others.fold(DotContext::new(), |all, (_, ever)| all.union(ever)))
    }

    /// Whether every copy of an event was lost.
    pub(crate) fn is_lost(&self, dot: Dot) -> bool {
        self.lost.contains(dot)
    }

    /// How many events' names were dropped.
    pub(crate) fn forgotten_count(&self) -> u64 {
        self.forgotten.values().map(DotContext::dot_count).sum()
    }
}

#[cfg(test)]
mod tests {
    use keypact_ordering::clock::Span;
    use keypact_protocol::Incarnation;
    use keypact_replication::gossip::{Forget, Member};

    use super::*;

    #[test]
    fn an_acknowledgement_behind_a_new_identity_is_of_a_lost_event_unless_another_has_it() {
        let node = NodeId(2);
        let [old, new] = [0, 1].map(|life| ReplicaId(node.0 << 16 | life));
        let [alone, shared, later] = [Dot::new(old, 3), Dot::new(old, 4), Dot::new(new, 1)];
        let mut copies = Copies::default();
        copies.replica(node, Some(old));
        copies.replica(node, Some(new));
        copies.durable(NodeId(1), &[shared].into_iter().collect());
        [alone, shared, later].into_iter().for_each(|dot| copies.acknowledged(node, dot));
        assert!(copies.is_lost(alone));
        assert!(!copies.is_lost(shared) && !copies.is_lost(later));
        assert_eq!([alone, shared, later].map(|dot| copies.count(dot)), [1, 2, 1]);
    }

    #[test]
    fn who_is_on_its_way_in_has_dropped_what_was_forgotten_since_it_came() {
        let [retired, joins, comes_later] = [1, 2, 3].map(|node| ReplicaId(node << 16));
        let member = |replica: ReplicaId| Member {
            node: replica.life().0,
            folder: Incarnation(0),
            replica,
            draining: false,
        };
        let events = Span { replica: retired, first: 1, last: 2 };
        let before = View { number: 7, members: [member(joins)].into(), forgets: Vec::new() };
        let drops = View { number: 8, forgets: vec![Forget { view: 8, events }], ..before.clone() };
        let after = View { number: 9, members: [joins, comes_later].map(member).into(), ..drops.clone() };
        let mut copies = Copies::default();
        // Views may be entered in any order, and by those first who do not serve.
        [&after, &before, &drops].into_iter().for_each(|view| copies.view(view));
        assert_eq!([7, 8].map(|view| copies.forgotten_by(view).dot_count()), [0, 2]);
        assert!(copies.has_dropped_itself(Some(joins), &after));
        assert!(!copies.has_dropped_itself(Some(comes_later), &after));
        assert!(
            !copies.has_dropped_itself(Some(retired), &after) && !copies.has_dropped_itself(None, &after)
        );
    }
}
