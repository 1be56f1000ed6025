//! Reserves memory for a large reply before its command runs, and holds the command back while there is none.
//!
//! The limit on one connection's output does not help when many connections each read a large value once. Waiting at the client's node
//! also bounds what the leader builds and queues for that node. A reply's size is known from the last time that the same command ran here,
//! or estimated from a local replica.

use std::collections::VecDeque;

use keypact_data::{Command, Flags};
use keypact_node::internal::sorted::SortedMap;
use keypact_node::{Node, SessionId};

use super::classes::Class;
use super::registry::Clients;
use super::{Connection, Phase};

/// A smaller reply needs no reservation.
pub(super) const LARGE_BYTES: usize = 1 << 20;
/// So many commands of up to this length are remembered, each for this long after its last large reply.
const KNOWN_MAX: usize = 256;
const KNOWN_COMMAND_BYTES: usize = 4 << 10;
const KNOWN_NS: u64 = 10_000_000_000;

/// One connection's reservations.
#[derive(Default)]
pub(crate) struct Reservations {
    /// The numbers of commands, in ascending order, with the bytes for their replies.
    granted: VecDeque<(u64, usize)>,
    /// Its held command waits for a reservation.
    pub(crate) is_waiting: bool,
}

impl Reservations {
    /// Releases those of the first `answered` commands, and returns the bytes of the rest.
    #[inline]
    pub(super) fn settle(&mut self, answered: u64) -> usize {
        if self.granted.is_empty() {
            return 0;
        }
        self.granted.retain(|(seq, _)| *seq >= answered);
        self.granted.iter().map(|(_, bytes)| bytes).sum()
    }
}

impl Connection {
    pub(crate) fn next_seq(&self) -> u64 {
        self.answered() + self.in_flight() as u64
    }

    /// Whether memory is reserved for the reply to its next command.
    pub(super) fn has_reservation(&self) -> bool {
        self.reservations.granted.back().is_some_and(|(seq, _)| *seq == self.next_seq())
    }

    /// Gives that memory back. The command asks again when it is dispatched next.
    #[cold]
    pub(crate) fn cancel_reservation(&mut self) {
        if self.has_reservation() {
            self.reservations.granted.pop_back();
        }
    }
}

/// The last large reply to a command.
struct KnownReply {
    /// The memory that it took.
    bytes: usize,
    forget_at_ns: u64,
}

#[derive(Default)]
pub(crate) struct LargeReplies {
    /// What all clients may hold.
    limit_bytes: usize,
    /// In order of arrival, with the bytes that each asks for. May name closed connections.
    waiting: VecDeque<(SessionId, usize)>,
    /// By the command in RESP.
    known: SortedMap<Box<[u8]>, KnownReply>,
    next_expiry_ns: u64,
}

impl LargeReplies {
    #[inline]
    pub(crate) fn begin_batch(&mut self, limit_bytes: usize, now_ns: u64) {
        self.limit_bytes = limit_bytes;
        if !self.known.is_empty() && now_ns >= self.next_expiry_ns {
            self.known.retain(|_, reply| reply.forget_at_ns > now_ns);
            self.next_expiry_ns = now_ns + KNOWN_NS / 10;
        }
    }

    /// Remembers that a command had a large reply of this length.
    #[cold]
    pub(super) fn learn(&mut self, command: &[u8], reply_bytes: usize, now_ns: u64) {
        if command.len() <= KNOWN_COMMAND_BYTES
            && (self.known.len() < KNOWN_MAX || self.known.contains_key(command))
        {
            // A forwarded reply exists twice while it is decoded.
            let reply = KnownReply { bytes: 2 * reply_bytes, forget_at_ns: now_ns + KNOWN_NS };
            self.known.insert(command.into(), reply);
        }
    }

    /// Whether a command's reply can be expected to be large at all.
    #[inline]
    pub(crate) fn concerns(&self, class: Class) -> bool {
        class == Class::Data || (!self.known.is_empty() && class == Class::Fast)
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The free memory that the first waiting command needs.
    #[inline]
    pub(crate) fn needed_bytes(&self) -> usize {
        self.waiting.front().map_or(0, |(_, bytes)| self.required(*bytes))
    }

    /// A reply may be larger than the whole limit. It then runs once a quarter is free, and nothing large runs beside it.
    fn required(&self, bytes: usize) -> usize {
        bytes.min(self.limit_bytes / 4)
    }
}

impl Clients {
    /// Whether the connection's next command may run. If not, the caller holds it, and the connection is scheduled when it may.
    pub(crate) fn reserve_reply(
        &mut self,
        id: SessionId,
        command: &Command,
        class: Class,
        node: &Node,
    ) -> bool {
        let known = self.large_replies.known.get(&command.arguments().buffer[..]).map(|reply| reply.bytes);
        let connection = self.current(id);
        if connection.has_reservation() {
            return true;
        }
        let is_estimated = class == Class::Data && command.spec().flags.contains(Flags::READONLY);
        let mut bytes = match known {
            Some(bytes) => bytes,
            None if is_estimated => node.replicas().expected_reply_bytes(connection.next_database(), command),
            None => 0,
        };
        if let Some(transaction) = &mut connection.transaction {
            // The replies of queued commands come with that of `EXEC`, which reserves for them all.
            if class != Class::Exec {
                transaction.reply_bytes = transaction.reply_bytes.saturating_add(bytes);
                return true;
            }
            bytes = transaction.reply_bytes;
        }
        bytes < LARGE_BYTES || self.request_reservation(id, bytes)
    }

    /// Returns whether it is granted at once.
    pub(super) fn request_reservation(&mut self, id: SessionId, bytes: usize) -> bool {
        let is_granted = !self.large_replies.has_waiters() && self.has_memory_for(bytes);
        if is_granted {
            self.grant(id, bytes);
        } else {
            self.current(id).reservations.is_waiting = true;
            self.large_replies.waiting.push_back((id, bytes));
        }
        is_granted
    }

    fn has_memory_for(&self, bytes: usize) -> bool {
        let replies = &self.large_replies;
        self.used_bytes() + self.usage.reserved + replies.required(bytes) <= replies.limit_bytes
    }

    pub(crate) fn can_admit_read(&self) -> bool {
        self.large_replies.waiting.front().is_some_and(|(_, bytes)| self.has_memory_for(*bytes))
    }

    fn grant(&mut self, id: SessionId, bytes: usize) {
        let Some(connection) = self.get_mut(id) else { return };
        connection.reservations.is_waiting = false;
        // A connection that is closing has dropped the command.
        if connection.phase != Phase::Closing {
            connection.reservations.granted.push_back((connection.next_seq(), bytes));
        }
        self.account(id);
    }

    /// Lets the waiting commands run for which there is memory now. Returns whether there were any.
    #[inline]
    pub(crate) fn admit_waiting_reads(&mut self) -> bool {
        let count = self.large_replies.waiting.len();
        while let Some(&(id, bytes)) = self.large_replies.waiting.front()
            && (self.get(id).is_none() || self.has_memory_for(bytes))
        {
            self.admit_first_read();
        }
        self.large_replies.waiting.len() < count
    }

    /// Lets the first waiting command run, whether or not there is memory.
    pub(crate) fn admit_first_read(&mut self) {
        if let Some((id, bytes)) = self.large_replies.waiting.pop_front() {
            self.grant(id, bytes);
            self.schedule(id);
        }
    }
}
