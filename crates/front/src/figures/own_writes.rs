//! Holds `INFO` back until this node's replicas have applied the connection's writes, so that its key counts include them.
//!
//! A follower learns of a commit after the reply has passed through it.

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_node::internal::sorted::SortedMap;

use super::info::shows_keyspace;
use crate::host::Host;

/// `INFO` must also work at a node that lags or is cut off.
const WAIT_MAX_NS: u64 = 1_000_000_000;

/// The connections whose `INFO` is held.
#[derive(Default)]
pub(crate) struct OwnWrites {
    waits: SortedMap<SessionId, Wait>,
}

enum Wait {
    /// It ends at this time at the latest.
    Until(u64),
    /// The connection has been scheduled, and its `INFO` must not wait again.
    Over,
}

impl OwnWrites {
    /// Whether a command must be held. The connection has nothing in flight.
    pub(crate) fn must_wait(&mut self, host: &Host, id: SessionId, command: &Command) -> bool {
        if command.spec().name != "info" || !shows_keyspace(command) {
            return false;
        }
        let until_ns = match self.waits.remove(&id) {
            Some(Wait::Over) => return false,
            Some(Wait::Until(until_ns)) => until_ns,
            None => host.context.now_ns + WAIT_MAX_NS,
        };
        if is_over(host, id, until_ns) {
            return false;
        }
        self.waits.insert(id, Wait::Until(until_ns));
        true
    }

    /// Schedules the connections whose wait is over. Runs once a batch, and the node's timers cause one at least every 50 ms.
    #[inline]
    pub(crate) fn poll(&mut self, host: &mut Host) {
        if !self.waits.is_empty() {
            self.waits.retain(|id, wait| {
                if let Wait::Until(until_ns) = *wait
                    && is_over(host, *id, until_ns)
                {
                    *wait = Wait::Over;
                    host.world.clients.schedule(*id);
                }
                host.world.clients.get(*id).is_some()
            });
        }
    }
}

fn is_over(host: &Host, id: SessionId, until_ns: u64) -> bool {
    host.context.now_ns >= until_ns || host.node.replicas().has_applied_writes_of(id)
}
