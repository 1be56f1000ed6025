//! A whole node as a simulated process that pays for its inputs.

use keypact_node::{Event, Node, NodeOptions, PeerFrame};
use keypact_protocol::{Context, NodeId, Wire};
use keypact_simulator::{Effects, Process, ProcessInput, StartRefused, TraceHash};
use keypact_storage::WalOptions;

use super::Model;
use crate::clients::WholeNode;
use crate::node::disk::NodeDisk;
use crate::node::driver::{Direct, NodeDriver};
use crate::node::process::{NodeReply, NodeRequest};

/// Smaller than the server's, because simulated disks are held in memory.
const SEGMENT_BYTES: u64 = 256 << 10;

pub(super) struct TimedNode {
    driver: NodeDriver,
    model: Model,
    encoded: Vec<u8>,
    /// The clocks at the last step.
    pub(super) context: Context,
    /// Bytes received from peers since the process started.
    pub(super) received_bytes: u64,
}

impl WholeNode for TimedNode {
    fn node(&self) -> &Node {
        self.driver.node()
    }
}

impl Process for TimedNode {
    type Config = (NodeOptions, Model);
    type Disk = NodeDisk;
    type Message = PeerFrame;
    type Request = NodeRequest;
    type Reply = NodeReply;

    fn start(
        (options, model): &Self::Config,
        _: NodeId,
        disk: &mut NodeDisk,
        seed: u64,
        context: Context,
        out: &mut Effects<Self>,
    ) -> Result<Self, StartRefused> {
        let wal = WalOptions { segment_bytes: SEGMENT_BYTES, ..WalOptions::default() };
        let mut driver = NodeDriver::start(options.clone(), wal, disk, seed, context, Direct::start)
            .map_err(|why| StartRefused { why })?;
        driver.end_batch(context, |frame| frame, out);
        Ok(TimedNode { driver, model: *model, encoded: Vec::new(), context, received_bytes: 0 })
    }

    fn step(
        &mut self,
        batch: &mut Vec<ProcessInput<Self>>,
        disk: &mut NodeDisk,
        context: Context,
        out: &mut Effects<Self>,
    ) {
        self.context = context;
        let first_lsn = self.driver.next_lsn();
        // It has a bit for each peer that has sent a message.
        let mut peers = 0_u128;
        for input in batch.drain(..) {
            match input {
                ProcessInput::Peer { from, message } => {
                    self.encoded.clear();
                    message.encode(&mut self.encoded);
                    self.received_bytes += self.encoded.len() as u64;
                    out.worked(self.model.message_ns(self.encoded.len() as u64));
                    peers |= 1 << (from.0 - 1);
                    self.driver.receive(from, message, context);
                }
                ProcessInput::Client { client, request } => {
                    out.worked(self.model.socket_ns());
                    self.driver.engine.execute(client, request, context);
                }
                ProcessInput::WakeUp => self.driver.wake(disk, context, |_| ()),
                ProcessInput::Unreachable(peer) => self.driver.step(Event::Unreachable(peer), context),
                ProcessInput::DiskDone { token, ok } => {
                    self.driver.disk_done(token, ok, disk, context).expect("testbed disks do not fail");
                }
            }
        }
        // The server reads and writes each peer's socket once per batch, however many messages it carries.
        out.worked(u64::from(peers.count_ones()) * 2 * self.model.socket_ns());
        self.driver.end_batch(context, |frame| frame, out);
        out.worked(self.model.records_ns(self.driver.next_lsn().0 - first_lsn.0));
    }

    fn connection_of(request: &NodeRequest) -> Option<u64> {
        Some(request.connection)
    }

    fn hash_reply(reply: &NodeReply, trace: &mut TraceHash) {
        reply.hash(trace);
    }
}
