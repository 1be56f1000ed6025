//! Precomputed model hints for each operation, and running totals over the unlinearized ones.

use crate::model::{Footprint, Model};

/// The model's hints for one operation, with states as interned numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Facts {
    /// The only state in which the operation is possible or, if its outcome is unknown, has an effect.
    pub(super) needs: Option<u32>,
    /// The state that the operation produces whenever it changes anything.
    pub(super) leaves: Option<u32>,
    pub(super) read_only: bool,
    pub(super) overwrites: bool,
    /// Whether the footprint is not limited to single values.
    opaque: bool,
    /// Equal operations have equal classes.
    pub(super) class: u32,
}

impl Facts {
    pub(super) fn of<M: Model>(
        model: &M,
        op: &M::Op,
        class: u32,
        mut number: impl FnMut(M::State) -> u32,
    ) -> Facts {
        let (needs, opaque) = match model.footprint(op) {
            Footprint::Values { needs, .. } => (needs.map(&mut number), false),
            Footprint::Opaque => (None, true),
        };
        let leaves = model.leaves(op).map(number);
        let (read_only, overwrites) = (model.read_only(op), model.overwrites(op));
        assert!(!(overwrites && needs.is_some()), "a blind write needs no particular state");
        Facts { needs, leaves, read_only, overwrites, opaque, class }
    }

    /// Returns whether the operation can produce states that are not known in advance.
    fn is_wild(&self) -> bool {
        !self.read_only && self.leaves.is_none()
    }

    fn writes(&self) -> Option<u32> {
        self.leaves.filter(|_| !self.read_only)
    }
}

/// For each state, how many unlinearized operations need or produce it. States that are first interned during
/// the search have counts of 0.
#[derive(Clone, Debug, Default)]
pub(super) struct Remaining {
    /// For each state, the completed operations that need it.
    needs: Vec<u32>,
    /// For each state, the unknown operations that need it.
    unknown_needs: Vec<u32>,
    /// For each state, the operations that produce it.
    writers: Vec<u32>,
    wild: u32,
    opaque: u32,
}

fn count(counts: &[u32], state: u32) -> u32 {
    counts.get(state as usize).copied().unwrap_or(0)
}

impl Remaining {
    pub(super) fn of(states: usize, completed: impl Iterator<Item = bool>, facts: &[Facts]) -> Remaining {
        let (needs, unknown_needs, writers) = (vec![0; states], vec![0; states], vec![0; states]);
        let mut remaining = Remaining { needs, unknown_needs, writers, wild: 0, opaque: 0 };
        for (facts, completed) in facts.iter().zip(completed) {
            remaining.put_back(facts, completed);
        }
        remaining
    }

    pub(super) fn put_back(&mut self, facts: &Facts, completed: bool) {
        self.change(facts, completed, |count| *count += 1);
    }

    pub(super) fn take(&mut self, facts: &Facts, completed: bool) {
        self.change(facts, completed, |count| {
            assert!(*count > 0, "a removed operation was counted");
            *count -= 1;
        });
    }

    fn change(&mut self, facts: &Facts, completed: bool, by: impl Fn(&mut u32)) {
        if let Some(state) = facts.needs {
            by(&mut (if completed { &mut self.needs } else { &mut self.unknown_needs })[state as usize]);
        }
        if let Some(state) = facts.writes() {
            by(&mut self.writers[state as usize]);
        }
        if facts.is_wild() {
            by(&mut self.wild);
        }
        if facts.opaque {
            by(&mut self.opaque);
        }
    }

    /// Returns whether every remaining operation needs at most one value and writes at most one.
    pub(super) fn only_single_values(&self) -> bool {
        self.opaque == 0 && self.wild == 0
    }

    /// Returns whether no remaining operation, completed or unknown, needs `state`.
    pub(super) fn is_unneeded(&self, state: u32) -> bool {
        !self.is_needed(state) && count(&self.unknown_needs, state) == 0
    }

    /// Returns whether a remaining completed operation needs `state`.
    pub(super) fn is_needed(&self, state: u32) -> bool {
        count(&self.needs, state) > 0
    }

    /// Returns whether exactly one completed operation needs `state`, and no unknown one.
    pub(super) fn is_needed_once(&self, state: u32) -> bool {
        count(&self.needs, state) == 1 && count(&self.unknown_needs, state) == 0
    }

    /// Returns whether exactly one remaining operation produces `state`, and no unknown one needs it.
    pub(super) fn has_one_writer(&self, state: u32) -> bool {
        count(&self.writers, state) == 1 && count(&self.unknown_needs, state) == 0
    }

    /// Returns whether, apart from `taken`, a completed operation needs `state` and no operation could
    /// restore it.
    pub(super) fn needs_without(&self, state: u32, taken: &Facts, completed: bool) -> bool {
        let needs = count(&self.needs, state) - u32::from(completed && taken.needs == Some(state));
        let wild = self.wild - u32::from(taken.is_wild());
        let writers = count(&self.writers, state) - u32::from(taken.writes() == Some(state));
        needs > 0 && wild == 0 && writers == 0
    }
}
