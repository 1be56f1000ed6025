//! A private copy of the keys that a read names, so that a worker can answer it while the partition stays in use.

use super::{Partition, View};
use crate::Command;
use crate::store::EmptyTable;
use crate::table::Handler;

/// Cloning this many keys takes about 100 microseconds. Values are shared, so their size does not matter.
const MAX_KEYS: usize = 512;

impl Partition {
    /// A partition on which `read(wall_ms, command)` gives the reply that it would give here now. Hits, misses and
    /// access times are recorded here. `None` unless the command is a read of at most 512 named keys and no others.
    #[doc(hidden)]
    pub fn detach(&self, wall_ms: u64, command: &Command) -> Option<Partition> {
        self.detach_lazily(wall_ms, command).map(|build| build(EmptyTable::default()))
    }

    /// Ends a copy that was detached for `command`.
    #[doc(hidden)]
    #[must_use]
    pub fn into_empty_table(self, command: &Command) -> EmptyTable {
        self.store.into_empty_table(command.keys())
    }

    /// Like [`Partition::detach`], but the returned function builds the partition. Until then, the copy takes little memory.
    #[doc(hidden)]
    pub fn detach_lazily(
        &self,
        wall_ms: u64,
        command: &Command,
    ) -> Option<impl FnOnce(EmptyTable) -> Partition + Send + use<>> {
        let spec = command.spec();
        let reads_named_keys = matches!(spec.handler, Handler::Read(_)) && spec.has_keys();
        if !reads_named_keys
            || command.key_indices().nth(MAX_KEYS).is_some()
            || command.reads_undeclared_keys()
            || self.has_passed(command)
        {
            return None;
        }
        self.store.local.observe_time(wall_ms);
        let (view, empty_copy) =
            (View { counted: true, ..self.read_view(wall_ms) }, self.store.empty_copier());
        let (is_owned, mut slots) = (view.owns(command), Vec::new());
        if is_owned {
            for slot in command.keys().filter_map(|key| view.peek(key)) {
                slots.push(slot.clone());
                if spec.is_access && !command.last_mark {
                    self.store.local.touch(slot, Some(slot));
                }
            }
        }
        // The copy continues the random sequence, so this partition moves to another one.
        self.store.local.random.add(1);
        let (index, at_ms) = (self.applied_index, view.at_ms);
        Some(move |table| {
            let mut store = empty_copy(table);
            slots.iter().for_each(|slot| store.share_entry(slot));
            store.scope.slots = (!is_owned).then_some(0..0);
            Partition::restored(store, index, at_ms)
        })
    }
}
