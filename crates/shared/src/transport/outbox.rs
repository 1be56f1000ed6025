//! Gathers a turn's small messages into one [batch](crate::wire::batch) for each peer and traffic class.
//!
//! Invariant: the frames that pass through here keep their order within a class. One that cannot join a batch ends it.

use keypact_catalog::{Catalog, Feature};
use keypact_protocol::NodeId;

use crate::api::io::{NodeIo, Traffic};
use crate::peers::Peers;
use crate::wire::batch::{self, EncodedBatch};
use crate::wire::{Frame, PeerFrame};

/// A link with this much unsent is congested.
const CONGESTED_BYTES: usize = 512 << 10;

#[derive(Default)]
struct Queue {
    /// The only message so far. It is sent as it is unless another follows.
    sole: Option<PeerFrame>,
    batch: EncodedBatch,
    ends_with_reply: bool,
}

impl Queue {
    fn take(&mut self) -> Option<PeerFrame> {
        debug_assert!(
            self.sole.is_none() || self.batch.is_empty(),
            "a sole message joins the batch that follows it"
        );
        match self.batch.is_empty() {
            true => self.sole.take(),
            false => Some(PeerFrame(Frame::EncodedBatch(core::mem::take(&mut self.batch)))),
        }
    }
}

/// Empty between turns.
#[derive(Default)]
pub struct Outbox {
    links: Vec<(NodeId, Traffic)>,
    /// In the same order.
    queues: Vec<Queue>,
}

impl Outbox {
    /// Sends a frame by the end of the turn. It leaves at once while some member may not understand batches.
    #[inline]
    pub(crate) fn send(
        &mut self,
        to: NodeId,
        traffic: Traffic,
        frame: PeerFrame,
        catalog: &Catalog,
        peers: &Peers,
        io: &mut dyn NodeIo,
    ) {
        match catalog.supports(Feature::Batches) {
            true => self.gather(to, traffic, frame, peers, io),
            false => peers.send(to, traffic, frame, io),
        }
    }

    /// The link's batch, if it can take a short message of this kind at once.
    #[inline]
    pub(crate) fn open_batch(
        &mut self,
        to: NodeId,
        traffic: Traffic,
        is_reply: bool,
    ) -> Option<&mut EncodedBatch> {
        let queue = &mut self.queues[self.links.iter().position(|link| *link == (to, traffic))?];
        (queue.ends_with_reply == is_reply && !queue.batch.is_empty() && !queue.batch.is_full())
            .then_some(&mut queue.batch)
    }

    #[inline]
    fn gather(&mut self, to: NodeId, traffic: Traffic, frame: PeerFrame, peers: &Peers, io: &mut dyn NodeIo) {
        let at = self.links.iter().position(|link| *link == (to, traffic)).unwrap_or_else(|| {
            self.links.push((to, traffic));
            self.queues.push(Queue::default());
            self.links.len() - 1
        });
        let queue = &mut self.queues[at];
        let joins = batch::may_join(&frame.0);
        let is_reply = frame.is_reply();
        let changes_kind = queue.ends_with_reply != is_reply;
        queue.ends_with_reply = is_reply;
        // A driver queues more replies than other frames, and those must not use up that capacity.
        let must_part = changes_kind && io.queued_bytes(to) >= CONGESTED_BYTES;
        if (!joins || must_part || queue.batch.is_full())
            && let Some(earlier) = queue.take()
        {
            peers.send(to, traffic, earlier, io);
        }
        if !joins {
            peers.send(to, traffic, frame, io);
        } else if !queue.batch.is_empty() {
            queue.batch.push(&frame);
        } else if let Some(first) = queue.sole.take() {
            queue.batch.push(&first);
            queue.batch.push(&frame);
        } else {
            queue.sole = Some(frame);
        }
    }

    pub fn flush(&mut self, peers: &Peers, io: &mut dyn NodeIo) {
        for ((to, traffic), mut queue) in self.links.drain(..).zip(self.queues.drain(..)) {
            if let Some(frame) = queue.take() {
                peers.send(to, traffic, frame, io);
            }
        }
    }
}
