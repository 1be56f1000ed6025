//! The locks that a command needs.
//!
//! Keys, tokens and the whole partition share one namespace. A collision only makes a command wait without need.

use bytes::Bytes;
use keypact_coordination::two_phase_commit::{Lock, Locks, Mode};

use crate::Command;
use crate::commands::search::is_part;
use crate::entry::once::{self, Token};
use crate::entry::{self, relocation, script};

const PARTITION: &[u8] = b"\0(whole partition)";

/// The lock that conflicts with every other.
pub fn partition_lock() -> Lock {
    Lock { key: Bytes::from_static(PARTITION), mode: Mode::Exclusive }
}

/// The lock on an idempotency token.
pub fn token_lock(token: &Token) -> Lock {
    Lock { key: [b"\0(token) ", token.name()].concat().into(), mode: Mode::Exclusive }
}

pub(crate) fn mode_of(command: &Command) -> Mode {
    if command.spec().is_write() { Mode::Exclusive } else { Mode::Shared }
}

/// Whether it may touch keys that it does not name: scripts, flushes, splits, queries, `SORT` with patterns. Scans take no locks.
pub(crate) fn needs_partition(command: &Command) -> bool {
    // The other commands of a relocation touch only keys that no client can reach yet, or any more.
    if relocation::command::is_relocation(command) {
        return relocation::fence_epoch(command).is_some();
    }
    let is_unbounded = || command.covers_keyspace() || !entry::can_evaluate(command);
    script::is_call(command)
        || command.reads_undeclared_keys()
        || (is_part(command) && !keypact_protocol::Bug::QueryIgnoresLocks.is_planted())
        || (command.spec().is_write() && is_unbounded())
}

/// The locks that must be free for a command to run outside a transaction.
pub fn locks_of(command: &Command) -> Vec<Lock> {
    if needs_partition(command) {
        return vec![partition_lock()];
    }
    let keys = command
        .key_indices()
        .map(|index| Lock { key: command.arguments().slice(index), mode: mode_of(command) });
    let token = once::unwrap(command).filter(|(token, _)| !token.is_stream());
    keys.chain(token.map(|(token, _)| token_lock(&token))).collect()
}

/// Whether any of `wanted` is unavailable. O(wanted · log held).
pub fn conflicts(held: &Locks, wanted: &[Lock]) -> bool {
    !held.is_empty()
        && !wanted.is_empty()
        && (held.conflict(None, PARTITION, Mode::Shared).is_some()
            || wanted
                .iter()
                .any(|lock| lock.key == PARTITION || held.conflict(None, &lock.key, lock.mode).is_some()))
}

/// An entry from [`crate::Partition::plan_eviction`] without its locked victims; `None` if all are locked.
pub fn spare(eviction: &Command, is_locked: &dyn Fn(Lock) -> bool) -> Option<Command> {
    let arguments = eviction.arguments();
    let header = eviction.argument(1)?;
    let free = (3..arguments.len())
        .filter(|index| !is_locked(Lock { key: arguments.slice(*index), mode: Mode::Exclusive }));
    let victims: Vec<&[u8]> = free.filter_map(|index| arguments.get(index)).collect();
    (!victims.is_empty())
        .then(|| entry::evict(crate::containers::u64_at(header, 0), header.last() == Some(&1), &victims))
}
