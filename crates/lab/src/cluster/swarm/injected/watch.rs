//! Feeds the record. The simulator announces only crashes and some lost frames, so its other faults are measured by their effects on a
//! process's inputs: frames and disk jobs that are late, steps that are missing, and readings of the wall clock.

use std::collections::BTreeMap;

use keypact_node::PeerFrame;
use keypact_protocol::NodeId;
use keypact_simulator::{ClientId, MILLISECOND_NS, Observer, Violation};

use super::record::Fault;
use super::requests;
use crate::clients::WholeNode;
use crate::cluster::ClusterProcess;
use crate::cluster::deliveries::fingerprint;
use crate::cluster::swarm::stage::Shared;
use crate::node::disk::NodeDisk;
use crate::node::process::NodeReply;

pub(crate) struct FaultWatch {
    stage: Shared,
    /// By node, how far its wall clock was ahead of the simulator's time at its last step.
    leads_ms: BTreeMap<NodeId, u64>,
    buffer: Vec<u8>,
}

impl FaultWatch {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> FaultWatch {
        FaultWatch { stage, leads_ms: BTreeMap::new(), buffer: Vec::new() }
    }
}

/// How far the process's wall clock is ahead of the simulator's time.
fn clock_lead_ms(process: &ClusterProcess, now_ns: u64) -> u64 {
    process.context.wall_ms - now_ns / MILLISECOND_NS
}

impl Observer<ClusterProcess> for FaultWatch {
    fn started(
        &mut self,
        now_ns: u64,
        node: NodeId,
        process: &ClusterProcess,
        _: &NodeDisk,
    ) -> Result<(), Violation> {
        let record = &mut self.stage.borrow_mut().faults;
        record.started(node, now_ns);
        record.read_clock(node, clock_lead_ms(process, now_ns));
        Ok(())
    }

    fn stepped(
        &mut self,
        now_ns: u64,
        node: NodeId,
        process: &ClusterProcess,
        disk: &NodeDisk,
    ) -> Result<(), Violation> {
        let record = &mut self.stage.borrow_mut().faults;
        let deliveries = &process.deliveries;
        record.stepped(node, &deliveries.frames, now_ns);
        for peer in &deliveries.resets {
            record.add(Fault::Link(*peer, node), now_ns, now_ns);
        }
        for (connection, place, command) in &deliveries.commands {
            record.couplings.note(*connection, command);
            record.script_locks.note(*connection, *place, command, now_ns);
            requests::note(command, record, now_ns);
        }
        let lead_ms = clock_lead_ms(process, now_ns);
        record.read_clock(node, lead_ms);
        let has_jumped = self.leads_ms.insert(node, lead_ms).is_some_and(|before_ms| before_ms != lead_ms);
        if record.placement.excludes(process.node()) {
            record.add(Fault::Excluded(node), now_ns, now_ns);
        }
        if deliveries.is_hindered || has_jumped || disk.is_damaged() {
            record.add(Fault::Hindered(node), now_ns, now_ns);
        }
        for name in record.placement.follow(process.node()) {
            record.add(Fault::Change(name), now_ns, now_ns);
        }
        Ok(())
    }

    fn lost(&mut self, now_ns: u64, from: NodeId, to: NodeId) {
        self.stage.borrow_mut().faults.add(Fault::Link(from, to), now_ns, now_ns);
    }

    fn sent(&mut self, now_ns: u64, from: NodeId, to: NodeId, frame: &PeerFrame) -> Result<(), Violation> {
        self.stage.borrow_mut().faults.sent(from, to, fingerprint(frame, &mut self.buffer), now_ns);
        Ok(())
    }

    fn replied(
        &mut self,
        now_ns: u64,
        _: NodeId,
        client: ClientId,
        reply: &NodeReply,
    ) -> Result<(), Violation> {
        let locks = &mut self.stage.borrow_mut().faults.script_locks;
        locks.note_reply((client, reply.connection), reply.place, &reply.value, now_ns);
        Ok(())
    }

    fn crashed(&mut self, _: u64, node: NodeId, _: &NodeDisk) -> Result<(), Violation> {
        self.stage.borrow_mut().faults.crashed(node);
        Ok(())
    }
}
