//! A private copy of the keys that a read names, so that a worker can answer it while the partition stays in use.

use keypact_resp::Value;

use super::Partition;
use crate::Command;
use crate::account::meter;
use crate::command::context::View;
use crate::store::spill::{Load, Loaded};
use crate::store::{EmptyTable, Store};
use crate::table::Handler;

/// Cloning this many keys takes about 100 microseconds. Values are shared, so their size does not matter.
const MAX_KEYS: usize = 512;

/// A copy on which one read gives the reply that it would have given on its partition.
pub struct Detached {
    store: Store,
}

impl Detached {
    /// Clones the command's keys, and records the hits, misses and access times in the partition. The returned function builds the copy,
    /// which takes little memory until then. `None` unless the command is a read of at most 512 named keys and no others.
    pub fn prepare(
        partition: &Partition,
        wall_ms: u64,
        command: &Command,
    ) -> Option<impl Fn(EmptyTable) -> Detached + Send + use<>> {
        let spec = command.spec();
        let reads_named_keys = matches!(spec.handler, Handler::Read(_)) && spec.has_keys();
        if !reads_named_keys
            || command.key_indices().nth(MAX_KEYS).is_some()
            || command.reads_undeclared_keys()
            || partition.has_passed(command)
        {
            return None;
        }
        partition.store.local.observe_time(wall_ms);
        let view = View { counted: true, ..partition.store.read_view(wall_ms) };
        let empty_copy = partition.store.empty_copier();
        let is_owned = view.owns(command);
        let mut slots = Vec::new();
        if is_owned {
            for slot in command.keys().filter_map(|key| view.peek(key)) {
                slots.push(slot.clone());
                if spec.is_access && !command.last_mark {
                    partition.store.local.touch(slot, Some(slot));
                }
            }
        }
        // The copy continues the random sequence, so this partition moves to another one.
        partition.store.local.random.add(1);
        let index = partition.store.applied_index;
        let at_ms = view.at_ms;
        Some(move |table| {
            let mut store = empty_copy(table);
            slots.iter().for_each(|slot| store.share_entry(slot));
            store.scope.slots = (!is_owned).then_some(0..0);
            store.applied_index = index;
            store.applied_stamp_ms = at_ms;
            Detached { store }
        })
    }

    /// Answers the read, whose values must be in memory.
    pub fn read(&self, wall_ms: u64, command: &Command) -> Value {
        self.store.read_within_memory(wall_ms, command)
    }

    /// Reads the command's values and runs from disk, and answers it. Returns the values too. It blocks.
    pub fn load_and_read(&mut self, load: &Load, wall_ms: u64, command: &Command) -> (Value, Loaded) {
        let answer = meter::command(|| {
            let loaded = load.read()?;
            self.store.install(loaded.values.iter().cloned());
            Ok((self.read(wall_ms, command), loaded))
        });
        answer.flatten().unwrap_or_else(|error| (error.into(), Loaded::default()))
    }

    /// Ends the copy that was made for `command`.
    #[must_use]
    pub fn into_empty_table(self, command: &Command) -> EmptyTable {
        self.store.into_empty_table(command.keys())
    }
}
