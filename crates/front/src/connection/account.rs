//! Counts the memory that each connection holds, in the server and in the node. `intake/budget.rs` keeps the sum within its limit.

use super::Connection;
use super::registry::Clients;

/// The memory of one connection, or of all. Sizes are in bytes.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Usage {
    /// Unparsed input and unsent replies.
    pub(crate) buffered: usize,
    /// What outlasts a command: a transaction, watched keys, subscriptions, tracked prefixes and names.
    pub(crate) state: usize,
    /// What the buffers take beyond their contents.
    pub(super) spare: usize,
    /// The part of these three that belongs to anonymous connections.
    pub(crate) anonymous: usize,
    /// The expected size of large replies that do not exist yet.
    pub(super) reserved: usize,
}

impl Usage {
    #[inline]
    pub(crate) fn held(&self) -> usize {
        self.buffered + self.state + self.spare
    }

    #[inline]
    pub(super) fn replace(&mut self, old: &Usage, new: &Usage) {
        self.buffered = self.buffered - old.buffered + new.buffered;
        self.state = self.state - old.state + new.state;
        self.spare = self.spare - old.spare + new.spare;
        self.anonymous = self.anonymous - old.anonymous + new.anonymous;
        self.reserved = self.reserved - old.reserved + new.reserved;
    }
}

impl Connection {
    /// Whether it has not authenticated, or came through the Sentinel port, which may need no password.
    #[inline]
    pub(crate) fn is_anonymous(&self) -> bool {
        self.profile.account.is_none() || self.profile.sentinel.is_some()
    }

    /// Updates this connection's part of `total`.
    #[inline]
    pub(super) fn account(&mut self, total: &mut Usage) {
        let transport = self.transport.memory();
        let mut usage = Usage {
            buffered: self.input.len() + self.output_bytes() + transport.in_transit,
            state: self.state_bytes(),
            spare: self.input.overhead_bytes()
                + self.output.overhead_bytes()
                + self.slots_bytes()
                + transport.spare,
            anonymous: 0,
            reserved: self.reservations.settle(self.answered()),
        };
        if self.is_anonymous() {
            usage.anonymous = usage.held();
        }
        total.replace(&self.usage, &usage);
        self.usage = usage;
    }

    #[inline]
    pub(crate) fn state_bytes(&self) -> usize {
        let names = self.profile.name.len() + self.library_name.len() + self.library_version.len();
        names
            + self.session_bytes
            + self.invalidations.bytes()
            + self.held.as_ref().map_or(0, |command| command.arguments().buffer.len())
            + self.standing.deferred.as_ref().map_or(0, |command| command.arguments().buffer.len())
            + self.transaction.as_ref().map_or(0, |transaction| transaction.step_bytes)
            + self.rdb_transfer.as_ref().map_or(0, |transfer| transfer.unsent_bytes())
    }

    /// What the client has sent, and the node must keep for as long as the client likes.
    pub(crate) fn retained_bytes(&self) -> usize {
        let blocked = if self.is_in_blocking_command() { self.in_flight_bytes() } else { 0 };
        self.input.len() + self.usage.state + blocked
    }
}

impl Clients {
    /// Asserts that the totals count exactly the open connections. O(connections).
    pub fn assert_invariants(&self) {
        let mut usage = Usage::default();
        for connection in self.iter() {
            usage.replace(&Usage::default(), &connection.usage);
        }
        assert_eq!(self.usage, usage, "only open connections hold memory");
        let in_flight_bytes: usize = self.iter().map(Connection::in_flight_bytes).sum();
        assert_eq!(self.in_flight_bytes, in_flight_bytes, "only open connections have commands in flight");
    }

    /// What all connections hold, as of each one's last turn.
    #[inline]
    pub(crate) fn used_bytes(&self) -> usize {
        self.usage.held() + self.in_flight_bytes
    }
}
