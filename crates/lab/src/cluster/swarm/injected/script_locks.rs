//! The test's transactions that may lock a whole partition, because they have a script and may span partitions.

use std::collections::{BTreeMap, BTreeSet};

use keypact_data::{Command, Family};
use keypact_resp::Value;
use keypact_simulator::MILLISECOND_NS;

use super::couplings::reaches_beyond_keys;
use super::requests::prefix_of;
use crate::cluster::deliveries::ConnectionId;

/// What a connection has watched and queued for its next `EXEC`.
#[derive(Default)]
struct Draft {
    is_queuing: bool,
    /// Its keys up to the ends of their tags. The workloads give keys one stem to keep them in one partition.
    stems: BTreeSet<Vec<u8>>,
    /// Whether it may use partitions that its keys do not show.
    has_hidden_partitions: bool,
    /// The prefixes of its scripts' keys.
    scripted: BTreeSet<String>,
}

fn stem_of(key: &[u8]) -> Vec<u8> {
    key.split_inclusive(|byte| *byte == b'}').next().unwrap_or_default().to_vec()
}

impl Draft {
    fn add(&mut self, command: &Command) {
        self.stems.extend(command.keys().map(stem_of));
        self.has_hidden_partitions |= command.spec().name == "select" || reaches_beyond_keys(command);
        if command.spec().family() == Family::Scripting {
            self.scripted.extend(command.keys().map(prefix_of));
        }
    }

    fn may_lock_partition(&self) -> bool {
        !self.scripted.is_empty() && (self.stems.len() > 1 || self.has_hidden_partitions)
    }
}

struct Transaction {
    scripted: BTreeSet<String>,
    arrived_ns: u64,
    /// When a reply showed that it holds no more locks.
    ended_ns: Option<u64>,
}

#[derive(Default)]
pub(in crate::cluster::swarm) struct ScriptLocks {
    drafts: BTreeMap<ConnectionId, Draft>,
    /// By the connection and the place of their `EXEC`.
    transactions: BTreeMap<(ConnectionId, u64), Transaction>,
}

impl ScriptLocks {
    pub(super) fn note(&mut self, connection: ConnectionId, place: u64, command: &Command, now_ns: u64) {
        let is_queuing = self.drafts.get(&connection).is_some_and(|draft| draft.is_queuing);
        match command.spec().name {
            "multi" => self.drafts.entry(connection).or_default().is_queuing = true,
            "exec" if is_queuing => {
                if let Some(draft) = self.drafts.remove(&connection).filter(Draft::may_lock_partition) {
                    let transaction =
                        Transaction { scripted: draft.scripted, arrived_ns: now_ns, ended_ns: None };
                    self.transactions.insert((connection, place), transaction);
                }
            }
            "discard" | "reset" => _ = self.drafts.remove(&connection),
            "unwatch" if !is_queuing => _ = self.drafts.remove(&connection),
            name if is_queuing || name == "watch" => self.drafts.entry(connection).or_default().add(command),
            _ => {}
        }
    }

    /// An error ends no transaction, because a partition that has prepared keeps its locks until it has logged the outcome.
    pub(super) fn note_reply(&mut self, connection: ConnectionId, place: u64, reply: &Value, now_ns: u64) {
        if let Some(transaction) = self.transactions.get_mut(&(connection, place))
            && !matches!(reply, Value::Error(_))
        {
            transaction.ended_ns = Some(now_ns);
        }
    }

    /// Whether a transaction may have locked a whole partition of the keyspace at or after `since_ns`. One that had already run for
    /// more than `timeout_ms` by then does not count.
    pub(in crate::cluster::swarm) fn may_cover(
        &self,
        keyspace: &str,
        since_ns: u64,
        timeout_ms: u64,
    ) -> bool {
        self.transactions.values().any(|transaction| {
            let deadline_ns = transaction.arrived_ns + timeout_ms * MILLISECOND_NS;
            transaction.scripted.contains(keyspace)
                && since_ns <= deadline_ns
                && transaction.ended_ns.is_none_or(|ended_ns| since_ns <= ended_ns)
        })
    }
}
