//! When the test has sent scripts inside `MULTI`. If such a transaction spans partitions, it locks the whole of the script's partition.

use std::collections::{BTreeMap, BTreeSet};

use keypact_data::{Command, Family};

use super::requests::prefix_of;
use crate::cluster::deliveries::ConnectionId;

#[derive(Default)]
pub(in crate::cluster::swarm) struct ScriptLocks {
    /// The connections that are queuing a transaction.
    queuing: BTreeSet<ConnectionId>,
    /// By the prefix of its keys, when the last such script arrived.
    arrived_ns: BTreeMap<String, u64>,
}

impl ScriptLocks {
    pub(super) fn note(&mut self, connection: ConnectionId, command: &Command, now_ns: u64) {
        match command.spec().name {
            "multi" => _ = self.queuing.insert(connection),
            "exec" | "discard" | "reset" => _ = self.queuing.remove(&connection),
            _ if command.spec().family() == Family::Scripting && self.queuing.contains(&connection) => {
                self.arrived_ns.extend(command.keys().map(|key| (prefix_of(key), now_ns)));
            }
            _ => {}
        }
    }

    /// Whether a transaction that began at or after `since_ns` may have locked a whole partition of the keyspace.
    pub(in crate::cluster::swarm) fn may_cover(&self, keyspace: &str, since_ns: u64) -> bool {
        self.arrived_ns.get(keyspace) >= Some(&since_ns)
    }
}
