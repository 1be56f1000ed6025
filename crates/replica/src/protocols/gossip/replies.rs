//! Replies that wait for the local disk or for peers' acknowledgements.

use std::collections::{BTreeMap, VecDeque};

use keypact_protocol::{Lsn, Reply, RequestId};
use keypact_resp::Value;

use crate::protocols::adapter::Effects;

#[derive(Debug, Default)]
pub(super) struct Replies {
    /// The last local write that must be durable before anyone sees it, until it is. Peers' writes are durable at their source.
    unsynced: Option<Lsn>,
    awaiting_sync: VecDeque<(Lsn, RequestId, Value)>,
    awaiting_acks: BTreeMap<RequestId, Value>,
}

impl Replies {
    /// Holds later replies until this record is durable.
    pub(super) fn require_sync(&mut self, lsn: Lsn) {
        self.unsynced = Some(lsn);
    }

    pub(super) fn answer(&mut self, id: RequestId, value: Value, fx: &mut Effects<'_>) {
        match self.unsynced {
            Some(lsn) => self.awaiting_sync.push_back((lsn, id, value)),
            None => fx.answer(id, value),
        }
    }

    pub(super) fn answer_after_acks(&mut self, id: RequestId, value: Value) {
        self.awaiting_acks.insert(id, value);
    }

    pub(super) fn synced(&mut self, durable: Lsn, fx: &mut Effects<'_>) {
        self.unsynced.take_if(|lsn| *lsn <= durable);
        let ready = self.awaiting_sync.partition_point(|(lsn, ..)| *lsn <= durable);
        self.awaiting_sync.drain(..ready).for_each(|(_, id, value)| fx.answer(id, value));
    }

    /// Turns the protocol's acknowledgements and timeouts into answers.
    pub(super) fn collect(&mut self, fx: &mut Effects<'_>) {
        for id in
            std::mem::take(&mut fx.output.deliveries).into_iter().filter_map(|delivery| delivery.request)
        {
            fx.answer(id, self.awaiting_acks.remove(&id).expect("only waiting writes are acknowledged"));
        }
        for reply in std::mem::take(&mut fx.output.replies) {
            let Reply::Uncertain { id } = reply else { unreachable!("the protocol is given no requests") };
            self.awaiting_acks.remove(&id);
            let text = "the write was applied at one replica, but too few others acknowledged it in time";
            fx.answer(id, Value::error("UNCERTAIN", text));
        }
    }
}
