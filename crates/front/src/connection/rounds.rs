//! Gathers the writes of clients that take turns with the node, so that they share one round of messages and syncs.
//!
//! A client that waits for each reply sends its next write just after it. Dispatched as they arrive, the writes of fifty such clients
//! cause many small commits. So a write stays in its connection's input until the other clients of the previous round have sent their
//! next command too, and then all are dispatched in one batch. To the node, it has merely arrived later.
//!
//! This covers scripts and keyspaces with several partitions, whose writes no single Raft group can count. A wait ends when no awaited
//! client has come for a moment. Gathering then pauses, four times as long after each further miss.

use keypact_coordination::internal::BatchBackoff;
use keypact_data::table::{self, Spec};
use keypact_data::{Command, Flags};
use keypact_node::SessionId;
use keypact_node::internal::NodeBug;

use super::registry::Clients;
use super::{Connection, Phase};

const MS: u64 = 1_000_000;
/// Fewer clients would save too little for the wait.
const CONNECTIONS_MIN: usize = 8;
/// A round of this many clients, or of this much input, amortizes its syncs. Further ones overlap it instead.
const CONNECTIONS_MAX: usize = 64;
const BYTES_MAX: usize = 32 << 10;
/// Nobody waits for a client whose writes are further apart.
const INTERVAL_MAX_NS: u64 = 25 * MS;
/// A wait ends when no awaited client has come for this long,
const GAP_MAX_NS: u64 = 2 * MS;
/// and after this long in any case.
const WAIT_MAX_NS: u64 = 8 * MS;
/// The pause after a first miss, and the longest one.
const PAUSE_MIN_NS: u64 = MS;
const PAUSE_MAX_NS: u64 = 1_000 * MS;

/// A connection's part in the rounds.
#[derive(Default)]
pub(crate) struct Membership {
    /// When it last sent a write that needed gathering. It is `None` if its last write did not.
    written_ns: Option<u64>,
    /// The epoch in which its next command is awaited.
    awaited_in: Option<u64>,
    /// Its write has waited, and must not wait again.
    is_released: bool,
}

/// A wait for the rest of a round.
struct Wait {
    began_ns: u64,
    /// When the last awaited client came.
    progress_ns: u64,
}

impl Wait {
    fn deadline_ns(&self) -> u64 {
        (self.progress_ns + GAP_MAX_NS).min(self.began_ns + WAIT_MAX_NS)
    }
}

#[derive(Default)]
pub(crate) struct Rounds {
    /// It rises after a miss, which forgets all awaited connections at once.
    epoch: u64,
    /// The number of connections that are awaited in this epoch.
    awaited: usize,
    /// The connections that have submitted a write in this batch, and whether it came soon after their previous one.
    writers: Vec<(SessionId, bool)>,
    /// The connections whose write waits. They count as scheduled, so nothing else reads or dispatches them.
    held: Vec<SessionId>,
    held_bytes: usize,
    /// It exists while `held` is not empty.
    wait: Option<Wait>,
    paused_until_ns: u64,
    backoff: BatchBackoff<PAUSE_MIN_NS, PAUSE_MAX_NS>,
}

#[inline]
fn is_write_or_script(spec: &Spec) -> bool {
    spec.is_write()
        || (spec.flags.contains(Flags::MAY_REPLICATE) && matches!(spec.name, "eval" | "evalsha" | "fcall"))
}

impl Connection {
    /// Whether it has nothing in progress, and its input begins with a write.
    fn begins_with_write(&self) -> bool {
        self.phase == Phase::Open
            && self.in_flight() == 0
            && self.held.is_none()
            && self.standing.deferred.is_none()
            && self.transaction.is_none()
            && self.input.upcoming_name().and_then(table::find).is_some_and(is_write_or_script)
    }
}

impl Rounds {
    /// Takes a scheduled connection whose turn has come. Returns whether it must wait for [`Rounds::release`].
    #[inline]
    pub(crate) fn hold(&mut self, connection: &mut Connection, now_ns: u64) -> bool {
        connection.membership.written_ns.is_some() && self.hold_member(connection, now_ns)
    }

    fn hold_member(&mut self, connection: &mut Connection, now_ns: u64) -> bool {
        if connection.membership.is_released {
            connection.membership.is_released = false;
            return false;
        }
        if connection.input.len() > 0 || connection.is_at_eof {
            self.stop_awaiting(&mut connection.membership, now_ns);
        }
        let must_wait = now_ns >= self.paused_until_ns
            && self.held.len() + 1 + self.awaited >= CONNECTIONS_MIN
            && connection.begins_with_write();
        if must_wait {
            self.held.push(connection.id);
            self.held_bytes += connection.input.len();
            self.wait.get_or_insert(Wait { began_ns: now_ns, progress_ns: now_ns });
        }
        must_wait
    }

    fn stop_awaiting(&mut self, membership: &mut Membership, now_ns: u64) {
        let awaited_in = membership.awaited_in.take();
        // A miss has reset the count, so it includes no connection of an earlier epoch.
        if awaited_in == Some(self.epoch) {
            self.awaited -= 1;
            if let Some(wait) = &mut self.wait {
                wait.progress_ns = now_ns;
            }
        }
    }

    /// Schedules the waiting connections ahead of all others, if their round is complete or overdue. Returns their number.
    #[inline]
    pub(crate) fn release(&mut self, clients: &mut Clients) -> usize {
        debug_assert_eq!(self.wait.is_some(), !self.held.is_empty(), "held writes have a deadline");
        let Some(wait) = &self.wait else { return 0 };
        let is_complete =
            self.awaited == 0 || self.held.len() >= CONNECTIONS_MAX || self.held_bytes >= BYTES_MAX;
        if is_complete {
            clients.statistics.counters.complete_rounds += 1;
            self.backoff.on_complete_batch();
        } else if clients.now_ns >= wait.deadline_ns() {
            clients.statistics.counters.overdue_rounds += 1;
            if NodeBug::RoundStrandsClient.is_planted() {
                self.held.pop();
            }
            let pause_ns = self.backoff.on_miss();
            self.paused_until_ns = clients.now_ns + pause_ns;
            self.epoch += 1;
            self.awaited = 0;
        } else {
            return 0;
        }
        self.wait = None;
        self.held_bytes = 0;
        let count = self.held.len();
        // Each goes to the front, so the reverse order keeps that of their arrival.
        for id in self.held.drain(..).rev() {
            if let Some(connection) = clients.get_mut(id) {
                connection.membership.is_released = true;
            }
            clients.scheduled.push_front(id);
        }
        count
    }

    /// Notes a command that goes to the node, from a connection with nothing else in flight. `needs_gathering` gets its database.
    #[inline]
    pub(crate) fn on_submitted(
        &mut self,
        connection: &mut Connection,
        command: &Command,
        now_ns: u64,
        needs_gathering: impl FnOnce(u8) -> bool,
    ) {
        if !is_write_or_script(command.spec()) {
            return;
        }
        self.stop_awaiting(&mut connection.membership, now_ns);
        let previous_ns = connection.membership.written_ns.take();
        if needs_gathering(connection.profile.database) {
            let is_frequent = previous_ns.is_some_and(|at_ns| now_ns <= at_ns + INTERVAL_MAX_NS);
            self.writers.push((connection.id, is_frequent));
        }
    }

    /// Follows the node's flush. The writers that it has not answered wait for a commit, and so form the next round.
    #[inline]
    pub(crate) fn end_batch(&mut self, clients: &mut Clients) {
        let now_ns = clients.now_ns;
        while let Some((id, is_frequent)) = self.writers.pop() {
            let Some(connection) = clients.get_mut(id).filter(|it| it.in_flight() > 0) else { continue };
            connection.membership.written_ns = Some(now_ns);
            if is_frequent && connection.membership.awaited_in != Some(self.epoch) {
                connection.membership.awaited_in = Some(self.epoch);
                self.awaited += 1;
            }
        }
    }

    #[inline]
    pub(crate) fn held_count(&self) -> usize {
        self.held.len()
    }

    /// While writes wait, the number of clients that they wait for.
    #[inline]
    pub(crate) fn missing_count(&self) -> Option<usize> {
        self.wait.as_ref().map(|_| self.awaited.min(CONNECTIONS_MAX.saturating_sub(self.held.len())))
    }

    /// When the wait is overdue.
    #[inline]
    pub(crate) fn wake_at_ns(&self) -> u64 {
        self.wait.as_ref().map_or(u64::MAX, Wait::deadline_ns)
    }
}

#[cfg(test)]
mod tests;
