//! The leader's filter on submissions: it proposes each sender's next message once. The session table would
//! discard the rest anyway, but senders resubmit when the log is slow, and that must not slow it further.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::NodeId;

use super::sessions::Sessions;

/// Identifies a message by its sender, session and sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct MessageId {
    node: NodeId,
    session: u64,
    counter: u64,
}

/// What this member has proposed since it became the leader.
#[derive(Debug)]
pub(super) struct Admission {
    /// Each sender's session and the last of its messages that was proposed.
    proposed: BTreeMap<NodeId, (u64, u64)>,
    /// Each sender's request to open a session that is in flight: the new session and the one it replaces.
    opening: BTreeMap<NodeId, (u64, u64)>,
    /// Messages that arrived before an earlier one of their sender.
    early: BTreeMap<MessageId, Bytes>,
    early_max: usize,
}

/// The leader's decision about a submitted message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Admitted {
    /// The message is its sender's next, and should be proposed.
    Next,
    /// The message was already delivered or proposed, or its session is not open.
    Dropped,
    /// An earlier message of its sender has not arrived yet.
    Early,
}

impl Admission {
    pub(super) fn new(early_max: usize) -> Admission {
        Admission { proposed: BTreeMap::new(), opening: BTreeMap::new(), early: BTreeMap::new(), early_max }
    }

    /// Forgets all proposals, because this member lost leadership or does not know their outcome.
    pub(super) fn clear(&mut self) {
        self.proposed.clear();
        self.opening.clear();
        self.early.clear();
        assert!(self.proposed.is_empty(), "only the session table remains");
    }

    /// Whether this request to open a session is not already in flight.
    pub(super) fn admits_open(&self, node: NodeId, session: u64, after: u64) -> bool {
        self.opening.get(&node) != Some(&(session, after))
    }

    /// Records that a request to open a session was proposed.
    pub(super) fn opening(&mut self, node: NodeId, session: u64, after: u64) {
        self.opening.insert(node, (session, after));
    }

    /// The last sequence number of a session that was delivered or proposed; `None` if the session is not
    /// open.
    fn reached(&self, sessions: &Sessions, node: NodeId, session: u64) -> Option<u64> {
        let known = sessions.get(node).filter(|known| known.session == session)?;
        let proposed = self.proposed.get(&node).filter(|(of, _)| *of == session);
        Some(proposed.map_or(known.count, |(_, counter)| known.count.max(*counter)))
    }

    /// Decides what to do with a submitted message. An early one is buffered if there is capacity.
    pub(super) fn judge(
        &mut self,
        sessions: &Sessions,
        (node, session, counter): (NodeId, u64, u64),
        item: &Bytes,
    ) -> Admitted {
        match self.reached(sessions, node, session) {
            Some(reached) if counter == reached + 1 => Admitted::Next,
            Some(reached) if counter > reached => {
                if self.early.len() < self.early_max {
                    self.early.insert(MessageId { node, session, counter }, item.clone());
                }
                assert!(self.early.len() <= self.early_max, "the reorder buffer is bounded");
                Admitted::Early
            }
            _ => Admitted::Dropped,
        }
    }

    /// Whether a message is not yet recorded as proposed or delivered. The log may deliver it during the
    /// proposal itself.
    pub(super) fn is_behind(&self, sessions: &Sessions, node: NodeId, session: u64, counter: u64) -> bool {
        self.reached(sessions, node, session).is_some_and(|reached| reached < counter)
    }

    /// Records that a message was proposed.
    pub(super) fn proposed(&mut self, node: NodeId, session: u64, counter: u64) {
        let before = self.proposed.insert(node, (session, counter));
        assert!(
            before.is_none_or(|(of, last)| of != session || last < counter),
            "a message is proposed once"
        );
    }

    /// Drops a node's buffered messages that can never be proposed, because they precede `next` or belong to
    /// another session. O(the node's buffered messages).
    fn drop_late(&mut self, node: NodeId, session: u64, next: u64) {
        let all = MessageId { node, session: 0, counter: 0 }..=MessageId {
            node,
            session: u64::MAX,
            counter: u64::MAX,
        };
        let late = self.early.range(all).map(|(name, _)| *name);
        let late: Vec<MessageId> =
            late.filter(|name| name.session != session || name.counter < next).collect();
        late.iter().for_each(|name| drop(self.early.remove(name)));
    }

    /// Removes and returns the session's next message, if it is buffered.
    pub(super) fn take_next(
        &mut self,
        sessions: &Sessions,
        node: NodeId,
        session: u64,
    ) -> Option<(u64, Bytes)> {
        let counter = self.reached(sessions, node, session)? + 1;
        assert!(counter > 0, "sequence numbers start at 1");
        self.drop_late(node, session, counter);
        self.early.remove(&MessageId { node, session, counter }).map(|item| (counter, item))
    }
}
