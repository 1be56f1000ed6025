//! Drops the waiting commands of clients that have left.
//!
//! TCP does not show whether a client has closed its connection or only finished sending, and one that sends and closes expects its commands
//! to run. Any pipeline waits briefly for its share or for memory. Such a wait is therefore abandoned only if the client hangs up well
//! after it began, as after a timeout, or if it goes on for long. Commands that have started are still answered, except queries.

use keypact_node::SessionId;

use super::Connection;
use super::registry::Clients;

const MS: u64 = 1_000_000;

/// What a connection waits for, apart from a quota or a pause.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    Share,
    Memory,
    Queries,
    Catalog,
}

impl Wait {
    fn of(connection: &Connection) -> Option<Wait> {
        if connection.awaits_only_queries() {
            Some(Wait::Queries)
        } else if connection.standing.is_queued {
            Some(Wait::Share)
        } else if connection.awaits_turn() || connection.paused_since_ns.is_some() {
            Some(Wait::Memory)
        } else {
            None
        }
    }

    /// A client that hangs up after it has waited for this long has given up.
    fn timeout_ns(self) -> u64 {
        if self == Wait::Queries { 100 * MS } else { 400 * MS }
    }

    /// One that has hung up earlier may wait for this long.
    fn patience_ns(self, stall_ns: u64) -> u64 {
        match self {
            Wait::Queries => 1_000 * MS,
            Wait::Share | Wait::Catalog => stall_ns.min(5_000 * MS),
            Wait::Memory => stall_ns,
        }
    }
}

/// Whether a client is still there.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    Connected,
    /// It sends no more, and may or may not await its replies.
    HungUp,
    GaveUp,
}

impl Connection {
    fn waited_ns(&self, now_ns: u64) -> u64 {
        now_ns.saturating_sub(self.paused_since_ns.unwrap_or(self.active_ns))
    }

    /// The client has closed its side, perhaps behind input that is not read yet. The connection must then be scheduled.
    #[cold]
    pub(super) fn note_hang_up(&mut self, now_ns: u64) {
        if self.presence != Presence::Connected {
            return;
        }
        self.presence = Presence::HungUp;
        if Wait::of(self).is_some_and(|wait| self.waited_ns(now_ns) >= wait.timeout_ns()) {
            self.abandon();
        }
    }

    pub(crate) fn abandon(&mut self) {
        self.presence = Presence::GaveUp;
        self.close_after_replies();
    }
}

impl Clients {
    /// Abandons a wait that has gone on for too long after its client hung up.
    pub(crate) fn expire_wait(&mut self, id: SessionId, stall_ms: u64, now_ns: u64) {
        let for_catalog = self.awaiting_catalog.contains_key(&id).then_some(Wait::Catalog);
        let Some(connection) = self.get_mut(id).filter(|c| c.presence != Presence::Connected) else { return };
        let Some(wait) = Wait::of(connection).or(for_catalog) else { return };
        if connection.waited_ns(now_ns) >= wait.patience_ns(stall_ms.saturating_mul(MS)) {
            connection.abandon();
            self.schedule(id);
        }
    }
}
