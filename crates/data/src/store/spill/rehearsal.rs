//! Reads the runs that a command will use into the cache, by making its lookups on clones in a job.
//!
//! A write with a [reach](crate::command::reach) needs only that. Any other command is executed on the clones, and its result is dropped.

use super::load::Load;
use crate::Command;
use crate::account::meter;
use crate::command::context::Write;
use crate::command::reach::Target;
use crate::containment::contain;
use crate::store::slot::Slot;
use crate::store::{EmptyTable, Store};

/// A command that carries no others, with clones of its keys.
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
    /// Returns `None` if no key of the command has runs.
    pub(super) fn new(store: &Store, command: Command) -> Option<Rehearsal> {
        let found = || command.keys().filter_map(|key| store.find(key));
        if !found().any(Slot::has_runs) {
            return None;
        }
        let slots: Vec<Slot> = found().cloned().collect();
        Some(Rehearsal {
            cold: store.load_of(slots.iter().filter(|slot| slot.is_cold()).cloned()),
            slots,
            command,
            has_feed: store.has_feed(),
            stamp_ms: store.applied_stamp_ms,
            empty_copy: Box::new(store.empty_copier()),
        })
    }

    /// It blocks. If the command has a bug or lacks memory, that is handled when it runs for real.
    pub(super) fn run(self) {
        _ = meter::command(|| contain(|| self.rehearse()));
    }

    fn rehearse(self) {
        let Rehearsal { command, slots, cold, has_feed, stamp_ms, empty_copy } = self;
        if touch_reach(&command, &slots, has_feed) {
            return;
        }
        let Ok(loaded) = cold.read() else { return };
        let mut store = empty_copy(EmptyTable::default());
        slots.into_iter().for_each(|slot| store.share_entry(&slot));
        store.install(loaded.values);
        Write::new(&mut store, 0, stamp_ms, 0).execute(&command);
    }
}

/// Makes the command's lookups in each of the slots that has runs. Returns whether it has a reach in all of those.
pub(crate) fn touch_reach<'a>(
    command: &Command,
    slots: impl IntoIterator<Item = &'a Slot>,
    has_feed: bool,
) -> bool {
    let touch =
        |slot: &Slot| Target { command, key: slot.key(), collection: &slot.collection(), has_feed }.touch();
    slots.into_iter().filter(|slot| slot.has_runs()).all(touch)
}
