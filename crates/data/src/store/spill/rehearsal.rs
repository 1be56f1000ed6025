//! Reads the runs that a write will use, by making its lookups on clones in a job.
//!
//! A write with a [reach](crate::command::reach) needs only that. Any other is executed on the clones, and its result is dropped. That also
//! shows whether it can hold what it needs. Once it is in the log, no replica may refuse it for lack of memory.

use super::load::Load;
use crate::Command;
use crate::command::context::Write;
use crate::command::copies::destination;
use crate::command::reach::Target;
use crate::containers::tree::runs::access::{self, TooLarge};
use crate::containment::contain;
use crate::store::feed::record::RECORD_BYTES_MAX;
use crate::store::slot::Slot;
use crate::store::{EmptyTable, Store};

/// A command, with clones of its keys.
pub(super) struct Rehearsal {
    command: Command,
    slots: Vec<Slot>,
    /// Those of their values that are on disk whole.
    cold: Load,
    has_feed: bool,
    stamp_ms: u64,
    empty_copy: Box<dyn FnOnce(EmptyTable) -> Store + Send>,
}

impl Rehearsal {
    pub(super) fn new(store: &Store, command: Command) -> Rehearsal {
        let slots: Vec<Slot> = command.keys().filter_map(|key| store.find(key)).cloned().collect();
        Rehearsal {
            cold: store.load_of(slots.iter().filter(|slot| slot.is_cold()).cloned()),
            slots,
            command,
            has_feed: store.has_feed(),
            stamp_ms: store.applied_stamp_ms,
            empty_copy: Box::new(store.empty_copier()),
        }
    }

    /// It blocks.
    pub(super) fn run(self) -> Result<(), TooLarge> {
        // If the command has a bug, that is handled when it runs for real.
        access::meter(|| _ = contain(|| (!self.touch_reach()).then(|| self.execute())))
    }

    fn touch_reach(&self) -> bool {
        self.slots.iter().filter(|slot| slot.has_runs()).all(|slot| {
            let collection = &slot.collection();
            Target { command: &self.command, key: slot.key(), collection, has_feed: self.has_feed }.touch()
        })
    }

    fn execute(self) {
        let Rehearsal { command, slots, cold, has_feed, stamp_ms, empty_copy } = self;
        let Ok(loaded) = cold.read() else { return };
        let mut store = empty_copy(EmptyTable::default());
        slots.iter().for_each(|slot| store.share_entry(slot));
        store.install(loaded.values);
        Write::new(&mut store, 0, stamp_ms, 0).execute(&command);
        // A feed records the whole of a key that is replaced, unless no record can hold that.
        let replaced = destination(&command).and_then(|key| store.find(key));
        if let Some(slot) =
            replaced.filter(|slot| has_feed && slot.payload_bytes() <= RECORD_BYTES_MAX as u64)
        {
            slot.charge_for_copy();
        }
    }
}
