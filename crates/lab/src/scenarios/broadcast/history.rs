//! The steps that the recorders of all message orders share.

use std::collections::{BTreeMap, BTreeSet};

use keypact_checker::{DeliveryHistory, DeliveryOrder, check_delivery};
use keypact_protocol::{Delivery, NodeId};
use keypact_simulator::Violation;

use super::{BroadcastClients, Note, Opened, Opens};

/// The history for the checker.
#[derive(Debug)]
pub(crate) struct BroadcastHistory {
    pub(crate) events: DeliveryHistory,
    /// The number of the last note that each client broadcast at each member.
    sessions: BTreeMap<(NodeId, u32), u32>,
}

impl BroadcastHistory {
    pub(crate) fn new(members: &[NodeId]) -> BroadcastHistory {
        let mut events = DeliveryHistory::new();
        for member in members {
            events.process(member.0);
        }
        BroadcastHistory { events, sessions: BTreeMap::new() }
    }

    /// Records that a note's sender has broadcast it. A client's notes must be broadcast once each, and in order.
    pub(crate) fn broadcast(&mut self, note: Note) -> Result<(), Violation> {
        let node = note.node;
        let last = self.sessions.insert((node, note.client), note.number).unwrap_or(0);
        if last > note.number {
            let detail = format!("{node} broadcast {note:?} after the same client's later message {last}");
            return Err(Violation::new("broadcasts-in-session-order", detail));
        }
        self.events
            .broadcast(node.0, &note.name(), 0)
            .map_err(|error| Violation::new("broadcasts-once", error))?;
        Ok(())
    }
}

/// Decodes what `node` has delivered.
pub(crate) fn open_delivery<K: Opens>(node: NodeId, delivery: &Delivery) -> Result<Opened, Violation> {
    K::open(&delivery.command).map_err(|error| {
        Violation::new("delivers-what-was-sent", format!("{node} delivered a malformed message: {error}"))
    })
}

/// Checks the history of a group that has nothing left to deliver.
pub(crate) fn check_orders(mut history: DeliveryHistory, orders: &[DeliveryOrder]) -> Result<(), Violation> {
    history.comes_to_rest();
    for order in orders {
        check_delivery(&history, *order)
            .map_err(|violation| Violation::new(violation.property, violation.witness))?;
    }
    Ok(())
}

/// No note that was refused may have been delivered.
pub(crate) fn check_refused(clients: &BroadcastClients, delivered: &BTreeSet<Note>) -> Result<(), Violation> {
    if let Some(note) = clients.refused_notes().intersection(delivered).next() {
        return Err(Violation::new(
            "refused-is-not-delivered",
            format!("{note:?} was refused but delivered"),
        ));
    }
    Ok(())
}
