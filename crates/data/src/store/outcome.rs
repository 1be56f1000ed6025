//! Keeps the values that a leader's evaluation has computed, so that it installs them instead of executing the writes again.
//!
//! The entry still has the commands, which every other replica and every recovery executes. So an [`Outcome`] is only a cache, and is
//! left unused whenever something needs to see the single commands.
//!
//! Invariant: installing an outcome leaves the same replicated state as executing its entry.

use keypact_protocol::Bug;

use super::slot::Slot;
use super::{Location, Store};
use crate::events::EventClasses;
use crate::values::spec::Waiters;

/// Values are installed or freed in one step. The entry's estimated cost does not bound their number, because an edit that changes nothing
/// keeps a value too.
const VALUES_MAX: usize = 4_096;

/// What writes add to a replica's statistics.
#[derive(Clone, Copy, Default)]
pub(super) struct Tally {
    pub(super) changes: u64,
    pub(super) expired: u64,
    pub(super) expired_fields: u64,
}

/// The result of one evaluation.
pub(crate) struct Outcome {
    /// The base index, the stamp and the random seed in its entry's header.
    header: [u64; 3],
    /// The positions among the entry's commands of those that only store a reply, which an evaluation does not execute.
    replies: Vec<usize>,
    /// The latest first. A slot with `false` names a key that does not exist.
    values: Vec<(Location, Slot, bool)>,
    tally: Tally,
    has_stream_reset: bool,
}

impl Store {
    /// Whether something must learn exactly which keys a command changes, or how.
    fn has_observers(&self) -> bool {
        self.has_feed()
            || self.provisional.is_some()
            || self.local.classes != EventClasses::default()
            || self.local.changed_keys.is_enabled()
            || !self.watches.0.is_empty()
            || self.walks.copy.is_some()
    }

    /// Undoes an evaluation that has changed nothing but single keys, and keeps its values for the entry with this header.
    pub(crate) fn undo_and_keep(&mut self, header: [u64; 3], replies: Vec<usize>) {
        // A refused entry leaves its index to the next.
        while let Some(refused) = self.outcomes.pop_back_if(|earlier| earlier.header[0] >= header[0]) {
            self.discard_outcome(refused);
        }
        let count = self.journal.iter().map(|frame| frame.saved.tags().len()).sum();
        if count > VALUES_MAX || self.has_observers() {
            return self.undo(0);
        }
        let (mut values, tally) = (Vec::with_capacity(count), self.evaluated_tally());
        self.undo_into(0, Some(&mut values));
        // The file of a value on disk may be deleted before the entry is applied.
        if self.spill.is_some() && values.iter().any(|(_, slot, _)| slot.is_cold()) {
            return values.into_iter().for_each(|(_, slot, _)| self.garbage.add_slot(slot));
        }
        let has_stream_reset = self.local.has_stream_reset;
        self.outcomes.push_back(Outcome { header, replies, values, tally, has_stream_reset });
    }

    /// Installs the values of the entry at `index`, if they were kept. Returns the positions of the commands that remain to be executed.
    pub(crate) fn install_outcome(&mut self, header: [u64; 3], index: u64) -> Option<Vec<usize>> {
        let may_install = header[0] + 1 == index && !self.has_observers() && !self.is_evaluating();
        let mut outcome = self.outcomes.pop_front_if(|first| first.header == header && may_install)?;
        let changes = self.local.changes + outcome.tally.changes;
        if Bug::OutcomeInstalledBackwards.is_planted() {
            outcome.values.reverse();
        }
        for (at, slot, exists) in outcome.values.into_iter().rev() {
            let (key, kind) = (crate::containers::join(&[slot.key()]), exists.then(|| slot.kind()));
            let old = self.contents.swap(at, &key, exists.then_some(slot), self.scope.order);
            let replaced = old
                .as_ref()
                .map(Slot::kind)
                .filter(|kind| kind.spec().waiters == Waiters::ElementsOrReplacement);
            self.mark_changed(&key, replaced.or(kind));
            self.save(at, &key, old);
        }
        self.local.changes = changes;
        self.local.expired += outcome.tally.expired;
        self.local.expired_fields += outcome.tally.expired_fields;
        self.local.has_stream_reset |= outcome.has_stream_reset;
        Some(outcome.replies)
    }

    /// Frees the outcomes whose place in the log has passed.
    #[inline]
    pub(crate) fn expire_outcomes(&mut self, applied_index: u64) {
        while let Some(unused) = self.outcomes.pop_front_if(|first| first.header[0] < applied_index) {
            self.discard_outcome(unused);
        }
    }

    #[cold]
    fn discard_outcome(&mut self, outcome: Outcome) {
        outcome.values.into_iter().for_each(|(_, slot, _)| self.garbage.add_slot(slot));
    }
}
