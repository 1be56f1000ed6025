//! This node's unanswered publishes, gathered into batches.
//!
//! A publish is answered once its batch is durable and every live node has reported its receivers. That also keeps publishers from
//! outrunning the slowest live node. Distant nodes are not awaited, and their receivers are taken from the census.

use std::collections::VecDeque;

use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_router::replica::Order;
use keypact_shared::interpreters::SubscriptionKind as Kind;
use keypact_shared::peers::inquiry::{Ids, Inquiry};
use keypact_support::sorted::{SortedMap, SortedSet};

use super::wire::{Batch, put_part};
use super::{batch_bytes, deadline_ns, is_alive, live_peers, takes_broadcasts};
use crate::command::{Caller, Completion};
use crate::pubsub::census::Census;
use crate::pubsub::{ANSWER_NS, distance};

/// Further publishes of an order wait while this much is unanswered.
const PENDING_BYTES: usize = 4 << 20;

struct Pending {
    order: Order,
    publisher: NodeId,
    /// Each message's publisher and receivers so far.
    callers: Vec<(Caller, u32)>,
    bytes: usize,
    inquiry: Inquiry,
    /// The live nodes that are too distant to be awaited.
    distant: Vec<NodeId>,
    is_durable: bool,
    /// Only this gateway is known to have it, and a gateway's disk does not outlast its process.
    needs_copy: bool,
}

/// Arrays are indexed by [`Order`].
#[derive(Default)]
pub(super) struct Publishes {
    pending: SortedMap<u64, Pending>,
    /// Batches that their protocol has not taken yet.
    unsent: [VecDeque<(u64, Vec<u8>)>; 3],
    bytes: [usize; 3],
    ids: Ids,
    /// Nodes that missed a deadline. They are not awaited until they send another receipt.
    silent: [SortedSet<NodeId>; 3],
    done: Vec<Completion>,
}

impl Publishes {
    pub(super) fn has_room(&self, order: Order) -> bool {
        self.bytes[order as usize] < PENDING_BYTES
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn unanswered(&self, order: Order) -> usize {
        self.pending.values().filter(|batch| batch.order == order).map(|batch| batch.callers.len()).sum()
    }

    pub(super) fn add(
        &mut self,
        cx: &Services<'_>,
        census: &Census,
        order: Order,
        caller: Caller,
        publish: &Command,
    ) {
        let unsent = &mut self.unsent[order as usize];
        if unsent.back().is_none_or(|(_, bytes)| bytes.len() + publish.encoded_len() > batch_bytes(cx)) {
            // The boot id keeps receipts for batches from before a restart apart.
            let id = (cx.boot_id() >> 1) + self.ids.allocate();
            unsent.push_back((id, Batch::header(cx.id(), id)));
            let mut awaited = live_peers(cx);
            let distant = awaited.extract_if(.., |node| !distance::is_awaited(cx, *node)).collect();
            awaited.push(cx.id());
            awaited.retain(|node| !self.silent[order as usize].contains(node));
            awaited.retain(|node| order == Order::Total || takes_broadcasts(cx, *node));
            let inquiry = Inquiry::new(awaited, deadline_ns(cx));
            let needs_copy = cx.options().gateway && order != Order::Total;
            let batch = Pending {
                order,
                publisher: cx.id(),
                callers: Vec::new(),
                bytes: 0,
                inquiry,
                distant,
                is_durable: false,
                needs_copy,
            };
            self.pending.insert(id, batch);
        }
        let (id, bytes) = unsent.back_mut().expect("a batch is open");
        publish.arguments().iter().skip(1).for_each(|part| put_part(bytes, part));
        let batch = self.pending.get_mut(id).expect("an unsent batch is pending");
        let channel = publish.argument(1).unwrap_or_default();
        batch.callers.push((caller, census.receivers(&batch.distant, Kind::Channel, channel)));
        self.bytes[order as usize] += bytes.len() - batch.bytes;
        batch.bytes = bytes.len();
    }

    pub(super) fn take_batch(&mut self, order: Order) -> Option<(u64, Vec<u8>)> {
        self.unsent[order as usize].pop_front()
    }

    pub(super) fn take_completions(&mut self) -> Vec<Completion> {
        std::mem::take(&mut self.done)
    }

    pub(super) fn committed(&mut self, id: u64, now_ns: u64) {
        let Some(batch) = self.pending.get_mut(&id) else { return };
        if !batch.is_durable {
            batch.is_durable = true;
            batch.inquiry.deadline_ns = now_ns + ANSWER_NS;
        }
        if batch.inquiry.is_complete() {
            self.finish(id, None);
        }
    }

    /// Only durable batches are delivered, so a receipt confirms its batch.
    pub(super) fn receipt(&mut self, from: NodeId, order: Order, id: u64, counts: &[u32], now_ns: u64) {
        self.silent[order as usize].remove(&from);
        let Some(batch) = self.pending.get_mut(&id) else { return };
        if batch.inquiry.accept(from) {
            batch.needs_copy &= from == batch.publisher;
            batch
                .callers
                .iter_mut()
                .zip(counts)
                .for_each(|((_, sum), count)| *sum = sum.saturating_add(*count));
        }
        self.committed(id, now_ns);
    }

    pub(super) fn refuse(&mut self, id: u64) {
        self.finish(
            id,
            Some(Value::error(
                "ERR",
                "topics support 4096 data directories in a cluster's lifetime; nothing was published",
            )),
        );
    }

    /// Enforces deadlines, and stops waiting for nodes that are down.
    pub(super) fn sweep(&mut self, cx: &Services<'_>) {
        let mut ended = Vec::new();
        for (&id, batch) in &mut self.pending {
            let silent = &mut self.silent[batch.order as usize];
            let unsent = &mut self.unsent[batch.order as usize];
            let is_late = batch.inquiry.is_overdue(cx.now_ns());
            if is_late && batch.is_durable {
                silent.extend(batch.inquiry.awaited());
            }
            batch.inquiry.retain(|node| is_alive(cx, node) && !silent.contains(&node));
            if batch.is_durable && batch.inquiry.is_complete() {
                ended.push((id, None));
            } else if is_late && unsent.front().is_some_and(|(first, _)| *first == id) {
                unsent.pop_front();
                let reason =
                    "NOQUORUM the log of total-order topics has no leader; nothing was published; try again";
                ended.push((id, Some(Value::error("CLUSTERDOWN", reason))));
            } else if is_late {
                let reason = "the message did not commit in time; it may still be delivered";
                ended.push((id, Some(Value::error("UNCERTAIN", reason))));
            }
        }
        ended.into_iter().for_each(|(id, error)| self.finish(id, error));
    }

    fn finish(&mut self, id: u64, error: Option<Value>) {
        let Some(batch) = self.pending.remove(&id) else { return };
        self.bytes[batch.order as usize] -= batch.bytes;
        assert!(batch.is_durable || error.is_some(), "only a durable batch is acknowledged");
        assert!(!self.pending.is_empty() || self.bytes == [0; 3], "only pending batches take up room");
        let reason = "no other node has confirmed the message; it may still be delivered";
        let error = error.or_else(|| batch.needs_copy.then(|| Value::error("UNCERTAIN", reason)));
        let reply = |count: u32| error.clone().unwrap_or(Value::Integer(count.into()));
        self.done.extend(batch.callers.into_iter().map(|(caller, count)| (caller, reply(count))));
    }
}
