//! Reads the runs that a write will use, by making its lookups on clones in a job.
//!
//! A write with a [reach](crate::command::reach) needs only that. Any other is executed on the clones, and its result is dropped. That also
//! shows whether it can hold what it needs. Once it is in the log, no replica may refuse it for lack of memory.

use super::load::Load;
use crate::Command;
use crate::command::context::{Write, counted_bytes};
use crate::command::copies::destination;
use crate::command::cost::entries::MAX_DEPTH;
use crate::command::reach::Target;
use crate::containers::tree::runs::access;
use crate::containment::contain;
use crate::disk::SpillArea;
use crate::entry::is_client_command;
use crate::entry::script::is_call;
use crate::store::feed::record::RECORD_BYTES_MAX;
use crate::store::slot::Slot;
use crate::store::{EmptyTable, Store};

/// What the rehearsal of a write has found, from the best case to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Verdict {
    /// It fits in memory.
    #[default]
    Fits,
    /// It fits, and gives runs to another key. Later writes to that key can be checked only after it is applied.
    SharesRuns,
    /// It needs more of its collections than a command may hold, and so must be refused.
    TooLarge,
}

/// A command, with clones of its keys.
pub(super) struct Rehearsal {
    command: Command,
    slots: Vec<Slot>,
    /// Those of their values that are on disk whole.
    cold: Load,
    stage: Stage,
    empty_copy: Box<dyn FnOnce(EmptyTable) -> Store + Send>,
}

/// What a rehearsal needs to know about the partition.
struct Stage {
    area: SpillArea,
    has_feed: bool,
    stamp_ms: u64,
}

impl Rehearsal {
    /// Returns `None` if no key of the command has runs.
    pub(super) fn new(store: &Store, command: Command) -> Option<Rehearsal> {
        let found = || command.keys().filter_map(|key| store.find(key));
        let files = store.spill.as_ref().filter(|_| found().any(Slot::has_runs))?;
        let slots: Vec<Slot> = found().cloned().collect();
        Some(Rehearsal {
            cold: store.load_of(slots.iter().filter(|slot| slot.is_cold()).cloned()),
            slots,
            command,
            stage: Stage {
                area: files.area.clone(),
                has_feed: store.has_feed(),
                stamp_ms: store.applied_stamp_ms,
            },
            empty_copy: Box::new(store.empty_copier()),
        })
    }

    /// It blocks.
    pub(super) fn run(self) -> Verdict {
        // If the command has a bug, that is handled when it runs for real.
        access::meter(|| contain(|| self.rehearse()).unwrap_or_default()).unwrap_or(Verdict::TooLarge)
    }

    fn rehearse(self) -> Verdict {
        let Rehearsal { command, slots, cold, stage, empty_copy } = self;
        if command.carried().is_none() && stage.touch_reach(&command, &slots) {
            return Verdict::Fits;
        }
        let Ok(loaded) = cold.read() else { return Verdict::Fits };
        let mut store = empty_copy(EmptyTable::default());
        slots.into_iter().for_each(|slot| store.share_entry(&slot));
        store.install(loaded.values);
        stage.execute(&mut store, &command, 0)
    }
}

impl Stage {
    /// Returns whether the command has a reach in each of the slots that has runs.
    fn touch_reach<'a>(&self, command: &Command, slots: impl IntoIterator<Item = &'a Slot>) -> bool {
        slots.into_iter().filter(|slot| slot.has_runs()).all(|slot| {
            Target { command, key: slot.key(), collection: &slot.collection(), has_feed: self.has_feed }
                .touch()
        })
    }

    /// Executes the command, or those that it carries, as far as they use runs.
    fn execute(&self, store: &mut Store, command: &Command, depth: usize) -> Verdict {
        if let Some(parts) = command.carried().filter(|_| depth < MAX_DEPTH) {
            let parts = parts.filter_map(|index| Command::decode(command.arguments().slice(index)).ok());
            return parts.map(|part| self.execute(store, &part, depth + 1)).max().unwrap_or_default();
        }
        let found = || command.keys().filter_map(|key| store.find(key));
        // The commands of a script are checked when it calls them.
        if !is_client_command(command) || is_call(command) || !found().any(Slot::has_runs) {
            return Verdict::Fits;
        }
        // The clones have no feed, so only the reach knows what that would hold.
        if self.has_feed && depth > 0 {
            self.touch_reach(command, found());
        }
        let reply = Write::new(store, 0, self.stamp_ms, 0).execute(command);
        // A transaction keeps all of its replies until it ends.
        access::charge(counted_bytes(&reply), &self.area);
        let Some(replaced) =
            destination(command).and_then(|key| store.find(key)).filter(|slot| slot.has_runs())
        else {
            return Verdict::Fits;
        };
        // A feed records the whole of a key that is replaced, unless no record can hold that.
        if self.has_feed && replaced.payload_bytes() <= RECORD_BYTES_MAX as u64 {
            replaced.charge_for_copy();
        }
        Verdict::SharesRuns
    }
}
