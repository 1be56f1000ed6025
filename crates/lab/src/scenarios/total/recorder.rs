//! Writes down what members deliver in one order, and has the checker judge it.

use std::collections::{BTreeMap, BTreeSet};

use keypact_checker::DeliveryOrder;
use keypact_ordering::total::TotalInvariants;
use keypact_protocol::{Delivery, NodeId};
use keypact_simulator::{Judged, Violation};

use crate::scenarios::broadcast::{
    BroadcastClients, BroadcastHistory, Enveloped, Note, check_orders, check_refused, open_delivery,
};

/// How far one member is.
#[derive(Debug, Default)]
struct Seen {
    /// The last index that it delivered or passed over.
    index: u64,
    /// Of each member's notes, how many that covers.
    counts: BTreeMap<NodeId, u64>,
}

/// How a member has advanced over an index.
#[derive(Clone, Copy, Debug)]
enum Advance {
    Delivery,
    Snapshot,
}

/// All members' deliveries.
#[derive(Debug)]
pub(super) struct Recorder {
    history: BroadcastHistory,
    invariants: TotalInvariants,
    /// What was delivered at each index, by whoever came first; the invariants say that all others deliver the same.
    order: BTreeMap<u64, Option<Note>>,
    seen: BTreeMap<NodeId, Seen>,
    pub(super) redelivered: u64,
    pub(super) passed_over: u64,
}

impl Recorder {
    pub(super) fn new(members: &[NodeId]) -> Recorder {
        let history = BroadcastHistory::new(members);
        Recorder {
            history,
            invariants: TotalInvariants::default(),
            order: BTreeMap::new(),
            seen: members.iter().map(|member| (*member, Seen::default())).collect(),
            redelivered: 0,
            passed_over: 0,
        }
    }

    /// Deliveries of one step at a member, which has then applied everything up to `applied`.
    pub(super) fn deliver(
        &mut self,
        node: NodeId,
        deliveries: &[Delivery],
        applied: u64,
    ) -> Result<(), Violation> {
        self.invariants
            .check(node, deliveries)
            .map_err(|violation| Violation::new(violation.property, violation.detail))?;
        for delivery in deliveries {
            let note = if delivery.command.is_empty() {
                None
            } else {
                Some(open_delivery::<Enveloped>(node, delivery)?.note)
            };
            self.order.entry(delivery.index).or_insert(note);
            if delivery.index <= self.seen[&node].index {
                self.redelivered += 1;
                continue;
            }
            self.pass_over(node, delivery.index - 1)?;
            self.advance(node, note, Advance::Delivery)?;
        }
        self.pass_over(node, applied)
    }

    /// A snapshot took a member's place of what comes up to `index`.
    fn pass_over(&mut self, node: NodeId, index: u64) -> Result<(), Violation> {
        while self.seen[&node].index < index {
            let next = self.seen[&node].index + 1;
            let Some(note) = self.order.get(&next).copied() else {
                let detail =
                    format!("a snapshot at {node} covers index {next}, which no member has delivered");
                return Err(Violation::new("passes-over-what-was-delivered", detail));
            };
            self.passed_over += 1;
            self.advance(node, note, Advance::Snapshot)?;
        }
        Ok(())
    }

    /// The next index of a member.
    fn advance(&mut self, node: NodeId, note: Option<Note>, by: Advance) -> Result<(), Violation> {
        let seen = self.seen.get_mut(&node).expect("only members deliver messages");
        seen.index += 1;
        let Some(note) = note else { return Ok(()) };
        let count = seen.counts.entry(note.node).or_default();
        *count += 1;
        let count = *count;
        if note.node == node {
            self.history.broadcast(note)?;
        }
        match by {
            Advance::Snapshot => {
                self.history.events.skip(node.0, note.node.0, count, 0);
            }
            Advance::Delivery => {
                self.history.events.deliver(node.0, &note.name(), 0);
            }
        }
        Ok(())
    }

    /// Everything has come to rest: the whole history is judged, and what clients were told.
    pub(super) fn judge(&self, clients: &BroadcastClients) -> Result<Judged, Violation> {
        let orders = [DeliveryOrder::Total, DeliveryOrder::Fifo];
        check_orders(self.history.events.clone(), &orders)?;
        let delivered: BTreeSet<Note> = self.order.values().copied().flatten().collect();
        if let Some(note) = clients.done().difference(&delivered).next() {
            return Err(Violation::new(
                "acknowledged-is-delivered",
                format!("{note:?} was acknowledged but never delivered"),
            ));
        }
        check_refused(clients, &delivered)?;
        Ok(Judged::all_right(orders.len() as u64))
    }
}
