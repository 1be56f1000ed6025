//! Limits how often one request copies the same data into a feed, or between partitions.
//!
//! Such copies are kept until the request ends, even if the data does not grow. The first [`FREE_COPIES`] of each value do not
//! count, and the *repetitions* after them may take a quarter of the [headroom](super::allowance).

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_128;

use super::allowance::{COPIES, find, own_result_bytes};
use super::context::View;
use crate::entry::once;
use crate::store::feed::effects::CHUNK_ITEMS;
use crate::store::feed::record::RECORD_BYTES_MAX;
use crate::store::slot::Slot;
use crate::table::across::Across;
use crate::table::keys::Movable;
use crate::values::Kind;
use crate::{Command, Family};

/// A transaction may build several large values under temporary names, and then rename them.
const FREE_COPIES: u32 = 2;

#[derive(Clone, Debug, Default)]
pub(crate) struct Copies {
    /// By the hash of each key, how often its data has been copied.
    counts: BTreeMap<u128, u32>,
    repeated_bytes: usize,
}

impl Copies {
    /// Returns whether the command is a repetition.
    pub(crate) fn note_keys(&mut self, command: &Command) -> bool {
        // The elements that a move or a pop leaves in its source have not been copied.
        let is_move = once::takes_elements(command.spec()) && command.spec().family() != Family::Stream;
        let destination = if is_move { Some(1) } else { destination_position(command) };
        let sources = command.keys().enumerate().filter(|(position, _)| Some(*position) != destination);
        let count = 1 + sources.filter_map(|(_, key)| self.counts.get(&xxh3_128(key))).max().unwrap_or(&0);
        let copied =
            command.keys().enumerate().filter(|(position, _)| !is_move || Some(*position) == destination);
        for (_, key) in copied {
            let known = self.counts.entry(xxh3_128(key)).or_default();
            *known = count.max(*known);
        }
        count > FREE_COPIES
    }

    pub(crate) fn add_repetition(&mut self, command: &Command, bytes: usize) {
        self.repeated_bytes += bytes.saturating_sub(own_result_bytes(command));
    }

    pub(crate) fn repeated_bytes(&self) -> usize {
        self.repeated_bytes
    }

    /// Whether further repetitions must be refused.
    pub(crate) fn exceed(&self, headroom_bytes: usize) -> bool {
        self.repeated_bytes > headroom_bytes / COPIES
    }
}

/// Whether a feed would need too much memory for the command's key, which it records with each change.
pub(super) fn repeats_long_key(view: &View<'_>, command: &Command) -> bool {
    long_key_bytes(view, command) > command.headroom_bytes() / COPIES
}

/// About what a feed holds for a command that has run, beyond its arguments. It keeps no record that is too long.
pub(super) fn recorded_bytes(view: &View<'_>, command: &Command) -> usize {
    let replaced = destination(command).and_then(|key| find(view, key));
    let bytes = replaced.map_or(0, Slot::payload_bytes) as usize;
    let value_bytes = if bytes <= RECORD_BYTES_MAX { bytes } else { 0 };
    value_bytes + long_key_bytes(view, command).min(RECORD_BYTES_MAX)
}

fn long_key_bytes(view: &View<'_>, command: &Command) -> usize {
    const ORDINARY_KEY_BYTES: usize = 256;
    const BYTES_PER_CHANGE: usize = 4 << 10;
    const WORDS_PER_BIT_FIELD: usize = 4;
    let changes_of = |slot: &Slot| match slot.kind() {
        // Each entry or suggestion, and each field with a deadline, can be a change of its own.
        Kind::Stream | Kind::Hash | Kind::Suggestions => slot.item_count(),
        Kind::String => 1,
        _ => slot.item_count() / CHUNK_ITEMS + slot.value_bytes() as usize / BYTES_PER_CHANGE,
    };
    match destination(command) {
        Some(key) if key.len() > ORDINARY_KEY_BYTES => {
            let changes: usize = command.keys().filter_map(|key| find(view, key)).map(changes_of).sum();
            changes.saturating_mul(key.len() - ORDINARY_KEY_BYTES)
        }
        None if command.spec().name == "bitfield" => {
            command.arguments().len() / WORDS_PER_BIT_FIELD * command.keys().map(<[u8]>::len).sum::<usize>()
        }
        _ => 0,
    }
}

/// The key that a command replaces with a value made from its other keys.
pub(crate) fn destination(command: &Command) -> Option<&[u8]> {
    command.keys().nth(destination_position(command)?)
}

fn destination_position(command: &Command) -> Option<usize> {
    let spec = command.spec();
    match spec.across {
        Across::Transfer => Some(1),
        Across::Gather if spec.is_write() => Some(matches!(spec.movable, Movable::Store(_)).into()),
        _ => None,
    }
}
