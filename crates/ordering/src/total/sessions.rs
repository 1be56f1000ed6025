//! The session table: each node's open session and message count. It is a function of the log, so it is equal
//! on all members at each index.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;
use keypact_protocol::{DecodeError, NodeId, Plant, Wire, planted};

use super::config::SENDERS_MAX;
use super::message::take_sender;
use crate::clock::{COUNTER_MAX, varint};
use crate::envelope::expect_end;

/// A node's entry in the session table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Session {
    /// The ID of the open session.
    pub(super) session: u64,
    /// The number of the node's messages delivered, across all its sessions.
    pub(super) count: u64,
}

/// The table's decision about a committed message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// The message is its sender's next, and is delivered.
    Next,
    /// The message was already delivered.
    Duplicate,
    /// An earlier message is missing. The sender resubmits both.
    Gap,
    /// The message's session is not open.
    Closed,
}

/// The session table, with an entry for every node that ever broadcast.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Sessions {
    open: BTreeMap<NodeId, Session>,
}

impl Sessions {
    pub(super) fn get(&self, node: NodeId) -> Option<Session> {
        self.open.get(&node).copied()
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    /// Opens `session` if the node's current session is `after` and the table has capacity. Returns whether
    /// `session` is now open.
    pub(super) fn open(&mut self, node: NodeId, session: u64, after: u64) -> bool {
        assert!(session > 0, "session IDs are nonzero");
        let known = self.get(node);
        let present = known.map_or(0, |known| known.session);
        let is_late = present != after && !planted(Plant::LateOpeningTaken);
        if is_late || (known.is_none() && self.open.len() >= SENDERS_MAX) {
            return present == session;
        }
        let count = known.map_or(0, |known| known.count);
        self.open.insert(node, Session { session, count });
        assert!(self.open.len() <= SENDERS_MAX, "the session table is bounded");
        true
    }

    /// Judges a committed message, and counts it if it is its sender's next.
    pub(super) fn take(&mut self, node: NodeId, session: u64, counter: u64) -> Verdict {
        assert!(counter > 0 && counter <= COUNTER_MAX, "the decoder checked the sequence number");
        let Some(known) = self.open.get_mut(&node).filter(|known| known.session == session) else {
            return Verdict::Closed;
        };
        if counter == known.count + 1 {
            known.count = counter;
            return Verdict::Next;
        }
        if counter > known.count {
            return Verdict::Gap;
        }
        if planted(Plant::SubmittedTwiceDelivered) { Verdict::Next } else { Verdict::Duplicate }
    }

    pub(super) fn to_bytes(&self) -> Bytes {
        let mut out = Vec::new();
        self.encode(&mut out);
        Bytes::from(out)
    }
}

impl Wire for Sessions {
    fn encode(&self, out: &mut Vec<u8>) {
        varint::put(self.open.len() as u64, out);
        for (node, Session { session, count }) in &self.open {
            [node.0, *session, *count].into_iter().for_each(|number| varint::put(number, out));
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Sessions, DecodeError> {
        let count = varint::take_count(&mut bytes, 3)?;
        if count > SENDERS_MAX {
            return Err(DecodeError::new("at most 1,024 senders"));
        }
        let mut open = BTreeMap::new();
        for _ in 0..count {
            let node = take_sender(&mut bytes)?;
            let (session, count) = (varint::take(&mut bytes)?, varint::take(&mut bytes)?);
            if session == 0 || count > COUNTER_MAX {
                return Err(DecodeError::new("a session above 0, and a count below 2^63"));
            }
            if open.last_key_value().is_some_and(|(last, _)| *last >= node) {
                return Err(DecodeError::new("senders in order"));
            }
            open.insert(node, Session { session, count });
        }
        expect_end(&bytes)?;
        Ok(Sessions { open })
    }
}
