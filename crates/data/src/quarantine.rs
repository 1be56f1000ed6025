//! What a replica needs after an entry has panicked: a description of the entry, a substitute for it, and one for the partition.

use crate::commands::internal::{EFFECTS, GROWING_ONCE, ONCE, STAGED_EFFECTS};
use crate::entry::sequence::{Obstacle, look_up};
use crate::store::Store;
use crate::{Command, Partition, entry};

const SHOWN_KEY_BYTES: usize = 80;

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
        Some(key) if key.len() > SHOWN_KEY_BYTES => {
            format!("{name} '{}...'", key[..SHOWN_KEY_BYTES].escape_ascii())
        }
        Some(key) => format!("{name} '{}'", key.escape_ascii()),
        None => name,
    }
}

/// Empties a partition in which the entry at `index` has panicked. It keeps its local settings for the state that will
/// [replace](Partition::replace) it, and [`Partition::reclaim`] frees its data.
pub fn discard_state(partition: &mut Partition, index: u64) {
    let store = Store::new(partition.store.hash_key, partition.store.limits);
    let empty = Partition::restored(store, index - 1, partition.store.applied_stamp_ms);
    let mut damaged = core::mem::replace(partition, empty);
    damaged.store.local.changed_keys.attribute(None);
    // Subscribers must not learn of the half-applied entry.
    damaged.store.local.events.clear();
    partition.replace(damaged);
    note_repeated(partition, index);
}

/// Notes that the replica has met the entries up to `index` before, so that `PANIC.ONCE` lets them pass.
pub fn note_repeated(partition: &mut Partition, index: u64) {
    partition.store.local.repeated_index = index;
}
