//! Keeps a gossip group's membership view in line with its descriptor.

use bytes::Bytes;
use keypact_catalog::{GroupDescriptor, Placement, PlacementState};
use keypact_protocol::{DecodeError, NodeId, Wire};
use keypact_replication::gossip::{Body, Member, Message, Roster, RosterConfig, RosterRecord};
use keypact_router::replica::first_view;

use super::{GroupContext, GroupController};

/// Replica identities whose writes one group can hold. Each move or replaced directory uses one, until its writes are overwritten.
pub(crate) const IDENTITIES_MAX: usize = 4_096;

struct GossipController {
    roster: Roster,
    /// The number of the view that was saved last.
    saved: u64,
    /// The joining edges that are offline. No move waits for them: each is admitted when it reports.
    absent: Vec<NodeId>,
    /// The descriptor's version and the view that were last found to agree.
    followed: (u64, u64),
}

pub(crate) fn new(
    cx: &mut GroupContext<'_>,
    saved: Option<&Bytes>,
) -> Result<Box<dyn GroupController>, DecodeError> {
    // A silent member keeps its place: it may be serving clients and hold the only copy of their writes.
    let config = RosterConfig {
        group: cx.descriptor.id,
        retention_ns: u64::MAX,
        serving_min: 1,
        acks: cx.descriptor.policy.acks.into(),
        replicas_max: IDENTITIES_MAX,
    };
    let first = first_view(cx.descriptor).ok_or(DecodeError::new("node ids below 2^48"))?;
    let mut roster = Roster::new(config, first);
    if let Some(saved) = saved {
        roster.resume(RosterRecord::decode(saved.clone())?);
    }
    Ok(Box::new(GossipController {
        saved: roster.view().number,
        absent: Vec::new(),
        followed: (0, 0),
        roster,
    }))
}

fn encoded(value: &dyn Fn(&mut Vec<u8>)) -> Bytes {
    let mut bytes = Vec::new();
    value(&mut bytes);
    bytes.into()
}

fn joining(descriptor: &GroupDescriptor) -> impl Iterator<Item = &Placement> {
    descriptor.replicas.iter().filter(|placement| placement.state == PlacementState::Joining)
}

impl GossipController {
    fn joiners_serve(&self, descriptor: &GroupDescriptor) -> bool {
        let serves = |placement: &Placement| {
            let row = self.roster.view().row(placement.node);
            row.is_some_and(|row| row.folder == placement.generation)
                && self.roster.is_serving(placement.node)
        };
        joining(descriptor).filter(|placement| !self.absent.contains(&placement.node)).all(serves)
    }

    fn follow(&mut self, cx: &GroupContext<'_>) {
        let descriptor = cx.descriptor;
        let current = (cx.descriptor.version, self.roster.view().number);
        if self.followed == current && !descriptor.is_moving() {
            return;
        }
        self.followed = current;
        self.absent = joining(descriptor).map(|placement| placement.node).collect();
        self.absent.retain(|node| cx.catalog.locations().is_edge(*node) && !cx.is_alive(*node));
        self.roster.set_acks(descriptor.policy.acks.into());
        let is_gone =
            |row: &&Member| descriptor.placement(row.node).is_none_or(|it| it.generation != row.folder);
        while let Some(node) = self.roster.view().members.iter().find(is_gone).map(|row| row.node) {
            self.roster.evict(node);
        }
        for placement in &descriptor.replicas {
            if placement.state != PlacementState::Leaving
                || cx.catalog.topology().relocations().needs_for_handover(descriptor.id, placement.node)
            {
                self.roster.join(placement.node);
                self.roster.cancel_drain(placement.node);
            } else if self.joiners_serve(descriptor) {
                self.roster.drain(placement.node);
            }
        }
    }

    fn publish(&mut self, cx: &mut GroupContext<'_>) {
        let view = self.roster.view();
        if self.saved == view.number {
            return;
        }
        self.saved = view.number;
        cx.save(encoded(&|out| self.roster.record().encode(out)));
        let name = |row: &Member| format!("{}{}", row.node.0, if row.draining { " (draining)" } else { "" });
        let members: Vec<String> = view.members.iter().map(name).collect();
        cx.log(format!("gossip view {}: nodes {}", view.number, members.join(", ")));
        for placement in &cx.descriptor.replicas {
            self.send_view(placement.node, cx);
        }
    }

    fn send_view(&self, to: NodeId, cx: &mut GroupContext<'_>) {
        cx.order(to, encoded(&|out| self.roster.message().encode(out)));
    }
}

impl GroupController for GossipController {
    fn report(&mut self, from: NodeId, report: Bytes, cx: &mut GroupContext<'_>) {
        let Ok(mut message) = Message::decode(report) else {
            return cx.log(format!("ignored a malformed gossip report from node {}", from.0));
        };
        if message.view < self.saved {
            self.send_view(from, cx);
        }
        // A handover brings back retired writers' items, unless both sides remember which of them were removed.
        if let Body::Report { spent, .. } = &mut message.body
            && cx.catalog.topology().relocations().keeps_history_of(cx.descriptor.id)
        {
            spent.clear();
        }
        self.follow(cx);
        self.roster.hear(from, &message, cx.now_ns);
        self.publish(cx);
    }

    fn tick(&mut self, cx: &mut GroupContext<'_>) {
        self.follow(cx);
        self.publish(cx);
    }

    fn leader(&self) -> Option<NodeId> {
        None
    }

    fn is_settled(&self, descriptor: &GroupDescriptor) -> bool {
        let mut leaving =
            descriptor.replicas.iter().filter(|placement| placement.state == PlacementState::Leaving);
        self.joiners_serve(descriptor)
            && leaving.all(|placement| self.roster.view().row(placement.node).is_none())
    }
}
