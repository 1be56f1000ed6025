//! Watches for stalled partitions and for full memory, and gets from other servers what is needed to name the cause.
//!
//! Only a client's own node knows its name and address, and only each core knows what its own replicas hold.

use std::cell::RefCell;

use keypact_node::Node;
use keypact_node::internal::health::{
    ClientHandle, FixedMemory, MemoryWatch, Report, ServiceUse, StallWatch,
};
use keypact_node::internal::sorted::SortedMap;
use keypact_node::internal::{Feature, escaped};
use keypact_protocol::NodeId;
use serde::{Deserialize, Serialize};

use super::Vitals;
use crate::host::Host;
use crate::host::messages::MessageKind;

/// Variants are encoded by position: only append.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    AskForClient(ClientHandle),
    Client(ClientHandle, String),
    /// A core sends it to its siblings once a second, while their service is near its `maxmemory`.
    Memory(FixedMemory),
}

#[derive(Default)]
pub(crate) struct Culprits {
    stalls: RefCell<StallWatch>,
    memory: RefCell<MemoryWatch>,
    /// A sibling that is down keeps its last figures, because it will need that memory again.
    siblings: SortedMap<u64, FixedMemory>,
}

impl Culprits {
    /// O(local replicas).
    pub(super) fn reports(&self, node: &Node, vitals: &Vitals) -> Vec<Report> {
        let service =
            ServiceUse { memory: vitals.memory, total: vitals.memory_use, siblings: &self.siblings };
        let mut reports = self.stalls.borrow_mut().observe(node, vitals.context.now_ns);
        reports.extend(self.memory.borrow_mut().observe(node, &service, vitals.context));
        reports
    }

    /// Runs once a second, so a request that was lost is repeated.
    pub(super) fn tick(&mut self, host: &mut Host, vitals: &Vitals) {
        let stalls = self.stalls.get_mut();
        for (node, handle) in stalls.unknown_clients() {
            if node == host.node.id() {
                stalls.describe_client(node, handle, &describe(host, handle));
            } else {
                send(host, node, &Message::AskForClient(handle));
            }
        }
        let siblings: Vec<NodeId> = host.node.members().siblings().collect();
        let is_near = vitals.memory_use.is_near();
        self.siblings.retain(|id, _| is_near && siblings.contains(&NodeId(*id)));
        if is_near && !siblings.is_empty() {
            let message = Message::Memory(FixedMemory::of(&host.node, vitals.context));
            for sibling in siblings {
                send(host, sibling, &message);
            }
        }
    }

    pub(crate) fn receive(&mut self, host: &mut Host, from: NodeId, message: Message) {
        match message {
            Message::AskForClient(handle) => {
                let description = describe(host, handle);
                send(host, from, &Message::Client(handle, description));
            }
            Message::Client(handle, description) => {
                self.stalls.get_mut().describe_client(from, handle, &description);
            }
            Message::Memory(memory) => _ = self.siblings.insert(from.0, memory),
        }
    }
}

fn send(host: &mut Host, to: NodeId, message: &Message) {
    if host.node.supports(Feature::Culprits) && host.node.members().is_alive(to) {
        host.send(to, MessageKind::Culprits, message);
    }
}

/// One of this node's clients, in the terms of `CLIENT LIST`.
fn describe(host: &Host, handle: ClientHandle) -> String {
    let node = host.node.id().0;
    let connection = handle.session(&host.node).and_then(|session| host.world.clients.get(session));
    let Some(connection) = connection else { return format!("that has disconnected from node {node}") };
    let name = escaped(&connection.profile.name);
    format!("id={} addr={} name={name} node={node}", connection.number, connection.address)
}
