//! Writes down what members deliver, and has the checker judge it.

use std::collections::{BTreeMap, BTreeSet};

use keypact_checker::{DeliveryHistory, DeliveryOrder};
use keypact_ordering::clock::ReplicaId;
use keypact_protocol::{Delivery, NodeId};
use keypact_simulator::{Judged, Violation};

use super::{BroadcastClients, BroadcastHistory, Opened, Opens, check_orders, check_refused, open_delivery};

/// A member's skip over messages that it will never deliver.
#[derive(PartialEq, Eq, Debug)]
struct Jump {
    /// The index of its last delivery before the jump.
    after_index: u64,
    /// Each stream, and the last number that is skipped in it.
    to: Vec<(u64, u64)>,
}

/// One member's deliveries, by index.
#[derive(Debug, Default)]
struct Seen {
    notes: Vec<Opened>,
    /// Of each stream, the last that was delivered or skipped.
    reached: BTreeMap<u64, u64>,
    /// Jumps that no delivery has followed yet.
    jumps: Vec<Jump>,
}

/// All members' deliveries.
#[derive(Debug)]
pub(crate) struct Recorder {
    history: BroadcastHistory,
    seen: BTreeMap<NodeId, Seen>,
    redelivered: u64,
}

impl Recorder {
    pub(crate) fn new(members: &[NodeId]) -> Recorder {
        let history = BroadcastHistory::new(members);
        let seen = members.iter().map(|member| (*member, Seen::default())).collect();
        Recorder { history, seen, redelivered: 0 }
    }

    /// Deliveries of one batch at a member. What it delivers again after a crash must be what it was.
    pub(crate) fn deliver<K: Opens>(
        &mut self,
        node: NodeId,
        deliveries: &[Delivery],
    ) -> Result<(), Violation> {
        for delivery in deliveries.iter().filter(|delivery| !delivery.command.is_empty()) {
            let opened = open_delivery::<K>(node, delivery)?;
            self.record(node, delivery.index, opened)?;
        }
        Ok(())
    }

    fn record(&mut self, node: NodeId, index: u64, opened: Opened) -> Result<(), Violation> {
        let seen = self.seen.get_mut(&node).expect("only members deliver messages");
        let place = usize::try_from(index).expect("a delivery index fits in usize") - 1;
        if let Some(before) = seen.notes.get(place) {
            self.redelivered += 1;
            if before.note == opened.note {
                return Ok(());
            }
            let detail = format!(
                "{node} delivered {:?} at index {index}, and later {:?} at the same index",
                before.note, opened.note
            );
            return Err(Violation::new("delivers-again-what-it-did", detail));
        }
        if place > seen.notes.len() {
            let detail = format!("{node} delivered index {index} directly after index {}", seen.notes.len());
            return Err(Violation::new("leaves-no-gap", detail));
        }
        let Opened { stream, number, note } = opened;
        for jump in seen.jumps.extract_if(.., |jump| jump.after_index < index) {
            skip(&mut self.history.events, node, &mut seen.reached, &jump.to);
        }
        seen.notes.push(opened);
        if note.node == node {
            self.history.broadcast(note)?;
        }
        let reached = seen.reached.entry(stream).or_default();
        *reached = (*reached).max(number);
        self.history.events.deliver(node.0, &note.name(), 0);
        Ok(())
    }

    /// A member begins a new life: a jump that did not reach the disk was none. `counted` says how far it counts a stream as delivered.
    pub(crate) fn restarted(&mut self, node: NodeId, counted: impl Fn(u64) -> u64) {
        let jumps = &mut self.seen.get_mut(&node).expect("only members restart").jumps;
        jumps.retain(|jump| jump.to.iter().all(|(stream, upto)| counted(*stream) >= *upto));
    }

    /// A member takes everything up to `to` for delivered, pairs of a stream and a number, after the delivery at `after_index`.
    pub(crate) fn jump(&mut self, node: NodeId, after_index: u64, to: impl Iterator<Item = (u64, u64)>) {
        let jumps = &mut self.seen.get_mut(&node).expect("only members skip messages").jumps;
        let jump = Jump { after_index, to: to.collect() };
        if jumps.last() != Some(&jump) {
            jumps.push(jump);
        }
    }

    pub(crate) fn redelivered(&self) -> u64 {
        self.redelivered
    }

    /// Everything has come to rest: the whole history is judged, and what clients were told.
    pub(crate) fn judge(
        &self,
        orders: &[DeliveryOrder],
        clients: &BroadcastClients,
    ) -> Result<Judged, Violation> {
        let mut history = self.history.events.clone();
        for (node, seen) in &self.seen {
            let mut reached = seen.reached.clone();
            for jump in &seen.jumps {
                skip(&mut history, *node, &mut reached, &jump.to);
            }
        }
        check_orders(history, orders)?;
        self.judge_clients(clients)?;
        Ok(Judged::all_right(orders.len() as u64))
    }

    fn judge_clients(&self, clients: &BroadcastClients) -> Result<(), Violation> {
        let mut broadcast = BTreeSet::new();
        for (node, seen) in &self.seen {
            let delivered = seen.notes.iter().map(|opened| opened.note);
            broadcast.extend(delivered.filter(|note| note.node == *node));
        }
        if let Some(note) = clients.done().difference(&broadcast).next() {
            return Err(Violation::new(
                "acknowledged-is-delivered",
                format!("{note:?} was acknowledged, but its sender never delivered it"),
            ));
        }
        check_refused(clients, &broadcast)
    }
}

/// Writes down what is skipped by who begins anew at `to`.
fn skip(history: &mut DeliveryHistory, node: NodeId, reached: &mut BTreeMap<u64, u64>, to: &[(u64, u64)]) {
    for (stream, upto) in to {
        let reached = reached.entry(*stream).or_default();
        if *upto > *reached {
            *reached = *upto;
            history.skip(node.0, ReplicaId(*stream).life().0.0, *upto, 0);
        }
    }
}
