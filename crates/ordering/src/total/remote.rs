//! Total order for senders that hold no replica of the log.
//!
//! A [`Submitter`] numbers its messages and resends them until they are confirmed. The log's state machine passes each item to its
//! [`SenderTable`], which accepts every message once and in its sender's order. [`Total`](super::Total) joins the same two parts in one member.

use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{DecodeError, NodeId, RequestId, Wire};

use super::Item;
use super::sender::Sender;
use super::sessions::{Session, Sessions, Verdict};

/// A sender's open session, and how many of its messages were accepted in all sessions.
pub type Progress = (u64, u64);

/// The replicated half: each sender's [`Progress`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SenderTable(Sessions);

impl SenderTable {
    /// Applies a committed item. Returns the answer for [`Submitter::confirm`], and the message if it is to be delivered.
    ///
    /// # Errors
    /// If `item` is not an encoded [`Item`]; nothing has changed then.
    pub fn apply(&mut self, item: Bytes) -> Result<(Progress, Option<Bytes>), DecodeError> {
        let (node, body) = match Item::decode(item)? {
            Item::Open { node, session, after } => {
                self.0.open(node, session, after);
                (node, None)
            }
            Item::Message { node, session, counter, body } => {
                (node, (self.0.take(node, session, counter) == Verdict::Next).then_some(body))
            }
        };
        Ok((self.0.get(node).map_or((0, 0), |known| (known.session, known.count)), body))
    }
}

impl Wire for SenderTable {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
    }

    fn decode(bytes: Bytes) -> Result<SenderTable, DecodeError> {
        Sessions::decode(bytes).map(SenderTable)
    }
}

/// The sender's half. It needs no storage: a restart opens a new session, which fences the old one.
#[derive(Debug)]
pub struct Submitter {
    node: NodeId,
    sender: Sender,
    /// The session that the table last reported for this node.
    reported: u64,
}

impl Submitter {
    /// A submitter for `node`, with no open session. `seed` must differ after every restart.
    #[must_use]
    pub fn new(node: NodeId, seed: u64) -> Submitter {
        Submitter { node, sender: Sender::new(node, seed), reported: 0 }
    }

    /// Queues a message. The caller bounds [`Submitter::unconfirmed`].
    pub fn push(&mut self, id: RequestId, body: Bytes) {
        self.sender.push(id, body);
    }

    /// The number of queued messages that the table has not confirmed yet.
    #[must_use]
    pub fn unconfirmed(&self) -> usize {
        self.sender.waiting()
    }

    /// The items to append to the log now, in order.
    pub fn take_items(&mut self) -> Vec<Bytes> {
        self.sender.due(self.node, self.reported, usize::MAX).into_iter().flatten().collect()
    }

    /// Makes [`Submitter::take_items`] return everything unconfirmed again.
    pub fn rewind(&mut self) {
        self.sender.rewind();
    }

    /// Handles a result of [`SenderTable::apply`], and returns the IDs of the messages that it confirms.
    /// Results may arrive in any order.
    pub fn confirm(&mut self, (session, count): Progress) -> Vec<RequestId> {
        if self.sender.is_session(self.node, session) {
            return self.sender.passed_over(Some(Session { session, count }));
        }
        if core::mem::replace(&mut self.reported, session) != session {
            self.sender.decided(false, None);
        }
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settle(submitter: &mut Submitter, table: &mut SenderTable) -> Vec<Bytes> {
        let mut delivered = Vec::new();
        for _ in 0..3 {
            for item in submitter.take_items() {
                let (progress, body) = table.apply(item).unwrap();
                submitter.confirm(progress);
                delivered.extend(body);
            }
        }
        assert_eq!(submitter.unconfirmed(), 0);
        delivered
    }

    #[test]
    fn lost_items_and_answers_cause_no_gap_and_no_duplicate() {
        let (mut submitter, mut table) = (Submitter::new(NodeId(1), 1), SenderTable::default());
        submitter.push(RequestId(0), "a".into());
        assert_eq!(settle(&mut submitter, &mut table), ["a"]);
        (1..).zip(["b", "c", "d"]).for_each(|(id, body)| submitter.push(RequestId(id), body.into()));
        let items = submitter.take_items();
        assert_eq!(table.apply(items[0].clone()).unwrap().1, Some("b".into()));
        assert_eq!(table.apply(items[2].clone()).unwrap().1, None);
        submitter.rewind();
        assert_eq!(settle(&mut submitter, &mut table), ["c", "d"]);

        submitter.push(RequestId(4), "late".into());
        let mut restarted = Submitter::new(NodeId(1), 2);
        restarted.push(RequestId(0), "e".into());
        assert_eq!(settle(&mut restarted, &mut table), ["e"]);
        assert_eq!(table.apply(submitter.take_items().remove(0)).unwrap().1, None);
    }
}
