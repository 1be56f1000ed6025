//! The share of the write-ahead log that FIFO and causal topics use.
//!
//! A record begins with its order and kind. The protocol's checkpoints are small, so they are records too, and no file or manifest entry
//! is needed.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use keypact_ordering::broadcast::Record;
use keypact_protocol::{GroupId, Lsn, Wire};
use serde::{Deserialize, Serialize};

/// The delivery order of a topic. Totally ordered topics use a group instead of the journal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Order {
    Fifo,
    Causal,
    Total,
}

impl Order {
    pub const ALL: [Order; 3] = [Order::Fifo, Order::Causal, Order::Total];

    pub fn name(self) -> &'static str {
        ["fifo", "causal", "total"][self as usize]
    }

    pub fn parse(text: &[u8]) -> Option<Order> {
        Order::ALL.into_iter().find(|order| order.name().as_bytes().eq_ignore_ascii_case(text))
    }
}

/// The catalog never allocates this id.
pub const JOURNAL: GroupId = GroupId(u32::MAX as u64);

pub const RECORD: u8 = 0;
pub const CHECKPOINT: u8 = 1;
/// A message is kept for an absent node during this many compactions, each of which follows one more log segment.
const RETAINED_ROUNDS: usize = 2;

/// What the log held for one order.
#[derive(Default)]
pub struct Recovered {
    pub checkpoint: Option<Bytes>,
    pub records: VecDeque<(Lsn, Record)>,
}

/// Arrays are indexed by [`Order`].
#[derive(Default)]
pub struct Journal {
    recovered: [Recovered; 2],
    needed: [Option<Lsn>; 2],
    /// The end of the log at the latest compactions.
    rounds: [Lsn; RETAINED_ROUNDS],
    discard_before: Option<Lsn>,
}

impl Journal {
    pub fn replay(&mut self, lsn: Lsn, mut body: Bytes) -> Result<(), String> {
        let malformed = || String::from("a topic record cannot be decoded");
        let [order, kind] = body.try_get_u16().map_err(|_| malformed())?.to_be_bytes();
        let recovered = self.recovered.get_mut(usize::from(order)).ok_or_else(malformed)?;
        let mut body = Bytes::copy_from_slice(&body);
        match kind {
            RECORD => recovered.records.push_back((lsn, Record::decode(body).map_err(|_| malformed())?)),
            CHECKPOINT => {
                let needed = Lsn(body.try_get_u64().map_err(|_| malformed())?).min(lsn);
                recovered.records.drain(..recovered.records.partition_point(|(lsn, _)| *lsn < needed));
                recovered.checkpoint = Some(body);
                self.needed[usize::from(order)] = Some(needed);
            }
            _ => return Err(malformed()),
        }
        Ok(())
    }

    pub(crate) fn oldest_needed_lsn(&self) -> Option<Lsn> {
        self.needed.into_iter().flatten().min()
    }

    /// Asks both orders to release their old records.
    pub(crate) fn compact(&mut self, durable: Lsn) {
        self.discard_before = Some(std::mem::replace(&mut self.rounds[0], durable));
        self.rounds.rotate_left(1);
    }

    /// Asks both orders for a checkpoint. They keep the messages that an absent node lacks.
    pub(super) fn release_delivered(&mut self) {
        self.discard_before.get_or_insert(Lsn::ZERO);
    }

    pub fn take_compaction(&mut self) -> Option<Lsn> {
        self.discard_before.take()
    }

    pub fn is_used(&self, order: Order) -> bool {
        self.needed[order as usize].is_some()
    }

    /// Keeps the order's records from `lsn` on, unless it keeps some already.
    pub fn begin(&mut self, order: Order, lsn: Lsn) {
        self.needed[order as usize].get_or_insert(lsn);
    }

    pub fn release(&mut self, order: Order, before: Lsn) {
        self.needed[order as usize] = Some(before);
    }

    pub fn take_recovered(&mut self, order: Order) -> Recovered {
        std::mem::take(&mut self.recovered[order as usize])
    }
}
