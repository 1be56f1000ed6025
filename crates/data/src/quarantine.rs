//! What a replica needs after an entry has panicked: a description of the entry, a substitute for it, and one for the partition.

use crate::commands::internal::{EFFECTS, GROWING_ONCE, ONCE, STAGED_EFFECTS};
use crate::disk::damage::shown_key;
use crate::entry::sequence::{Obstacle, look_up};
use crate::store::Store;
use crate::{Command, Partition, entry};

/// Whether the entry is a client's command, transaction or script, and nothing else. Other entries are steps of protocols such as
/// two-phase commit, which would break if one were left out.
pub fn is_from_client(command: &Command) -> bool {
    entry::is_client_command(command)
        || entry::is_batch(command)
        || crate::script::is_call(command)
        || matches!(command.id(), ONCE | GROWING_ONCE | EFFECTS | STAGED_EFFECTS)
}

/// The command that is applied in place of a refused one. It changes no key, and a resend of the write gets its error too.
pub fn refusal_of(command: &Command) -> Command {
    look_up(command, Obstacle::Refused)
}

/// The same from cluster version 6 on. The resends of its scripts, and a repeat under its `ONCE` token, get the error too.
pub fn refusal_with_resends(command: &Command) -> Command {
    entry::skipped::substitute(command).unwrap_or_else(|| refusal_of(command))
}

/// If the partition has just panicked in the expiry of a key: a number for that key, which is the same at all replicas, and its quoted name.
pub fn take_failed_expiry(partition: &mut Partition) -> Option<(u64, String)> {
    let failed = partition.store.local.failed_expiry.take()?;
    Some((failed.at.rank(), quoted(&failed.key)))
}

/// Gives the key with that number a plain expiry, which changes no replicated result.
pub fn expire_plainly(partition: &mut Partition, key: u64) {
    let keys = &mut partition.store.local.plain_expiries;
    if !keys.contains(&key) {
        keys.push(key);
    }
}

/// The names and first keys of the entry's first writes, for an operator.
pub fn describe(command: &Command) -> String {
    const SHOWN_WRITES: usize = 4;

    let writes = entry::client_writes(command.clone());
    if writes.is_empty() {
        return name_and_key(command);
    }
    let mut shown: Vec<String> = writes.iter().take(SHOWN_WRITES).map(name_and_key).collect();
    if writes.len() > SHOWN_WRITES {
        shown.push(format!("and {} more", writes.len() - SHOWN_WRITES));
    }
    shown.join(", ")
}

fn name_and_key(command: &Command) -> String {
    let name = command.spec().name.to_ascii_uppercase().replace('|', " ");
    match command.keys().next() {
        Some(key) => format!("{name} {}", quoted(key)),
        None => name,
    }
}

fn quoted(key: &[u8]) -> String {
    format!("'{}'", shown_key(key))
}

/// Empties a partition that a panic has left in doubt, and that was last intact at `applied_index`. It keeps its local settings for the
/// state that will [replace](Partition::replace) it, and [`Partition::reclaim`] frees its data.
pub fn discard_state(partition: &mut Partition, applied_index: u64) {
    let store = Store::new(partition.store.hash_key, partition.store.limits);
    let empty = Partition::restored(store, applied_index, partition.store.applied_stamp_ms);
    let mut damaged = core::mem::replace(partition, empty);
    damaged.store.local.changed_keys.attribute(None);
    // Subscribers must not learn of the half-applied entry.
    damaged.store.local.events.clear();
    partition.replace(damaged);
}

/// Notes that the replica has met the entries up to `index` before, so that `PANIC.ONCE` lets them pass.
pub fn note_repeated(partition: &mut Partition, index: u64) {
    partition.store.local.repeated_index = index;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::feed::{Setting, configure};

    fn command(text: &str) -> Command {
        Command::from_parts(&text.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap()
    }

    /// The snapshot after each entry. It has the feed and the watches too.
    fn snapshots(writes: &[&str], is_plain: bool) -> Vec<Vec<u8>> {
        let mut partition = Partition::new([3; 16]);
        if is_plain {
            let number = partition.store.locate(b"k").rank();
            expire_plainly(&mut partition, number);
        }
        let mut entries = vec![configure(Setting { version: 1, limit_bytes: 1 << 20 })];
        entries.extend(writes.iter().map(|text| command(text)));
        entries.push(entry::watch(7, true, 60_000, &[b"k"]));
        entries.extend(["SET other 1"; 8].map(command));
        let mut snapshots = Vec::new();
        for (entry, index) in entries.iter().zip(1..) {
            partition.apply(index, index * 100, 0, entry);
            partition.assert_invariants();
            partition.begin_snapshot();
            snapshots.push(core::iter::from_fn(|| partition.next_chunk(1 << 16)).flatten().collect());
        }
        assert!(partition.next_deadline_ms().is_none(), "everything has expired");
        snapshots
    }

    #[test]
    fn a_plain_expiry_leaves_the_same_replicated_state() {
        let cases: [&[&str]; 4] = [
            &["SET k v PX 450"],
            &["XADD k 1-1 f v", "PEXPIRE k 450"],
            &["HSET k a 1 b 2", "HPEXPIRE k 450 FIELDS 1 a"],
            &["HSET k a 1 b 2", "HPEXPIRE k 450 FIELDS 1 a", "HPEXPIRE k 650 FIELDS 1 b"],
        ];
        for writes in cases {
            assert_eq!(snapshots(writes, true), snapshots(writes, false), "{writes:?}");
        }
    }
}
